"""The check that all broker groups have the same users, settings and topic attributes. No I/O.

Queue counts and topic permissions may differ, and a topic need not be in every broker group.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from broker.messages.expiry import HAS_MESSAGE_TTL
from broker.replicated.interim_subscriptions import without_subscriptions
from cli.shell_quoting import command_line
from dledger.codes import EXCHANGE_AWAITS, EXCHANGE_DOUBTED, OWN_GROUP_DECIDED, Permission
from dledger.findings import Finding, Kind, Level
from dledger.model import GroupConfig
from dledger.remoting.bodies.migration import Metadata
from dledger.teams import properties_of

FINDINGS_MAX: Final = 10  # for each kind

Properties = Mapping[str, str]


class _Kind(NamedTuple):
    """A kind of object that broker groups share.

    Attributes:
        noun: Its name in findings.
        level: The severity of a difference.
        remedy: How to make it equal.
        properties: Returns the properties of one broker group's objects, by name.
        when_absent: Returns the properties that apply in a broker group without the named object:
            None if its absence is a fault, and an empty mapping if it does not matter.
    """

    noun: str
    level: Level
    remedy: str
    properties: Callable[[Metadata], Mapping[str, Properties]]
    when_absent: Callable[[Metadata, str], Properties | None]


def compare_groups(groups: Mapping[str, Metadata]) -> list[Finding]:
    """Compare the metadata of broker groups. Fewer than two yield no finding."""
    if len(groups) < 2:
        return []
    findings: list[Finding] = []
    for kind in _KINDS:
        texts = list(_differences(kind, groups))
        if len(texts) > FINDINGS_MAX:
            texts[FINDINGS_MAX:] = [f"{len(texts) - FINDINGS_MAX:,} more of this kind: {kind.noun}"]
        findings += [Finding(kind=Kind.AGREEMENT, level=kind.level, text=text) for text in texts]
    findings += [
        Finding(kind=Kind.AGREEMENT, level=Level.PROBLEM, text=text)
        for text in split_parents(groups)[:FINDINGS_MAX]
    ]
    text = "the broker groups agree on users, settings, topics and consumer groups"
    return findings or [Finding(kind=Kind.AGREEMENT, level=Level.GOOD, text=text)]


def outdated(name: str, own: Metadata, others: Mapping[str, Metadata]) -> list[str]:
    """Describe the topics, consumer groups and run-time settings that agree with no other's."""

    def settings(metadata: Metadata) -> dict[str, Properties]:
        values = metadata.live_settings
        return {key: {"the value": values.get(key, "not set")} for key in own.live_settings}

    def topics(metadata: Metadata) -> dict[str, Properties]:
        can_read = {
            key: bool(it.permission & Permission.READ) for key, it in metadata.topics.items()
        }
        return {
            key: {**properties, "readable": str(can_read[key]).lower()}
            for key, properties in _topics(metadata).items()
        }

    texts = []
    for noun, read in (("topic", topics), ("consumer group", _groups), ("setting", settings)):
        objects = {group: read(metadata) for group, metadata in others.items()}
        for key, properties in sorted(read(own).items()):
            theirs = {group: found[key] for group, found in objects.items() if key in found}
            if theirs and properties not in theirs.values():
                difference = _unequal({name: properties, **theirs})
                texts.append(f"{noun} {key} differs: {difference}; repeat the change")
    return texts


def split_parents(groups: Mapping[str, Metadata], suspect: str = "") -> list[str]:
    """Describe the parents of lite topics that exist twice, as after a forgotten group's return.

    `suspect` limits them to those in that broker group.
    """
    parents = {name for each in groups.values() for name, it in each.topics.items() if it.is_lite}
    return [
        f"{name} is a parent of lite topics, but exists in {', '.join(holders)}; lite consumers "
        "read only the one that gets sends; to save and delete the other, see "
        "'Manage broker groups' in the manual"
        for name in sorted(parents)
        if len(holders := [group for group, each in groups.items() if name in each.topics]) > 1
        and suspect in ("", *holders)
    ]


def compare_nameservers(order_topics: Mapping[str, Properties]) -> list[Finding]:
    """Compare the pinned queues of order topics, given by nameserver address and topic."""
    text = _unequal(order_topics, FINDINGS_MAX)
    text = text and f"nameservers differ in order topics: {text}; repeat `dledger topic order`"
    return [Finding(kind=Kind.AGREEMENT, level=Level.PROBLEM, text=text)] if text else []


def compare_unrouted(
    unrouted: Mapping[str, Properties], names: Iterable[str], retired: Container[str] = ()
) -> list[Finding]:
    """Report the broker groups that a nameserver offers, although they are retired or left out.

    `unrouted` has the broker groups that each nameserver leaves out, by its address.
    """
    findings = []
    for name in names:
        offering = [address for address, table in unrouted.items() if name not in table]
        if offering and (name in retired or len(offering) < len(unrouted)):
            text = (
                f"{name} should get no sends, but nameserver {offering[0]} offers it to producers; "
                f"run `{command_line('broker-group retire', name)}`, or stop it and run "
                f"`{command_line('broker-group forget', name)}`"
            )
            findings.append(Finding(kind=Kind.AGREEMENT, level=Level.PROBLEM, text=text))
    return findings


def _differences(kind: _Kind, groups: Mapping[str, Metadata]) -> Iterator[str]:
    objects = {group: kind.properties(metadata) for group, metadata in groups.items()}
    for name in sorted({name for found in objects.values() for name in found}):
        by_group = {
            group: found[name] if name in found else kind.when_absent(groups[group], name)
            for group, found in objects.items()
        }
        if missing := [group for group, properties in by_group.items() if properties is None]:
            remedy = command_line("broker-group add", missing[0])
            yield f"{kind.noun} {name} is missing in {', '.join(missing)}; to copy it: {remedy}"
        elif text := _unequal({group: each for group, each in by_group.items() if each}):
            yield f"{kind.noun} {name} differs: {text}; {kind.remedy}"


def _unequal(by_group: Mapping[str, Properties], count_max: int | None = None) -> str:
    """Describe the properties whose values differ between broker groups."""
    parts = []
    for key in sorted({key for properties in by_group.values() for key in properties}):
        holders: dict[str, list[str]] = defaultdict(list)
        for group, properties in by_group.items():
            holders[properties.get(key, "not set")].append(group)
        if len(holders) > 1:
            values = (f"{value} in {', '.join(names)}" for value, names in holders.items())
            parts.append(f"{key} is {' but '.join(values)}")
    return "; ".join(parts[:count_max])


def _settings(metadata: Metadata, *, access: bool) -> dict[str, Properties]:
    return {
        name: {"the value": text}
        for name, text in metadata.settings.items()
        if name.startswith("access.") == access
    }


def _topics(metadata: Metadata) -> dict[str, Properties]:
    # Each broker group sets these by itself.
    own = dict.fromkeys((HAS_MESSAGE_TTL, OWN_GROUP_DECIDED, EXCHANGE_AWAITS, EXCHANGE_DOUBTED), "")
    return {
        name: {**topic.attributes, "order": str(topic.order).lower(), **own}
        for name, topic in metadata.topics.items()
    }


def _group(config: GroupConfig) -> Properties:
    fields = msgspec.structs.asdict(without_subscriptions(config))  # older leaders show them
    return {**fields.pop("attributes"), **{key: str(each).lower() for key, each in fields.items()}}


def _groups(metadata: Metadata) -> dict[str, Properties]:
    return {name: _group(config) for name, config in metadata.groups.items()}


def _absent_group(metadata: Metadata, name: str) -> Properties | None:
    is_automatic = metadata.settings.get("auto_create_groups") == "true"
    return _group(GroupConfig(name=name)) if is_automatic else None


def _modes(metadata: Metadata) -> dict[str, Properties]:
    modes: dict[str, dict[str, str]] = defaultdict(dict)
    for mode in metadata.request_modes:
        if mode.mode != "PULL":
            modes[mode.topic][f"for {mode.group} it"] = f"{mode.mode} {mode.share_queue_count}"
    return {name: {"topic": name, **modes[name]} for name in metadata.topics}


def _required(_metadata: Metadata, _name: str) -> None:
    return None


def _irrelevant(_metadata: Metadata, _name: str) -> Properties:
    return {}


_KINDS: Final = (
    _Kind(
        "setting",
        Level.PROBLEM,
        "correct it in broker.toml or the cluster plan",
        lambda metadata: _settings(metadata, access=True),
        _irrelevant,
    ),
    _Kind(
        "user",
        Level.PROBLEM,
        "repeat the last `dledger user` or `dledger acl` command for this user",
        lambda metadata: metadata.users,
        _required,
    ),
    _Kind(
        "team",
        Level.PROBLEM,
        "repeat `dledger team set` with all its options, or `dledger team delete`",
        lambda metadata: {name: properties_of(team) for name, team in metadata.teams.items()},
        _required,
    ),
    _Kind(
        "setting",
        Level.WARNING,
        "see `dledger config set`",
        lambda metadata: _settings(metadata, access=False),
        _irrelevant,
    ),
    _Kind("topic", Level.WARNING, "repeat the change in all broker groups", _topics, _irrelevant),
    _Kind(
        "consumer group",
        Level.WARNING,
        "repeat the change in all broker groups",
        _groups,
        _absent_group,
    ),
    _Kind(
        "the request mode of topic",
        Level.WARNING,
        "repeat `mqadmin setConsumeMode` for the whole cluster",
        _modes,
        _irrelevant,
    ),
)
