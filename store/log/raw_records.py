"""Access to records by physical offset alone, for repairs.

A record names its own offset and has its own checksum, so it can be found and verified without an
index file, and in a log that is too damaged to open. The caller must hold the log's lock.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_right, insort
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from store.filesystem import FileSystem
from store.log.durable_mark import DurableMark
from store.log.head_removal import copy_rest, publish_rest
from store.log.record import HEADER, HEADER_BYTES, MAGIC_BYTES, check_record
from store.log.recovery import remove_segment, remove_segments_before
from store.log.segment import parse_segment_name, segment_name

_SEARCH_STEP_BYTES = 256 << 10
_EXTENDED_BYTES_MIN = 4 << 20


class RecordId(NamedTuple):
    """The place and identity of a record. Two logs that share it are equal up to that record."""

    offset: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int


def identify(record: bytes | memoryview) -> RecordId:
    """Return the identity in a record's header."""
    return RecordId(*HEADER.unpack_from(record)[4:])


class RawRecords:
    """The segment files that a log directory has now. Every method can raise `OSError`."""

    def __init__(self, fs: FileSystem, directory: Path, record_bytes_max: int) -> None:
        self.record_bytes_max = record_bytes_max
        self._fs = fs
        self._directory = directory
        bases = map(parse_segment_name, fs.list_directory(directory))
        self._bases = sorted(base for base in bases if base is not None)

    def covers(self, offset: int) -> bool:
        """Return whether a segment begins at or before an offset."""
        return bool(self._bases) and self._bases[0] <= offset

    def base_of(self, offset: int) -> int:
        """Return the base of the segment that covers an offset."""
        return self._bases[bisect_right(self._bases, offset) - 1]

    def next_base(self, offset: int) -> int | None:
        """Return the base of the first segment that begins after an offset, or None."""
        position = bisect_right(self._bases, offset)
        return self._bases[position] if position < len(self._bases) else None

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return unverified bytes: fewer at the end of a file, and none outside the files."""
        if not self.covers(offset):
            return b""
        with contextlib.suppress(FileNotFoundError), self._opened(offset) as (file, position):
            return self._fs.read(file, position, size_bytes)
        return b""  # retention has just deleted the file

    def record_at(self, offset: int) -> bytes | None:
        """Return the intact record that begins at an offset, or None."""
        header = self.read(offset, HEADER_BYTES)
        if len(header) < HEADER_BYTES:
            return None
        _, _, body_bytes, _, stamped, index, _ = HEADER.unpack(header)
        if stamped != offset or HEADER_BYTES + body_bytes > self.record_bytes_max:
            return None
        record = self.read(offset, HEADER_BYTES + body_bytes)
        return record if check_record(memoryview(record), offset, index) is None else None

    def holds(self, wanted: RecordId) -> bool:
        """Return whether a record is here and intact."""
        record = self.record_at(wanted.offset)
        return record is not None and identify(record) == wanted

    def intact_before(self, offset: int) -> RecordId | None:
        """Return the record that ends at an offset, or None if it is damaged or missing."""
        if not self.covers(offset - 1):
            return None
        start = max(self.base_of(offset - 1), offset - self.record_bytes_max)
        data = self.read(start, offset - start)
        at = len(data)
        while (at := data.rfind(MAGIC_BYTES, 0, at)) >= 0:
            record = self.record_at(start + at)
            if record is not None and start + at + len(record) == offset:
                return identify(record)
        return None

    def intact_after(self, offset: int, bytes_max: int | None = None) -> RecordId | None:
        """Return the first intact record after an offset, or None.

        The search ends after about `bytes_max` bytes, if that is given.
        """
        start: int | None = offset + 1
        searched = 0
        while start is not None and (bytes_max is None or searched < bytes_max):
            data = self.read(start, _SEARCH_STEP_BYTES + len(MAGIC_BYTES))
            at = -1
            while (at := data.find(MAGIC_BYTES, at + 1)) >= 0:
                if (record := self.record_at(start + at)) is not None:
                    return identify(record)
            searched += len(data)
            following = self.next_base(start)
            if len(data) > _SEARCH_STEP_BYTES:
                start += _SEARCH_STEP_BYTES
                start = start if following is None else min(start, following)
            else:
                start = following
        return None

    def cover(self, offset: int, size_bytes: int) -> None:
        """Begin a segment at an offset of a closed log, unless one can take `size_bytes` there.

        No segment is extended beyond the size of the largest, because that size sets the reserve on
        the disks of all replicas.

        Durability: synced on return.
        """
        if self.covers(offset):
            position = offset - self.base_of(offset)
            if not position or self.read(offset, 1):
                return
            if position + size_bytes <= max(_EXTENDED_BYTES_MIN, self._largest_bytes()):
                return
        self._fs.close(self._fs.create(self._directory / segment_name(offset), 0))
        self._fs.sync_directory(self._directory)
        insort(self._bases, offset)

    def write(self, offset: int, data: bytes) -> None:
        """Overwrite or extend the segment that covers an offset.

        Durability: synced on return.
        """
        with self._opened(offset) as (file, position):
            self._fs.write(file, position, [data])
            self._fs.sync(file)

    def remove_segments_after(self, offset: int) -> None:
        """Durably delete the segments that begin after an offset, newest first."""
        while self._bases[-1] > offset:
            remove_segment(self._fs, self._directory, self._bases.pop())
            self._fs.sync_directory(self._directory)

    def remove_before(self, start: int) -> None:
        """Durably delete everything before a record. The log must be closed."""
        fs, directory, base = self._fs, self._directory, self.base_of(start)
        if base < start:
            with self._opened(start) as (file, _):
                end = self.next_base(start) or base + fs.size(file)
            copy_rest(fs, directory, base, start, end)
        with contextlib.closing(DurableMark.open(fs, directory)) as mark:
            if mark.offset is not None:
                mark.set_start(start)
                mark.sync()
        if base < start:
            publish_rest(fs, directory, start)
        remove_segments_before(fs, directory, start)
        self._bases = [start, *(each for each in self._bases if each > start)]

    def truncate(self, offset: int) -> None:
        """Durably delete everything from an offset on. The log must be closed."""
        with contextlib.closing(DurableMark.open(self._fs, self._directory)) as mark:
            # Invariant: the mark never exceeds the end of the log, so lower it first.
            if mark.offset is None or mark.offset > offset:
                mark.lower_to(offset)
        self.remove_segments_after(offset)
        with self._opened(offset) as (file, position):
            self._fs.truncate(file, position)
            self._fs.sync(file)

    def _largest_bytes(self) -> int:
        sizes = []
        for base in self._bases:
            with self._opened(base) as (file, _):
                sizes.append(self._fs.size(file))
        return max(sizes)

    @contextlib.contextmanager
    def _opened(self, offset: int) -> Iterator[tuple[int, int]]:
        """Open the segment that covers an offset. Yield the file and the position in it."""
        base = self.base_of(offset)
        file = self._fs.open(self._directory / segment_name(base))
        try:
            yield file, offset - base
        finally:
            self._fs.close(file)
