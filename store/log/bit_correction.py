"""Correction of one flipped bit in a small file that has a CRC-32. No I/O.

Up to 11 KiB, two contents with valid checksums differ in at least four bits. One flipped bit
therefore has exactly one correction, and two flipped bits have none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from dledger.errors import Corruption

T = TypeVar("T")

_BYTES_MAX = 11 * 1024


def correct_one_bit(data: bytes, decode: Callable[[bytes], T | Corruption]) -> T | Corruption:
    """Return the content that `data` has after the flip of one bit, or its kind of corruption."""
    candidate = bytearray(data[:_BYTES_MAX])
    # The padding is not searched. A flip may have cleared the last byte of the content.
    for position in range(min(len(candidate), len(candidate.rstrip(b"\0")) + 1)):
        for bit in range(8):
            candidate[position] ^= 1 << bit
            found = decode(bytes(candidate))
            if not isinstance(found, Corruption):
                return found
            candidate[position] ^= 1 << bit
    return decode(data)
