"""Consumer lag: the count and age of unconsumed messages, and the count of unacked ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from broker.context import BrokerContext
from broker.replicated.pop_table import QueueRow, queue_key, valid_cursor
from broker.runtime.message_reader import MessageReader
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from store.state.state_store import StateStore


class FirstUnconsumed(NamedTuple):
    """The position of a consumer group's first unconsumed message in a queue."""

    topic_id: int
    queue_id: int
    offset: int


class Backlog(NamedTuple):
    """A consumer group's unconsumed messages in one topic.

    Attributes:
        messages: The message count, excluding messages deleted by retention.
        waiting: The first unconsumed message of each queue that has one.
    """

    topic: str
    group: str
    messages: int
    waiting: Collection[FirstUnconsumed]


class Backlogs:
    """Calculator of consumer backlogs, with a cache of store timestamps. Not thread-safe."""

    def __init__(
        self, store: StateStore, reader: MessageReader, has_left: Callable[[str, str], bool]
    ) -> None:
        """Create the calculator.

        Args:
            store: Source of consumer offsets and queue bounds.
            reader: Source of store timestamps.
            has_left: Returns whether a consumer group has unsubscribed from a topic.
        """
        self._store = store
        self._reader = reader
        self._has_left = has_left
        self._known: dict[FirstUnconsumed, int] = {}

    def all(self, count_max: int) -> Iterator[Backlog]:
        """Yield the backlog of each consumer group and topic, at most about `count_max` of them.

        Cost: two lookups per queue; no message is read.
        """
        count = 0
        for group in self._store.groups_with_offsets():
            found = self.of_group(group, self._store.consumer_offsets(group))
            yield from found
            count += len(found)
            if count >= count_max:
                return

    def of_group(self, group: str, offsets: Mapping[tuple[str, int], int]) -> list[Backlog]:
        """Return a consumer group's backlog in each topic that it consumes.

        Args:
            group: The consumer group.
            offsets: Its committed offsets by topic and queue id.
        """
        waiting: dict[str, list[FirstUnconsumed]] = {}
        messages: dict[str, int] = {}
        for (name, queue_id), offset in offsets.items():
            topic = self._store.topic(name)
            if topic is None or self._has_left(group, name):
                continue
            position, behind = unread(self._store, topic, queue_id, offset)
            messages[name] = messages.get(name, 0) + behind
            queues = waiting.setdefault(name, [])
            if behind:
                queues.append(FirstUnconsumed(topic.topic_id, queue_id, position))
        return [Backlog(name, group, messages[name], waiting[name]) for name in sorted(waiting)]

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


def unread(
    store: StateStore, topic: TopicConfig, queue_id: int, offset: int | None
) -> tuple[int, int]:
    """Return a consumer group's next offset in a queue and its lag in messages.

    `offset` is the committed offset, or None if the group has committed none.
    """
    offset_min, offset_max = store.queue_bounds(topic.topic_id, queue_id)
    position = offset_min if offset is None else max(offset, offset_min)
    return position, max(0, offset_max - position)


def count_unacked(
    context: BrokerContext, group: str, first: FirstUnconsumed, popped: Mapping[bytes, QueueRow]
) -> int:
    """Return the number of messages in a queue that were delivered but not yet committed.

    The count runs from the consumer group's first unconsumed message to the last delivered one.

    Args:
        context: The broker context.
        group: The consumer group.
        first: The consumer group's first unconsumed message in the queue.
        popped: The pop state of every consumer group and queue, from `queue_rows`.
    """
    topic_id, queue_id, at = first
    given = context.statistics.pull_offset(group, topic_id, queue_id) or 0
    row = popped.get(queue_key(group, topic_id, queue_id))
    cursor = valid_cursor(row, at)
    high = context.store.queue_bounds(topic_id, queue_id)[1]
    return max(0, min(max(given, cursor), high) - at)
