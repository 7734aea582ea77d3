"""How much disk space a segment may take.

Where to write zeros ahead of a log that grows by small records. Pure.

Space that is only allocated is marked as unwritten. The first write to each block changes that
mark, so its sync has to write the file system's metadata too. With zeros written ahead, one sync
does that for many blocks. Large records would only be written twice, and get none.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from dledger.errors import DiskFullError
from store.filesystem import FileSystem
from store.log.config import KIB, MIB, StoreConfig

# Every segment keeps a margin that only tiny records may use, and only when no new segment can be
# made: so a leader of a full replica can still write its no-op, and serve reads.
TINY_RECORD_BYTES = KIB
_MARGIN_BYTES = 64 * KIB
# What may be on its way to a majority when it learns that the disk is full; see `limits`.
_HEADROOM_BYTES = 32 * MIB
_SHRUNK_SEGMENT_BYTES_MIN = MIB
PAGE_BYTES = 4096


def margin_bytes(config: StoreConfig) -> int:
    """Returns the room that is kept for tiny records at the end of each segment."""
    return min(_MARGIN_BYTES, config.segment_bytes // 8)


def headroom_bytes(config: StoreConfig) -> int:
    """Returns how much the last segment before the disk is full must still take."""
    return min(_HEADROOM_BYTES, config.segment_bytes // 8)


def choose_capacity(fs: FileSystem, directory: Path, config: StoreConfig, needed: int) -> int:
    """Returns how many bytes a new segment is to allocate, at least `needed`.

    Raises:
        DiskFullError: There is no room.
    """
    wanted = max(config.segment_bytes, needed)
    free = fs.free_bytes(directory) - config.disk_free_bytes_min
    if free >= wanted:
        return wanted
    # The last one before the disk is full is shorter, but not so short that a disk on which a
    # little space comes and goes would be littered with segments.
    shrunk = free // PAGE_BYTES * PAGE_BYTES
    if shrunk < max(needed, min(config.segment_bytes, _SHRUNK_SEGMENT_BYTES_MIN)):
        raise DiskFullError(
            f"{max(free, 0)} usable bytes left for {directory}, {needed} needed; "
            "writes resume when there is space"
        )
    return shrunk


SMALL_BYTES: Final = 8 * 1024
SMALL_COUNT: Final = 32  # so many small writes in a row, before more of them are expected
FILL_BYTES: Final = 256 * 1024


class ZeroFill:
    """Follows the writes to a log."""

    def __init__(self) -> None:
        self._end = 0  # of the last write
        self._filled = 0  # zeros are written up to here
        self._small_count = 0

    def after(self, start: int, end: int, capacity: int) -> int:
        """Returns how many zeros to write behind the bytes [start, end) of a segment."""
        if start != self._end:  # another segment, or this one was cut
            self._filled = 0
        self._end = end
        self._small_count = self._small_count + 1 if end - start <= SMALL_BYTES else 0
        if end < self._filled or self._small_count < SMALL_COUNT:
            return 0
        self._filled = min(end + FILL_BYTES, capacity)
        return self._filled - end
