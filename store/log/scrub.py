"""The disk work of the scrub: checking a span of records, and remembering where to continue."""

from __future__ import annotations

from pathlib import Path

from dledger.errors import Corruption, CorruptRecordError
from store.filesystem import FileSystem
from store.log.atomic_file import read_file
from store.log.record import HEADER, HEADER_BYTES, check_record, checked_starts
from store.log.segment import Span

# The file holds a log index, u64 big endian. It has no checksum and is never synced, because any
# value is harmless: the pass after the next one checks everything.
POSITION_NAME = "scrub.position"
_POSITION_BYTES = 8


def find_damage(fs: FileSystem, span: Span) -> tuple[int, CorruptRecordError] | None:
    """Read a span past the page cache. Return the index and defect of its first damaged record.

    Blocks, and may be called on any thread.
    """
    try:
        view = memoryview(fs.read_uncached(span.path, span.position, span.size_bytes))
    except FileNotFoundError:
        lost = CorruptRecordError(str(span.path), span.offset, Corruption.MISSING_SEGMENT)
        return span.first_index, lost
    starts = checked_starts(view, span.offset, span.first_index)
    index, start = span.first_index + len(starts) - 1, starts[-1]
    if index > span.last_index:
        return None
    reason = Corruption.TRUNCATED_HEADER
    if start + HEADER_BYTES <= len(view):
        record = view[start : start + HEADER_BYTES + HEADER.unpack_from(view, start)[2]]
        if (defect := check_record(record, span.offset + start, index)) is not None:
            reason = defect.corruption
    return index, CorruptRecordError(str(span.path), span.offset + start, reason)


def load_position(fs: FileSystem, directory: Path) -> int:
    """Return the log index at which the scrub continues, or 0."""
    try:
        return int.from_bytes(read_file(fs, directory / POSITION_NAME, _POSITION_BYTES) or b"")
    except OSError:
        return 0


def save_position(fs: FileSystem, directory: Path, index: int) -> None:
    """Store the log index at which the scrub continues."""
    try:
        file = fs.open(directory / POSITION_NAME)
    except FileNotFoundError:
        file = fs.create(directory / POSITION_NAME, _POSITION_BYTES)
    try:
        fs.write(file, 0, [index.to_bytes(_POSITION_BYTES)])
    finally:
        fs.close(file)
