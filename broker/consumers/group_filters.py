"""Consumer groups' filters: how members change them, and what they make a read withhold.

Members share offsets, so a message that one of them passes is gone for all. A read therefore passes
a message only if the group's filter rejects it. It stops at a message that only the reader's own
filter rejects, which stays for another member.

Members state their filters in heartbeats and pops, and a new one is added to the group's. Unless
the topic keeps messages until they are consumed, a filter that is not in use (`FilterUsage`) is
dropped: at once if a member starts with another one, and otherwise after `IN_USE_S`. A
`PullConsumer` states nothing, because it may choose a filter for each pull.

While a group has no stored filter, as below `Level.GROUP_FILTERS`, its online members' count.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import starmap
from typing import Final

from broker import system_topics
from broker.consumers.client_registry import TOPICS_PER_GROUP_MAX, ClientRegistry, Member
from broker.filters.filter_usage import IN_USE_S, FilterUsage
from broker.filters.group_filter import (
    EVERYTHING,
    FILTERS_MAX,
    Filter,
    SubscriptionDiffersError,
    describe,
    widest,
    with_filter,
)
from broker.filters.sql import Properties
from broker.filters.tags import SQL
from broker.interfaces import LogView, RaftView
from broker.messages.retention_policy import policy_of
from broker.replicated import filter_table
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.topic_groups import is_storable
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.attributes import GUARD, REFUSE, WARN, value_of
from dledger.clock import Clock
from dledger.codes import LANGUAGE
from dledger.errors import DLedgerError, RequestError
from dledger.message import decode_properties, stored_properties
from dledger.message.dead_letter_ids import input_topics
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

WARNING_INTERVAL_S: Final = 60.0


class Holdback:
    """The test of messages for a reader whose filter is narrower than its group's.

    Attributes:
        reason: Why `withholds` has last returned True, and the remedy.
    """

    def __init__(self, log: LogView, own: Filter, reason_for: Callable[[Properties], str]) -> None:
        """`reason_for` returns why a message is for another member, or an empty text."""
        self._read = log.read
        self._own = own
        self._reason_for = reason_for
        self.reason = ""

    def passes(self, physical_offset: int, size_bytes: int) -> bool:
        """Return whether the reader gets a message."""
        properties = self._properties(physical_offset, size_bytes)
        return self._own.accepts(properties) and not self._reason_for(properties)

    def withholds(self, physical_offset: int, size_bytes: int) -> bool:
        """Return whether a message must stay for another member."""
        reason = self._reason_for(self._properties(physical_offset, size_bytes))
        self.reason = reason or self.reason
        return bool(reason)

    def wakes(
        self, is_live: Callable[[int, int], bool], physical_offset: int, size_bytes: int
    ) -> bool:
        """Return whether a pop would get a message, or pass it only because it has expired."""
        place = physical_offset, size_bytes
        return self.passes(*place) or (self.withholds(*place) and not is_live(*place))

    def _properties(self, physical_offset: int, size_bytes: int) -> Properties:
        return decode_properties(stored_properties(self._read(physical_offset, size_bytes)))


class GroupFilters(Service):
    """The filters of all consumer groups. Any replica reads them, and the leader changes them."""

    def __init__(
        self, store: StateStore, log: LogView, raft: RaftView, clients: ClientRegistry, clock: Clock
    ) -> None:
        self._store = store
        self._log = log
        self._raft = raft
        self._clients = clients
        self._clock = clock
        self._proposed: dict[tuple[str, str], list[Filter]] = {}  # by group and topic
        self._usage: dict[str, dict[str, FilterUsage]] = {}  # by group and topic; leader only
        self._serving_since_s = 0.0
        self._warned_s = -math.inf

    def stored(self, group: str, topic: str) -> list[Filter]:
        """Return a group's replicated filter, including the changes that this leader proposed."""
        if not is_storable(topic):  # heartbeats and the properties of retries may name anything
            return []
        return self._proposed.get((group, topic)) or [
            Filter(*each) for each in filter_table.filters_of(self._store.rows, group, topic)
        ]

    def online(self, group: str, topic: str) -> list[Filter]:
        """Return the distinct filters that a group's online members have stated."""
        stated = (own for each, own in self._members(group, topic) if _is_binding(each, own))
        return list(filter(_is_valid, dict.fromkeys(stated)))

    def of(self, group: str, topic: str) -> list[Filter]:
        """Return the filter that decides which messages a group may skip."""
        usage = self._usage.get(group, {}).get(topic)
        filters = self.stored(group, topic) or self.online(group, topic)
        return filters + usage.pending if usage and usage.pending else filters

    def narrower_members(self, group: str, topic: str) -> set[str]:
        """Return the members that get none of a topic's queues, because they would stop in them.

        There are none unless another member covers the group's filter. RocketMQ's clients divide
        the queues among all members, so they rule it out too.
        """
        entry = self._clients.consumer_group(group)
        members = entry.members.values() if entry and entry.differs and topic else ()
        if any(member.identity.language != LANGUAGE for member in members):
            return set()
        is_retry = topic == system_topics.retry_topic(group)
        narrower = {
            member.identity.client_id
            for member in members
            for name, *own in member.wanted or ()
            if (is_retry or name == topic)
            and not all(map(Filter(*own).covers, self.stored(group, name)))
        }
        return set() if narrower.issuperset(self._clients.client_ids(group, topic)) else narrower

    # --- reads ----------------------------------------------------------------------------------

    def holdback(self, connection_id: int, group: str, topic: str, own: Filter) -> Holdback | None:
        """Return the test for a read, or None if its own filter is all that it needs."""
        if topic == system_topics.retry_topic(group):
            member = self._clients.member(group, connection_id)
            if member is None or not member.subscriptions:
                return None
            return Holdback(self._log, own, partial(self._retry_reason, group, member))
        if own == EVERYTHING or self._keeps_own_offsets(connection_id, group):
            return None
        if others := [each for each in self.of(group, topic) if not own.covers(each)]:
            return Holdback(self._log, own, partial(_reason, group, topic, own, others))
        return None

    def misdirection(self, connection_id: int, group: str, properties: Properties) -> str:
        """Return why a retry that a member has pulled is for other members, or an empty text."""
        member = self._clients.member(group, connection_id)
        topics = member.subscriptions.keys() if member else None
        if not topics or not topics.isdisjoint(input_topics(properties)):
            return ""
        return self._other_topic_reason(group, properties)

    def warn(self, reason: str) -> None:
        """Log why a message is withheld, at most once in `WARNING_INTERVAL_S`."""
        if (now_s := self._clock.monotonic()) >= self._warned_s + WARNING_INTERVAL_S:
            self._warned_s = now_s
            logger.warning("a message waits for another consumer: reason=%s", reason)

    def _retry_reason(self, group: str, member: Member, properties: Properties) -> str:
        """Never withhold another topic's retry: the member returns it, and goes on with its own."""
        for topic in input_topics(properties):
            if (own := member.filter_for(topic)) is not None:
                return _reason(group, topic, own, self.of(group, topic), properties)
        return ""

    def _other_topic_reason(self, group: str, properties: Properties) -> str:
        for topic in input_topics(properties):
            if any(each.accepts(properties) for each in self.of(group, topic)):
                return (
                    f"the next retry of consumer group {group} is from {topic}, to which this "
                    "consumer does not subscribe: start one that does, or run "
                    f"`dledger consumer release --group {group} --topic {topic}`"
                )
        return ""

    def _keeps_own_offsets(self, connection_id: int, group: str) -> bool:
        member = self._clients.member(group, connection_id)
        broadcasts = member.is_broadcasting if member else self._clients.is_broadcasting(group)
        return broadcasts or system_topics.is_tool_group(group)

    # --- changes --------------------------------------------------------------------------------

    def check_start(self, client_id: str, group: str, topic: str, own: Filter) -> None:
        """Refuse a dledger client that is about to subscribe, if it would stop at some messages.

        Raises:
            SubscriptionDiffersError: The filter is too narrow, or the guard refuses it.
        """
        self.check_guard(client_id, group, topic, own, is_pull=False)
        if refusal := self._start_refusal(client_id, group, topic, own):
            self._clients.guard_counts.refused += 1
            raise SubscriptionDiffersError(refusal)

    def _start_refusal(self, client_id: str, group: str, topic: str, own: Filter) -> str:
        """Admit a filter that covers the group's, is listed beside a wider one, or replaces it."""
        stored = self.stored(group, topic)
        filters = stored or self.online(group, topic)
        is_earliest = not stored and filters[:1] == [own]  # of members that start together
        if is_earliest or self._guard(group) == WARN:
            return ""
        if own not in stored and (
            refusal := self._old_client_refusal(client_id, group, topic, own)
        ):
            return refusal
        if not (omitted := [each for each in filters if not own.covers(each)]):
            return ""
        if stored:
            used = self._omitted_in_use(client_id, group, topic, own)
        else:
            used = [f for _, f in self._rivals(client_id, group, topic, own) if f in omitted]
        if (used and own in stored) or not (used or self._is_kept(topic)):
            return ""
        return (
            f"filter {describe([own])} would narrow {describe(widest(omitted))}, with which "
            f"consumer group {group} reads {topic}: another filter needs another group, or "
            f"stop the other members and run {_narrowing(group, topic, own)}"
        )

    def _old_client_refusal(self, client_id: str, group: str, topic: str, own: Filter) -> str:
        """Refuse a new filter of a client that relies on it, as `dledger consume` of 0.3 does."""
        identities = (member.identity for member, _ in self._members(group, topic))
        if all(each.may_widen or each.client_id != client_id for each in identities):
            return ""
        if not (others := [each for each in self.online(group, topic) if each != own]):
            return ""
        return (
            f"members of consumer group {group} read {topic} with the filter {describe(others)}, "
            f"not {describe([own])}: another filter needs another group, and a wider one needs a "
            "client of dledger 0.4 or newer"
        )

    def check_guard(
        self, client_id: str, group: str, topic: str, own: Filter, *, is_pull: bool
    ) -> None:
        """Raise `SubscriptionDiffersError` for the result of `guard_refusal`, if there is one."""
        if refusal := self.guard_refusal(client_id, group, topic, own, is_pull=is_pull):
            self._clients.guard_counts.refused += 1
            raise SubscriptionDiffersError(refusal)

    def guard_refusal(
        self, client_id: str, group: str, topic: str, own: Filter, *, is_pull: bool
    ) -> str:
        """Return why a group's guard refuses a new filter beside its members', or an empty text."""
        if self._guard(group) != REFUSE or own in self.of(group, topic):
            return ""
        for member, theirs in self._rivals(client_id, group, topic, own):
            if not is_pull or _is_binding(member, theirs):
                return (
                    f"member {member.identity.client_id} of consumer group {group} reads {topic} "
                    f"with the filter {describe([theirs])}, not {describe([own])}: another filter "
                    f"needs another group ({GUARD}={WARN} allows it)"
                )
        return ""

    def room(self, group: str) -> int:
        """Return for how many more topics that do not exist a group may get a filter."""
        used = len(filter_table.topics_of(self._store.rows, group))
        return TOPICS_PER_GROUP_MAX - used - len(self._proposed)

    def announced(self, group: str, member: Member, *, is_changed: bool = True) -> None:
        """Record the filters of a member's heartbeat. The next heartbeat repeats what fails.

        A member that pops may announce a change late, so its pops have the last word.
        """
        if not self._can_record(group):
            return
        client_id, retries, room = member.identity.client_id, system_topics.retry_topic(group), None
        for topic, type_, text in member.wanted or ():
            own, stored = Filter(type_, text), self.stored(group, topic)
            usage = self._usage.get(group, {}).get(topic)
            latest = usage and usage.filter_of(client_id)
            if member.is_popping and not is_changed and latest not in (None, own):
                continue
            if not _is_binding(member, own) or topic == retries:
                continue
            if not stored and self._store.topic(topic) is None:
                room = (self.room(group) if room is None else room) - 1
                if room < 0 or not is_storable(topic):
                    continue
            with _repeated_later(group):
                if not self.guard_refusal(client_id, group, topic, own, is_pull=False):
                    may_be_refused = member.identity.language == LANGUAGE
                    self.record(client_id, group, topic, own, may_be_refused=may_be_refused)

    def record(
        self, client_id: str, group: str, topic: str, own: Filter, *, may_be_refused: bool = False
    ) -> None:
        """Note the use of a filter, and make it part of its group's.

        Args:
            client_id: The reader, or an empty text if it is unknown.
            group: Its consumer group.
            topic: The topic.
            own: Its filter.
            may_be_refused: The client may still call `check_start`, as dledger does after its first
                heartbeat. A filter that would be refused is only pending until it reads.

        Raises:
            DLedgerError: The filter is invalid, the group has too many, or nothing was proposed.
        """
        if topic == system_topics.retry_topic(group) or not self._can_record(group):
            return
        usage, now_s = self._usage_of(group, topic), self._clock.monotonic()
        if own in (stored := self.stored(group, topic)):
            is_start = usage.use(own, client_id, now_s)
            if is_start and self._may_replace(client_id, group, topic, own):
                self._change(group, topic, [each for each in stored if own.covers(each)])
            return
        own.validate()
        is_checked = may_be_refused and stored and self._store.topic(topic) is not None
        if is_checked and self._start_refusal(client_id, group, topic, own):
            if own not in usage.pending and len(usage.pending) < FILTERS_MAX:
                usage.pending.append(own)
            if own in usage.pending:
                usage.use(own, client_id, now_s)
            return
        if not stored:
            stored = [each for each in self.online(group, topic) if each != own][-FILTERS_MAX:]
            for each in stored:
                usage.use(each, "", now_s)
        elif client_id and self._may_replace(client_id, group, topic, own):
            stored = [each for each in stored if own.covers(each)]
        self._change(group, topic, with_filter(stored, own))
        usage.use(own, client_id, now_s)

    def pulled(self, connection_id: int, group: str, topic: str, own: Filter) -> None:
        """Note the use of a filter that a member has stated before. Raises as `record` does."""
        usage = self._usage.get(group, {}).get(topic)
        if usage is None or own not in usage or self._keeps_own_offsets(connection_id, group):
            return
        client_id = self._clients.client_id_of(group, connection_id)
        usage.use(own, client_id, self._clock.monotonic())
        if own in usage.pending:
            self.record(client_id, group, topic, own)

    def held(self, group: str, topic: str) -> None:
        """Note that a pull has stopped. That is a use of its filter, which may not be recorded."""
        if self._can_record(group):
            self._usage_of(group, topic).held_s = self._clock.monotonic()

    def seen(self, client_id: str, group: str) -> None:
        """Note a heartbeat that names no filters: the client still uses its latest ones."""
        for usage in self._usage.get(group, {}).values() if client_id else ():
            if own := usage.filter_of(client_id):
                usage.use(own, client_id, self._clock.monotonic())

    def left(self, client_id: str, group: str) -> None:
        """Note that a client has unregistered. A lost connection does not show that."""
        for usage in self._usage.get(group, {}).values() if client_id else ():
            usage.leave(client_id, self._clock.monotonic())

    def expire(self) -> None:
        """Drop the filters that were not in use for `IN_USE_S`, while another one is."""
        now_s = self._clock.monotonic()
        for group, topics in [*self._usage.items()]:
            for topic, usage in [*topics.items()]:
                is_held = now_s - usage.held_s < IN_USE_S
                if not ((recent := usage.expire(now_s)) or is_held):
                    del topics[topic]
                elif self._store.topic(topic) is not None and not self._is_kept(topic):
                    stored = self.stored(group, topic)
                    needed = [f for f in stored if any(each.covers(f) for each in recent)]
                    if is_held or set(needed).intersection(usage.in_use(now_s)):
                        with _repeated_later(group):
                            self._change(group, topic, needed)
            if not topics:
                del self._usage[group]

    async def adopt(self, topic: str, theirs: Mapping[str, filter_table.Filters]) -> None:
        """Add another broker group's filters for a topic that is about to be created here.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        for group, filters in theirs.items() if self._store.level >= Level.GROUP_FILTERS else ():
            both = [*dict.fromkeys([*self.stored(group, topic), *starmap(Filter, filters)])]
            both = both if len(both) <= FILTERS_MAX else [EVERYTHING]
            await self.replace(group, topic, both, is_for_new_topic=True)

    async def replace(
        self, group: str, topic: str, filters: list[Filter], *, is_for_new_topic: bool = False
    ) -> None:
        """Commit a group's filter. Its widest parts count as just used.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        errors: asyncio.Queue[DLedgerError | None] = asyncio.Queue()
        self._propose(group, topic, filters, errors.put_nowait, is_for_new_topic=is_for_new_topic)
        for each in widest(filters):
            self._usage_of(group, topic).use(each, "", self._clock.monotonic())
        if error := await errors.get():
            raise error

    def _change(self, group: str, topic: str, filters: list[Filter]) -> None:
        if filters != self.stored(group, topic):
            self._propose(group, topic, filters, lambda _error: None)

    def _propose(
        self,
        group: str,
        topic: str,
        filters: list[Filter],
        decided: Callable[[DLedgerError | None], None],
        *,
        is_for_new_topic: bool = False,
    ) -> None:
        """Propose a filter, which applies to this leader's reads at once.

        The write gate is not asked: even on a full disk, pulls go on and would skip messages.
        """
        key, former = (group, topic), widest(self.stored(group, topic))

        def done(_result: object, error: DLedgerError | None) -> None:
            if self._proposed.get(key) is filters:
                del self._proposed[key]
            decided(error)

        command = filter_table.PutFilters(group, topic, [*filters], is_for_new_topic)
        self._raft.propose(encode_entry(command), done)
        usage = self._usage_of(group, topic)
        usage.pending = [each for each in usage.pending if each not in filters]
        self._proposed[key] = filters
        if former and former != (new := widest(filters)):
            text = "filter of a consumer group changed: group=%s topic=%s from=%s to=%s"
            logger.info(text, group, topic, describe(former), describe(new) or "none")

    def on_serving(self, term: int) -> None:
        """Record the filters that members announced while there was no leader."""
        self._serving_since_s = self._clock.monotonic()
        asyncio.get_running_loop().call_soon(self._record_online)

    def on_stopped_serving(self) -> None:
        """Forget which filters are in use."""
        self._usage.clear()

    def _record_online(self) -> None:
        for group in self._clients.consumer_groups():
            entry = self._clients.consumer_group(group)
            for member in entry.members.values() if entry else ():
                self.announced(group, member)

    def _can_record(self, group: str) -> bool:
        is_ready = self._raft.is_serving and self._store.level >= Level.GROUP_FILTERS
        return is_ready and not system_topics.is_tool_group(group)

    def _usage_of(self, group: str, topic: str) -> FilterUsage:
        """Return a usage. A new leader assumes that all stored filters were just used."""
        topics = self._usage.setdefault(group, {})
        if (usage := topics.get(topic)) is None:
            usage = topics[topic] = FilterUsage()
            for each in self.stored(group, topic):
                usage.use(each, "", self._serving_since_s)
        return usage

    def _omitted_in_use(self, client_id: str, group: str, topic: str, own: Filter) -> list[Filter]:
        """Return the parts of a group's filter that other clients use and `own` does not cover."""
        used = self.stored(group, topic)
        if self._raft.is_serving:
            used = self._usage_of(group, topic).in_use(self._clock.monotonic(), but_for=client_id)
        return [each for each in self.stored(group, topic) if each in used and not own.covers(each)]

    def _may_replace(self, client_id: str, group: str, topic: str, own: Filter) -> bool:
        return not self._is_kept(topic) and not self._omitted_in_use(client_id, group, topic, own)

    def _is_kept(self, topic: str) -> bool:
        config = self._store.topic(topic)
        return config is not None and policy_of(config).keep_until_consumed

    def _guard(self, group: str) -> str | None:
        config = self._store.group(group)
        return None if config is None else value_of(config.attributes, GUARD)

    def _rivals(
        self, client_id: str, group: str, topic: str, own: Filter
    ) -> Iterator[tuple[Member, Filter]]:
        """Yield the other clients that subscribe to a topic with another filter."""
        for member, theirs in self._members(group, topic):
            if theirs != own and member.identity.client_id != client_id:
                yield member, theirs

    def _members(self, group: str, topic: str) -> Iterator[tuple[Member, Filter]]:
        """Yield the members that share the group's offsets in a topic, with their filters."""
        entry = self._clients.consumer_group(group)
        for member in entry.members.values() if entry else ():
            if not member.is_broadcasting and (own := member.filter_for(topic)) is not None:
                yield member, own


@contextmanager
def _repeated_later(group: str) -> Iterator[None]:
    """Suppress the failure of a change, such as a full disk, unless it is fatal."""
    try:
        yield
    except FATAL_ERRORS:
        raise
    except DLedgerError as error:
        logger.debug("cannot change a filter: group=%s reason=%s", group, error)


def _is_binding(member: Member, own: Filter) -> bool:
    """Return whether a heartbeat's filter says what the member wants of the group's messages."""
    return not (member.is_broadcasting or (member.is_puller and own == EVERYTHING))


def _is_valid(filter_: Filter) -> bool:
    try:
        filter_.validate()
    except RequestError:
        return False
    return True


def _reason(
    group: str, topic: str, own: Filter, filters: Sequence[Filter], properties: Properties
) -> str:
    if own.accepts(properties):
        return ""
    if (wider := next((each for each in filters if each.accepts(properties)), None)) is None:
        return ""
    return (
        f"the next message of {topic} matches the filter {describe([wider])} of consumer group "
        f"{group}, but not this consumer's {describe([own])}: start a consumer with that filter, "
        f"or skip such messages with {_narrowing(group, topic, own)}"
    )


def _narrowing(group: str, topic: str, own: Filter) -> str:
    option = "--sql " if own.type == SQL else ""
    return f"`dledger consumer filter --group {group} --topic {topic} {option}{describe([own])}`"
