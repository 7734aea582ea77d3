"""How far consumer groups are behind: messages that can still reach them, and since when.

How many messages a consumer group was given and has not acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from broker.context import BrokerContext
from broker.replicated.pop_table import QueueRow, queue_key, valid_cursor
from broker.runtime.message_reader import MessageReader
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from store.state.state_store import StateStore


class Waiting(NamedTuple):
    """The first message of a queue that a group has not consumed."""

    topic_id: int
    queue_id: int
    offset: int


class Backlog(NamedTuple):
    """What a group has not consumed of a topic.

    Attributes:
        messages: So many; what retention has deleted does not count.
        waiting: The first of each queue that has some.
    """

    topic: str
    group: str
    messages: int
    waiting: Collection[Waiting]


class Backlogs:
    """Looks at what groups have not consumed. One loop; keeps what it read for the next look."""

    def __init__(
        self, store: StateStore, reader: MessageReader, has_left: Callable[[str, str], bool]
    ) -> None:
        """Takes what is looked at.

        Args:
            store: Offsets and queues.
            reader: Tells when a message was stored.
            has_left: Whether a group consumes a topic no more.
        """
        self._store = store
        self._reader = reader
        self._has_left = has_left
        self._known: dict[Waiting, int] = {}

    def all(self, count_max: int) -> Iterator[Backlog]:
        """Yields the backlog of each group in each topic, at most about so many.

        Cost: two look-ups a queue; no message is read.
        """
        count = 0
        for group in self._store.groups_with_offsets():
            found = self.of_group(group, self._store.consumer_offsets(group))
            yield from found
            count += len(found)
            if count >= count_max:
                return

    def of_group(self, group: str, offsets: Mapping[tuple[str, int], int]) -> list[Backlog]:
        """Returns the backlog of a group in each topic that it consumes.

        Args:
            group: The group.
            offsets: Its stored ones, by topic and queue.
        """
        waiting: dict[str, list[Waiting]] = {}
        messages: dict[str, int] = {}
        for (name, queue_id), offset in offsets.items():
            topic = self._store.topic(name)
            if topic is None or self._has_left(group, name):
                continue
            position, behind = unread(self._store, topic, queue_id, offset)
            messages[name] = messages.get(name, 0) + behind
            queues = waiting.setdefault(name, [])
            if behind:
                queues.append(Waiting(topic.topic_id, queue_id, position))
        return [Backlog(name, group, messages[name], waiting[name]) for name in sorted(waiting)]

    def since_ms(self, waiting: Collection[Waiting]) -> int:
        """Returns when the oldest of some messages was stored, 0 without any.

        Cost: one read for each that the last look did not see; some 10 µs.
        """
        found = []
        for each in waiting:
            stored_ms = self._known.get(each)
            if stored_ms is None:
                try:
                    stored_ms = self._reader.store_timestamp(*each) or 0
                except DLedgerError:  # deleted since
                    stored_ms = 0
            if stored_ms:
                self._known[each] = stored_ms
                found.append(stored_ms)
        return min(found, default=0)

    def forget(self, still: Collection[Waiting]) -> None:
        """Keeps only what it knows of these."""
        self._known = {each: self._known[each] for each in still if each in self._known}


def unread(
    store: StateStore, topic: TopicConfig, queue_id: int, offset: int | None
) -> tuple[int, int]:
    """Returns where a group goes on in a queue, and how many messages there are from there on.

    Args:
        store: Knows the queue.
        topic, queue_id: The queue.
        offset: The stored one; None: it has consumed nothing.
    """
    offset_min, offset_max = store.queue_bounds(topic.topic_id, queue_id)
    position = offset_min if offset is None else max(offset, offset_min)
    return position, max(0, offset_max - position)


def in_hand(
    context: BrokerContext, group: str, first: Waiting, popped: Mapping[bytes, QueueRow]
) -> int:
    """Returns how many messages of a queue members were given, from the first that waits on.

    Args:
        context: The broker's parts.
        group: The group.
        first: Where it is in the queue.
        popped: From `queue_rows`.
    """
    topic_id, queue_id, at = first
    given = context.statistics.place(group, topic_id, queue_id) or 0
    row = popped.get(queue_key(group, topic_id, queue_id))
    cursor = valid_cursor(row, at)
    high = context.store.queue_bounds(topic_id, queue_id)[1]
    return max(0, min(max(given, cursor), high) - at)
