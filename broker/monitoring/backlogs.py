"""Consumer lag: the count and age of unconsumed messages, and the count of unacked ones."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterator
from typing import Final, NamedTuple

from broker import system_topics
from broker.context import BrokerContext
from broker.reading.message_reader import MessageReader
from broker.replicated.attempts import Phase
from broker.replicated.lite_table import LiteTable
from broker.replicated.pop_table import (
    RunRow,
    cancelled_offsets,
    leases_by_time,
    queue_key,
    queue_row,
    retry_count,
    run_row,
    runs_of_queue,
    unpack_bits,
    valid_cursor,
)
from broker.replicated.topic_generations import first_offset
from broker.replicated.topic_groups import sources_of, waits_for
from broker.scheduling.time_slices import paced
from dledger.codes import OWN_GROUP_DECIDED, REPLAY_GROUP, RETRY_PREFIX
from dledger.errors import DLedgerError
from dledger.model import ConsumeFrom, MessageModel, TopicConfig
from store.state.feature_tables import RowReader

_RETRIES_READ_MAX: Final = 1024  # per queue


class FirstUnconsumed(NamedTuple):
    """The position of a consumer group's first unconsumed message in a queue."""

    topic_id: int
    queue_id: int
    offset: int


class QueueLag(NamedTuple):
    """A consumer group's unconsumed messages in one queue.

    Attributes:
        first: The offset of the first unconsumed message, or the next offset if there is none.
        messages: The message count, excluding messages deleted by retention.
        unacked: How many of the messages a consumer has received and still holds.
        acked: The number of acknowledged messages above the committed offset. Pop consumers
            acknowledge in any order, so one slow message holds the committed offset back.
        is_popped: Whether the consumer group pops from the queue.
        is_first_leased: Whether a consumer has a lease on the first unconsumed message.
        retries: How many of the messages wait for a retry.
    """

    first: int
    messages: int
    unacked: int
    acked: int = 0
    is_popped: bool = False
    is_first_leased: bool = False
    retries: int = 0


class Backlog(NamedTuple):
    """A consumer group's unconsumed messages in one topic.

    Attributes:
        messages: The message count, excluding messages deleted by retention.
        waiting: The first unconsumed message of each queue that has one.
        unacked: How many of the messages a consumer has received and still holds.
        deleted: The number of messages from the committed offsets on that retention has deleted.
        leased: How many of the unacked messages were popped, and so outlast their consumer.
        retries: How many of the messages wait for a retry.
    """

    topic: str
    group: str
    messages: int
    waiting: Collection[FirstUnconsumed]
    unacked: int = 0
    deleted: int = 0
    leased: int = 0
    retries: int = 0


class Backlogs:
    """Calculator of consumer backlogs, with a cache of store timestamps. Not thread-safe."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._store = context.store
        self._reader = reader
        self._known: dict[FirstUnconsumed, int] = {}

    def of_topic(self, group: str, name: str, *, from_start: bool = False) -> Backlog | None:
        """Return a consumer group's backlog in a topic, or None if it does not consume that.

        `from_start` is as for `group_offsets`.

        Cost: a few lookups per queue, and one per unacked pop; no message is read.
        """
        topic = self._store.topic(name)
        # The stored offsets of a broadcasting group are not those of its members.
        if topic is None or self._context.clients.is_broadcasting(group):
            return None
        current = group_offsets(self._context, group, topic, from_start=from_start)
        if not current or not self._is_awaited(group, name):
            return None
        lags = {
            queue_id: queue_lag(self._context, group, topic, queue_id, current.get(queue_id))
            for queue_id in range(topic.read_queue_count)
        }
        # A pop stops at the first queues that fill it, so the others may have no offset yet.
        if not any(lag.is_popped for lag in lags.values()):
            lags = {queue: lag for queue, lag in lags.items() if queue in current}
        waiting = [
            FirstUnconsumed(topic.topic_id, queue_id, lag.first)
            for queue_id, lag in lags.items()
            if lag.messages
        ]
        messages = sum(lag.messages for lag in lags.values())
        unacked = sum(lag.unacked for lag in lags.values())
        deleted = sum(
            self._deleted(topic, queue_id, current[queue_id])
            for queue_id, lag in lags.items()
            if lag.first > current.get(queue_id, lag.first)
        )
        leased = sum(lag.unacked for lag in lags.values() if lag.is_popped)
        retries = sum(lag.retries for lag in lags.values())
        return Backlog(name, group, messages, waiting, unacked, deleted, leased, retries)

    async def of_group(
        self, group: str, is_visible: Callable[[str], bool], *, with_task_queue: bool = False
    ) -> AsyncIterator[Backlog]:
        """Yield a consumer group's backlogs in the visible topics, a few in each loop iteration."""
        waits = with_task_queue and has_task_queue(self._context, group)
        names = consumed_topics(self._context, group) | ({group} if waits else set())
        async for name in paced(sorted(filter(is_visible, names))):
            if backlog := self.of_topic(group, name, from_start=waits and name == group):
                yield backlog

    def _is_awaited(self, group: str, topic: str) -> bool:
        is_subscribed = self._context.clients.subscription(group, topic) is not None
        return is_subscribed or waits_for(self._store, topic, group)

    def _deleted(self, topic: TopicConfig, queue_id: int, offset: int) -> int:
        low, _ = self._store.queue_bounds(topic.topic_id, queue_id)
        return max(0, low - max(offset, first_offset(self._store.rows, topic.name, queue_id)))

    def since_ms(self, waiting: Collection[FirstUnconsumed]) -> int:
        """Return the earliest store timestamp of the given messages, or 0 if there are none.

        Cost: one read of about 10 µs for each message that is not cached.
        """
        found = []
        for each in waiting:
            stored_ms = self._known.get(each)
            if stored_ms is None:
                try:
                    stored_ms = self._reader.store_timestamp(*each) or 0
                except DLedgerError:  # deleted in the meantime
                    stored_ms = 0
            if stored_ms:
                self._known[each] = stored_ms
                found.append(stored_ms)
        return min(found, default=0)

    def forget(self, still: Collection[FirstUnconsumed]) -> None:
        """Evict all cached store timestamps except those of the messages in `still`."""
        self._known = {each: self._known[each] for each in still if each in self._known}


def consumed_topics(context: BrokerContext, group: str) -> set[str]:
    """Return the topics in which a consumer group has `group_offsets`."""
    unread = filter(context.store.topic, _read_from_start(context, group))
    return {*context.store.topics_with_offsets(group), *unread}


def group_offsets(
    context: BrokerContext, group: str, topic: TopicConfig, *, from_start: bool = False
) -> dict[int, int]:
    """Return the offsets from which a consumer group's lag in a topic counts, by queue id.

    Where it has committed none, that is the queue's minimum if `from_start` is set, or if the group
    is online and starts at the earliest message.
    """
    store = context.store
    offsets = {key[1]: at for key, at in store.consumer_offsets(group, topic.name).items()}
    if from_start or topic.name in _read_from_start(context, group):
        for queue_id in range(topic.read_queue_count):
            offsets.setdefault(queue_id, store.queue_bounds(topic.topic_id, queue_id)[0])
    return offsets


def _read_from_start(context: BrokerContext, group: str) -> Iterator[str]:
    online = context.clients.consumer_group(group)
    if (
        online is not None
        and online.consume_from == ConsumeFrom.EARLIEST.value
        and online.message_model != MessageModel.BROADCASTING.value
        and not system_topics.is_system_group(group)
    ):
        yield from (it for it in online.subscriptions if not it.startswith(RETRY_PREFIX))


def has_task_queue(context: BrokerContext, group: str) -> bool:
    """Return whether the topic of a group's name waits for it, even before any worker."""
    topic = context.store.topic(group)
    is_task_queue = topic is not None and OWN_GROUP_DECIDED in topic.attributes
    return is_task_queue and bool(sources_of(context.store.rows, group, group))


def dead_letter_count(context: BrokerContext, group: str) -> int:
    """Return the number of a consumer group's dead letters that were not replayed."""
    store = context.store
    if (letters := store.topic(system_topics.dead_letter_topic(group))) is None:
        return 0
    low, high = store.queue_bounds(letters.topic_id, 0)
    return max(0, high - max(low, store.consumer_offset(REPLAY_GROUP, letters.name, 0) or 0))


def queue_lag(
    context: BrokerContext, group: str, topic: TopicConfig, queue_id: int, offset: int | None
) -> QueueLag:
    """Return a consumer group's lag in a queue.

    `offset` is the committed offset, or None if the group has committed none.
    """
    store = context.store
    low, high = store.queue_bounds(topic.topic_id, queue_id)
    position = low if offset is None else max(offset, low)
    key = queue_key(group, topic.topic_id, queue_id)
    row = queue_row(store.rows, key)
    cursor = valid_cursor(row, -1 if offset is None else offset)
    if row is None or cursor < 0:
        pulled = context.statistics.pull_offset(group, topic.topic_id, queue_id) or 0
        return QueueLag(position, max(0, high - position), max(0, min(pulled, high) - position))
    first = max(cursor, position)
    messages, unacked = max(0, high - first), 0
    messages -= len(cancelled_offsets(store.rows, key, first, high)) if messages else 0
    if topic.is_lite and (state := LiteTable(store.rows, topic.topic_id).group(group)):
        messages = min(messages, max(0, high - state.settled))
    now_ms, is_leased = context.group_clock.now_ms(), False
    runs, retries = _runs(store.rows, key, row.run_count) if row.run_count else ([], 0)
    messages += retries
    for start, run in runs:
        deleted = max(0, low - start)
        bits = unpack_bits(run.bits) >> deleted
        if bits:
            if (lowest := start + deleted + (bits & -bits).bit_length() - 1) < first:
                first, is_leased = lowest, run.until_ms > now_ms
            messages += bits.bit_count()
            if run.phase == Phase.WAITING:
                retries += 1
            elif run.until_ms > now_ms:
                unacked += bits.bit_count()
    acked = max(0, high - position - messages)
    return QueueLag(first, messages, unacked, acked, True, is_leased, retries)


def _runs(rows: RowReader, key: bytes, count: int) -> tuple[list[tuple[int, RunRow]], int]:
    """Return a queue's runs without most of its retries, and the number of the others."""
    if (retries := retry_count(rows, key)) <= _RETRIES_READ_MAX:
        return runs_of_queue(rows, key), 0
    oldest = runs_of_queue(rows, key, _RETRIES_READ_MAX)
    runs = [each for each in oldest if each[1].phase == Phase.WAITING]
    unread = retries - len(runs)
    leased = ((at.start, run_row(rows, key, at)) for _, at in leases_by_time(rows, key, count))
    return runs + [(start, run) for start, run in leased if run is not None], unread
