"""A wall clock that the harness can offset through a memory-mapped file."""

from __future__ import annotations

import mmap
import struct
from pathlib import Path

from dledger.clock import SystemClock

_OFFSET = struct.Struct("=q")


class SkewedClock(SystemClock):
    """A system clock whose wall time is offset by the value in a file.

    The monotonic clock is unaffected, as it is by real wall clock steps.
    """

    def __init__(self, path: Path) -> None:
        """Map the offset file, creating it if necessary."""
        if not path.exists():
            set_offset_ms(path, 0)
        with path.open("rb") as file:
            self._map = mmap.mmap(file.fileno(), _OFFSET.size, prot=mmap.PROT_READ)

    def wall_ms(self) -> int:
        """Return the skewed time in milliseconds since the epoch."""
        return super().wall_ms() + int(_OFFSET.unpack_from(self._map)[0])


def set_offset_ms(path: Path, offset_ms: int) -> None:
    """Set the clock offset of all processes that have mapped `path`."""
    if path.exists() and path.stat().st_size == _OFFSET.size:
        with path.open("r+b") as file:
            file.write(_OFFSET.pack(offset_ms))
        return
    path.write_bytes(_OFFSET.pack(offset_ms))
