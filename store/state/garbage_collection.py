"""Incremental removal of index data for deleted topics and expired messages.

Each write transaction does a bounded amount of this work.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from store.state import keys
from store.state.lmdb_env import Database, ReadCursor, WriteTransaction
from store.state.memory_tables import StateTables, Sweep

# Maximum rows that one transaction deletes per kind of garbage: well under a millisecond.
GARBAGE_REMOVED_MAX: Final = 512
# Key index entries that one transaction checks for expired messages: a minimum, or a multiple of
# the entries it inserts. A pass thus ends before the index has grown by a quarter, regardless of
# the index size and the number of transactions.
INDEX_SWEPT_MIN: Final = 1024
INDEX_SWEPT_PER_PUT: Final = 4

Databases = Mapping[str, Database]
Queue = tuple[int, int]


class CleanupProgress(NamedTuple):
    """The progress of garbage collection, as fields of `StateTables`."""

    garbage: tuple[int, ...]
    trimmed: tuple[Queue, ...]
    sweep: Sweep


def clean(
    transaction: WriteTransaction,
    databases: Databases,
    tables: StateTables,
    trimmed: Iterable[Queue],
    bounds_of: Callable[[Queue], tuple[int, int]],
    *,
    index_put_count: int,
) -> CleanupProgress:
    """Do one transaction's share of garbage collection and return the new progress.

    Args:
        transaction: The current write transaction.
        databases: All databases by name.
        tables: The progress so far and the retained offset.
        trimmed: Queues whose minimum offset this transaction raises.
        bounds_of: Returns a queue's minimum and maximum offset after this transaction.
        index_put_count: Number of key index entries that this transaction inserts.

    Raises:
        DiskFullError: The transaction cannot be committed.
    """
    known = set(tables.trimmed)
    queues = tables.trimmed + tuple(queue for queue in trimmed if queue not in known)
    return CleanupProgress(
        _remove_garbage(transaction, databases, tables.garbage),
        _remove_trimmed(transaction, databases, queues, bounds_of),
        _sweep_index(
            transaction,
            databases["key_index"],
            tables.sweep.towards(tables.retained_offset),
            index_put_count,
        ),
    )


def delete_prefix(cursor: ReadCursor, prefix: bytes, count_max: int | None) -> int:
    """Delete up to `count_max` rows whose keys start with `prefix`. Return the count."""
    count = 0
    found = cursor.set_range(prefix)
    while found and (count_max is None or count < count_max):
        if not cursor.key().startswith(prefix):
            break
        cursor.delete()
        count += 1
        # A delete moves the cursor to the next row, or invalidates it after the last row.
        found = bool(cursor.key())
    return count


def _remove_garbage(
    transaction: WriteTransaction, databases: Databases, left: tuple[int, ...]
) -> tuple[int, ...]:
    """Delete some rows of deleted topics. Return the ids of topics that still have rows."""
    budget = GARBAGE_REMOVED_MAX
    while left and budget > 0:
        topic = keys.TOPIC_ID.pack(left[0])
        for name in ("consume_queue", "key_index"):
            budget -= delete_prefix(transaction.cursor(databases[name]), topic, budget)
        if budget > 0:
            transaction.delete(topic, db=databases["garbage"])
            left = left[1:]
    return left


def _remove_trimmed(
    transaction: WriteTransaction,
    databases: Databases,
    left: tuple[Queue, ...],
    bounds_of: Callable[[Queue], tuple[int, int]],
) -> tuple[Queue, ...]:
    """Delete some ConsumeQueue rows below each queue's minimum offset.

    Return the queues that still have such rows.
    """
    budget = GARBAGE_REMOVED_MAX
    while left and budget > 0:
        queue = left[0]
        low, _ = bounds_of(queue)
        stop = keys.CHUNK_KEY.pack(*queue, low // keys.CHUNK_UNITS)
        cursor = transaction.cursor(databases["consume_queue"])
        found = cursor.set_range(keys.CHUNK_KEY.pack(*queue, 0))
        while found and budget > 0 and cursor.key() < stop:
            cursor.delete()
            budget -= 1
            found = bool(cursor.key())
        if budget > 0:
            transaction.delete(keys.QUEUE_KEY.pack(*queue), db=databases["garbage"])
            left = left[1:]
    return left


def _sweep_index(
    transaction: WriteTransaction, database: Database, sweep: Sweep, put_count: int
) -> Sweep:
    """Delete key index entries of expired messages. Return the new sweep position."""
    if not sweep.goal:
        return sweep
    count = max(INDEX_SWEPT_MIN, INDEX_SWEPT_PER_PUT * put_count)
    cursor = transaction.cursor(database)
    if not (cursor.set_range(sweep.key) if sweep.key else cursor.first()):
        return Sweep(done=sweep.goal)
    scanned = list(islice(cursor.iternext(keys=True, values=False), count))
    # Offsets are big-endian, so byte order equals numeric order.
    goal = keys.PHYSICAL_OFFSET.pack(sweep.goal)
    tail = -len(goal)
    for key in scanned:
        if key[tail:] < goal:
            transaction.delete(key, db=database)
    if len(scanned) < count:
        return Sweep(done=sweep.goal)
    return sweep._replace(key=scanned[-1])
