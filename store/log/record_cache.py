"""A size-limited cache of verified copies of records that were read from disk. No I/O."""

from __future__ import annotations

from collections import OrderedDict

_RECORD_OVERHEAD_BYTES = 200  # Python object overhead per record


class RecordCache:
    """The most recently used records, by log index.

    A record holds many messages, which consumers read one by one. The cache saves verifying the
    whole record for each of them.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._records: OrderedDict[int, bytes] = OrderedDict()

    def get(self, index: int) -> bytes | None:
        """Return a record, or None if it is not cached."""
        record = self._records.get(index)
        if record is not None:
            self._records.move_to_end(index)
        return record

    def add(self, index: int, record: bytes) -> None:
        """Add a record that is not cached, and evict the least recently used ones."""
        self._records[index] = record
        self._bytes += len(record) + _RECORD_OVERHEAD_BYTES
        while self._bytes > self._bytes_max:
            self._bytes -= len(self._records.popitem(last=False)[1]) + _RECORD_OVERHEAD_BYTES

    def clear(self) -> None:
        """Remove all records."""
        self._records.clear()
        self._bytes = 0
