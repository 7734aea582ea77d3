"""Where to write zeros ahead of a log that grows by small records. Pure.

Space that is only allocated is marked as unwritten. The first write to each block changes that
mark, so its sync has to write the file system's metadata too. With zeros written ahead, one sync
does that for many blocks. Large records would only be written twice, and get none.
"""

from __future__ import annotations

from typing import Final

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
