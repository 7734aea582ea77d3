"""The TOML file of `dledger export` and `dledger apply`. No I/O.

Values are kept as `export` writes them, so equal settings compare equal however they were typed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, make_dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from broker.messages.retention_policy import policy_of
from cli.topic_options import parse_options
from dledger.access.credentials import check_name
from dledger.access.policies import make_rule
from dledger.attribute_types import Choice, Count, Size, Switch, Text
from dledger.attributes import (
    ATTRIBUTES,
    MESSAGE_TYPE,
    RESERVE_HOURS,
    RETENTION_MS,
    Attribute,
    Owner,
    changes_for,
    value_of,
)
from dledger.config import build_config
from dledger.errors import ConfigError, DLedgerError
from dledger.message import validate_group, validate_topic
from dledger.model import GroupConfig, TopicConfig
from dledger.teams import Quota, TeamChange

type Entry = dict[str, Any]  # the settings of one topic, consumer group, team or user
type Definitions = dict[str, dict[str, Entry]]  # by section and name

DEFAULT: Final = "default"
PERMISSIONS: Final = {"rw": 6, "r": 4, "w": 2, "none": 0}
_MESSAGE_TYPES: Final = Choice(
    "NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE", "MIXED", "UNSPECIFIED"
)
ATTRIBUTE_KEYS: Final = {
    (each.option or each.name).replace("-", "_").replace(".", "_"): each
    for each in ATTRIBUTES.values()
    if each.name != RESERVE_HOURS  # another name of the retention
}
GROUP_FIELDS: Final = {
    "retry_max": Count(-1, 1_000_000),
    "retry_queue_count": Count(0, 64),
    "consume_enable": Switch(),
    "consume_broadcast_enable": Switch(),
    "consume_message_orderly": Switch(),
    "notify_consumer_ids_changed_enable": Switch(),
}


@dataclass(frozen=True)
class _Rule:
    resource: str
    actions: list[str]
    sources: list[str] = field(default_factory=list)
    allow: bool = True


class Key(NamedTuple):
    """A setting. `read` normalizes a value of the TOML `type`, and raises if it is invalid."""

    read: Callable[[Any], Any]
    default: Any = DEFAULT
    type: Any = Any


def to_store(attribute: Attribute, value: Any) -> dict[str, str | None]:
    """Return the changes of stored attributes for a value in the file."""
    text = str(value).strip()
    if attribute.argument and not isinstance(attribute.type, Switch):
        return changes_for(parse_options({attribute.argument: text}))
    if text.lower() == DEFAULT:
        return {attribute.name: None}
    parsed = _read(_MESSAGE_TYPES if attribute.name == MESSAGE_TYPE else attribute.type, text)
    return {attribute.name: text.lower() if isinstance(parsed, bool) else text}


def _shown(attribute: Attribute, stored: Mapping[str, str]) -> Any:
    value = value_of(stored, attribute.name)
    if value is None:
        return DEFAULT
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, bool) or type(attribute.type) is Count:
        return value
    return value.upper() if attribute.name == MESSAGE_TYPE else attribute.type.show(value)


def _read(kind: Text, value: Any) -> Any:
    try:
        return kind.parse(str(value))
    except ValueError:
        raise ValueError(f"expected {kind.expected}") from None


def _read_attribute(attribute: Attribute, value: Any) -> Any:
    changes = to_store(attribute, value)
    return _shown(attribute, {name: text for name, text in changes.items() if text is not None})


def _read_quota(quota: Quota, value: Any) -> Any:
    kind, text = Size() if quota.is_size else Count(), str(value).strip()
    try:
        limit = None if text.lower() in (DEFAULT, "off") else kind.read_typed(text)
    except ValueError:
        raise ValueError(f"expected {kind.expected_typed}") from None
    return DEFAULT if limit is None else kind.show(limit) if quota.is_size else limit


def _read_names(names: list[str]) -> list[str]:
    if not names:
        raise ValueError("expected at least one")
    return sorted({name.strip().removesuffix("*") for name in names})


def _read_rules(rules: list[Entry]) -> list[Entry]:
    found = []
    for rule in sorted(
        (make_rule(**each) for each in rules), key=lambda it: (it.resource, str(it))
    ):
        entry: Entry = {"resource": rule.resource, "actions": sorted(rule.actions)}
        entry |= {"sources": sorted(rule.sources)} if rule.sources else {}
        found.append(entry if rule.allow else {**entry, "allow": False})
    return found


def _attribute_keys(owner: Owner) -> dict[str, Key]:
    owned = {key: each for key, each in ATTRIBUTE_KEYS.items() if each.owner & owner}
    return {key: Key(partial(_read_attribute, each)) for key, each in owned.items()}


SECTIONS: Final = {
    "groups": {
        **{
            key: Key(partial(_read, kind), getattr(GroupConfig(name=""), key))
            for key, kind in GROUP_FIELDS.items()
        },
        **_attribute_keys(Owner.GROUP),
    },
    "topics": {
        "queues": Key(partial(_read, Count(1, 1024))),
        "permission": Key(partial(_read, Choice(*PERMISSIONS)), "rw"),
        "broker_groups": Key(_read_names, type=list[str]),
        "order": Key(
            lambda it: {name: _read(Count(1, 65_536), it[name]) for name in it}, {}, dict[str, int]
        ),
        **_attribute_keys(Owner.TOPIC),
    },
    "teams": {
        "prefixes": Key(_read_names, type=list[str]),
        **{quota.value: Key(partial(_read_quota, quota)) for quota in Quota},
    },
    "users": {
        "super": Key(partial(_read, Switch()), False),
        "enabled": Key(partial(_read, Switch()), True),
        "rules": Key(_read_rules, [], list[_Rule]),
    },
}
_NAME_CHECKS: Final[dict[str, Callable[[str], object]]] = {
    "groups": validate_group,
    "topics": validate_topic,
    "teams": lambda name: TeamChange(name).check(),
    "users": check_name,
}


def parse(document: Mapping[str, object]) -> Definitions:
    """Validate and normalize a parsed TOML document.

    Raises:
        ConfigError: A key is unknown, or a name or value is invalid.
    """
    sections: list[Any] = []
    for section, keys in SECTIONS.items():
        entry = make_dataclass(section, [(name, key.type, None) for name, key in keys.items()])
        sections.append((section, dict[str, entry], field(default_factory=dict)))  # type: ignore[valid-type]
    found: Definitions = asdict(build_config(make_dataclass("File", sections), document))
    for section, entries in found.items():
        for name, given in entries.items():
            _checked(section, name, _NAME_CHECKS[section])
            entries[name] = {
                key: _checked(f"{section}.{name}.{key}", value, SECTIONS[section][key].read)
                for key, value in given.items()
                if value is not None
            }
    return found


def _checked(path: str, value: Any, read: Callable[[Any], Any]) -> Any:
    try:
        return read(value)
    except (ValueError, DLedgerError) as error:
        raise ConfigError(path, value, f"is invalid: {error}") from None


def normalized(section: str, entry: Entry) -> Entry:
    """Return settings that a broker has reported as `parse` would, without the defaults."""
    keys = SECTIONS[section]
    found = {name: key.read(entry[name]) for name, key in keys.items() if name in entry}
    return {name: value for name, value in found.items() if value != keys[name].default}


def group_entry(group: GroupConfig) -> Entry:
    """Return the definition of a consumer group."""
    fields = normalized("groups", {key: getattr(group, key) for key in GROUP_FIELDS})
    return fields | _attribute_entry(group.attributes, Owner.GROUP)


def topic_entry(topic: TopicConfig) -> Entry:
    """Return the definition of a topic in one broker group."""
    permission = {bits: name for name, bits in PERMISSIONS.items()}[topic.permission & 6]
    entry = normalized("topics", {"permission": permission})
    stored = {**topic.attributes, RETENTION_MS: str(policy_of(topic).retention_ms)}
    owner = Owner.LITE_PARENT if topic.is_lite else Owner.ORDINARY_TOPIC
    return {"queues": topic.write_queue_count} | entry | _attribute_entry(stored, owner)


def _attribute_entry(stored: Mapping[str, str], owner: Owner) -> Entry:
    """Attributes outside the table are left out: they could be secrets."""
    found = {
        key: _shown(each, stored) for key, each in ATTRIBUTE_KEYS.items() if each.owner & owner
    }
    return {key: value for key, value in found.items() if value != DEFAULT}
