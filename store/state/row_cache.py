"""The results of recent lookups in the state, kept until a write changes them. No I/O.

A page can be damaged at any time, so every lookup in the file verifies its pages. A result in the
process's own memory needs no second verification, and most lookups are repeated.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

Row = tuple[bytes, bytes]
Bounds = tuple[bytes, int | None]  # of a scan: its first key and its limit

BYTES_MAX: Final = 8 << 20
_RESULT_BYTES_MAX: Final = 64 << 10
_OVERHEAD_BYTES: Final = 200  # of the objects that hold a row or a scan


class RowCache:
    """Results by database. The cache is emptied each time that `BYTES_MAX` have been added.

    Attributes:
        values: The value of each database and key, or None if there is no such row.
    """

    def __init__(self) -> None:
        self.values: dict[tuple[str, bytes], bytes | None] = {}
        self._scans: dict[tuple[str, bytes], dict[Bounds, tuple[Row, ...]]] = {}  # by prefix
        self._prefix_lengths: dict[str, set[int]] = defaultdict(set)
        self._added_bytes = 0

    def put_value(self, database: str, key: bytes, value: bytes | None) -> None:
        """Keep the result of a lookup."""
        if self._admits(_OVERHEAD_BYTES + len(key) + len(value or b"")):
            self.values[database, key] = value

    def scan(self, database: str, prefix: bytes, bounds: Bounds) -> tuple[Row, ...] | None:
        """Return the result of a scan, or None if it is unknown."""
        scans = self._scans.get((database, prefix))
        return None if scans is None else scans.get(bounds)

    def put_scan(self, database: str, prefix: bytes, bounds: Bounds, rows: list[Row]) -> None:
        """Keep the result of a scan."""
        size_bytes = 2 * _OVERHEAD_BYTES + len(prefix) + len(bounds[0])
        for key, value in rows:
            size_bytes += _OVERHEAD_BYTES + len(key) + len(value)
        if self._admits(size_bytes):
            self._scans.setdefault((database, prefix), {})[bounds] = tuple(rows)
            self._prefix_lengths[database].add(len(prefix))

    def forget(self, database: str, keys: Iterable[bytes]) -> None:
        """Drop the results that a change of these rows may affect."""
        lengths = self._prefix_lengths[database]
        for key in keys:
            self.values.pop((database, key), None)
            for length in lengths:
                self._scans.pop((database, key[:length]), None)

    def clear(self) -> None:
        """Drop all results."""
        self.values.clear()
        self._scans.clear()
        self._prefix_lengths.clear()
        self._added_bytes = 0

    def _admits(self, size_bytes: int) -> bool:
        if size_bytes > _RESULT_BYTES_MAX:
            return False
        if self._added_bytes + size_bytes > BYTES_MAX:
            self.clear()
        self._added_bytes += size_bytes
        return True
