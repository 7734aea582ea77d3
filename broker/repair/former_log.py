"""The log of a replica that a forced switch has superseded, as a source for its peers' repairs.

Until the replica has copied the new leader's log, it may hold the only intact copy of an entry.
"""

from __future__ import annotations

from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from broker.disk.join_marker import aside_directory, read_joining
from dledger.group_origin import GroupOrigin, LogPosition
from store.filesystem import FileSystem
from store.log.config import StoreConfig
from store.log.raw_records import RawRecords, RecordId


class FormerLog(NamedTuple):
    """A former log, and the last of its entries that every leader of `origin` has too."""

    files: RawRecords
    kept_index: int
    origin: GroupOrigin

    def precedes(self, later: RecordId) -> bool:
        """Return whether a peer that has a record also had the kept entries before it."""
        if self.files.holds(later):
            return True
        # Only a leader after a switch can have created an entry of a later term than that has kept.
        # A further switch that kept less may have replaced the entries that this proves.
        ends = takewhile(lambda end: self.kept_index <= end.index, self.origin.kept_ends)
        return any(later.term > end.term for end in ends)


def as_former_log(
    files: RawRecords, position: LogPosition, origin: GroupOrigin | None
) -> FormerLog | None:
    """Return a replica's own log if it has no entry since the latest forced switch, or else None.

    The replica has followed the switches, so a log that ends in a kept term is a part of the kept
    one. Otherwise its uncommitted entries can differ.
    """
    if origin is None or position.term > origin.kept_term:
        return None
    end = next((it for it in origin.kept_ends if it.term <= position.term), None)
    sure = end.index if end and end.term == position.term else position.commit_index
    return FormerLog(files, min(sure, position.index), origin)


def open_former_log(
    fs: FileSystem, data_directory: Path, origin: GroupOrigin | None
) -> FormerLog | None:
    """Return the log that the replica moved aside when it rejoined, or None if there is none.

    Raises:
        OSError, StoreError: The files cannot be read.
    """
    joining = read_joining(data_directory)
    if joining is None or joining.former is None or not joining.former.is_intact:
        return None
    joined = joining.configuration.origin
    if origin is None or joined is None:
        return None
    further = (switch.kept.commit_index for switch in origin.switches_apart(joined))
    kept_index = min([joining.former.kept_index, *further])
    directory = aside_directory(data_directory, joining.former.stamp) / "log"
    try:
        files = RawRecords(fs, directory, StoreConfig().record_bytes_max)
    except FileNotFoundError:
        return None
    return FormerLog(files, kept_index, origin)
