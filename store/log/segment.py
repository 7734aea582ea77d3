"""A segment file of the CommitLog: its record index and memory-mapped reads."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from pathlib import Path
from typing import NamedTuple

from dledger.errors import Corruption, CorruptRecordError, invariant
from store.filesystem import FileSystem, Mapping
from store.log.index_file import Positions, decode_index, encode_index, map_index, save_index
from store.log.record import (
    HEADER,
    RecordScanner,
    ScanStop,
    StoredEntries,
    check_record,
)

NAME_DIGITS = 20
SCAN_STEP_BYTES = 8 << 20
# Mapped pages count toward the process's RSS, so they are released after this many bytes have been
# read. A non-sequential read also maps neighbouring pages (the kernel's fault-around).
_RELEASE_AFTER_BYTES = 4 << 20
_FAULT_AROUND_BYTES = 64 << 10


def segment_name(base: int) -> str:
    """Return the file name of the segment with this base offset."""
    return f"{base:0{NAME_DIGITS}d}"


def parse_segment_name(name: str) -> int | None:
    """Return the base offset, or None if `name` is not a segment file name."""
    return int(name) if len(name) == NAME_DIGITS and name.isascii() and name.isdigit() else None


class SegmentRange(NamedTuple):
    """A segment's physical offsets [base, end) and log indexes [first_index, last_index]."""

    base: int
    end: int
    first_index: int
    last_index: int


class Segment:
    """A segment file, which is active, being sealed, or sealed.

    Attributes:
        base: Physical offset of the first byte.
        length: Total size of the records.
        capacity: Allocated size. Equals `length` once sealed.
        first_index: Log index of the first record. Undefined while `count` is 0.
        count: Number of records.
        file: Descriptor for writing, or None once sealed.
    """

    def __init__(self, fs: FileSystem, path: Path, base: int, *, record_bytes_max: int) -> None:
        self.path = path
        self.base = base
        self.length = 0
        self.capacity = 0
        self.first_index = 0
        self.count = 0
        self.first_term = 0
        self.file: int | None = None
        self.term_runs: list[tuple[int, int]] | None = None  # None: read terms from the headers
        self._fs = fs
        self._record_bytes_max = record_bytes_max
        self._positions: Positions | None = None  # in-memory array or mapped index file
        self._mapping: Mapping | None = None
        self._index_mapping: Mapping | None = None
        self._checked = bytearray()  # one bit per record: checksum verified
        self._touched_bytes = 0
        self._touched_until = 0

    def __repr__(self) -> str:
        state = "sealed" if self.file is None else "open"
        return f"<Segment base={self.base} length={self.length} count={self.count} {state}>"

    @property
    def end(self) -> int:
        """The physical offset just after the last record."""
        return self.base + self.length

    @property
    def last_index(self) -> int:
        """The index of the last record, or `first_index - 1` if the segment is empty."""
        return self.first_index + self.count - 1

    def to_range(self) -> SegmentRange:
        """Return the segment's offset and index ranges."""
        return SegmentRange(self.base, self.end, self.first_index, self.last_index)

    @property
    def is_mapped(self) -> bool:
        """Whether the file is memory-mapped."""
        return self._mapping is not None

    # --- bookkeeping for writes (the caller does the I/O) ---------------------------------------

    def begin(self, file: int, capacity: int) -> None:
        """Initialize the segment as empty and open for appending."""
        self.file = file
        self.capacity = capacity
        self._positions = array("I")
        self.term_runs = []

    def adopt_scan(self, scanner: RecordScanner) -> None:
        """Initialize the segment from a scan of its file."""
        self.length = scanner.position
        self.count = len(scanner.positions)
        self.term_runs = scanner.term_runs
        self._positions = scanner.positions
        self._checked = bytearray()
        if self.count:
            self.first_index = scanner.index - self.count + 1
            self.first_term = scanner.term_runs[0][1]

    def add(self, index: int, term: int, size_bytes: int) -> None:
        """Register a record that was written at position `length`."""
        positions, runs = self._positions, self.term_runs
        if not isinstance(positions, array) or runs is None:
            invariant(False, "appending to a sealed segment", segment=self)
            return
        if not self.count:
            self.first_index = index
            self.first_term = term
        if not runs or runs[-1][1] != term:
            runs.append((index, term))
        positions.append(self.length)
        self.count += 1
        self.length += size_bytes

    def cut(self, index: int) -> None:
        """Forget all records from `index` on. The caller truncates the file."""
        positions, runs = self.positions(), self._term_runs_before(index)
        keep = index - self.first_index
        self.length = positions[keep] if keep < self.count else self.length
        self._positions = array("I", positions[:keep])
        self.count = keep
        self.term_runs = runs
        self._checked = bytearray()
        if keep:
            return
        self.first_index = self.first_term = 0

    def save_index(self) -> bool:
        """Write the index file of this sealed segment. Return False on a (harmless) failure.

        Runs on the sync thread. The event loop only reads the segment meanwhile.
        """
        positions = self._positions
        if not isinstance(positions, array):
            return True
        data = encode_index(self.base, self.first_index, self.length, positions)
        return save_index(self._fs, self.path, data)

    def drop_positions(self) -> None:
        """Free a sealed segment's in-memory positions once they are in the index file."""
        if isinstance(self._positions, array):
            self._positions = None
        if self.term_runs is not None and len(self.term_runs) > 1:
            self.term_runs = None

    # --- lookup ---------------------------------------------------------------------------------

    def positions(self) -> Positions:
        """Return the record positions, mapping or rebuilding the index file if necessary.

        Raises:
            CorruptRecordError: Rebuilding the index found a damaged record.
        """
        if self._positions is None:
            self._positions = self._load_positions()
        return self._positions

    def bounds(self, index: int) -> tuple[int, int]:
        """Return a record's [start, stop), relative to the segment."""
        positions = self.positions()
        position = index - self.first_index
        stop = positions[position + 1] if position + 1 < self.count else self.length
        return positions[position], stop

    def index_at(self, physical_offset: int) -> int:
        """Return the index of the record that contains `physical_offset`."""
        return self.first_index + bisect_right(self.positions(), physical_offset - self.base) - 1

    def last_within(self, index: int, bytes_max: int) -> int:
        """Return the index of the last record that fits in `bytes_max`, counting from `index`.

        The record at `index` is always included.
        """
        positions = self.positions()
        position = index - self.first_index
        limit = positions[position] + bytes_max
        if limit >= self.length:
            return self.last_index
        return max(index, self.first_index + bisect_right(positions, limit) - 2)

    def term_at(self, index: int) -> int:
        """Return the term of a record in this segment.

        The term never comes from an unverified header. A damaged term would look like a conflict
        with the leader's log, and the follower would truncate entries that it has confirmed.

        Raises:
            CorruptRecordError: The record is damaged.
        """
        runs = self.term_runs
        if runs is None:
            term: int = HEADER.unpack_from(self.read(index, index))[6]
            return term
        return runs[bisect_right(runs, index, key=_run_index) - 1][1]

    # --- reading --------------------------------------------------------------------------------

    def read(self, first: int, last: int) -> memoryview:
        """Return the records [first, last], validating each once per mapping.

        Returns:
            A read-only view of the mapped file, valid until the records are truncated.

        Raises:
            CorruptRecordError: A record is damaged.
        """
        start, stop = self.bounds(first)[0], self.bounds(last)[1]
        view = self._view(start, stop)
        for index in range(first, last + 1):
            if not self._is_checked(index):
                self._check(index, view, start)
        return view

    def entries(self, first: int, last: int) -> StoredEntries:
        """Return the entries [first, last] as views of the mapped file. Raises like `read`."""
        start, stop = self.bounds(first)[0], self.bounds(last)[1]
        view = self._view(start, stop)
        found = StoredEntries(view, self.base + start, first)
        if len(found) <= last - first:
            self._check(first + len(found), view, start)  # raises with the exact defect
            invariant(False, "record failed only the bulk validation", segment=self)
        return found

    def scan(self, *, index: int, term: int) -> tuple[RecordScanner, ScanStop]:
        """Validate all records. `index` and `term` belong to the entry before this segment.

        Cost: reads the whole file once, without keeping it resident.
        """
        scanner = RecordScanner(
            self.whole_view(),
            self.base,
            index=index,
            term=term,
            record_bytes_max=self._record_bytes_max,
        )
        while True:
            stop = scanner.advance(SCAN_STEP_BYTES)
            self.release_pages()
            if stop is not None:
                return scanner, stop

    def whole_view(self) -> memoryview:
        """Return a view of the whole file, including unused capacity."""
        # A mapping created before the seal extends past the end of the truncated file. Accessing
        # that part would raise SIGBUS.
        return self._map().view[: self.capacity] if self.capacity else memoryview(b"")

    def release_pages(self) -> None:
        """Release the mapping's resident pages. Exported views stay valid."""
        if self._mapping is not None:
            self._mapping.release_pages()
        self._touched_bytes = 0

    def unmap(self) -> None:
        """Unmap the segment and its index file, and forget which records were validated."""
        if self._mapping is not None:
            self._mapping.close()
            self._mapping = None
        if self._index_mapping is not None:
            if isinstance(self._positions, memoryview):
                self._positions.release()
                self._positions = None
            self._index_mapping.close()
            self._index_mapping = None
        self._checked = bytearray()
        self._touched_bytes = 0

    def close(self) -> None:
        """Unmap and close the file without syncing it."""
        self.unmap()
        if self.file is not None:
            file, self.file = self.file, None
            self._fs.close(file)

    # --- private --------------------------------------------------------------------------------

    def _term_runs_before(self, index: int) -> list[tuple[int, int]]:
        """Return (first index, term) for each term before `index`, reading records if needed."""
        if self.term_runs is not None:
            return [run for run in self.term_runs if run[0] < index]
        runs: list[tuple[int, int]] = []
        for held in range(self.first_index, index):
            term = self.term_at(held)
            if not runs or runs[-1][1] != term:
                runs.append((held, term))
        return runs

    def _view(self, start: int, stop: int) -> memoryview:
        mapping = self._mapping or self._map()
        near = abs(start - self._touched_until) <= _FAULT_AROUND_BYTES
        self._touched_bytes += stop - start if near else stop - start + _FAULT_AROUND_BYTES
        self._touched_until = stop
        if self._touched_bytes > _RELEASE_AFTER_BYTES:
            self.release_pages()
        return mapping.view[start:stop]

    def _map(self) -> Mapping:
        if self._mapping is not None:
            return self._mapping
        if self.file is not None:
            self._mapping = self._fs.map(self.file, self.capacity)
            return self._mapping
        file = self._fs.open(self.path)
        try:
            self._mapping = self._fs.map(file, self.capacity)
        finally:
            self._fs.close(file)
        return self._mapping

    def _is_checked(self, index: int) -> bool:
        position = index - self.first_index
        byte = position >> 3
        return byte < len(self._checked) and bool(self._checked[byte] & (1 << (position & 7)))

    def _check(self, index: int, view: memoryview, origin: int) -> None:
        start, stop = self.bounds(index)
        wrong = check_record(view[start - origin : stop - origin], self.base + start, index)
        if wrong is not None:
            raise CorruptRecordError(str(self.path), self.base + start, wrong.corruption)
        position = index - self.first_index
        missing = (position >> 3) + 1 - len(self._checked)
        if missing > 0:
            self._checked += bytes(max(missing, min(64, (self.count >> 3) + 1)))
        self._checked[position >> 3] |= 1 << (position & 7)

    def _load_positions(self) -> Positions:
        mapping = map_index(self._fs, self.path)
        if mapping is not None:
            found = decode_index(mapping.view, self.base, self.first_index, self.length)
            if found is not None and len(found) == self.count:
                self._index_mapping = mapping
                return found
            mapping.close()
        return self._rebuild_positions()

    def _rebuild_positions(self) -> Positions:
        scanner, stop = self.scan(index=self.first_index - 1, term=0)
        if stop is not ScanStop.END or scanner.index != self.last_index:
            reason = stop.corruption if stop is not ScanStop.END else Corruption.BAD_SEQUENCE
            raise CorruptRecordError(str(self.path), self.base + scanner.position, reason)
        data = encode_index(self.base, self.first_index, self.length, scanner.positions)
        if save_index(self._fs, self.path, data):
            mapping = map_index(self._fs, self.path)
            if mapping is not None:
                found = decode_index(mapping.view, self.base, self.first_index, self.length)
                if found is not None:
                    self._index_mapping = mapping
                    return found
        return scanner.positions


def _run_index(run: tuple[int, int]) -> int:
    return run[0]
