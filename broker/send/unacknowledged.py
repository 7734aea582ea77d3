"""The messages of a queue that some consumer group has not acknowledged.

A group that pulls has only its committed offset. A group that pops also has the table of its
messages in flight, so the messages that it has acknowledged out of order do not count. A group that
consumes lite topics knows how many messages it has yet to get, but not which.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import groupby, islice
from typing import Final, NamedTuple

from broker.replicated import pop_table
from broker.replicated.lite_table import LiteTable
from dledger.model import TopicConfig
from store.state.index_buffer import message_bytes
from store.state.state_store import StateStore

IN_FLIGHT_MAX: Final = 4096  # messages in flight that one survey looks at individually
POSITIONS_PER_STEP: Final = 512  # of a group in a queue; about 10 ms
_IN_FLIGHT_READS: Final = 128  # of runs of consecutive offsets, in one survey
_POSITIONS_PER_SIZE: Final = 8  # the cost of summing up one queue's messages


class Unacknowledged(NamedTuple):
    """A queue's unacknowledged messages.

    Attributes:
        start: The offset from which messages have yet to be delivered.
        undelivered: How many messages from `start` on count: all of them, except in lite topics.
        in_flight: The offsets of the other messages that count.
    """

    start: int
    undelivered: int
    in_flight: Collection[int] = ()

    @property
    def total(self) -> int:
        """The number of messages."""
        return self.undelivered + len(self.in_flight)


def of_group(
    store: StateStore, group: str, topic: TopicConfig, queue_id: int, in_flight_max: int
) -> Unacknowledged:
    """Return what one consumer group has not acknowledged.

    List about `in_flight_max` messages in flight. If there are more, every later message counts.
    """
    low, high = store.queue_bounds(topic.topic_id, queue_id)
    offset = store.consumer_offset(group, topic.name, queue_id)
    key = pop_table.queue_key(group, topic.topic_id, queue_id)
    row = pop_table.queue_row(store.rows, key)
    cursor = pop_table.valid_cursor(row, -1 if offset is None else offset)
    start = min(max(low, offset or 0, cursor), high)
    if row is None or cursor < 0:
        return Unacknowledged(start, high - start)
    in_flight: list[int] = []
    runs = pop_table.runs_of_queue(store.rows, key, in_flight_max + 1) if row.run_count else []
    for first, run in runs:
        if len(in_flight) >= in_flight_max:
            start = min(start, max(low, first))
            break
        in_flight += pop_table.offsets_of(first, pop_table.unpack_bits(run.bits))
    state = LiteTable(store.rows, topic.topic_id).group(group) if topic.is_lite else None
    if state is None:
        return Unacknowledged(start, high - start, [at for at in in_flight if low <= at < start])
    # Each run of a lite topic is one message.
    undelivered = max(0, high - state.settled) + row.run_count - len(in_flight)
    return Unacknowledged(
        start, min(undelivered, high - start), [at for at in in_flight if at >= low]
    )


def of_all(parts: Collection[Unacknowledged], high: int) -> Unacknowledged:
    """Return the messages that at least one group has not acknowledged.

    Where groups consume lite topics, the overlap is unknown, so the largest backlog stands for all.
    """
    if any(part.undelivered < high - part.start for part in parts):
        return max(parts, key=lambda part: part.total)
    start = min(part.start for part in parts)
    in_flight = {at for part in parts for at in part.in_flight if at < start}
    return Unacknowledged(start, high - start, in_flight)


class Survey:
    """One pass over the progress of a topic's consumer groups in all its queues, in steps."""

    def __init__(
        self, store: StateStore, topic: TopicConfig, groups: Iterable[str], *, has_size: bool
    ) -> None:
        """Without `has_size`, the survey only counts the messages."""
        self._store = store
        self._topic = topic
        self._groups = sorted(groups)
        self._has_size = has_size
        self._lags = Counter[str]()
        self._in_flight_left = IN_FLIGHT_MAX
        self._reads_left = _IN_FLIGHT_READS
        self._count = self._size_bytes = 0
        self._ends: list[int] = []  # of each queue, when it was read

    def advance(self, steps: int = 1) -> bool:
        """Read some more queues. Return whether the survey is complete."""
        count = self._topic.queue_count
        cost = max(1, len(self._groups)) + _POSITIONS_PER_SIZE * self._has_size
        stop = len(self._ends) + max(1, steps * POSITIONS_PER_STEP // cost)
        for queue_id in range(len(self._ends), min(stop, count)):
            self._read(queue_id)
        return len(self._ends) == count

    @property
    def slowest_group(self) -> str | None:
        """The group with the most unacknowledged messages so far, or None if there is no group."""
        return max(self._groups, key=self._lags.__getitem__, default=None)

    def totals(self) -> tuple[int, int]:
        """Return the number and size of the messages, with those that have arrived meanwhile."""
        count, size_bytes = self._count, self._size_bytes
        for queue_id, end in enumerate(self._ends):
            low, high = self._store.queue_bounds(self._topic.topic_id, queue_id)
            if (start := max(low, end)) < high:
                count += high - start
                size_bytes += self._size(queue_id, start, high)
        return count, size_bytes

    def _read(self, queue_id: int) -> None:
        low, high = self._store.queue_bounds(self._topic.topic_id, queue_id)
        parts = []
        for group in self._groups if low < high else ():
            part = of_group(self._store, group, self._topic, queue_id, self._in_flight_left)
            self._in_flight_left = max(0, self._in_flight_left - len(part.in_flight))
            self._lags[group] += part.total
            parts.append(part)
        found = of_all(parts or [Unacknowledged(low, high - low)], high)
        # The undelivered messages of lite topics count with the average size.
        size_bytes = self._size(queue_id, found.start, high) * found.undelivered
        size_bytes //= max(1, high - found.start)
        if self._has_size and found.in_flight:
            size_bytes += self._size_in_flight(queue_id, sorted(found.in_flight))
        self._count += found.total
        self._size_bytes += size_bytes
        self._ends.append(high)

    def _size_in_flight(self, queue_id: int, offsets: list[int]) -> int:
        """Return the size of these messages. If they are very scattered, estimate it."""
        size_bytes = count = 0
        runs = groupby(enumerate(offsets), key=lambda each: each[1] - each[0])
        for _, run in islice(runs, max(1, self._reads_left)):
            length = len(list(run))
            units = self._store.read_unit_bytes(
                self._topic.topic_id, queue_id, offsets[count], length
            )
            size_bytes, count = size_bytes + message_bytes(units), count + length
            self._reads_left -= 1
        return size_bytes * len(offsets) // count

    def _size(self, queue_id: int, start: int, stop: int) -> int:
        queue = self._topic.topic_id, queue_id
        return self._store.index.message_bytes(queue, start, stop) if self._has_size else 0
