"""Single-bit damage to real files."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

_CELL_BYTES = 8
_BLOCK_BYTES = 4096


def flip_bit(path: Path, random: Random) -> int | None:
    """Flip a random bit in place, as a disk would. Return its byte, or None if the file is empty.

    Most of a preallocated file is zeros that nothing reads, so the bit lies next to other data.
    """
    with path.open("r+b", buffering=0) as file:
        data = file.readall()
        if not data:
            return None
        start = _choose_used(data, range(0, len(data), _BLOCK_BYTES), random)
        cells = range(start, min(start + _BLOCK_BYTES, len(data)), _CELL_BYTES)
        position = min(
            _choose_used(data, cells, random) + random.randrange(_CELL_BYTES), len(data) - 1
        )
        # Read the byte again, because a running replica may have changed it.
        for byte in os.pread(file.fileno(), 1, position):
            os.pwrite(file.fileno(), bytes([byte ^ 1 << random.randrange(8)]), position)
    return position


def _choose_used(data: bytes, starts: range, random: Random) -> int:
    """Return the start of a random part that is not all zeros, if there is one."""
    zeros = bytes(starts.step)
    used = [start for start in starts if not zeros.startswith(data[start : start + starts.step])]
    return random.choice(used or starts)
