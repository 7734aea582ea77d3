"""Key-value tables in LMDB for broker features such as locks, transactions and pop.

Each feature owns one database and defines the encoding of its rows. Within a write batch, reads see
the batch's own changes, so applying a log entry can read, modify and write a row.

Reads go through a cache, which has every change that LMDB does not have yet. A batch changes the
cache at once. If the batch is aborted, the cache is rebuilt from the committed changes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

from store.state.changed_rows import ChangedRows
from store.state.lmdb_env import LmdbEnvironment, WriteTransaction
from store.state.row_cache import AFTER_ALL, AFTER_PREFIX, OVERHEAD_BYTES, Row, RowCache

CONSUMER_OFFSETS: Final = "consumer_offsets"  # not a feature's, but read and buffered alike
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
CATALOG: Final = "catalog"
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
    CATALOG,
)

_CACHED_DATABASES: Final = {CONSUMER_OFFSETS, *ROW_DATABASES}  # the others are written directly
CACHE_BYTES_MAX: Final = 8 << 20  # the caches are emptied when they have grown by this much
_CACHED_READ_BYTES_MAX: Final = 64 << 10  # a larger read would only displace other rows


class RowReader:
    """A reader of the current rows. A call that is not cached uses its own read transaction.

    Attributes:
        unwritten: The committed changes that LMDB does not have yet.
        pending: The changes of the open write batch.
    """

    _replace_callbacks: tuple[Callable[[], None], ...] = ()

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment
        self.unwritten = ChangedRows()
        self.pending = ChangedRows()
        self._caches: dict[str, RowCache] = {}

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
        cache = self._caches.get(database) or self._new_cache(database)
        if key in cache.values:
            return cache.values[key]
        if key < cache.complete_until(key):
            return None
        rows = self._read(cache, database, key, key + b"\0", 1)
        return rows[0][1] if rows else None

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
        cache = self._caches.get(database) or self._new_cache(database)
        start, stop = max(start, prefix), prefix + AFTER_PREFIX
        if limit is None:
            limit = sys.maxsize
        until = cache.complete_until(start)
        if until >= stop:
            return cache.rows(start, stop, limit)
        rows = cache.rows(start, until, limit)
        if len(rows) < limit:
            rows += self._read(cache, database, until, stop, limit - len(rows))
        return rows

    def _read(
        self, cache: RowCache, database: str, start: bytes, stop: bytes, limit: int
    ) -> list[Row]:
        """Return the first rows of the range [start, stop), from LMDB and the cache.

        The cache becomes complete up to the next stored row, which covers later insertions.
        """
        missing, count, size_bytes = [], 0, 0
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[database])
            key = cursor.key() if cursor.set_range(start) else AFTER_ALL
            while key < stop and count < limit:
                if key not in cache.values:
                    missing.append(row := cursor.item())
                    size_bytes += OVERHEAD_BYTES + len(key) + len(row[1])
                count += cache.values.get(key, b"") is not None
                key = cursor.key() if cursor.next() else AFTER_ALL
        rows = sorted(missing + cache.rows(start, min(key, stop), limit))[:limit]
        if size_bytes <= _CACHED_READ_BYTES_MAX:
            cache.complete(start, key, missing)
            self._limit_cache()
        return rows

    def _new_cache(self, database: str) -> RowCache:
        changes = self.unwritten.values[database] | self.pending.values[database]
        cache = RowCache(changes)
        if database in _CACHED_DATABASES:
            self._caches[database] = cache
        return cache

    def _limit_cache(self) -> None:
        if sum([cache.added_bytes for cache in self._caches.values()]) > CACHE_BYTES_MAX:
            self._caches.clear()

    # --- for the store and its write batch ------------------------------------------------------

    def change(self, database: str, key: bytes, value: bytes | None = None) -> None:
        """Insert or replace a row in the open write batch. Without a value, delete it."""
        self.pending.change(database, key, value)
        if cache := self._caches.get(database):
            cache.change(key, value)

    def write_behind(self) -> None:
        """Commit the pending changes without writing them."""
        self.unwritten.update(self.pending)
        self.pending.clear()

    def mark_written(self, changes: ChangedRows) -> None:
        """Clear `unwritten` or `pending`, after a transaction has written it."""
        for database, cache in self._caches.items():
            cache.drop_deleted(changes.values[database])
        changes.clear()
        self._limit_cache()

    def reset(self) -> None:
        """Drop the pending changes and the cache, as after an abort or a direct change to LMDB."""
        self.pending.clear()
        self._caches.clear()


class RowChanges:
    """A write batch's access to the rows.

    Attributes:
        get, scan: As in `RowReader`.
        put: Inserts or replaces a row, given its database, key and value.
        delete: Deletes a row if it exists, given its database and key.
        pending: The batch's changes.
        changed_topics: Where features record the topics whose rows they have changed.
    """

    def __init__(self, rows: RowReader) -> None:
        self.get, self.scan, self.pending = rows.get, rows.scan, rows.pending
        self.put: Callable[[str, bytes, bytes], None] = rows.change
        self.delete: Callable[[str, bytes], None] = rows.change
        self.changed_topics: set[str] = set()

    def changed_keys(self, database: str, prefix: bytes) -> list[bytes]:
        """Return the sorted keys with this prefix that have pending changes or deletions."""
        return sorted([key for key in self.pending.values[database] if key.startswith(prefix)])


def write_rows(
    environment: LmdbEnvironment, transaction: WriteTransaction, rows: ChangedRows
) -> None:
    """Write changed rows in a transaction."""
    for name, changes in rows.values.items():
        transaction.change_rows(changes, db=environment.databases[name])
