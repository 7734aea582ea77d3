"""Replacement of the whole log with a single record, for installing a snapshot."""

from __future__ import annotations

import contextlib
from pathlib import Path

from dledger.errors import invariant
from store.filesystem import FileSystem
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.index_file import SUFFIX
from store.log.record import decode_records, stamped_offsets
from store.log.segment import parse_segment_name, segment_name


def reset_files(
    fs: FileSystem, directory: Path, config: StoreConfig, mark: DurableMark, record: bytes
) -> None:
    """Delete all segments and create one that contains only `record`, at the record's offset.

    No segment may be open. The reset is not atomic: the caller must persist its intent first, and
    repeat the reset after a crash before it opens the log. Term and vote are kept.

    Raises:
        OSError: The disk failed or is full.

    Durability: synced on return.
    """
    entries = decode_records(memoryview(record), config.record_bytes_max)
    invariant(len(entries) == 1, "reset requires exactly one record", count=len(entries))
    base = stamped_offsets(entries)[0]
    for name in fs.list_directory(directory):
        if parse_segment_name(name.removesuffix(SUFFIX)) is not None:
            with contextlib.suppress(FileNotFoundError):
                fs.remove(directory / name)
    fs.sync_directory(directory)
    # Recovery allocates the rest of the segment when the log is opened.
    file = fs.create(directory / segment_name(base), len(record))
    try:
        fs.write(file, 0, [record])
        fs.sync(file)
    finally:
        fs.close(file)
    fs.sync_directory(directory)
    # Set the mark last, once the record is synced. Until then, the mark describes the old log,
    # which is why an interrupted reset must be repeated before recovery runs.
    mark.start = base
    mark.lower_to(base + len(record))


def reset_directory(fs: FileSystem, directory: Path, config: StoreConfig, record: bytes) -> None:
    """Run `reset_files` on a closed log. The caller must have locked the data directory."""
    fs.make_directory(directory)
    mark = DurableMark.open(fs, directory)
    try:
        reset_files(fs, directory, config, mark, record)
    finally:
        mark.close()
