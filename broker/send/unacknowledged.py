"""The messages of a queue that some consumer group has not acknowledged.

A group that pulls has only its committed offset. A group that pops also has the table of its
messages in flight, so the messages that it has acknowledged out of order do not count. A group that
consumes lite topics knows how many messages it has yet to get, but not which.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from broker.replicated import pop_table
from broker.replicated.lite_table import LiteTable
from dledger.model import TopicConfig
from store.state.state_store import StateStore

IN_FLIGHT_MAX: Final = 4096  # messages in flight that one survey looks at individually
POSITIONS_PER_STEP: Final = 512  # of a group in a queue; about 10 ms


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

    def __init__(self, store: StateStore, topic: TopicConfig, groups: Iterable[str]) -> None:
        self._store = store
        self._topic = topic
        self._groups = sorted(groups)
        self._lags = Counter[str]()
        self._in_flight_left = IN_FLIGHT_MAX
        self._found: list[tuple[Unacknowledged, int]] = []  # with the queue's end at that time

    def advance(self) -> bool:
        """Read some more queues. Return whether the survey is complete."""
        count = max(self._topic.read_queue_count, self._topic.write_queue_count)
        stop = len(self._found) + max(1, POSITIONS_PER_STEP // max(1, len(self._groups)))
        self._found += map(self._read, range(len(self._found), min(stop, count)))
        return len(self._found) == count

    @property
    def slowest_group(self) -> str | None:
        """The group with the most unacknowledged messages so far, or None if there is no group."""
        return max(self._groups, key=self._lags.__getitem__, default=None)

    def queues(self) -> list[Unacknowledged]:
        """Return each queue's messages, adjusted for those added and deleted since it was read."""
        queues = []
        for queue_id, (found, end) in enumerate(self._found):
            low, high = self._store.queue_bounds(self._topic.topic_id, queue_id)
            start = max(low, found.start)
            undelivered = min(found.undelivered + high - end, high - start)
            in_flight = [at for at in found.in_flight if at >= low]
            queues.append(Unacknowledged(start, undelivered, in_flight))
        return queues

    def _read(self, queue_id: int) -> tuple[Unacknowledged, int]:
        low, high = self._store.queue_bounds(self._topic.topic_id, queue_id)
        parts = []
        for group in self._groups if low < high else ():
            part = of_group(self._store, group, self._topic, queue_id, self._in_flight_left)
            self._in_flight_left = max(0, self._in_flight_left - len(part.in_flight))
            self._lags[group] += part.total
            parts.append(part)
        return of_all(parts or [Unacknowledged(low, high - low)], high), high
