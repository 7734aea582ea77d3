"""Key-value tables in LMDB for broker features such as locks, transactions and pop.

Each feature owns one database and defines the encoding of its rows. Within a write batch, reads see
the batch's own changes, so applying a log entry can read, modify and write a row.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable
from itertools import takewhile
from typing import Final

from store.state.lmdb_env import LmdbEnvironment, WriteTransaction

LOCKS: Final = "locks"
TRANSACTIONS: Final = "transactions"
OFFSET_RESETS: Final = "offset_resets"
POP: Final = "pop"
SETTINGS: Final = "settings"
TOPIC_GENERATIONS: Final = "topic_lives"
ACCESS: Final = "access"
GROUP_TIME: Final = "group_time"
RECALLS: Final = "recalls"
DEDUP_IDS: Final = "dedup_ids"
LITE: Final = "lite"
OUTPUTS: Final = "outputs"
OFFSET_EPOCHS: Final = "offset_epochs"
ROW_DATABASES: Final = (
    LOCKS,
    TRANSACTIONS,
    OFFSET_RESETS,
    POP,
    SETTINGS,
    TOPIC_GENERATIONS,
    ACCESS,
    GROUP_TIME,
    RECALLS,
    DEDUP_IDS,
    LITE,
    OUTPUTS,
    OFFSET_EPOCHS,
)

_ROW_ESTIMATE_BYTES: Final = 4096  # estimate: each changed row dirties one page
_NODE_BYTES: Final = 16


class RowReader:
    """A reader of committed rows. A call that is not cached uses its own read transaction."""

    _replace_callbacks: tuple[Callable[[], None], ...] = ()

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment

    def on_replaced(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs after a snapshot has replaced the whole state.

        Components that cache state must reload it then, because no log entry describes the change.
        Callbacks run in registration order.
        """
        self._replace_callbacks = (*self._replace_callbacks, callback)

    def replaced(self) -> None:
        """Run the `on_replaced` callbacks. Called by the store."""
        for callback in self._replace_callbacks:
            callback()

    def get(self, database: str, key: bytes) -> bytes | None:
        """Return the value for `key`, or None."""
        cache = self._environment.cache
        if (database, key) in cache.values:
            return cache.values[database, key]
        with self._environment.read() as transaction:
            value = transaction.get(key, db=self._environment.databases[database])
        cache.put_value(database, key, value)
        return value

    def scan(
        self, database: str, prefix: bytes, *, start: bytes = b"", limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Return the rows whose keys start with `prefix`, in key order.

        Args:
            database: One of `ROW_DATABASES`.
            prefix: The key prefix. An empty prefix matches all rows.
            start: Inclusive lower bound on the full key.
            limit: Maximum number of rows.
        """
        cache, begin = self._environment.cache, max(prefix, start)
        if (known := cache.scan(database, prefix, (begin, limit))) is not None:
            return list(known)
        rows: list[tuple[bytes, bytes]] = []
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[database])
            found = cursor.set_range(begin) if begin else cursor.first()
            while found and (limit is None or len(rows) < limit):
                key, value = cursor.item()
                if not key.startswith(prefix):
                    break
                rows.append((bytes(key), bytes(value)))
                found = cursor.next()
        cache.put_scan(database, prefix, (begin, limit), rows)
        return rows


class RowChanges:
    """A write batch's pending row changes, overlaid on the committed rows."""

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment
        self._reader = RowReader(environment)
        # Indexed by database and key. None marks a deletion.
        self._changes: dict[str, dict[bytes, bytes | None]] = defaultdict(dict)
        self._keys: dict[str, list[bytes]] = defaultdict(list)  # sorted

    def get(self, database: str, key: bytes) -> bytes | None:
        """Return the value for `key`, including pending changes, or None."""
        changes = self._changes[database]
        return changes[key] if key in changes else self._reader.get(database, key)

    def put(self, database: str, key: bytes, value: bytes) -> None:
        """Insert or replace a row."""
        self._change(database, key, value)

    def delete(self, database: str, key: bytes) -> None:
        """Delete a row if it exists."""
        self._change(database, key, None)

    def _change(self, database: str, key: bytes, value: bytes | None) -> None:
        changes = self._changes[database]
        if key not in changes:
            insort(self._keys[database], key)
        changes[key] = value

    def scan(
        self, database: str, prefix: bytes, *, start: bytes = b"", limit: int
    ) -> list[tuple[bytes, bytes]]:
        """Return rows like `RowReader.scan`, including pending changes.

        Cost: proportional to the rows returned plus the pending deletions skipped.
        """
        changes, keys = self._changes[database], self._keys[database]
        stored = self._reader.scan(database, prefix, start=start, limit=limit)
        found: list[tuple[bytes, bytes]] = []
        at, position = 0, bisect_left(keys, max(prefix, start))
        while len(found) < limit:
            if at == len(stored) == limit:  # fetch the next page of committed rows
                after = stored[-1][0] + b"\0"
                stored, at = self._reader.scan(database, prefix, start=after, limit=limit), 0
            changed = (
                keys[position]
                if position < len(keys) and keys[position].startswith(prefix)
                else None
            )
            if at < len(stored) and (changed is None or stored[at][0] < changed):
                found.append(stored[at])
                at += 1
            elif changed is not None:
                value = changes[changed]
                if value is not None:
                    found.append((changed, value))
                position += 1
                at += at < len(stored) and stored[at][0] == changed
            else:
                break
        return found

    def changed_keys(self, database: str, prefix: bytes) -> list[bytes]:
        """Return the sorted keys with this prefix that have pending changes or deletions."""
        keys = self._keys[database]
        following = keys[bisect_left(keys, prefix) :]
        return list(takewhile(lambda key: key.startswith(prefix), following))

    @property
    def bytes_estimate(self) -> int:
        """The estimated size of the pages that the changes will dirty."""
        return sum(
            _ROW_ESTIMATE_BYTES + 2 * len(value or b"")
            for changes in self._changes.values()
            for value in changes.values()
        )

    @property
    def added_bytes(self) -> int:
        """The size of the rows that are written, with LMDB's overhead for each."""
        return sum(
            _NODE_BYTES + len(key) + len(value or b"")
            for changes in self._changes.values()
            for key, value in changes.items()
        )

    def execute(self, transaction: WriteTransaction) -> None:
        """Write the changes in `transaction`."""
        for name, changes in self._changes.items():
            database = self._environment.databases[name]
            for key, value in sorted(changes.items(), key=lambda item: item[0]):
                if value is None:
                    transaction.delete(key, db=database)
                else:
                    transaction.put(key, value, db=database)
