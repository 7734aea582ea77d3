"""The record format: one Raft entry, as stored on disk and sent between replicas. No I/O.

A record contains its own physical offset and is valid only at that offset. Misplaced bytes, such as
a log file sent as a message body, are therefore not mistaken for a record. A follower also detects
immediately if its offsets diverge from the leader's.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator, Sequence
from enum import Enum
from itertools import repeat
from typing import NamedTuple, Protocol, overload

from dledger.checksum import crc32
from dledger.errors import Corruption, RemoteProtocolError

# One record, big endian. `checksum` is the CRC-32 of the rest: [8, 40 + body length).
#
#    0       4          8        12      16         24      32     40
#    +-------+----------+--------+-------+----------+-------+------+------
#    | magic | checksum | body   | flags | physical | log   | term | body
#    |       |          | length | (0)   | offset   | index |      |
#    +-------+----------+--------+-------+----------+-------+------+------
#      u32     u32        u32      u32     u64        u64     u64
HEADER = struct.Struct(">IIIIQQQ")
HEADER_BYTES = HEADER.size
MAGIC = 0x444C5201  # "DLR" and version 1
MAGIC_BYTES = MAGIC.to_bytes(4, "big")
CHECKSUM_FROM = 8
_HEAD = struct.Struct(">II")
_TAIL = struct.Struct(">IIQQQ")
_SEARCH_CHUNK_BYTES = 1 << 20

Buffer = bytes | bytearray | memoryview


class LogEntry(NamedTuple):
    """A Raft entry. `record` is the stored header and body; `body` is its suffix."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int
    body: bytes | memoryview
    record: bytes | memoryview


class EntryLike(Protocol):
    """The entry attributes that `append_records` requires."""

    @property
    def index(self) -> int:
        """The log index."""
        ...

    @property
    def term(self) -> int:
        """The Raft term."""
        ...

    @property
    def record(self) -> bytes | memoryview:
        """The encoded header and body."""
        ...


class ScanStop(Enum):
    """The reason a scan ended. All values except END and BLANK describe an invalid record."""

    END = "end"
    BLANK = "blank"
    TRUNCATED_HEADER = "truncated header"
    TRUNCATED_BODY = "truncated body"
    BAD_MAGIC = "bad magic"
    BAD_LENGTH = "bad length"
    BAD_CHECKSUM = "bad checksum"
    BAD_SEQUENCE = "bad sequence"

    @property
    def corruption(self) -> Corruption:
        """The kind of corruption to report if the scan should have found a valid record."""
        return _CORRUPTIONS[self]


_CORRUPTIONS = {
    ScanStop.END: Corruption.TRUNCATED_HEADER,
    ScanStop.BLANK: Corruption.BAD_MAGIC,
    ScanStop.TRUNCATED_HEADER: Corruption.TRUNCATED_HEADER,
    ScanStop.TRUNCATED_BODY: Corruption.TRUNCATED_BODY,
    ScanStop.BAD_MAGIC: Corruption.BAD_MAGIC,
    ScanStop.BAD_LENGTH: Corruption.BAD_LENGTH,
    ScanStop.BAD_CHECKSUM: Corruption.BAD_CHECKSUM,
    ScanStop.BAD_SEQUENCE: Corruption.BAD_SEQUENCE,
}


def encode_record(physical_offset: int, index: int, term: int, body: Buffer) -> bytes:
    """Encode an entry for storage at `physical_offset`. Copies the body once."""
    tail = _TAIL.pack(len(body), 0, physical_offset, index, term)
    head = _HEAD.pack(MAGIC, crc32(body, crc32(tail)))
    return b"".join((head, tail, body))


def decode_records(data: memoryview, record_bytes_max: int) -> list[LogEntry]:
    """Decode consecutive records received from a peer. The entries are views of `data`.

    Raises:
        RemoteProtocolError: A record is truncated, exceeds `record_bytes_max`, fails its
            checksum or does not follow its predecessor.
    """
    entries: list[LogEntry] = []
    position, end = 0, len(data)
    offset_next = index_next = term_last = -1
    while position < end:
        if position + HEADER_BYTES > end:
            raise RemoteProtocolError(
                f"received records end inside a header, at byte {position} of {end}"
            )
        magic, checksum, body_bytes, flags, offset, index, term = HEADER.unpack_from(data, position)
        stop = position + HEADER_BYTES + body_bytes
        if magic != MAGIC or flags:
            raise RemoteProtocolError(
                f"received data has no valid record header at byte {position}: magic {magic:#x}"
            )
        if stop - position > record_bytes_max or stop > end:
            raise RemoteProtocolError(
                f"received record at byte {position} of {end} is incomplete or too large: "
                f"its body has {body_bytes} bytes"
            )
        if crc32(data[position + CHECKSUM_FROM : stop]) != checksum:
            raise RemoteProtocolError(f"record {index} fails its checksum")
        if offset_next >= 0 and (offset != offset_next or index != index_next or term < term_last):
            raise RemoteProtocolError(
                f"received record {index} of term {term} does not follow the previous "
                f"record in index, offset or term; expected index {index_next}"
            )
        entries.append(
            LogEntry(index, term, data[position + HEADER_BYTES : stop], data[position:stop])
        )
        offset_next, index_next, term_last = offset + stop - position, index + 1, term
        position = stop
    return entries


class StoredEntries(Sequence[LogEntry]):
    """A lazy sequence of consecutive entries in a segment.

    Replay after a reboot can cover millions of entries, and creating a `LogEntry` costs more than
    validating its record.
    """

    __slots__ = ("_starts", "_view", "data", "first_index")

    def __init__(self, data: bytes, physical_offset: int, first_index: int) -> None:
        """Validate the records in `data` and keep those before the first invalid record.

        Args:
            data: Complete, consecutive records.
            physical_offset: Physical offset of the first record.
            first_index: Log index of the first record.
        """
        self.first_index = first_index
        self.data = data
        self._view = memoryview(data)
        self._starts = checked_starts(self._view, physical_offset, first_index)

    def __len__(self) -> int:
        return len(self._starts) - 1

    @overload
    def __getitem__(self, position: int) -> LogEntry: ...

    @overload
    def __getitem__(self, position: slice) -> list[LogEntry]: ...

    def __getitem__(self, position: int | slice) -> LogEntry | list[LogEntry]:
        if isinstance(position, slice):
            return [self[at] for at in range(*position.indices(len(self)))]
        at = range(len(self))[position]
        record = self._view[self._starts[at] : self._starts[at + 1]]
        term = HEADER.unpack_from(record)[6]
        return LogEntry(self.first_index + at, term, record[HEADER_BYTES:], record)

    def bodies(self, start: int, stop: int) -> Iterator[tuple[memoryview, int]]:
        """Yield (buffer, position of the body) for each entry in [start, stop)."""
        return zip(repeat(self._view), map(HEADER_BYTES.__add__, self._starts[start:stop]))


def checked_starts(view: memoryview, physical_offset: int, index: int) -> list[int]:
    """Return the start positions of the records before the first invalid one.

    The end of the last valid record is appended to the result.

    Args:
        view: Complete, consecutive records.
        physical_offset: Expected physical offset of the first record.
        index: Expected log index of the first record.
    """
    start, end = 0, len(view)
    starts = [start]
    append, unpack = starts.append, HEADER.unpack_from
    while start + HEADER_BYTES <= end:
        magic, checksum, body_bytes, flags, offset, index_here, _ = unpack(view, start)
        stop = start + HEADER_BYTES + body_bytes
        if (
            crc32(view[start + CHECKSUM_FROM : stop]) != checksum
            or index_here != index
            or offset != physical_offset + start
            or magic != MAGIC
            or flags
            or stop > end
        ):
            break
        append(stop)
        index += 1
        start = stop
    return starts


class RecordScanner:
    """An incremental validator of a segment's records that stops at the first invalid record.

    `positions` collects the segment-relative start of each record. `term_runs` collects (first
    index, term) for each change of term. After the scan, `position` is the end of the last valid
    record, and `index` and `term` are that record's. Without a valid record, they keep their
    initial values.
    """

    def __init__(
        self, view: memoryview, base: int, *, index: int, term: int, record_bytes_max: int
    ) -> None:
        """Start at byte 0. If `index` is 0, the first record may have any index."""
        self.position = 0
        self.index = index
        self.term = term
        self.positions = array("I")
        self.term_runs: list[tuple[int, int]] = []
        self._view = view
        self._base = base
        self._record_bytes_max = record_bytes_max

    def advance(self, bytes_max: int) -> ScanStop | None:
        """Scan about `bytes_max` more bytes. Return the stop reason, or None if unfinished."""
        view, base, unpack = self._view, self._base, HEADER.unpack_from
        position, index, term_last = self.position, self.index, self.term
        append = self.positions.append
        end, limit = len(view), min(len(view), position + bytes_max)
        reason: ScanStop | None = None
        while position < limit:
            if position + HEADER_BYTES > end:
                blank = not any(view[position:])
                reason = ScanStop.BLANK if blank else ScanStop.TRUNCATED_HEADER
                break
            magic, checksum, body_bytes, flags, offset, index_here, term = unpack(view, position)
            if magic != MAGIC:
                reason = ScanStop.BAD_MAGIC if magic else ScanStop.BLANK
                break
            stop = position + HEADER_BYTES + body_bytes
            if stop > end or stop - position > self._record_bytes_max:
                too_long = stop - position > self._record_bytes_max
                reason = ScanStop.BAD_LENGTH if too_long else ScanStop.TRUNCATED_BODY
                break
            if crc32(view[position + CHECKSUM_FROM : stop]) != checksum:
                reason = ScanStop.BAD_CHECKSUM
                break
            if (
                offset != base + position
                or (index_here != index + 1 and (index or not index_here))
                or term < term_last
                or flags
            ):
                reason = ScanStop.BAD_SEQUENCE
                break
            if term != term_last or not self.term_runs:
                self.term_runs.append((index_here, term))
                term_last = term
            append(position)
            index = index_here
            position = stop
        self.position, self.index, self.term = position, index, term_last
        if reason is None and position == end:
            return ScanStop.END
        return reason


def find_record(view: memoryview, base: int, start: int, record_bytes_max: int) -> int | None:
    """Return the position of the first valid record at or after `start`, or None.

    Every byte position is a candidate, because lengths after an invalid record cannot be trusted.
    """
    end = len(view)
    for chunk_start in range(start, end, _SEARCH_CHUNK_BYTES):
        chunk = bytes(view[chunk_start : chunk_start + _SEARCH_CHUNK_BYTES + HEADER_BYTES])
        at = chunk.find(MAGIC_BYTES)
        while at >= 0:
            if is_record_at(view, base, chunk_start + at, record_bytes_max):
                return chunk_start + at
            at = chunk.find(MAGIC_BYTES, at + 1)
    return None


def is_record_at(view: memoryview, base: int, position: int, record_bytes_max: int) -> bool:
    """Return whether a complete record with the matching offset starts at `position`."""
    if position + HEADER_BYTES > len(view):
        return False
    magic, checksum, body_bytes, flags, offset, index, _ = HEADER.unpack_from(view, position)
    stop = position + HEADER_BYTES + body_bytes
    if magic != MAGIC or flags or offset != base + position or not index:
        return False
    if stop > len(view) or stop - position > record_bytes_max:
        return False
    return bool(crc32(view[position + CHECKSUM_FROM : stop]) == checksum)


def check_record(record: memoryview, physical_offset: int, index: int) -> ScanStop | None:
    """Validate a record against its expected offset and index. Return the defect or None."""
    if len(record) < HEADER_BYTES:  # the file was truncated
        return ScanStop.BAD_LENGTH
    magic, checksum, body_bytes, flags, offset, index_here, _ = HEADER.unpack_from(record)
    if magic != MAGIC:
        return ScanStop.BAD_MAGIC
    if HEADER_BYTES + body_bytes != len(record):
        return ScanStop.BAD_LENGTH
    if crc32(record[CHECKSUM_FROM:]) != checksum:
        return ScanStop.BAD_CHECKSUM
    if offset != physical_offset or index_here != index or flags:
        return ScanStop.BAD_SEQUENCE
    return None


def stamped_offsets(entries: Sequence[EntryLike]) -> list[int]:
    """Return the physical offset from each entry's record header."""
    return [HEADER.unpack_from(entry.record)[4] for entry in entries]
