"""Segment sizing and zero-filling.

A segment is at most `segment_bytes` long. It is shorter while the log is small, so that an empty
broker takes little space, and on a small volume, so that retention frees space in small steps.

The file system marks preallocated blocks as unwritten. The first write to a block clears that flag,
so its sync must also write file system metadata. If zeros are written ahead of the log, one sync
pays that cost for many blocks. Only runs of small writes trigger zero-filling: for large records it
would merely double the I/O.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from dledger.errors import DiskFullError
from store.filesystem import FileSystem
from store.log.config import KIB, MIB, StoreConfig

# Each segment ends with a margin that only tiny records may use, and only if no new segment can be
# created. A new leader with a full disk can thus still commit its no-op and serve reads.
TINY_RECORD_BYTES = KIB
_MARGIN_BYTES = 64 * KIB
# Space for the entries that are still in flight when the leader learns that a disk is full.
_HEADROOM_BYTES = 32 * MIB
_SHRUNK_SEGMENT_BYTES_MIN = MIB
SMALL_SEGMENT_BYTES = 8 * MIB
PAGE_BYTES = 4096


def margin_bytes(config: StoreConfig) -> int:
    """Return the bytes reserved at the end of each segment for new leaders' no-op entries."""
    return min(_MARGIN_BYTES, config.segment_bytes // 8)


def headroom_bytes(config: StoreConfig) -> int:
    """Return the remaining capacity below which the last segment counts as nearly full."""
    return min(_HEADROOM_BYTES, config.segment_bytes // 8)


def choose_capacity(
    fs: FileSystem,
    directory: Path,
    config: StoreConfig,
    needed: int,
    log_bytes: int,
    spared: int = 0,
) -> int:
    """Return the size to allocate for a new segment, at least `needed`.

    `log_bytes` is the current size of the log. Only a small segment may take the last `spared`
    usable bytes.

    Raises:
        DiskFullError: There is not enough free space.
    """
    free = fs.free_bytes(directory) - config.disk_free_bytes_min
    share = min(log_bytes // 4, (log_bytes + free) // 16, free - spared) // PAGE_BYTES * PAGE_BYTES
    wanted = max(min(config.segment_bytes, max(SMALL_SEGMENT_BYTES, share)), needed)
    if free >= wanted:
        return wanted
    # On an almost full disk, allocate a shorter segment. The minimum size prevents a stream of tiny
    # segments when free space fluctuates.
    shrunk = free // PAGE_BYTES * PAGE_BYTES
    if shrunk < max(needed, min(config.segment_bytes, _SHRUNK_SEGMENT_BYTES_MIN)):
        raise DiskFullError(
            f"the disk is full: {max(free, 0)} usable bytes left for {directory}, "
            f"{needed} needed; writes resume when there is space"
        )
    return shrunk


SMALL_BYTES: Final = 8 * 1024
SMALL_COUNT: Final = 32  # consecutive small writes that trigger zero-filling
FILL_BYTES: Final = 256 * 1024


class ZeroFill:
    """A tracker of write sizes that decides when to write zeros ahead of the log."""

    def __init__(self) -> None:
        self._end = 0  # end of the last write
        self._filled = 0  # end of the zero-filled region
        self._small_count = 0

    def after(self, start: int, end: int, capacity: int) -> int:
        """Return how many zeros to append to a write of the segment bytes [start, end)."""
        if start != self._end:  # the segment was rolled or truncated
            self._filled = 0
        self._end = end
        self._small_count = self._small_count + 1 if end - start <= SMALL_BYTES else 0
        if end < self._filled or self._small_count < SMALL_COUNT:
            return 0
        self._filled = min(end + FILL_BYTES, capacity)
        return self._filled - end
