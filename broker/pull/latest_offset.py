"""The initial offset of a consumer group that starts at the latest message.

The group starts where the queue ended when its members subscribed, not when they first request an
offset, so that it receives the messages sent in between. The first subscription in any broker group
counts, because a member may stop before it has reached all of them.

The first consumer group of a topic that is kept until consumed starts at the oldest message, unless
it asks otherwise. RocketMQ's clients report their default like a choice, so theirs is no request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from broker.access.permissions import SEE, SERVERS, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.catalog.rounds import Rounds
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import policy_of
from broker.other_groups import OlderVersionError, OtherGroups, TargetUnavailableError
from broker.reading.message_reader import MessageReader
from broker.replicated import topic_groups
from broker.replicated.interim_subscriptions import subscriptions_of
from broker.system_topics import is_tool_group, reads_whole
from broker.topics.consumption import awaited_groups
from broker.topics.subscribers import Subscribers
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError
from dledger.model import ConsumeFrom
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.topic_groups import SubscriptionTime
from dledger.remoting.commands import Command
from dledger.remoting.headers import QueryConsumerOffsetHeader, to_ext
from dledger.remoting.server import Connection

PEER_TIMEOUT_S: Final = 1.0
LOOKUP_TIMEOUT_S: Final = 1.5  # for all attempts, which covers an election
RETRY_S: Final = 0.1
# The result of a slow lookup is reused, so that a client with a shorter timeout gets it on retry.
SLOW_LOOKUP_S: Final = 0.5
REUSE_S: Final = 30.0
BEFORE_ALL_MS: Final = 1  # a time before every message
_UNKNOWN: Final = "unknown"
_UNLISTED_GROUPS: Final = ""  # stands for the broker groups that no name server has listed yet


class _Report(NamedTuple):
    """What one broker group knows of a consumer group's subscription to a topic.

    Attributes:
        first_ms: Its `first_seen_ms`.
        settings: The `_start_settings` of its members.
    """

    first_ms: int | None
    settings: set[str]


_Reports = dict[str, _Report | None]  # by broker group; None if it did not respond


class SubscriptionTimeHandlers:
    """Handlers that find the time of a consumer group's first subscription in the cluster."""

    def __init__(
        self,
        context: BrokerContext,
        others: OtherGroups,
        rounds: Rounds,
        subscribers: Subscribers,
    ) -> None:
        self._context = context
        self._others = others
        self._rounds = rounds
        self._subscribers = subscribers
        # By consumer group and topic: the lookup, and its result.
        self._lookups: dict[tuple[str, str], tuple[asyncio.Task[None], _Reports]] = {}

    @handles(
        Code.GET_SUBSCRIPTION_TIME,
        at=HandledBy.LEADER,
        requires=[on_group(SEE), on_topic(SEE)],
    )
    async def subscription_time(self, connection: Connection, command: Command) -> None:
        """Respond with the time at which a consumer group first subscribed to a topic."""
        header, context = command.header(QueryConsumerOffsetHeader), self._context
        group, topic = header.consumer_group, header.topic
        found_ms = self._earliest_ms(topic, await self._reports(group, topic))
        now_ms = context.clock.wall_ms()
        end = _recorded_end(context, GroupQueue(group, topic, header.queue_id))
        keeps = is_kept(context, topic) and not is_tool_group(group)
        response = SubscriptionTime(
            subscribed_ms=found_ms or now_ms,
            now_ms=now_ms,
            end_offset=None if end is None else context.numbering.outward(end),
            is_kept=keeps,
            has_earlier_group=keeps and not _is_first_group(context, group, topic, found_ms),
        )
        if (config := context.store.topic(topic)) is not None and not is_tool_group(group):
            high = context.store.queue_bounds(config.topic_id, header.queue_id)[1]
            start = context.numbering.start_offset(config.topic_id, header.queue_id, high)
            response.kept_end = context.numbering.outward(start) if start < high else None
        connection.reply(command, 0, to_ext(response))

    @handles(Code.GET_LOCAL_SUBSCRIPTION_TIME, at=HandledBy.LEADER, requires=[SERVERS])
    async def local_subscription_time(self, connection: Connection, command: Command) -> None:
        """Respond to another broker group with this one's `_Report`."""
        self._others.check_target(command)
        group, topic = decode_body(command.body, tuple[str, str])
        await self._context.raft.read_barrier()
        connection.reply(command, body=encode_body(self._report(group, topic)))

    def start_entries(self, group: str, topic: str, since_ms: int | None = None) -> Iterable[bytes]:
        """Return `Subscribers.start_entries` for the earliest time that is known here."""
        known = filter(None, (since_ms, first_seen_ms(self._context, group, topic)))
        return self._subscribers.start_entries(group, topic, min(known, default=None))

    async def latest_start_ms(self, group: str, topic: str) -> int | None:
        """Return the time at which a group starts if its client reports the latest message."""
        return self._latest_start_ms(group, topic, await self._reports(group, topic))

    async def start_ms(self, group: str, topic: str) -> int | None:
        """Return the time at which a group starts, for a request that does not state its setting.

        The result is None if the client is to choose. In a kept topic, that needs evidence that it
        starts at a timestamp. The evidence may have reached only another broker group.
        """
        reports = await self._reports(group, topic)
        settings = {each for report in reports.values() if report for each in report.settings}
        is_latest = settings == {ConsumeFrom.LATEST.value}
        if is_latest and (at_ms := self._latest_start_ms(group, topic, reports)):
            return at_ms
        may_skip = settings != {ConsumeFrom.TIMESTAMP.value}
        return BEFORE_ALL_MS if may_skip and is_kept(self._context, topic) else None

    def _latest_start_ms(self, group: str, topic: str, reports: _Reports) -> int | None:
        at_ms = self._earliest_ms(topic, reports)
        return BEFORE_ALL_MS if _is_first_group(self._context, group, topic, at_ms) else at_ms

    def _earliest_ms(self, topic: str, reports: _Reports) -> int | None:
        """Return the earliest `first_seen_ms` of all broker groups.

        One that does not respond may have any time. That counts as `BEFORE_ALL_MS` in a topic that
        is kept until consumed, and is ignored in others.
        """
        silent = (name for name, report in reports.items() if report is None)
        view = self._rounds.view
        if is_kept(self._context, topic) and any(view.may_hold(name, topic) for name in silent):
            return BEFORE_ALL_MS
        times = (report.first_ms for report in reports.values() if report)
        return min(filter(None, times), default=None)

    def _report(self, group: str, topic: str) -> _Report:
        context = self._context
        return _Report(first_seen_ms(context, group, topic), _start_settings(context, group, topic))

    async def _reports(self, group: str, topic: str) -> _Reports:
        key = group, topic
        if key not in self._lookups:
            found: _Reports = {}
            task = self._context.tasks.spawn(self._ask_all(key, found), "find-subscription-time")
            self._lookups[key] = task, found
        task, found = self._lookups[key]
        await asyncio.shield(task)
        return {**found, self._context.config.broker_name: self._report(group, topic)}

    async def _ask_all(self, key: tuple[str, str], found: _Reports) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            names = sorted({*await self._others.names(), *self._rounds.known()})
        except TargetUnavailableError:
            names = sorted({*self._others.last_known_names(), *self._rounds.known()})
            if not (names or self._rounds.is_alone()):
                found[_UNLISTED_GROUPS] = None
        reports = await asyncio.gather(*(self._ask(name, key) for name in names))
        found.update(zip(names, reports, strict=True))
        if loop.time() - began_s < SLOW_LOOKUP_S:
            del self._lookups[key]
        else:
            loop.call_later(REUSE_S, self._lookups.pop, key)

    async def _ask(self, name: str, key: tuple[str, str]) -> _Report | None:
        code = Code.GET_LOCAL_SUBSCRIPTION_TIME
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                while True:
                    try:
                        body = await self._others.call(name, code, key, timeout_s=PEER_TIMEOUT_S)
                        return decode_body(body, _Report)
                    except OlderVersionError:
                        return _Report(None, set())
                    except DLedgerError:  # the next attempt looks the leader up again
                        await asyncio.sleep(RETRY_S)
        return None


def _start_settings(context: BrokerContext, group: str, topic: str) -> set[str]:
    """Return where a topic's subscribers here start. Java's pull consumers always claim the end."""
    entry = context.clients.consumer_group(group)
    members = entry.members.values() if entry else ()
    kinds = (member.kind for member in members if member.may_subscribe_to(topic))
    return {_UNKNOWN if kind == "CONSUME_ACTIVELY" else start for kind, _, start in kinds if start}


def first_seen_ms(context: BrokerContext, group: str, topic: str) -> int | None:
    """Return when a consumer group first subscribed to a topic, by this replica's wall clock.

    The result may be up to 2 ms early. It is None if no member is registered here, and no earlier
    subscription is recorded. It is `BEFORE_ALL_MS` if the topic has kept its messages for the group
    since an unknown time, for example since before an upgrade.
    """
    recorded_ms = topic_groups.subscribed_ms(context.store.rows, topic, group)
    recorded_ms = recorded_ms or subscriptions_of(context.store.group(group)).get(topic)
    if recorded_ms is None and _is_kept_for(context, group, topic):
        return BEFORE_ALL_MS
    entry = context.clients.consumer_group(group)
    since_ms = None if entry is None else entry.since_ms.get(topic)
    if since_ms is None:
        return recorded_ms
    clock = context.clock
    seen_ms = clock.wall_ms() - (int(clock.monotonic() * 1000) - since_ms) - 1
    return min(seen_ms, recorded_ms or seen_ms)


def is_kept(context: BrokerContext, topic: str) -> bool:
    """Return whether a topic exists and keeps its messages until they are consumed."""
    config = context.store.topic(topic)
    return config is not None and policy_of(config).keep_until_consumed


def _is_first_group(context: BrokerContext, group: str, topic: str, since_ms: int | None) -> bool:
    """Return whether a kept topic has no consumer group with offsets that subscribed earlier.

    `since_ms` is the group's first subscription in any broker group, or None if it is yet to come.
    Of two groups that start together, at least one is therefore the first in all broker groups.
    """
    store = context.store
    if is_tool_group(group) or not is_kept(context, topic):
        return False
    queue_ids = range(context.existing_topic(topic).queue_count)
    return not any(
        (other_ms := first_seen_ms(context, other, topic)) is not None
        and (since_ms is None or other_ms < since_ms)
        and any(store.consumer_offset(other, topic, at) is not None for at in queue_ids)
        for other in awaited_groups(context, topic) - {group}
    )


def _is_kept_for(context: BrokerContext, group: str, topic: str) -> bool:
    return (
        is_kept(context, topic)
        and group not in context.unrecorded_subscriptions.get(topic, ())
        and topic_groups.has_used(context.store, topic, group)
    )


def end_at_subscription(
    context: BrokerContext, reader: MessageReader, queue: GroupQueue, subscribed_ms: int
) -> int:
    """Return the end offset that a queue had when a consumer group subscribed.

    The recorded end covers a clock that has stepped back, and the time a late recording.
    """
    topic = context.existing_topic(queue.topic)
    low, high = context.store.queue_bounds(topic.topic_id, queue.queue_id)
    if low == high:
        return high
    by_time = reader.search_by_time(topic, queue.queue_id, subscribed_ms, upper=False)
    recorded = _recorded_end(context, queue)
    return by_time if recorded is None else min(by_time, recorded)


def lost_start(context: BrokerContext, queue: GroupQueue) -> int:
    """Return where a running consumer group has started, if its first commit is lost.

    That is the oldest message, unless its members have stated that they start at the latest.
    """
    group, name, queue_id = queue
    low, high = context.store.queue_bounds(context.existing_topic(name).topic_id, queue_id)
    is_latest = _start_settings(context, group, name) == {ConsumeFrom.LATEST.value}
    if not is_latest or reads_whole(group, name) or is_kept(context, name):
        return low
    recorded = _recorded_end(context, queue)
    return high if recorded is None else recorded


def _recorded_end(context: BrokerContext, queue: GroupQueue) -> int | None:
    (group, name, queue_id), store = queue, context.store
    topic, end = store.topic(name), topic_groups.subscribed_end(store.rows, name, group, queue_id)
    if topic is None:
        return None
    low, high = store.queue_bounds(topic.topic_id, queue_id)
    start = context.numbering.start_offset(topic.topic_id, queue_id, high if end is None else end)
    return None if end is None and start == high else max(start, low)
