"""Changes to rows, held in memory on top of older rows. No I/O."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from store.state.row_cache import Row

# Takes a database, a key prefix, the first key and a limit.
Scan = Callable[[str, bytes, bytes, int | None], list[Row]]

_PAGE_ESTIMATE_BYTES: Final = 4096  # estimate: each changed row dirties one page
_NODE_BYTES: Final = 16


class ChangedRows:
    """The latest change of each row.

    Attributes:
        values: By database and key. None marks a deletion.
        count: The number of changed rows.
    """

    def __init__(self) -> None:
        self.values: dict[str, dict[bytes, bytes | None]] = defaultdict(dict)
        self.count = 0
        self._key_bytes = self._value_bytes = 0
        self._present: dict[str, list[bytes]] = defaultdict(list)  # sorted, without deletions

    def change(self, database: str, key: bytes, value: bytes | None) -> None:
        """Insert, replace or delete a row."""
        values = self.values[database]
        if key not in values:
            self.count += 1
            self._key_bytes += len(key)
        before = values.get(key)
        values[key] = value
        self._value_bytes += len(value or b"") - len(before or b"")
        if before is None:
            if value is not None:
                insort(self._present[database], key)
        elif value is None:
            keys = self._present[database]
            del keys[bisect_left(keys, key)]

    def update(self, later: ChangedRows) -> None:
        """Add later changes."""
        for database, values in later.values.items():
            for key, value in values.items():
                self.change(database, key, value)

    def clear(self) -> None:
        """Drop all changes."""
        self.values.clear()
        self._present.clear()
        self.count = self._key_bytes = self._value_bytes = 0

    def written(
        self, database: str, prefix: bytes, start: bytes = b"", limit: int | None = None
    ) -> list[Row]:
        """Return the inserted and replaced rows of a range, in key order."""
        keys, values = self._present[database], self.values[database]
        first = bisect_left(keys, max(prefix, start))
        rows = []
        for at in range(first, len(keys) if limit is None else min(len(keys), first + limit)):
            if not (key := keys[at]).startswith(prefix):
                break
            rows.append((key, values[key] or b""))
        return rows

    def scan(
        self, older: Scan, database: str, prefix: bytes, start: bytes, limit: int | None
    ) -> list[Row]:
        """Return the rows of `older` with these changes, in key order.

        Cost: proportional to the rows returned plus the changed older rows among them.
        """
        page, values = older(database, prefix, start, limit), self.values[database]
        if not values:
            return page
        rows, size = [row for row in page if row[0] not in values], limit
        while limit and len(page) == size and len(rows) < limit:
            size *= 2
            page = older(database, prefix, page[-1][0] + b"\0", size)
            rows += [row for row in page if row[0] not in values]
        return sorted(rows + self.written(database, prefix, start, limit))[:limit]

    @property
    def bytes_estimate(self) -> int:
        """The estimated size of the pages that the changes will dirty."""
        return _PAGE_ESTIMATE_BYTES * self.count + 2 * self._value_bytes

    @property
    def added_bytes(self) -> int:
        """The size of the rows that are written, with LMDB's overhead for each."""
        return _NODE_BYTES * self.count + self._key_bytes + self._value_bytes
