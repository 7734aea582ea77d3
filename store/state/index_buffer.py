"""The in-memory index of a range of log entries, before it is written to an index file. No I/O.

The key index is a hash table, so neither adding to it nor writing it needs a sort. The CRC-32 of a
key's stem (see `keys`) selects a bucket. A bucket holds 8-byte slots in log order:

    0                      3                               8
    +----------------------+-------------------------------+
    | high bytes of CRC-32 | low bytes of physical offset  |
    +----------------------+-------------------------------+

A match is only a candidate: the caller must check the message.

Sorting a million keys would hold the GIL for longer than an election timeout.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass
from functools import lru_cache
from struct import Struct
from typing import Final

import msgspec

from dledger.checksum import crc32
from store.state import keys

Buffer = bytes | bytearray | memoryview
Queue = tuple[int, int]  # topic id, queue id

# A buffer is full at the first of these limits. They bound the broker's memory, and the part of the
# log that is read again after a crash.
SIZE_BYTES_MAX: Final = 16 << 20
LOG_BYTES_MAX: Final = 256 << 20
ENTRIES_MAX: Final = 200_000
UNITS_PER_TOTAL: Final = 256

_BUCKET_MASK: Final = 2047
_HASH_BYTES: Final = 3
_SLOT_BYTES: Final = 8
_OFFSET_MODULUS: Final = 1 << 40
_NONE: Final = (1 << 64) - 1


class IndexRange(msgspec.Struct, array_like=True):
    """The part of the log that a buffer or an index file covers. All bounds are inclusive.

    Attributes:
        first_index, last_index, last_term: The log entries.
        offset_min, offset_max: The physical offsets of the messages.
        time_min_ms, time_max_ms: The store timestamps of the messages that have keys.
        origin_min, origin_max: The original physical offsets of the moved messages.
    """

    first_index: int
    last_index: int
    last_term: int = 0
    offset_min: int = _NONE
    offset_max: int = 0
    time_min_ms: int = _NONE
    time_max_ms: int = 0
    origin_min: int = _NONE
    origin_max: int = 0


class IndexChanges:
    """The ConsumeQueue units and key records of consecutive log entries."""

    __slots__ = ("keys", "origins", "units")

    def __init__(self) -> None:
        self.units: list[tuple[Queue, int, Buffer]] = []  # queue, first queue offset, units
        self.keys: dict[int, list[Buffer]] = defaultdict(list)  # records by key length
        self.origins: list[int] = []  # original physical offsets of moved messages


def message_bytes(units: bytes | bytearray) -> int:
    """Return the total size of the messages that packed units refer to."""
    sizes = array("I", units)[2 :: keys.UNIT_BYTES // 4]
    if sys.byteorder == "little":
        sizes.byteswap()
    return sum(sizes)


@dataclass(slots=True)
class Run:
    """The units of one queue at the consecutive offsets [first, stop)."""

    first: int
    stop: int
    units: bytearray
    part: int  # the first log index of the run's buffer
    # The size of the messages before every `UNITS_PER_TOTAL`-th unit, as far as it was needed.
    totals: list[int] | None = None

    def bytes_before(self, offset: int) -> int:
        """Return the total size of the run's messages before an offset."""
        number, rest = divmod(offset - self.first, UNITS_PER_TOTAL)
        size_bytes = message_bytes(self.slice(offset - rest, offset))
        if not number:
            return size_bytes
        totals = self.totals = self.totals or [0]
        while len(totals) <= number:
            end = self.first + len(totals) * UNITS_PER_TOTAL
            totals.append(totals[-1] + message_bytes(self.slice(end - UNITS_PER_TOTAL, end)))
        return totals[number] + size_bytes

    def slice(self, first: int, stop: int) -> bytearray:
        """Return a copy of the units that lie within [first, stop)."""
        begin, end = max(first - self.first, 0), stop - self.first
        return self.units[begin * keys.UNIT_BYTES : end * keys.UNIT_BYTES]


class IndexBuffer:
    """The ConsumeQueue units and key index of a range of log entries.

    Attributes:
        range: The part of the log that is indexed.
        runs: Each queue's runs, sorted and disjoint.
        buckets: The non-empty buckets of the key index.
        size_bytes: The size of all units and slots that were added.
    """

    def __init__(self, first_index: int) -> None:
        self.range = IndexRange(first_index, first_index - 1)
        self.runs: dict[Queue, list[Run]] = defaultdict(list)
        self.buckets: dict[int, bytearray] = defaultdict(bytearray)
        self.size_bytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether no log entry has been added."""
        return self.range.last_index < self.range.first_index and not self.size_bytes

    @property
    def is_full(self) -> bool:
        """Whether the buffer should be written to a file."""
        covered = self.range
        return (
            self.size_bytes >= SIZE_BYTES_MAX
            or covered.offset_max - covered.offset_min >= LOG_BYTES_MAX
            or covered.last_index - covered.first_index >= ENTRIES_MAX
        )

    def add(self, changes: IndexChanges, last_index: int, last_term: int) -> None:
        """Add the entries up to `last_index`. A unit replaces an earlier one at the same offset.

        Cost: about half a microsecond per key.
        """
        covered = self.range
        covered.last_index, covered.last_term = last_index, last_term
        for queue, first, units in changes.units:
            size = len(units)
            self.size_bytes += size
            stop = first + size // keys.UNIT_BYTES
            runs = self.runs[queue]
            if runs and runs[-1].stop == first:
                runs[-1].units += units
                runs[-1].stop = stop
            else:
                _overwrite(runs, Run(first, stop, bytearray(units), covered.first_index))
            lowest = keys.PHYSICAL_OFFSET.unpack_from(units)[0]
            highest = keys.PHYSICAL_OFFSET.unpack_from(units, size - keys.UNIT_BYTES)[0]
            covered.offset_min = min(covered.offset_min, lowest)
            covered.offset_max = max(covered.offset_max, highest)
        for key_bytes, records in changes.keys.items():
            self._add_keys(key_bytes, b"".join(records))
        if changes.origins:
            covered.origin_min = min(covered.origin_min, *changes.origins)
            covered.origin_max = max(covered.origin_max, *changes.origins)

    def _add_keys(self, key_bytes: int, records: bytes) -> None:
        buckets, times = self.buckets, set()
        for stem, offset, time_ms in _key_record(key_bytes).iter_unpack(records):
            hashed = crc32(stem)
            buckets[hashed & _BUCKET_MASK] += (hashed >> 8).to_bytes(_HASH_BYTES) + offset
            times.add(time_ms)
        if times:
            covered = self.range
            covered.time_min_ms = min(covered.time_min_ms, *times)
            covered.time_max_ms = max(covered.time_max_ms, *times)
            self.size_bytes += len(records) // (key_bytes + keys.KEY_VALUE_BYTES) * _SLOT_BYTES

    def first_from(self, queue: Queue, offset: int) -> Run | None:
        """Return the run that holds an offset, or else the queue's next run, or None."""
        runs = self.runs.get(queue, ())
        at = bisect_right(runs, offset, key=_stop_of)
        return runs[at] if at < len(runs) else None

    def bucket(self, number: int) -> Buffer:
        """Return the slots of a bucket."""
        return self.buckets.get(number, b"")


def bucket_of(stem: bytes) -> int:
    """Return the number of the bucket that holds a key."""
    return crc32(stem) & _BUCKET_MASK


def candidates(slots: Buffer, stem: bytes, offset_min: int, count_max: int) -> list[int]:
    """Return the physical offsets in a bucket that may have a key, newest first.

    Args:
        slots: The key's bucket.
        stem: The key, from `keys.key_stem`.
        offset_min: The lowest physical offset that the bucket's buffer or file covers.
        count_max: Maximum number of results.
    """
    data, wanted = bytes(slots), (crc32(stem) >> 8).to_bytes(_HASH_BYTES)
    found: list[int] = []
    at = data.rfind(wanted)
    while at >= 0 and len(found) < count_max:
        if not at % _SLOT_BYTES:
            low = int.from_bytes(data[at + _HASH_BYTES : at + _SLOT_BYTES])
            found.append(offset_min + (low - offset_min) % _OFFSET_MODULUS)
        at = data.rfind(wanted, 0, at + _HASH_BYTES - 1)
    return found


def _overwrite(runs: list[Run], new: Run) -> None:
    """Insert a run, cutting it out of the runs that it overlaps."""
    before, after = [], []
    for run in runs:
        if run.stop <= new.first:
            before.append(run)
        elif run.first >= new.stop:
            after.append(run)
        else:
            if run.first < new.first:
                before.append(Run(run.first, new.first, run.slice(run.first, new.first), run.part))
            if run.stop > new.stop:
                after.append(Run(new.stop, run.stop, run.slice(new.stop, run.stop), run.part))
    if before and before[-1].stop == new.first:
        before[-1].units += new.units
        before[-1].stop = new.stop
    else:
        before.append(new)
    runs[:] = before + after


@lru_cache(maxsize=256)
def _key_record(key_bytes: int) -> Struct:
    """Return the layout of a key record: stem, low bytes of the physical offset, timestamp."""
    return Struct(f">{key_bytes - keys.PHYSICAL_OFFSET.size}s3x5sQ")


def _stop_of(run: Run) -> int:
    return run.stop
