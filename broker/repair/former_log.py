"""The log that a replica moved aside after a forced switch, as a source for its peers' repairs.

Until the replica has copied the new leader's log, it may hold the only intact copy of an entry.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from broker.disk.join_marker import aside_directory, read_joining
from dledger.group_origin import GroupOrigin
from store.filesystem import FileSystem
from store.log.raw_records import RawRecords


class FormerLog(NamedTuple):
    """A former log, and the last of its entries that the current generation has committed too."""

    files: RawRecords
    kept_index: int


def open_former_log(
    fs: FileSystem, data_directory: Path, origin: GroupOrigin | None, record_bytes_max: int
) -> FormerLog | None:
    """Return the former log, or None if there is none.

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
        return FormerLog(RawRecords(fs, directory, record_bytes_max), kept_index)
    except FileNotFoundError:
        return None
