"""The recently read and changed rows of one database, in memory. No I/O.

A page can be damaged at any time, so every lookup in the file verifies its pages. A row in the
process's own memory needs no second verification. The cache also knows the key ranges of which it
has all rows, so it can answer scans, and lookups of rows that do not exist.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Mapping
from typing import Final

Row = tuple[bytes, bytes]

AFTER_PREFIX: Final = b"\xff" * 512  # a prefix followed by this is above all keys with the prefix
AFTER_ALL: Final = 2 * AFTER_PREFIX
OVERHEAD_BYTES: Final = 150  # of the objects that hold a row or a range


class RowCache:
    """Some rows of a database. Every change to the database must be made here too.

    Attributes:
        values: By key. None marks a deleted row, which the file may still have.
        added_bytes: How much the cache has grown since it was created.
    """

    __slots__ = ("_bounds", "_keys", "added_bytes", "values")

    def __init__(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Start with the changes that the file does not have yet."""
        self.values = dict(changes)
        self.added_bytes = 0
        self._keys = sorted([key for key, value in changes.items() if value is not None])
        self._bounds: list[bytes] = []  # start, stop, start, stop, ... of the complete ranges

    def change(self, key: bytes, value: bytes | None) -> None:
        """Insert, replace or delete a row."""
        values = self.values
        if key in values:
            before = values[key]
        else:
            before = None
            self.added_bytes += OVERHEAD_BYTES + len(key)
        values[key] = value
        if value is not None:
            self.added_bytes += len(value)
            if before is None:
                insort(self._keys, key)
        if before is not None:
            self.added_bytes -= len(before)
            if value is None:
                del self._keys[bisect_left(self._keys, key)]

    def drop_deleted(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Forget the deletions among some changes that the file now has."""
        for key, value in changes.items():
            if value is None and self.values.get(key, b"") is None:
                del self.values[key]
                self.added_bytes -= OVERHEAD_BYTES + len(key)

    def complete(self, start: bytes, stop: bytes, missing: list[Row]) -> None:
        """Add the rows that the cache lacks in the range [start, stop)."""
        for key, value in missing:
            self.change(key, value)
        first, last = bisect_left(self._bounds, start), bisect_right(self._bounds, stop)
        # A bound at an odd position lies in a complete range, with which this one merges.
        self._bounds[first:last] = (start, stop)[first % 2 : 2 - last % 2]
        self.added_bytes += OVERHEAD_BYTES + len(start) + len(stop)

    def complete_until(self, key: bytes) -> bytes:
        """Return the end of the complete range that contains a key, or else the key itself."""
        at = bisect_right(self._bounds, key)
        return self._bounds[at] if at % 2 else key

    def rows(self, start: bytes, stop: bytes, limit: int) -> list[Row]:
        """Return the first cached rows of the range [start, stop)."""
        keys, values = self._keys, self.values
        first = bisect_left(keys, start)
        if first == len(keys) or keys[first] >= stop:
            return []
        last = bisect_left(keys, stop, first, min(len(keys), first + limit))
        return [(key, values[key] or b"") for key in keys[first:last]]
