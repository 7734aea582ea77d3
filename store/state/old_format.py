"""Writing a state file in format 1, for replicas that have not been upgraded yet.

This is the inverse of `migration`. Format 1 has these tables instead of the message index and the
indexes of the timers:

    consume_queue  topic id u32, queue id u32, chunk n u64  -> the units of [32 * n, 32 * n + 32)
    key_index      index key (see `keys`)                   -> store timestamp
    timer_keys     hash of the unique key, timer key        -> empty
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from struct import Struct
from typing import Final

from dledger.runtime.private_files import make_folder
from store.state import keys, timer_table
from store.state.checked_file import SUMS_FILE
from store.state.index_buffer import IndexChanges, Queue
from store.state.lmdb_env import (
    DATA_FILE,
    MAP_BYTES_MAX,
    MAP_BYTES_MIN,
    LmdbEnvironment,
    ReadOnlyFile,
    store_errors,
)
from store.state.migration import put_all
from store.state.write_batch import DATABASE_NAMES

CHUNK_UNITS: Final = 32
_CHUNK_KEY: Final = Struct(">IIQ")
_COPIED: Final = (
    timer_table.TIMERS,
    *(name for name in DATABASE_NAMES if name not in timer_table.DATABASE_NAMES),
)


class OldFormatWriter:
    """The converter of one state file. Its methods block; call them on one thread at a time.

    They raise `DiskFullError` if there is no space. The state file changes only in `finish`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._directory = path.parent / "old-format"
        self._environment: LmdbEnvironment | None = None

    def copy_tables(self) -> dict[Queue, tuple[int, int]]:
        """Copy everything but the message index. Return the bounds of the queues."""
        with store_errors(self._directory):
            make_folder(self._directory)
        self._environment = LmdbEnvironment(
            self._directory,
            database_names=(*_COPIED, "consume_queue", "key_index", "timer_keys"),
            map_bytes=MAP_BYTES_MIN,
            map_bytes_max=MAP_BYTES_MAX,
        )
        with closing(ReadOnlyFile(self._path)) as state:
            for name in _COPIED:
                self._put(name, state.items(name))
            self._put("timer_keys", _timer_keys(state.items(timer_table.TIMERS)))
            self._put("meta", [(keys.FORMAT_KEY, keys.FORMAT.pack(1))])
            rows = state.items("queues")
            return {keys.QUEUE_KEY.unpack(key): keys.QUEUE_BOUNDS.unpack(row) for key, row in rows}

    def put_units(self, queue: Queue, first: int, units: bytes) -> None:
        """Add a queue's units from the offset `first`, a multiple of `CHUNK_UNITS`."""
        size = CHUNK_UNITS * keys.UNIT_BYTES
        chunks = enumerate(range(0, len(units), size), first // CHUNK_UNITS)
        rows = [(_CHUNK_KEY.pack(*queue, number), units[at : at + size]) for number, at in chunks]
        self._put("consume_queue", rows)

    def put_keys(self, changes: IndexChanges) -> None:
        """Add the key records of some log entries."""
        for key_bytes, records in changes.keys.items():
            layout = Struct(f"{key_bytes}s{keys.KEY_VALUE_BYTES}s")
            self._put("key_index", sorted(layout.iter_unpack(b"".join(records))))

    def finish(self) -> None:
        """Replace the state file with the converted one, without syncing it."""
        self._close()
        with store_errors(self._path):
            self._path.with_name(SUMS_FILE).unlink(missing_ok=True)  # they refer to the old file
            (self._directory / DATA_FILE).replace(self._path)

    def discard(self) -> None:
        """Delete the working files. Call it last, also after `finish`."""
        self._close()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _put(self, name: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        if self._environment is not None:
            put_all(self._environment, name, rows)

    def _close(self) -> None:
        if self._environment is not None:
            self._environment.close()


def _timer_keys(timers: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    for key, stored in timers:
        unique_key = timer_table.names_of(stored)[1]
        yield hashlib.blake2b(unique_key, digest_size=16).digest() + key, b""
