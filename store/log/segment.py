"""A segment file of the CommitLog: its record index and verified reads.

Records are copied out of the file and then verified. Only a scan maps the file, because a mapped
page that is truncated or unreadable kills the process with SIGBUS.
"""

from __future__ import annotations

import logging
from array import array
from bisect import bisect_right
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dledger.errors import Corruption, CorruptRecordError, DiskFailureError, invariant
from store.filesystem import FileSystem, Mapping
from store.log.index_file import encode_index, load_index, save_index
from store.log.record import (
    HEADER,
    RecordScanner,
    ScanStop,
    StoredEntries,
    check_record,
    is_record_at,
)

logger = logging.getLogger(__name__)

NAME_DIGITS = 20
SCAN_STEP_BYTES = 8 << 20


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


class Span(NamedTuple):
    """Consecutive records of a segment file, at a position in it and at a physical offset."""

    path: Path
    position: int
    size_bytes: int
    offset: int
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
        on_index_rebuilt: Called after a missing or damaged index file was rebuilt.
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
        self.on_index_rebuilt: Callable[[], None] = lambda: None
        self._fs = fs
        self._record_bytes_max = record_bytes_max
        self._positions: array[int] | None = None
        self._is_indexed = False  # `_positions` can be loaded from the index file
        self._scan_damage: tuple[int, Corruption] | None = None  # what stopped the last rebuild
        self._mapping: Mapping | None = None
        self._read_file: int | None = None  # a descriptor of the sealed file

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
        """Whether the file is mapped, or open for reading."""
        return self._mapping is not None or self._read_file is not None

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
        if self.count:
            self.first_index = scanner.index - self.count + 1
            self.first_term = scanner.term_runs[0][1]

    def add(self, index: int, term: int, size_bytes: int) -> None:
        """Register a record that was written at position `length`."""
        positions, runs = self._positions, self.term_runs
        if positions is None or self._is_indexed or runs is None:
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

    def cut(self, index: int, runs: list[tuple[int, int]]) -> None:
        """Forget all records from `index` on. The caller truncates the file.

        `runs` is the result of `term_runs_before`, which can fail and must therefore come first.
        """
        positions = self.positions()
        keep = index - self.first_index
        self.length = positions[keep] if keep < self.count else self.length
        self._positions = positions[:keep]
        self._is_indexed = False
        self.count = keep
        self.term_runs = runs
        if keep:
            return
        self.first_index = self.first_term = 0

    def rest(self, base: int, first_index: int, first_term: int) -> Segment:
        """Return the segment that a copy of this sealed one is, from one of its records on."""
        path = self.path.with_name(segment_name(base))
        rest = Segment(self._fs, path, base, record_bytes_max=self._record_bytes_max)
        rest.length = rest.capacity = self.end - base
        rest.first_index, rest.first_term = first_index, first_term
        rest.count = self.last_index - first_index + 1
        rest.on_index_rebuilt = self.on_index_rebuilt
        return rest

    def save_index(self) -> bool:
        """Write the index file of this sealed segment. Return False on a (harmless) failure.

        Runs on the sync thread. The event loop only reads the segment meanwhile.
        """
        positions = self._positions
        if positions is None:
            return True
        data = encode_index(self.base, self.first_index, self.length, positions)
        return save_index(self._fs, self.path, data)

    def drop_positions(self) -> None:
        """Free a sealed segment's in-memory positions once they are in the index file."""
        self._positions = None
        if self.term_runs is not None and len(self.term_runs) > 1:
            self.term_runs = None

    # --- lookup ---------------------------------------------------------------------------------

    def positions(self) -> array[int]:
        """Return the record positions, loading or rebuilding the index file if necessary.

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

    def span(self, first: int, last: int) -> Span:
        """Return the place of the records [first, last]."""
        start, stop = self.bounds(first)[0], self.bounds(last)[1]
        return Span(self.path, start, stop - start, self.base + start, first, last)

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

    def term_runs_before(self, index: int) -> list[tuple[int, int]]:
        """Return (first index, term) for each term before `index`, reading records if needed."""
        if self.term_runs is not None:
            return [run for run in self.term_runs if run[0] < index]
        runs: list[tuple[int, int]] = []
        for held in range(self.first_index, index):
            term = self.term_at(held)
            if not runs or runs[-1][1] != term:
                runs.append((held, term))
        return runs

    # --- reading --------------------------------------------------------------------------------

    def read(self, first: int, last: int) -> bytes:
        """Return a verified copy of the records [first, last].

        Raises:
            CorruptRecordError: A record is damaged.
        """
        if first < last:
            return self.entries(first, last).data
        start, stop = self.bounds(first)
        record = self._copy(start, stop)
        self._check(first, memoryview(record), start)
        return record

    def entries(self, first: int, last: int) -> StoredEntries:
        """Return the entries [first, last] as views of a verified copy. Raises like `read`."""
        start, stop = self.bounds(first)[0], self.bounds(last)[1]
        found = StoredEntries(self._copy(start, stop), self.base + start, first)
        if len(found) <= last - first:
            self._check(first + len(found), memoryview(found.data), start)  # raises the defect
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
        """Return a view of the whole file, including unused capacity. It replaces the last one."""
        self._close_mapping()
        file = self._fs.open(self.path)
        try:
            if not (size_bytes := min(self.capacity, self._fs.size(file))):
                return memoryview(b"")
            self._mapping = self._fs.map(file, size_bytes)
        finally:
            self._fs.close(file)
        return self._mapping.view[:]

    def release_pages(self) -> None:
        """Release the mapping's resident pages. Exported views stay valid."""
        if self._mapping is not None:
            self._mapping.release_pages()

    def unmap(self) -> None:
        """Release what reading holds, including the positions if the index file has them."""
        self._close_mapping()
        if self._read_file is not None:
            file, self._read_file = self._read_file, None
            self._fs.close(file)
        if self._is_indexed:
            self._positions = None

    def close(self) -> None:
        """Unmap and close the file without syncing it."""
        self.unmap()
        if self.file is not None:
            file, self.file = self.file, None
            self._fs.close(file)

    # --- private --------------------------------------------------------------------------------

    def _copy(self, start: int, stop: int) -> bytes:
        """Return unverified bytes, or fewer if the file was truncated."""
        try:
            file = self._readable()
        except FileNotFoundError:
            raise self._missing(start) from None
        try:
            return self._fs.read(file, start, stop - start)
        except OSError as error:
            raise DiskFailureError(
                f"cannot read {self.path} at physical offset {self.base + start}: {error}; if the "
                "other replicas are intact, move this file away and restart to fetch it from them"
            ) from error

    def _readable(self) -> int:
        """Return a descriptor of the file."""
        if self.file is not None:
            return self.file
        if self._read_file is None:
            self._read_file = self._fs.open(self.path)
        return self._read_file

    def _close_mapping(self) -> None:
        if self._mapping is not None:
            self._mapping.close()
            self._mapping = None

    def _missing(self, position: int) -> CorruptRecordError:
        return CorruptRecordError(str(self.path), self.base + position, Corruption.MISSING_SEGMENT)

    def _check(self, index: int, view: memoryview, origin: int) -> None:
        start, stop = self.bounds(index)
        wrong = check_record(view[start - origin : stop - origin], self.base + start, index)
        if wrong is not None:
            raise CorruptRecordError(str(self.path), self.base + start, wrong.corruption)

    def _load_positions(self) -> array[int]:
        found = load_index(self._fs, self.path, self.base, self.length)
        if found is not None and (found[0], len(found[1])) == (self.first_index, self.count):
            self._is_indexed = True
            return found[1]
        try:
            positions = self._scan_positions()
        except FileNotFoundError:
            raise self._missing(0) from None
        data = encode_index(self.base, self.first_index, self.length, positions)
        self._is_indexed = save_index(self._fs, self.path, data)
        logger.warning("rebuilt a missing or damaged index file: segment=%s", self.path)
        self.on_index_rebuilt()
        return positions

    def _scan_positions(self) -> array[int]:
        # Reads are retried while a record awaits repair. Do not scan up to it each time.
        damage = self._scan_damage
        if damage is None or is_record_at(
            self.whole_view(), self.base, damage[0], self._record_bytes_max
        ):
            scanner, stop = self.scan(index=self.first_index - 1, term=0)
            if stop is ScanStop.END and scanner.index == self.last_index:
                return scanner.positions
            reason = stop.corruption if stop is not ScanStop.END else Corruption.BAD_SEQUENCE
            damage = self._scan_damage = scanner.position, reason
        raise CorruptRecordError(str(self.path), self.base + damage[0], damage[1])


def _run_index(run: tuple[int, int]) -> int:
    return run[0]
