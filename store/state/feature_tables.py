"""Key-value tables in LMDB for broker features such as locks, transactions and pop.

Each feature owns one database and defines the encoding of its rows. Within a write batch, reads see
the batch's own changes, so applying a log entry can read, modify and write a row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from store.state.changed_rows import ChangedRows
from store.state.lmdb_env import LmdbEnvironment, WriteTransaction
from store.state.row_cache import Row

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


class RowReader:
    """A reader of committed rows. A call that is not cached uses its own read transaction.

    Attributes:
        unwritten: The committed changes that LMDB does not have yet.
    """

    _replace_callbacks: tuple[Callable[[], None], ...] = ()

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment
        self.unwritten = ChangedRows()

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
        unwritten, cache = self.unwritten.values[database], self._environment.cache
        if key in unwritten:
            return unwritten[key]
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
        return self.unwritten.scan(self._scan_stored, database, prefix, start, limit)

    def _scan_stored(
        self, database: str, prefix: bytes, start: bytes, limit: int | None
    ) -> list[Row]:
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
    """A write batch's pending row changes, overlaid on the committed rows.

    Attributes:
        pending: The changes.
    """

    def __init__(self, committed: RowReader) -> None:
        self._committed = committed
        self.pending = ChangedRows()

    def get(self, database: str, key: bytes) -> bytes | None:
        """Return the value for `key`, including pending changes, or None."""
        changes = self.pending.values[database]
        return changes[key] if key in changes else self._committed.get(database, key)

    def put(self, database: str, key: bytes, value: bytes) -> None:
        """Insert or replace a row."""
        self.pending.change(database, key, value)

    def delete(self, database: str, key: bytes) -> None:
        """Delete a row if it exists."""
        self.pending.change(database, key, None)

    def scan(self, database: str, prefix: bytes, *, start: bytes = b"", limit: int) -> list[Row]:
        """Return rows like `RowReader.scan`, including pending changes."""
        return self.pending.scan(self._scan_committed, database, prefix, start, limit)

    def _scan_committed(
        self, database: str, prefix: bytes, start: bytes, limit: int | None
    ) -> list[Row]:
        return self._committed.scan(database, prefix, start=start, limit=limit)

    def changed_keys(self, database: str, prefix: bytes) -> list[bytes]:
        """Return the sorted keys with this prefix that have pending changes or deletions."""
        return sorted([key for key in self.pending.values[database] if key.startswith(prefix)])


def write_rows(
    environment: LmdbEnvironment, transaction: WriteTransaction, rows: ChangedRows
) -> None:
    """Write changed rows in a transaction."""
    for name, changes in rows.values.items():
        for key in sorted(changes):
            if (value := changes[key]) is None:
                transaction.delete(key, db=environment.databases[name])
            else:
                transaction.put(key, value, db=environment.databases[name])
