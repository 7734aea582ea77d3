"""Readers of the intact entries of a damaged log, for an export."""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path

from dledger.errors import Corruption, CorruptRecordError
from dledger.group_origin import ForcedSwitch
from store.filesystem import FileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.raw_records import RawRecords, identify
from store.log.record import LogEntry, decode_records


class _Scan:
    """The intact entries in a range of the segment files.

    Attributes:
        indexes, offsets: Those of each entry.
        end: The offset after the last entry.
    """

    def __init__(self, files: RawRecords, start: int, stop: int = sys.maxsize) -> None:
        self._files = files
        self.indexes, self.offsets = array("q"), array("q")
        self.end = offset = start
        while offset < stop:
            if (record := files.record_at(offset)) is not None:
                self.indexes.append(identify(record).index)
                self.offsets.append(offset)
                self.end = offset = offset + len(record)
            else:
                following = files.intact_after(offset)
                offset = stop if following is None else following.offset

    def read(self, first: int, count_max: int, bytes_max: int) -> list[LogEntry]:
        """Return consecutive entries from an index on, or none if that entry is damaged."""
        entries: list[LogEntry] = []
        at = bisect_left(self.indexes, first)
        part = slice(at, at + count_max)
        for index, offset in zip(self.indexes[part], self.offsets[part], strict=True):
            if index != first + len(entries) or not (record := self._files.record_at(offset)):
                break
            entries += decode_records(memoryview(record), len(record))
            if (bytes_max := bytes_max - len(record)) <= 0:
                break
        return entries


class SalvagingReader:
    """An `EntryReader` of an open log, which scans the segments that the log cannot read.

    One damaged record makes a whole segment unreadable if its index file is damaged too.
    """

    def __init__(self, log: CommitLog) -> None:
        self._log = log
        self._scans: dict[int, _Scan] = {}  # by the base of the segment
        self.first_index, self.last_index = log.first_index, log.last_index
        self.offset_min = log.offset_min

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Return consecutive entries from an index on.

        Raises:
            CorruptRecordError: The first one is damaged, or maybe a later one.
            OSError, StoreError: The files cannot be read.
        """
        try:
            return self._log.read_entries(first, count_max, bytes_max)
        except CorruptRecordError as error:
            if entries := self._scan_at(error.physical_offset).read(first, count_max, bytes_max):
                return entries
            raise

    def _scan_at(self, offset: int) -> _Scan:
        files = self._log.raw_records()
        base = files.base_of(offset) if files.covers(offset) else self.offset_min
        if base not in self._scans:
            self._scans[base] = _Scan(files, base, files.next_base(base) or self._log.offset_end)
        return self._scans[base]


class SalvagedLog:
    """An `EntryReader` of the entries after a forced switch, in a log that cannot be opened.

    Damage at either end counts as one entry, because the true number is unknown. Every method can
    raise `OSError`.
    """

    def __init__(
        self, fs: FileSystem, directory: Path, switch: ForcedSwitch, damaged_offset: int | None
    ) -> None:
        """`damaged_offset` is where opening the log has failed, or None if its end is in doubt."""
        self._directory = directory
        files = RawRecords(fs, directory, StoreConfig().record_bytes_max)
        damaged_offset = sys.maxsize if damaged_offset is None else damaged_offset
        self.offset_min = files.next_base(-1) or 0
        self._scan = scan = _Scan(files, max(switch.physical_offset, self.offset_min))
        self.first_index = switch.kept.index + 1
        if scan.indexes and switch.physical_offset < self.offset_min:
            is_whole = scan.offsets[0] == self.offset_min <= damaged_offset
            self.first_index = scan.indexes[0] - (not is_whole)
        synced = DurableMark.peek(fs, directory)
        lacks_end = synced is None or max(synced, damaged_offset + 1) > scan.end
        self.last_index = (scan.indexes[-1] if scan.indexes else switch.kept.index) + lacks_end

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> list[LogEntry]:
        """Return consecutive entries from an index on.

        Raises:
            CorruptRecordError: The first one is damaged.
        """
        if entries := self._scan.read(first, count_max, bytes_max):
            return entries
        raise CorruptRecordError(str(self._directory), 0, Corruption.BAD_CHECKSUM)
