"""Conversion of a state file from format 1, which contained the message index.

The other tables are copied to a new file, which then replaces the old one. The message index is not
read: it is rebuilt from the log (`broker.disk.indexer`), and needs less space than the old file.
The timers are added one by one, which builds their indexes in the current layout.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

from dledger.errors import DiskFullError
from dledger.runtime.private_files import make_folder
from store.durable_io import sync_directory
from store.state import keys, timer_table
from store.state.checked_file import SUMS_FILE
from store.state.lmdb_env import (
    DATA_FILE,
    LOCK_FILE,
    MAP_BYTES_MAX,
    MAP_BYTES_MIN,
    Database,
    LmdbEnvironment,
    ReadOnlyFile,
    WriteTransaction,
    store_errors,
)
from store.state.write_batch import DATABASE_NAMES

logger = logging.getLogger(__name__)

DIRECTORY: Final = "migration"
_ROWS_PER_TRANSACTION: Final = 1000
_SPARE_BYTES: Final = 8 << 20
_TIMER_TRANSACTION_BYTES: Final = 4 << 20
_TIMER_INDEX_GROWTH: Final = 3  # what the timers' indexes grow by, in multiples of the old one


def has_old_format(path: Path) -> bool:
    """Return whether a state file, which must not be open, has format 1.

    Raises:
        UnusableStateError: The file is not an LMDB file.
    """
    with closing(ReadOnlyFile(path)) as file:
        return file.get(keys.FORMAT_KEY, "meta") == keys.FORMAT.pack(1)


def migrate(path: Path) -> None:
    """Convert a state file in place if it has format 1. Blocks, and may be called on any thread.

    Raises:
        UnusableStateError: The file is not an LMDB file.
        DiskFullError: There is too little space. The file is unchanged.

    Durability: synced on return. A crash leaves the old or the new file.
    """
    work = path.parent / DIRECTORY
    if work.exists():
        shutil.rmtree(work, ignore_errors=True)  # left by an interrupted conversion
    if not has_old_format(path):
        return
    try:
        with store_errors(path), closing(ReadOnlyFile(path)) as old:
            growth_bytes = _TIMER_INDEX_GROWTH * old.size_bytes(timer_table.TIMER_KEYS)
            copied_bytes = sum(map(old.size_bytes, DATABASE_NAMES))
            _check_space(path, copied_bytes + growth_bytes + _SPARE_BYTES)
            logger.info("converting the state to the current format: path=%s", path)
            make_folder(work)
            _copy(old, work)
            if path.name == DATA_FILE:
                for name in (LOCK_FILE, SUMS_FILE):  # they refer to the old file
                    (path.parent / name).unlink(missing_ok=True)
            (work / DATA_FILE).replace(path)
            sync_directory(path.parent)
    finally:
        shutil.rmtree(work, ignore_errors=True)


def _check_space(path: Path, needed_bytes: int) -> None:
    try:
        free_bytes = shutil.disk_usage(path).free
    except OSError:
        return  # unknown; a write that finds no space still leaves the old file intact
    if free_bytes < needed_bytes:
        raise DiskFullError(
            f"converting {path} to the current format needs {needed_bytes} free bytes, but only "
            f"{free_bytes} are free; free some space and start again. Nothing was changed"
        )


def _copy(old: ReadOnlyFile, directory: Path) -> None:
    new = LmdbEnvironment(
        directory,
        database_names=DATABASE_NAMES,
        map_bytes=MAP_BYTES_MIN,
        map_bytes_max=MAP_BYTES_MAX,
    )
    with closing(new):
        for name in DATABASE_NAMES:
            if name not in timer_table.DATABASE_NAMES:
                put_all(new, name, old.items(name))
        _add_timers(new, old.items(timer_table.TIMERS))
        put_all(new, "meta", [(keys.FORMAT_KEY, keys.FORMAT.pack(keys.FORMAT_VERSION))])
        new.sync()


def _add_timers(environment: LmdbEnvironment, rows: Iterable[tuple[bytes, bytes]]) -> None:
    changes = timer_table.TimerChanges(environment)
    for key, stored in rows:
        changes.add(key, stored, *timer_table.names_of(stored))
        if changes.bytes_estimate >= _TIMER_TRANSACTION_BYTES:
            environment.write(changes.execute, bytes_estimate=changes.bytes_estimate)
            changes = timer_table.TimerChanges(environment)
    environment.write(changes.execute, bytes_estimate=changes.bytes_estimate)


def put_all(environment: LmdbEnvironment, name: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
    """Write rows to a database, in transactions of limited size."""
    remaining = iter(rows)
    while some := list(islice(remaining, _ROWS_PER_TRANSACTION)):
        size_bytes = sum(len(key) + len(value) for key, value in some)
        put = partial(_put, environment.databases[name], some)
        environment.write(put, bytes_estimate=2 * size_bytes)


def _put(
    database: Database, rows: list[tuple[bytes, bytes]], transaction: WriteTransaction
) -> None:
    transaction.change_rows(dict(rows), db=database)
