"""In-memory registry of producer and consumer group members, built from heartbeats.

Each replica has its own registry, which is neither replicated nor stored. RocketMQ's clients send
heartbeats to all replicas, so a new leader already knows the members.

A member is one connection of one client in one group. If a client has several connections, closing
one removes only that connection's memberships.

Source: RocketMQ `ConsumerManager`, `ConsumerGroupInfo`, `ProducerManager`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from broker.consumers.member_history import MemberHistories
from broker.filters.group_filter import Filter, SubscriptionDiffersError, normal_filter
from broker.messages.fair_share import exceeds_share
from broker.messages.shared_table import TeamOf, no_team
from dledger.attributes import GUARD, REFUSE
from dledger.codes import RETRY_PREFIX
from dledger.errors import FlowControlError, InvalidParameterError
from dledger.member_events import Change

logger = logging.getLogger(__name__)

# A member's normalized subscriptions: sorted (topic, filter type, expression) triples.
SubscriptionSet = tuple[tuple[str, str, str], ...]

GROUPS_PER_HEARTBEAT_MAX = 1024
TOPICS_PER_GROUP_MAX = 4096


class Subscription(Protocol):
    """A subscription to one topic. Implemented by `remoting.bodies.SubscriptionData`."""

    @property
    def topic(self) -> str:
        """The topic name."""
        ...

    @property
    def version(self) -> int:
        """The subscription version. A higher version replaces a lower one."""
        ...

    @property
    def expression(self) -> str:
        """The filter expression."""
        ...

    @property
    def expression_type(self) -> str:
        """The filter type. Empty means TAG."""
        ...


@dataclass(frozen=True, slots=True)
class ClientIdentity:
    """The sender of a heartbeat.

    Attributes:
        connection_id: The connection's ID, unique within this process.
        client_id: The ID chosen by the client, the same on all its connections.
        address: The peer's `ip:port`.
        language: The language that the client reports.
        version: The ordinal of the client's protocol version.
        may_widen: False for dledger before 0.4, which expects a refusal if its filter differs.
    """

    connection_id: int
    client_id: str
    address: str
    language: str
    version: int
    may_widen: bool = True


@dataclass(slots=True)
class Member:
    """One connection of a client in one producer or consumer group.

    Attributes:
        subscriptions: A consumer's own subscriptions by topic. `wanted` is their normal form.
        kind: A consumer's consume type, message model and start position.
    """

    identity: ClientIdentity
    last_seen_ms: int
    wanted: SubscriptionSet | None = None  # None: not reported yet
    subscriptions: dict[str, Subscription] = field(default_factory=dict)
    kind: tuple[str, str, str] = ("", "", "")

    @property
    def is_puller(self) -> bool:
        """Whether it is a pull consumer, whose heartbeat may say `*` instead of its filter."""
        return self.kind[0] == "CONSUME_ACTIVELY"

    @property
    def is_popping(self) -> bool:
        """Whether it leases its messages."""
        return self.kind[0] == "CONSUME_POP"

    @property
    def is_broadcasting(self) -> bool:
        """Whether it keeps its own offsets."""
        return self.kind[1] == "BROADCASTING"

    def filter_for(self, topic: str) -> Filter | None:
        """Return its filter for a topic, or None if it does not subscribe to the topic."""
        own = self.subscriptions.get(topic)
        return None if own is None else normal_filter(own.expression_type, own.expression)

    def may_subscribe_to(self, topic: str) -> bool:
        """Return whether the member subscribes to a topic or has not reported its topics."""
        return self.wanted is None or any(name == topic for name, _, _ in self.wanted)


@dataclass(slots=True)
class ConsumerGroup:
    """The registered members of one consumer group. Invariant: it has at least one member.

    Attributes:
        consume_type, message_model, consume_from: The values from a member's latest heartbeat.
        members: The members by connection ID.
        subscriptions: By topic, the newest subscription among the present members.
        since_ms: By topic, the time at which the first member subscribed.
        joined: By client ID, the wall time of its join and the number of its connections.
        differs: Whether the members' subscriptions are inconsistent.
    """

    name: str
    consume_type: str
    message_model: str
    consume_from: str
    members: dict[int, Member] = field(default_factory=dict)
    subscriptions: dict[str, Subscription] = field(default_factory=dict)
    since_ms: dict[str, int] = field(default_factory=dict)
    joined: dict[str, tuple[int, int]] = field(default_factory=dict)
    differs: bool = False

    def set_kind(self, kind: tuple[str, str, str]) -> None:
        """Adopt a member's kind. The group broadcasts, and is owed nothing, only if all do."""
        if kind[1] == "BROADCASTING":
            kinds = (member.kind for member in self.members.values())
            kind = next((each for each in kinds if each[1] != "BROADCASTING"), kind)
        self.consume_type, self.message_model, self.consume_from = kind

    def subscription_of(self, connection_id: int, topic: str) -> Subscription | None:
        """Return the subscription of the member on a connection, or else the group's."""
        member = self.members.get(connection_id)
        own = None if member is None else member.subscriptions.get(topic)
        return own or self.subscriptions.get(topic)

    def has_several_filters(self, topic: str) -> bool:
        """Return whether the members' filters for a topic differ."""
        own = (member.subscriptions.get(topic) for member in self.members.values())
        return len({normalize_subscriptions([each]) for each in own if each}) > 1


@dataclass(frozen=True, slots=True)
class RegistryStatistics:
    """The size of the registry."""

    consumer_group_count: int
    producer_group_count: int
    member_count: int


@dataclass(slots=True)
class GuardCounts:
    """Counts of detected subscription conflicts and refused members since startup."""

    detected: int = 0
    refused: int = 0


class ClientRegistry:
    """The members and subscriptions of all producer and consumer groups."""

    def __init__(
        self,
        *,
        expiry_ms: int,
        groups_max: Callable[[], int],
        members_max: int,
        wall_ms: Callable[[], int] = int,
        team_of: TeamOf = no_team,
    ) -> None:
        """`groups_max` returns the limit on producer and consumer groups, which can change."""
        self._expiry_ms = expiry_ms
        self._groups_max = groups_max
        self._members_max = members_max
        self._consumers: dict[str, ConsumerGroup] = {}
        self._producers: dict[str, dict[int, Member]] = {}
        # Groups by connection ID, so that closing a connection needs no full scan.
        self._consumer_groups_of: dict[int, set[str]] = {}
        self._producer_groups_of: dict[int, set[str]] = {}
        # Producer client IDs by connection ID, and the reverse index.
        self._producer_of: dict[int, str] = {}
        self._producing: dict[str, set[int]] = {}
        self._member_count = 0
        self.guard_counts = GuardCounts()
        self.histories = MemberHistories(wall_ms, team_of)

    def register_producer(self, identity: ClientIdentity, group: str, now_ms: int) -> None:
        """Add or refresh a member of a producer group.

        Raises:
            FlowControlError: A limit is reached. The message names it.
        """
        members = self._producers.get(group)
        member = members.get(identity.connection_id) if members else None
        if member is not None:
            self._index_producer(identity)
            member.identity, member.last_seen_ms = identity, now_ms
            return
        self._admit(identity, new_group=members is None)
        self._producers.setdefault(group, {})[identity.connection_id] = Member(identity, now_ms)
        self._producer_groups_of.setdefault(identity.connection_id, set()).add(group)
        self._index_producer(identity)
        self._member_count += 1

    def register_consumer(
        self,
        identity: ClientIdentity,
        group: str,
        *,
        kind: tuple[str, str, str],
        subscriptions: Sequence[Subscription] | None,
        now_ms: int,
        refuse_different: bool = False,
    ) -> bool:
        """Add or refresh a member of a consumer group. On error, nothing is changed.

        Args:
            identity: The client.
            group: The consumer group.
            kind: The consume type, message model and start position, as sent on the wire.
            subscriptions: All of the client's subscriptions, or None if the heartbeat omits them.
            now_ms: The current time, used for expiry.
            refuse_different: Refuse a new member whose subscriptions differ from the others'.

        Returns:
            Whether the group's members or topics changed, so that it must rebalance.

        Raises:
            FlowControlError: A limit is reached. The message names it.
            InvalidParameterError: The client subscribes to too many topics.
            SubscriptionDiffersError: The member was refused because of `refuse_different`.
        """
        if subscriptions is not None and len(subscriptions) > TOPICS_PER_GROUP_MAX:
            text = f"consumer group {group} subscribes to more than {TOPICS_PER_GROUP_MAX} topics"
            raise InvalidParameterError(text)
        entry = self._consumers.get(group)
        member = entry.members.get(identity.connection_id) if entry else None
        wanted = None if subscriptions is None else normalize_subscriptions(subscriptions)
        if refuse_different and entry is not None and member is None and wanted is not None:
            self._refuse_different(entry, identity, wanted)
        if entry is None or member is None:
            self._admit(identity, new_group=entry is None)
        if entry is None:
            entry = self._consumers[group] = ConsumerGroup(group, *kind)
        changed = member is None or member.identity.client_id != identity.client_id
        if changed:
            if member is not None:
                self._record_leave(entry, member.identity, Change.CLOSED)
            self._record_join(entry, identity)
        if member is None:
            member = entry.members[identity.connection_id] = Member(identity, now_ms)
            self._consumer_groups_of.setdefault(identity.connection_id, set()).add(group)
            self._member_count += 1
        member.identity, member.last_seen_ms, member.kind = identity, now_ms, kind
        entry.set_kind(kind)
        if subscriptions is None:
            return changed
        newest = _newest([*member.subscriptions.values(), *subscriptions])
        own = {each.topic: newest[each.topic] for each in subscriptions}
        if own != member.subscriptions:
            # A newer version alone needs no rebalance: clients bump it freely.
            changed |= own.keys() != member.subscriptions.keys()
            member.subscriptions = own
            _derive_subscriptions(entry, now_ms)
        if member.wanted != wanted:
            member.wanted = wanted
            self._compare(entry)
        return changed

    def unregister(
        self,
        connection_id: int,
        client_id: str,
        *,
        producer_group: str | None = None,
        consumer_group: str | None = None,
    ) -> bool:
        """Remove a client from a producer group, a consumer group or both.

        Returns:
            Whether the consumer group's membership changed.
        """
        if producer_group:
            self._remove_producer(connection_id, client_id, producer_group)
        if not consumer_group:
            return False
        return self._remove_consumer(connection_id, client_id, consumer_group, Change.CLOSED)

    def connection_lost(self, connection_id: int, how: Change = Change.DISCONNECTED) -> list[str]:
        """Remove all memberships of a connection. Return the affected consumer groups, sorted."""
        for group in sorted(self._producer_groups_of.get(connection_id, ())):
            self._remove_producer(connection_id, None, group)
        groups = sorted(self._consumer_groups_of.get(connection_id, ()))
        return [group for group in groups if self._remove_consumer(connection_id, None, group, how)]

    def expire(self, now_ms: int) -> list[str]:
        """Remove members with expired heartbeats. Return the affected consumer groups, sorted."""
        limit = now_ms - self._expiry_ms
        for group, members in sorted(self._producers.items()):
            for connection_id in _older(members, limit):
                self._remove_producer(connection_id, None, group)
        changed: list[str] = []
        for group, entry in sorted(self._consumers.items()):
            old = _older(entry.members, limit)
            for connection_id in old:
                self._remove_consumer(connection_id, None, group, Change.EXPIRED)
            if old:
                changed.append(group)
        return changed

    def consumer_group(self, group: str) -> ConsumerGroup | None:
        """Return a consumer group, or None if it has no members. Do not modify the result."""
        return self._consumers.get(group)

    def is_broadcasting(self, group: str) -> bool:
        """Return whether a consumer group is online, and all members keep their own offsets."""
        entry = self._consumers.get(group)
        return entry is not None and entry.message_model == "BROADCASTING"

    def consumer_groups(self) -> list[str]:
        """Return the names of all consumer groups with members, sorted."""
        return sorted(self._consumers)

    def client_ids(self, group: str, topic: str = "") -> list[str]:
        """Return the distinct client IDs of a consumer group, sorted.

        If `topic` is given, omit members that are known not to subscribe to it.
        """
        entry = self._consumers.get(group)
        members = entry.members.values() if entry else ()
        return sorted(
            {m.identity.client_id for m in members if not topic or m.may_subscribe_to(topic)}
        )

    def member(self, group: str, connection_id: int) -> Member | None:
        """Return a consumer group's member on a connection, or None."""
        entry = self._consumers.get(group)
        return entry.members.get(connection_id) if entry else None

    def client_id_of(self, group: str, connection_id: int) -> str:
        """Return the client ID of a consumer group's member on a connection, or ""."""
        member = self.member(group, connection_id)
        return member.identity.client_id if member else ""

    def connection_ids(self, group: str) -> list[int]:
        """Return the connection IDs of a consumer group's members."""
        entry = self._consumers.get(group)
        return list(entry.members) if entry else []

    def consumer_members(self, group: str) -> list[ClientIdentity]:
        """Return a consumer group's members in order of registration."""
        entry = self._consumers.get(group)
        return [member.identity for member in entry.members.values()] if entry else []

    def producer_members(self, group: str) -> list[ClientIdentity]:
        """Return a producer group's members in order of registration."""
        return [member.identity for member in self._producers.get(group, {}).values()]

    def producer_connection_id(self, client_id: str) -> int | None:
        """Return the ID of a producer's newest connection, or None."""
        return max(self._producing.get(client_id, ()), default=None)

    def producer_groups(self) -> list[str]:
        """Return the names of all producer groups with members, sorted."""
        return sorted(self._producers)

    def differences(self) -> dict[str, list[tuple[str, dict[str, str]]]]:
        """Return the members of each consumer group whose members' subscriptions differ.

        Each member is given as (client ID, filter expressions by topic).
        """
        return {
            group: sorted(
                (member.identity.client_id, {topic: text for topic, _, text in member.wanted or ()})
                for member in entry.members.values()
            )
            for group, entry in sorted(self._consumers.items())
            if entry.differs
        }

    def subscription(self, group: str, topic: str) -> Subscription | None:
        """Return a consumer group's subscription to a topic, or None."""
        entry = self._consumers.get(group)
        return entry.subscriptions.get(topic) if entry else None

    def groups_of_topic(self, topic: str, *, sharing_only: bool = False) -> list[str]:
        """Return the consumer groups that subscribe to a topic, sorted.

        If `sharing_only` is true, omit broadcasting groups.
        """
        return sorted(
            group
            for group, entry in self._consumers.items()
            if topic in entry.subscriptions
            and not (sharing_only and entry.message_model == "BROADCASTING")
        )

    def shared_subscriptions(self) -> list[tuple[str, str]]:
        """Return the (consumer group, topic) pairs of all groups that do not broadcast."""
        return [
            (group, topic)
            for group, entry in self._consumers.items()
            if entry.message_model != "BROADCASTING"
            for topic in entry.subscriptions
        ]

    def statistics(self) -> RegistryStatistics:
        """Return the size of the registry."""
        return RegistryStatistics(
            consumer_group_count=len(self._consumers),
            producer_group_count=len(self._producers),
            member_count=self._member_count,
        )

    def largest_group(self) -> tuple[int, str]:
        """Return the member count and the name of the largest producer or consumer group."""
        sizes = [(len(entry.members), name) for name, entry in self._consumers.items()]
        sizes += [(len(members), name) for name, members in self._producers.items()]
        return max(sizes, default=(0, ""))

    def __repr__(self) -> str:
        return f"<ClientRegistry consumers={len(self._consumers)} members={self._member_count}>"

    def _admit(self, identity: ClientIdentity, *, new_group: bool) -> None:
        if self._member_count >= self._members_max:
            raise FlowControlError(
                "too many producer and consumer group members: members_max = "
                f"{self._members_max} is reached"
            )
        groups_max = self._groups_max()
        group_count = len(self._consumers) + len(self._producers)
        if new_group and group_count >= groups_max:
            raise FlowControlError(
                f"too many producer and consumer groups: groups_max = {groups_max} is reached"
            )
        tables = self._consumer_groups_of, self._producer_groups_of
        held = sum(len(table.get(identity.connection_id, ())) for table in tables)
        for name, added, used, limit in (
            ("members_max", 1, self._member_count, self._members_max),
            ("groups_max", int(new_group), group_count, groups_max),
        ):
            if added and exceeds_share(held, added, used, limit):
                raise FlowControlError(
                    f"the fair share of {name} = {limit} is reached: client {identity.client_id} "
                    f"is in {held} producer and consumer groups, and the rest is for others"
                )

    def _compare(self, entry: ConsumerGroup) -> None:
        """Record whether the members' subscriptions differ, and log when that changes."""
        members = entry.members.values()
        kinds = {_chosen(member.wanted) for member in members if member.wanted is not None}
        differs = len(kinds) > 1
        if differs and not entry.differs:
            self.guard_counts.detected += 1
            logger.warning(
                (
                    "members of a consumer group have different subscriptions, so messages may "
                    "wait: group=%s members=%d distinct_subscriptions=%d"
                ),
                entry.name,
                len(entry.members),
                len(kinds),
            )
        elif entry.differs and not differs:
            logger.info(
                "subscriptions of a consumer group are consistent again: group=%s", entry.name
            )
        entry.differs = differs

    def _refuse_different(
        self, entry: ConsumerGroup, identity: ClientIdentity, wanted: SubscriptionSet
    ) -> None:
        others = [
            member.wanted
            for member in entry.members.values()
            if member.wanted is not None and member.identity.client_id != identity.client_id
        ]
        if others and _chosen(wanted) not in map(_chosen, others):
            self.guard_counts.refused += 1
            raise SubscriptionDiffersError(
                f"consumer group {entry.name} refuses a member whose subscriptions "
                f"differ from those of the other members ({GUARD}={REFUSE}): "
                f"{_describe(wanted)} instead of {_describe(others[0])}"
            )

    def _index_producer(self, identity: ClientIdentity) -> None:
        number = identity.connection_id
        if self._producer_of.get(number) != identity.client_id:
            self._forget_producer(number)
            self._producer_of[number] = identity.client_id
            self._producing.setdefault(identity.client_id, set()).add(number)

    def _forget_producer(self, connection_id: int) -> None:
        client_id = self._producer_of.pop(connection_id, None)
        if client_id is not None:
            _forget(self._producing, client_id, connection_id)

    def _remove_producer(self, connection_id: int, client_id: str | None, group: str) -> None:
        members = self._producers.get(group, {})
        if not _is_member(members, connection_id, client_id):
            return
        del members[connection_id]
        if not members:
            del self._producers[group]
        _forget(self._producer_groups_of, connection_id, group)
        if connection_id not in self._producer_groups_of:
            self._forget_producer(connection_id)
        self._member_count -= 1

    def _record_join(self, entry: ConsumerGroup, client: ClientIdentity) -> None:
        """A client joins with its first connection, and leaves with its last."""
        at_ms, count = entry.joined.get(client.client_id, (0, 0))
        if not count:
            at_ms = self.histories.record(
                entry.name, Change.JOINED, client.client_id, client.address
            )
        entry.joined[client.client_id] = at_ms, count + 1

    def _record_leave(self, entry: ConsumerGroup, client: ClientIdentity, how: Change) -> None:
        joined_ms, count = entry.joined.pop(client.client_id)
        if count > 1:
            entry.joined[client.client_id] = joined_ms, count - 1
        else:
            self.histories.record(entry.name, how, client.client_id, client.address, joined_ms)

    def _remove_consumer(
        self, connection_id: int, client_id: str | None, group: str, how: Change
    ) -> bool:
        entry = self._consumers.get(group)
        if entry is None or not _is_member(entry.members, connection_id, client_id):
            return False
        self._record_leave(entry, entry.members.pop(connection_id).identity, how)
        if not entry.members:
            del self._consumers[group]
        else:
            last = max(entry.members.values(), key=lambda member: member.last_seen_ms)
            entry.set_kind(last.kind)
            _derive_subscriptions(entry, last.last_seen_ms)
            if entry.differs:
                self._compare(entry)
        _forget(self._consumer_groups_of, connection_id, group)
        self._member_count -= 1
        return True


def latest(members: Iterable[ClientIdentity]) -> list[ClientIdentity]:
    """Return each client's newest connection. An older connection may be silently dead."""
    newest: dict[str, ClientIdentity] = {}
    for member in members:
        known = newest.setdefault(member.client_id, member)
        if member.connection_id > known.connection_id:
            newest[member.client_id] = member
    return list(newest.values())


def normalize_subscriptions(subscriptions: Iterable[Subscription]) -> SubscriptionSet:
    """Return subscriptions in a normal form, so that equivalent ones compare equal.

    The order of tags and the whitespace around them are ignored.
    """
    return tuple(
        sorted((s.topic, *normal_filter(s.expression_type, s.expression)) for s in subscriptions)
    )


def _chosen(wanted: SubscriptionSet) -> SubscriptionSet:
    """Return the subscriptions without the retry topic, which only some clients add."""
    return tuple(each for each in wanted if not each[0].startswith(RETRY_PREFIX))


def _describe(wanted: SubscriptionSet) -> str:
    return ", ".join(f"{topic}: {text}" for topic, _, text in wanted)[:200]


def _newest(subscriptions: Iterable[Subscription]) -> dict[str, Subscription]:
    """Return each topic's subscription with the highest version; of equals, the first."""
    newest: dict[str, Subscription] = {}
    for each in subscriptions:
        if each.version > newest.setdefault(each.topic, each).version:
            newest[each.topic] = each
    return newest


def _derive_subscriptions(entry: ConsumerGroup, now_ms: int) -> None:
    """Set a group's subscriptions from its members', so that a former member leaves no trace."""
    entry.subscriptions = _newest(
        each for member in entry.members.values() for each in member.subscriptions.values()
    )
    entry.since_ms = {name: entry.since_ms.get(name, now_ms) for name in entry.subscriptions}


def _is_member(members: dict[int, Member], connection_id: int, client_id: str | None) -> bool:
    member = members.get(connection_id)
    return member is not None and client_id in (None, member.identity.client_id)


def _older(members: dict[int, Member], limit_ms: int) -> list[int]:
    return [number for number, member in members.items() if member.last_seen_ms < limit_ms]


def _forget[Key, Value](table: dict[Key, set[Value]], key: Key, value: Value) -> None:
    """Remove a value from a mapping of sets, and remove the set if it becomes empty."""
    values = table[key]
    values.discard(value)
    if not values:
        del table[key]
