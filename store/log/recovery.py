"""Crash recovery: validates the log at startup and truncates a torn tail.

Let `M` be the durable mark, the offset up to which the log is known to be synced
(`store.log.durable_mark`). Recovery scans records in order up to the first offset `p` that has no
valid record.

* `p < M`: synced bytes were lost or changed. This is corruption, regardless of any records after
  `p`. Recovery raises `CorruptRecordError`, and the record must be repaired from a peer.
* `p >= M`: the tail is torn and is truncated at `p`, even if valid records follow. Unsynced
  pages reach the disk in any order, and this replica confirms only synced records. (With
  flush="async" it confirms earlier, and accepts this loss.)
* No valid mark, as in a copy from a backup: the log is truncated only if no valid record follows
  `p`. Otherwise recovery reports corruption.

Records that are kept above the mark are rewritten, because they may never have reached the disk.
After a failed sync, Linux marks the pages as clean, keeps serving them to readers, and reports
success to the next process that syncs.

Only segments that reach the mark are scanned, usually just the newest. Older segments were synced
and sealed before the mark passed them. Their records are validated when they are read.
The space after the end of the log is always zeroed, so that remains of an old tail can never be
mistaken for records.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from dledger.errors import Corruption, CorruptRecordError
from store.durable_io import NO_SPACE_ERRNOS
from store.filesystem import FileSystem
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.head_removal import COPY_NAME
from store.log.index_file import SUFFIX, TEMPORARY_SUFFIX, load_index
from store.log.level_marker import parse_marker_name
from store.log.preallocation import PAGE_BYTES, SMALL_SEGMENT_BYTES
from store.log.record import HEADER, HEADER_BYTES, ScanStop, check_record, find_record
from store.log.segment import Segment, parse_segment_name, segment_name

logger = logging.getLogger(__name__)

_STEP_BYTES = 1 << 20

Progress = Callable[[int, int], None]  # bytes scanned, total bytes


@dataclass(slots=True)
class ScanResult:
    """The result of a log scan.

    `cut_at` is the offset of a partly written (torn) tail that must be truncated, or None.
    """

    segments: list[Segment] = field(default_factory=list)
    scanned_from: int = 0  # index in `segments` of the first fully scanned segment
    last_index: int = 0
    last_term: int = 0
    record_count: int = 0  # in the scanned segments only
    cut_at: int | None = None
    cut_reason: ScanStop | None = None
    dropped: list[Segment] = field(default_factory=list)  # segments after `cut_at`


def open_log(fs: FileSystem, directory: Path, config: StoreConfig, mark: DurableMark) -> ScanResult:
    """Scan the log and repair its tail.

    Returns:
        The scan result. The last segment is open for appending and zeroed after its end. A new log
        has no segments.

    Raises:
        CorruptRecordError: Synced data is damaged. No segment has been changed.
        OSError: The disk failed.

    Durability: all records in the returned segments are synced.
    """
    remove_leftovers(fs, directory)
    if mark.start is not None:
        remove_segments_before(fs, directory, mark.start)
    found = scan_log(fs, directory, config, mark.offset)
    if found.cut_at is not None:
        logger.warning(
            "recovery cut an incomplete write off the end of the commit log, as is normal "
            "after a crash: physical_offset=%d reason=%s segments_dropped=%d",
            found.cut_at,
            found.cut_reason.value if found.cut_reason else "",
            len(found.dropped),
        )
    # Delete the segments after the cut durably before appending resumes. Otherwise a second power
    # loss could restore one, and it would overlap newly confirmed records.
    for segment in reversed(found.dropped):
        segment.unmap()
        remove_segment(fs, directory, segment.base)
    if found.dropped:
        fs.sync_directory(directory)
    # The previous process may have stopped on a failed sync, leaving records that are readable from
    # the page cache but not on disk. Dirty their pages so that the syncs below write them.
    for segment in found.segments[found.scanned_from :]:
        _rewrite_tail(fs, segment, mark.offset or 0)
    for segment in found.segments[found.scanned_from : -1]:
        _seal(fs, segment)
    if found.segments:
        reopen(fs, found.segments[-1], config)
        # All kept records are synced now. The replica may confirm them, so the mark must protect
        # them from being truncated by a later recovery.
        mark.raise_to(found.segments[-1].end)
        mark.sync()
    return found


def scan_log(
    fs: FileSystem,
    directory: Path,
    config: StoreConfig,
    mark_offset: int | None,
    *,
    into: ScanResult | None = None,
    everything: bool = False,
    progress: Progress | None = None,
) -> ScanResult:
    """Scan the log without modifying it.

    Args:
        fs: The file system.
        directory: The log directory.
        config: Supplies the record size limit.
        mark_offset: The durable mark, or None if it is missing.
        into: The result to fill in, so that the caller has partial results after an error.
        everything: Also scan the sealed segments below the mark.
        progress: Called after each segment.

    Raises:
        CorruptRecordError: Describes the first damage found.
    """
    found = into if into is not None else ScanResult()
    found.segments = segments = list_segments(fs, directory, config)
    # A positive mark proves that records were synced. Starting with an empty log would silently
    # forget entries that this replica has confirmed.
    if not segments:
        if mark_offset:
            path = str(directory / segment_name(0))
            raise CorruptRecordError(path, 0, Corruption.MISSING_SEGMENT)
        return found
    if mark_offset is not None and segments[0].base > mark_offset:
        if mark_offset:
            path = str(directory / segment_name(mark_offset))
            raise CorruptRecordError(path, mark_offset, Corruption.MISSING_SEGMENT)
        # The mark is 0, so no record is known to be synced. A power loss dropped the first
        # segment's directory entry but kept a later one. The whole log is a torn tail.
        found.cut_at, found.cut_reason = 0, ScanStop.BLANK
        found.dropped, found.segments = segments, []
        return found
    trusted = 0
    while trusted < len(segments) - 1 and not everything and mark_offset is not None:
        if segments[trusted + 1].base >= mark_offset:
            break  # only a segment that ends below the mark is known to be sealed
        trusted += 1
    for position in range(trusted):
        _accept_sealed(fs, segments[position], segments[position + 1].base, config)
    found.scanned_from = trusted
    _scan_from(found, trusted, config, mark_offset, progress)
    if trusted and not segments[trusted].count:
        # The scanned segment is empty, as after a crash right after a roll. The last entry is in
        # the previous segment.
        trusted -= 1
        _scan_sealed(found, segments[trusted])
    for position in range(trusted):
        segment, follower = segments[position], segments[position + 1]
        segment.count = follower.first_index - segment.first_index
        if segment.count <= 0 or 0 < follower.first_term < segment.first_term:
            raise CorruptRecordError(str(follower.path), follower.base, Corruption.BAD_SEQUENCE)
    return found


def list_segments(fs: FileSystem, directory: Path, config: StoreConfig) -> list[Segment]:
    """Return the segments in order, with only their base offsets and file sizes set."""
    segments = []
    for name in fs.list_directory(directory):
        base = parse_segment_name(name)
        if base is None:
            continue
        path = directory / name
        segment = Segment(fs, path, base, record_bytes_max=config.record_bytes_max)
        file = fs.open(path)
        try:
            segment.capacity = fs.size(file)
        finally:
            fs.close(file)
        segments.append(segment)
    segments.sort(key=lambda segment: segment.base)
    return segments


def remove_segment(fs: FileSystem, directory: Path, base: int) -> None:
    """Delete a segment and its index if they exist. Durable after a directory sync."""
    for name in (segment_name(base) + SUFFIX, segment_name(base)):
        with contextlib.suppress(FileNotFoundError):
            fs.remove(directory / name)


def remove_segments_before(fs: FileSystem, directory: Path, start: int) -> None:
    """Durably delete the segments before `start`, oldest first, if a segment begins there."""
    names = fs.list_directory(directory)
    bases = sorted(base for base in map(parse_segment_name, names) if base is not None)
    for base in bases[: bases.index(start)] if start in bases else ():
        remove_segment(fs, directory, base)
        fs.sync_directory(directory)


def reopen(fs: FileSystem, segment: Segment, config: StoreConfig) -> None:
    """Open the newest segment for appending and zero the space after its last record.

    If the disk is full, the segment is opened without free capacity.

    Durability: synced on return.
    """
    with contextlib.suppress(FileNotFoundError):
        # The segment is about to change, so an index from an earlier seal becomes stale.
        fs.remove(segment.path.with_name(segment.path.name + SUFFIX))
    segment.unmap()
    if segment.file is None:
        segment.file = fs.open(segment.path)
    size_bytes = fs.size(segment.file)
    # Truncate and reallocate to zero the tail. Otherwise a valid old record beyond the cut could
    # line up with later appends, and the next recovery would accept it.
    fs.truncate(segment.file, segment.length)
    segment.capacity = segment.length
    for wanted in (max(size_bytes, min(config.segment_bytes, SMALL_SEGMENT_BYTES)), size_bytes):
        if wanted > segment.length and _has_space(fs, segment, wanted - size_bytes, config):
            segment.capacity = _try_allocate(fs, segment.file, segment.length, wanted)
        if segment.capacity > segment.length:
            break
    fs.sync(segment.file)


def remove_leftovers(fs: FileSystem, directory: Path) -> None:
    """Delete temporary files and index files without a segment."""
    names = set(fs.list_directory(directory))
    for name in sorted(names):
        if parse_marker_name(name) is not None:
            continue
        if name.endswith((TEMPORARY_SUFFIX, COPY_NAME)) or (
            name.endswith(SUFFIX)
            and parse_segment_name(name.removesuffix(SUFFIX)) is not None
            and name.removesuffix(SUFFIX) not in names
        ):
            fs.remove(directory / name)


def _rewrite_tail(fs: FileSystem, segment: Segment, offset: int) -> None:
    """Rewrite the segment from the page containing `offset`, so the next sync flushes it."""
    if offset >= segment.end:
        return
    position = max(0, offset - segment.base) // PAGE_BYTES * PAGE_BYTES
    file = fs.open(segment.path)
    try:
        while position < segment.length:
            size_bytes = min(_STEP_BYTES, segment.length - position)
            fs.write(file, position, [fs.read(file, position, size_bytes)])
            position += size_bytes
    finally:
        fs.close(file)


def _scan_from(
    found: ScanResult,
    first: int,
    config: StoreConfig,
    mark_offset: int | None,
    progress: Progress | None,
) -> None:
    segments = found.segments
    total = segments[-1].base + segments[-1].capacity - segments[first].base
    index = term = 0
    for position in range(first, len(segments)):
        segment = segments[position]
        limit = segments[position + 1].base - segment.base if position + 1 < len(segments) else None
        scanner, stop = segment.scan(index=index, term=term)
        segment.adopt_scan(scanner)
        segment.unmap()  # a mapping holds a file descriptor, and a backup scans all segments
        index, term = scanner.index, scanner.term
        found.record_count += segment.count
        if progress is not None:
            progress(segment.end - segments[first].base, total)
        at = segment.end
        is_whole = scanner.position == limit if limit is not None else _is_clean(stop)
        # A clean end of the last segment is acceptable only at or above the mark. Below the mark,
        # zeros or a short file mean that synced records have vanished.
        if is_whole and (limit is not None or mark_offset is None or at >= mark_offset):
            continue
        # A crash cannot damage synced bytes. Truncating here could drop a committed entry, and this
        # replica could then help to elect a leader that lacks the entry.
        if mark_offset is not None and at < mark_offset:
            raise CorruptRecordError(str(segment.path), at, _reason(stop, scanner.position, limit))
        # Without a mark, a valid record after the damage may have been confirmed. Refuse to guess.
        if mark_offset is None and _has_record_after(segments[position:], scanner.position, config):
            raise CorruptRecordError(str(segment.path), at, _reason(stop, scanner.position, limit))
        # Torn tail: the crash interrupted a write or a sync. Discard everything from here on.
        found.cut_at, found.cut_reason = at, stop
        found.dropped = segments[position + 1 :]
        del segments[position + 1 :]
        break
    found.last_index, found.last_term = index, term


def _has_record_after(segments: list[Segment], position: int, config: StoreConfig) -> bool:
    """Return whether a valid record follows `position`, in the first or a later segment."""
    start = position + 1
    for segment in segments:
        view = segment.whole_view()
        if find_record(view, segment.base, start, config.record_bytes_max) is not None:
            return True
        segment.release_pages()
        start = 0
    return False


def _has_space(fs: FileSystem, segment: Segment, growth_bytes: int, config: StoreConfig) -> bool:
    if growth_bytes <= 0:
        return True  # the file already had this size
    return fs.free_bytes(segment.path.parent) - config.disk_free_bytes_min >= growth_bytes


def _try_allocate(fs: FileSystem, file: int, length: int, wanted: int) -> int:
    """Try to allocate `wanted` bytes. Return the capacity: `length` if the disk is full."""
    try:
        fs.allocate(file, wanted)
    except OSError as error:
        if error.errno not in NO_SPACE_ERRNOS:
            raise
        fs.truncate(file, length)
        return length
    return wanted


def _is_clean(stop: ScanStop) -> bool:
    return stop in (ScanStop.END, ScanStop.BLANK)


def _reason(stop: ScanStop, position: int, limit: int | None) -> Corruption:
    if limit is not None and _is_clean(stop) and position > limit:
        return Corruption.BAD_LENGTH
    if stop is ScanStop.END:
        return Corruption.TRUNCATED_BODY
    return stop.corruption


def _scan_sealed(found: ScanResult, segment: Segment) -> None:
    """Scan a whole sealed segment to find the log's last entry."""
    scanner, stop = segment.scan(index=0, term=0)
    if stop is not ScanStop.END or not scanner.position:
        at = segment.base + scanner.position
        raise CorruptRecordError(str(segment.path), at, stop.corruption)
    segment.adopt_scan(scanner)
    segment.drop_positions()
    found.last_index, found.last_term = scanner.index, scanner.term


def _read_first_record(fs: FileSystem, segment: Segment, record_bytes_max: int) -> memoryview:
    """Return as many bytes as the first header announces, unverified."""
    file = fs.open(segment.path)
    try:
        data = fs.read(file, 0, HEADER_BYTES)
        if len(data) == HEADER_BYTES:
            data = fs.read(file, 0, min(HEADER_BYTES + HEADER.unpack(data)[2], record_bytes_max))
        return memoryview(data)
    finally:
        fs.close(file)


def _accept_sealed(fs: FileSystem, segment: Segment, end: int, config: StoreConfig) -> None:
    """Accept a sealed segment after checking only its size and its first index."""
    length = end - segment.base
    path = str(segment.path)
    # Invariant: a sealed segment ends exactly where the next segment begins.
    if segment.capacity < length:
        scanner, _ = segment.scan(index=0, term=0)
        raise CorruptRecordError(path, segment.base + scanner.position, Corruption.MISSING_SEGMENT)
    if segment.capacity > length:
        raise CorruptRecordError(path, end, Corruption.BAD_LENGTH)
    record = _read_first_record(fs, segment, config.record_bytes_max)
    if len(record) < HEADER_BYTES:
        raise CorruptRecordError(path, segment.base, Corruption.TRUNCATED_HEADER)
    index, term = HEADER.unpack_from(record)[5:]
    if (defect := check_record(record, segment.base, index)) is not None:
        # With the first index from the index file, the repair can wait until after the start.
        indexed = load_index(fs, segment.path, segment.base, length)
        if indexed is None:
            raise CorruptRecordError(path, segment.base, defect.corruption)
        index, term = indexed[0], 0
    segment.length = length
    segment.first_index = index
    segment.first_term = term


def _seal(fs: FileSystem, segment: Segment) -> None:
    """Finish trimming, syncing and indexing a full segment after a crash."""
    file = fs.open(segment.path)
    try:
        fs.truncate(file, segment.length)
        fs.sync(file)
    finally:
        fs.close(file)
    segment.unmap()
    segment.capacity = segment.length
    if segment.save_index():
        segment.drop_positions()
