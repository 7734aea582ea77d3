"""The messages that an export has missed because of damage. Their intact copies must stand in."""

from __future__ import annotations

from collections import defaultdict

from dledger.raft.interfaces import LogEntry
from store.log.raw_records import identify

Queue = tuple[str, int]  # topic and queue ID


class DamageGaps:
    """The physical offsets and queue offsets that a pass over the log has skipped so far."""

    def __init__(self, first_index: int, first_offset: int) -> None:
        self._next_index, self._first_offset = first_index, first_offset
        self._previous: LogEntry | None = None
        self._in_log: list[range] = []
        self._in_queues: defaultdict[Queue, list[range]] = defaultdict(list)
        # The last queue offset that was read, and the number of gaps in the log before it.
        self._last: dict[Queue, tuple[int, int]] = {}

    def record_entry(self, entry: LogEntry) -> None:
        """Record the next intact entry."""
        if entry.index != self._next_index:
            previous = self._previous
            start = _offset_of(previous) + len(previous.record) if previous else self._first_offset
            self._in_log.append(range(start, _offset_of(entry)))
        self._previous, self._next_index = entry, entry.index + 1

    def record_message(self, queue: Queue, queue_offset: int) -> None:
        """Record the next intact message of a queue."""
        last, gap_count = self._last.get(queue, (-1, 0))
        if gap_count < len(self._in_log):
            self._in_queues[queue].append(range(last + 1, queue_offset))
        self._last[queue] = queue_offset, len(self._in_log)

    def has_offset(self, physical_offset: int) -> bool:
        """Return whether a physical offset is in a damaged entry."""
        return any(physical_offset in gap for gap in self._in_log)

    def may_have_message(self, queue: Queue, queue_offset: int) -> bool:
        """Return whether a message may be in a damaged entry."""
        last, gap_count = self._last.get(queue, (-1, 0))
        if queue_offset > last:
            return gap_count < len(self._in_log)
        return any(queue_offset in gap for gap in self._in_queues.get(queue, ()))


def _offset_of(entry: LogEntry) -> int:
    return identify(memoryview(entry.record)).offset
