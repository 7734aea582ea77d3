"""A size-limited in-memory cache of the newest log entries. No I/O."""

from __future__ import annotations

from bisect import bisect_right

from store.log.record import LogEntry

_ENTRY_OVERHEAD_BYTES = 400  # Python object overhead per entry
_COMPACT_AT = 1024


class TailCache:
    """A FIFO of consecutive entries, with lookup by index or by physical offset.

    It stores decoded entries, so the leader applies and replicates them without parsing.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: list[LogEntry | None] = []
        self._starts: list[int] = []  # physical offsets, parallel to `_entries`
        self._head = 0  # number of evicted slots, which are removed in batches
        self.first_index = 0  # of the oldest cached entry; undefined while empty
        self.offset_min = 0  # physical offset of the same entry

    def __len__(self) -> int:
        return len(self._entries) - self._head

    @property
    def size_bytes(self) -> int:
        """The memory use that counts toward the cache's size limit."""
        return self._bytes

    def add(self, entry: LogEntry, physical_offset: int) -> None:
        """Append the next entry, and evict the oldest entries while the cache is too large."""
        if self._head == len(self._entries):
            self.clear()
            self.first_index = entry.index
            self.offset_min = physical_offset
        self._entries.append(entry)
        self._starts.append(physical_offset)
        self._bytes += len(entry.record) + _ENTRY_OVERHEAD_BYTES
        while self._bytes > self._bytes_max:
            self._evict()

    def get(self, index: int) -> LogEntry | None:
        """Return the entry, or None if it is not cached."""
        position = index - self.first_index
        if position < 0 or position >= len(self._entries) - self._head:
            return None
        return self._entries[self._head + position]

    def find(self, physical_offset: int) -> tuple[LogEntry, int] | None:
        """Return the last entry starting at or before `physical_offset`, and its offset."""
        if self._head == len(self._entries) or physical_offset < self.offset_min:
            return None
        position = bisect_right(self._starts, physical_offset, self._head) - 1
        entry = self._entries[position]
        if entry is None:
            return None
        return entry, self._starts[position]

    def truncate_from(self, index: int) -> None:
        """Remove all entries from `index` on."""
        keep = max(self._head, self._head + index - self.first_index)
        for entry in self._entries[keep:]:
            if entry is not None:
                self._bytes -= len(entry.record) + _ENTRY_OVERHEAD_BYTES
        del self._entries[keep:]
        del self._starts[keep:]

    def drop_before(self, index: int) -> None:
        """Remove all entries before `index`."""
        while len(self) and self.first_index < index:
            self._evict()

    def clear(self) -> None:
        """Remove all entries."""
        self._entries.clear()
        self._starts.clear()
        self._head = 0
        self._bytes = 0

    def _evict(self) -> None:
        entry = self._entries[self._head]
        if entry is not None:
            self._bytes -= len(entry.record) + _ENTRY_OVERHEAD_BYTES
        self._entries[self._head] = None
        self._head += 1
        if self._head == len(self._entries):
            self.clear()
            return
        self.first_index += 1
        self.offset_min = self._starts[self._head]
        if self._head >= _COMPACT_AT and self._head * 2 >= len(self._entries):
            del self._entries[: self._head]
            del self._starts[: self._head]
            self._head = 0
