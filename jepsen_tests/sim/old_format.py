"""Conversion of a state file to format 1, from which `store.state.migration` converts it back."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from dledger.runtime.private_files import make_folder
from store.state import keys, timer_table
from store.state.checked_file import SUMS_FILE
from store.state.lmdb_env import (
    DATA_FILE,
    MAP_BYTES_MAX,
    MAP_BYTES_MIN,
    LmdbEnvironment,
    ReadOnlyFile,
)
from store.state.migration import put_all
from store.state.write_batch import DATABASE_NAMES

_COPIED: Final = (
    timer_table.TIMERS,
    *(name for name in DATABASE_NAMES if name not in timer_table.DATABASE_NAMES),
)


def write_old_format(path: Path) -> None:
    """Replace a closed state file. Its message index stays empty: the migration ignores it."""
    directory = path.parent / "old-format"
    make_folder(directory)
    old = LmdbEnvironment(
        directory,
        database_names=(*_COPIED, "consume_queue", "key_index", "timer_keys"),
        map_bytes=MAP_BYTES_MIN,
        map_bytes_max=MAP_BYTES_MAX,
    )
    with closing(old), closing(ReadOnlyFile(path)) as state:
        for name in _COPIED:
            put_all(old, name, state.items(name))
        put_all(old, "timer_keys", _timer_keys(state.items(timer_table.TIMERS)))
        put_all(old, "meta", [(keys.FORMAT_KEY, keys.FORMAT.pack(1))])
    path.with_name(SUMS_FILE).unlink(missing_ok=True)  # they refer to the replaced file
    (directory / DATA_FILE).replace(path)
    shutil.rmtree(directory)


def _timer_keys(timers: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    for key, stored in timers:
        unique_key = timer_table.names_of(stored)[1]
        yield hashlib.blake2b(unique_key, digest_size=16).digest() + key, b""
