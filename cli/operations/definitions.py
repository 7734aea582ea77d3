"""A cluster's topics, consumer groups, teams and users, compared with a file and changed to match.

What a file does not name stays as it is, so nothing is ever deleted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import asdict
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from broker.messages.lite_rules import group_rules
from broker.system_topics import is_system_group, is_system_topic
from cli.errors import CommandError, UsageError
from cli.operations.definition_file import (
    ATTRIBUTE_KEYS,
    DEFAULT,
    GROUP_FIELDS,
    PERMISSIONS,
    SECTIONS,
    Definitions,
    Entry,
    group_entry,
    normalized,
    to_store,
    topic_entry,
)
from cli.operations.extend import extend
from cli.operations.retention_change import losses_by_attributes
from dledger import lite
from dledger.access.credentials import make_secret
from dledger.attribute_types import Size
from dledger.attributes import check_owner, in_stages
from dledger.client.admin.lite_parents import lite_parent_groups
from dledger.client.admin.users import UserRule
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import InvalidParameterError
from dledger.model import GroupConfig, TopicConfig
from dledger.teams import TeamChange

if TYPE_CHECKING:
    from dledger.client.admin.partial_cluster import PartialAdmin


class Change(NamedTuple):
    """A creation or change. `before` lists each changed key's values in the broker groups."""

    section: str
    name: str
    is_new: bool
    before: dict[str, list[Any]]
    after: Entry


class ClusterDefinitions:
    """The definitions in the broker groups that are in service."""

    def __init__(self, admin: PartialAdmin) -> None:
        self._admin = admin
        self._brokers: list[str] = []
        # By section and name: the entry in each broker group, which should all be the same.
        self._copies: dict[str, dict[str, list[Entry]]] = {each: {} for each in SECTIONS}
        self._topics: dict[str, dict[str, TopicConfig]] = defaultdict(dict)  # by broker group

    async def load(self, sections: Collection[str]) -> None:
        """Read some sections. Raise `CommandError` if a broker group would be missing."""
        admin = self._admin
        if admin.unavailable:
            raise CommandError("definitions need all broker groups, so nothing was done")
        brokers = (await admin.cluster()).brokers
        self._brokers = await admin.migration().prefer_routed(sorted(brokers))
        if not brokers:
            raise CommandError("no broker is registered with any nameserver")
        for broker in self._brokers if "groups" in sections else ():
            for name, group in (await admin.topology().groups(broker)).items():
                if not is_system_group(name):
                    self._copies["groups"].setdefault(name, []).append(group_entry(group))
        for broker in self._brokers if "topics" in sections else ():
            for name, topic in (await admin.topology().topics(broker)).items():
                self._topics[name][broker] = topic
        orders = await admin.migration().order_topics() if "topics" in sections else {}
        for name, configs in self._topics.items() if "topics" in sections else ():
            if not any(
                is_system_topic(name, cluster_name=brokers[each].cluster, broker_name=each)
                for each in configs
            ):
                place = normalized(
                    "topics", {"broker_groups": configs, "order": orders.get(name, {})}
                )
                self._copies["topics"][name] = [topic_entry(it) | place for it in configs.values()]
        for team in await admin.teams().list() if "teams" in sections else ():
            entry = normalized("teams", {"prefixes": team.prefixes, **team.quotas})
            self._copies["teams"][team.name] = [entry, *[{}] * bool(team.missing)]
        for user in await admin.users().list() if "users" in sections else ():
            given = {"super": user.is_super, "enabled": user.is_enabled}
            entry = normalized("users", {**given, "rules": [*map(asdict, user.rules)]})
            self._copies["users"][user.name] = [entry, *[{}] * bool(user.missing)]

    def export(self) -> Definitions:
        """Return the first broker group's version of each definition, sorted by name."""
        found = {
            section: {name: dict(entries[name][0]) for name in sorted(entries)}
            for section, entries in self._copies.items()
        }
        for name, entry in [*found["topics"].items()]:
            is_automatic = name.startswith(GROUP_TOPIC_PREFIXES)
            if is_automatic and entry.keys() <= {"queues", "broker_groups"}:
                del found["topics"][name]
            elif entry["broker_groups"] == self._brokers:
                del entry["broker_groups"]
        return found

    def inconsistent(self) -> Iterator[str]:
        """Yield the definitions on which the broker groups disagree."""
        for section, entries in self.export().items():
            for name in entries:
                if any(
                    each != self._copies[section][name][0] for each in self._copies[section][name]
                ):
                    yield f"{section}.{name}"

    def beyond(self, wanted: Definitions) -> Iterator[str]:
        """Yield the definitions and settings that only the cluster has."""
        for section, entries in self.export().items():
            for name, entry in entries.items():
                if (given := wanted[section].get(name)) is None:
                    yield f"{section}.{name}"
                    continue
                yield from (f"{section}.{name}.{key}" for key in entry if key not in given)
                for rule in _other_rules(entry, given) if "rules" in given else ():
                    yield f"{section}.{name}.rules on {rule['resource']}"

    def compare(self, wanted: Definitions) -> Iterator[Change]:
        """Yield the changes that a file asks for, or raise `UsageError` for an impossible one."""
        for section, entries in wanted.items():
            for name, entry in entries.items():
                try:
                    self._check(section, name, entry)
                except InvalidParameterError as error:
                    raise UsageError(f"{section}.{name}: {error}") from None
                copies = self._copies[section].get(name, [])
                change = Change(section, name, not copies, {}, {})
                for key, value in entry.items():
                    held = [each.get(key, SECTIONS[section][key].default) for each in copies]
                    if copies and key == "broker_groups":
                        value = sorted({*held[0], *value})
                    elif copies and key == "rules":
                        rules = [*value, *_other_rules(copies[0], entry)]
                        value = SECTIONS[section][key].read(rules)
                    if not copies or any(each != value for each in held):
                        change.before[key], change.after[key] = held, value
                if change.is_new or change.after:
                    yield change

    def _check(self, section: str, name: str, entry: Entry) -> None:
        if section == "teams":
            TeamChange(name, entry.get("prefixes")).check()
        if section == "groups":
            group_rules(_new_group(name, {**self._copies[section].get(name, [{}])[0], **entry}))
        if section != "topics":
            return
        if name in self._topics and name not in self._copies["topics"]:
            raise InvalidParameterError("this is a system topic")
        for broker in {*entry.get("broker_groups", ()), *entry.get("order", ())} - {*self._brokers}:
            listed = ", ".join(self._brokers)
            raise InvalidParameterError(f"no broker group {broker} is in service, only {listed}")
        was_parent = any(each.is_lite for each in self._topics.get(name, {}).values())
        is_parent = entry["message_type"] == lite.TYPE if "message_type" in entry else was_parent
        if was_parent and not is_parent:
            raise InvalidParameterError("a parent of lite topics cannot change its message_type")
        if is_parent:
            known, given = self._topics.get(name, {}), entry.get("broker_groups")
            wanted = sorted({*known, *given}) if given else None
            lite_parent_groups(name, wanted or self._brokers, known, wanted, entry.get("queues"))
        for key in entry.keys() & ATTRIBUTE_KEYS:
            if entry[key] not in (DEFAULT, False):
                check_owner(key, ATTRIBUTE_KEYS[key].owner, is_parent=is_parent)

    async def losses(self, change: Change) -> list[str]:
        """Describe what a change gives up. Raises like `losses_by_attributes`."""
        if change.section != "topics" or change.is_new:
            return []
        return (await losses_by_attributes(self._admin, change.name, _stored(change.after))).lines

    async def apply(self, change: Change) -> None:
        """Make a change in all broker groups. After an error, load and compare again."""
        section, name, is_new, _, after = change
        if section == "topics":
            await self._apply_topic(name, after, is_new=is_new)
        elif section == "groups" and is_new:
            await self._admin.create_group(_new_group(name, after))
        elif section == "groups":
            await self._admin.inspector().change_group(name, _stored(after), **_fields(after))
        elif section == "teams":
            quotas: Any = {
                key: None if value == DEFAULT else Size().read_typed(str(value))
                for key, value in after.items()
                if key != "prefixes"
            }
            await self._admin.teams().set(name, prefixes=after.get("prefixes"), **quotas)
        else:
            users = self._admin.users()
            if is_new:  # nobody learns this secret
                await users.create(name, make_secret())
            if after.keys() - {"rules"}:
                await users.update(
                    name, is_super=after.get("super"), is_enabled=after.get("enabled")
                )
            if after.get("rules"):
                await users.grant(name, [UserRule(**rule) for rule in after["rules"]])

    async def _apply_topic(self, name: str, after: Entry, *, is_new: bool) -> None:
        admin, count = self._admin, after.get("queues")
        await admin.retention().check_supported(name, _stored(after), self._brokers)
        if is_new:
            is_parent = after.get("message_type") == lite.TYPE
            brokers = after.get("broker_groups", None if is_parent else self._brokers)
            await admin.create_topic(name, queue_count=count, broker_names=brokers, lite=is_parent)
        else:
            for broker in sorted({*after.get("broker_groups", ())} - self._topics[name].keys()):
                await extend(admin, broker, [name])
        configs = (await admin.topic(name)).items()
        for stage, (broker, config) in product(in_stages(_stored(after)), configs):
            counts = {"read_queue_count": count, "write_queue_count": count} if count else {}
            bits = PERMISSIONS.get(after.get("permission", ""), config.permission)
            if broker in self._brokers:
                changed = replace(config, permission=bits, **counts)
                await admin.topology().change(broker, changed, stage)
        if "order" in after:
            await admin.topology().set_order(name, after["order"])


def _stored(entry: Entry) -> dict[str, str | None]:
    changes = (to_store(ATTRIBUTE_KEYS[key], entry[key]) for key in entry if key in ATTRIBUTE_KEYS)
    return {name: text for each in changes for name, text in each.items()}


def _fields(entry: Entry) -> Entry:
    return {key: entry[key] for key in entry.keys() & GROUP_FIELDS}


def _new_group(name: str, entry: Entry) -> GroupConfig:
    attributes = {key: text for key, text in _stored(entry).items() if text is not None}
    return GroupConfig(name=name, attributes=attributes, **_fields(entry))


def _other_rules(held: Entry, given: Entry) -> list[Entry]:
    """Return a user's rules on the resources that the file does not name."""
    named = {rule["resource"] for rule in given["rules"]}
    return [rule for rule in held.get("rules", ()) if rule["resource"] not in named]
