"""The intact entries of a log that is too damaged to be opened, for an export."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from pathlib import Path

from dledger.errors import Corruption, CorruptRecordError
from dledger.group_origin import ForcedSwitch
from store.filesystem import FileSystem
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.raw_records import RawRecords, identify
from store.log.record import LogEntry, decode_records


class SalvagedLog:
    """An `EntryReader` of the entries after a forced switch. Every method can raise `OSError`.

    Damage at either end counts as one entry, because the true number is unknown. So does an end
    that no durable mark confirms.
    """

    def __init__(
        self, fs: FileSystem, directory: Path, switch: ForcedSwitch, damaged_offset: int
    ) -> None:
        """Find the intact entries. `damaged_offset` is where opening the log has failed."""
        self._directory = directory
        self._files = files = RawRecords(fs, directory, StoreConfig().record_bytes_max)
        self._indexes, self._offsets = array("q"), array("q")
        self.offset_min = files.next_base(-1) or 0
        self.first_index = switch.kept.index + 1
        end = self._scan(max(switch.physical_offset, self.offset_min))
        if self._indexes and switch.physical_offset < self.offset_min:
            is_whole = self._offsets[0] == self.offset_min <= damaged_offset
            self.first_index = self._indexes[0] - (not is_whole)
        last_intact = self._indexes[-1] if self._indexes else switch.kept.index
        synced = DurableMark.peek(fs, directory)
        lacks_end = synced is None or max(synced, damaged_offset + 1) > end
        self.last_index = last_intact + lacks_end

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> list[LogEntry]:
        """Return consecutive entries from an index on.

        Raises:
            CorruptRecordError: The first one is damaged.
        """
        entries: list[LogEntry] = []
        at = bisect_left(self._indexes, first)
        found = zip(
            self._indexes[at : at + count_max], self._offsets[at : at + count_max], strict=True
        )
        for index, offset in found:
            if index != first + len(entries) or not (record := self._files.record_at(offset)):
                break
            entries += decode_records(memoryview(record), len(record))
            if (bytes_max := bytes_max - len(record)) <= 0:
                break
        if not entries:
            raise CorruptRecordError(str(self._directory), 0, Corruption.BAD_CHECKSUM)
        return entries

    def _scan(self, offset: int) -> int:
        """Record the intact entries from an offset on, and return the end of the last one."""
        end = offset
        while True:
            if (record := self._files.record_at(offset)) is not None:
                self._indexes.append(identify(record).index)
                self._offsets.append(offset)
                end = offset = offset + len(record)
            elif (following := self._files.intact_after(offset)) is not None:
                offset = following.offset
            else:
                return end
