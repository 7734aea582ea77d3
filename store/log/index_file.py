"""The `.index` file of a sealed segment, which lists the position of each record.

The file is only a cache. If it is missing, damaged or stale, it is rebuilt from the segment.
"""

from __future__ import annotations

import contextlib
import struct
import sys
import zlib
from array import array
from pathlib import Path

from store.filesystem import FileSystem

SUFFIX = ".index"
TEMPORARY_SUFFIX = ".index.tmp"

# Header, big endian; the checksum is the CRC-32 of [8, end of file). It is followed by `count`
# segment-relative positions, u32 little endian.
#
#    0       4          8      16      24        32      36     40
#    +-------+----------+------+-------+---------+-------+------+-----------
#    | magic | checksum | base | first | segment | count | 0    | positions
#    |       |          |      | index | bytes   |       |      |
#    +-------+----------+------+-------+---------+-------+------+-----------
#      u32     u32        u64    u64     u64       u32     u32
_HEADER = struct.Struct(">IIQQQII")
_CHECKED = struct.Struct(">QQQII")
HEADER_BYTES = _HEADER.size
_MAGIC = 0x444C5801  # "DLX" and version 1


def encode_index(base: int, first_index: int, segment_bytes: int, positions: array[int]) -> bytes:
    """Encode an index file."""
    packed = _little_endian(positions).tobytes()
    checked = _CHECKED.pack(base, first_index, segment_bytes, len(positions), 0)
    checksum = zlib.crc32(packed, zlib.crc32(checked))
    head = _HEADER.pack(_MAGIC, checksum, base, first_index, segment_bytes, len(positions), 0)
    return head + packed


def decode_index(
    data: memoryview, base: int, first_index: int, segment_bytes: int
) -> array[int] | None:
    """Return a copy of the positions, or None if invalid or stale."""
    if len(data) < HEADER_BYTES:
        return None
    magic, checksum, base_here, first_here, bytes_here, count, _ = _HEADER.unpack_from(data)
    if magic != _MAGIC or (base_here, first_here, bytes_here) != (base, first_index, segment_bytes):
        return None
    if len(data) != HEADER_BYTES + 4 * count or zlib.crc32(data[8:]) != checksum:
        return None
    positions = array("I")
    positions.frombytes(data[HEADER_BYTES:])
    return _little_endian(positions)


def save_index(fs: FileSystem, segment_path: Path, data: bytes) -> bool:
    """Write the index next to its segment. Return False on failure, which is harmless."""
    temporary = segment_path.with_name(segment_path.name + TEMPORARY_SUFFIX)
    with contextlib.suppress(OSError):
        fs.remove(temporary)
    try:
        file = fs.create(temporary, len(data))
        try:
            fs.write(file, 0, [data])
            fs.sync(file)
        finally:
            fs.close(file)
        fs.rename(temporary, segment_path.with_name(segment_path.name + SUFFIX))
    except OSError:
        with contextlib.suppress(OSError):
            fs.remove(temporary)
        return False
    return True


def load_index(
    fs: FileSystem, segment_path: Path, base: int, segment_bytes: int
) -> tuple[int, array[int]] | None:
    """Return the first log index and the positions, or None without a valid, current file."""
    try:
        file = fs.open(segment_path.with_name(segment_path.name + SUFFIX))
    except FileNotFoundError:
        return None
    try:
        data = fs.read(file, 0, fs.size(file))
    except OSError:  # a bad sector; the segment has the same information
        return None
    finally:
        fs.close(file)
    if len(data) < HEADER_BYTES:
        return None
    first_index = _HEADER.unpack_from(data)[3]
    positions = decode_index(memoryview(data), base, first_index, segment_bytes)
    return None if positions is None else (first_index, positions)


def _little_endian(positions: array[int]) -> array[int]:
    if sys.byteorder == "little":
        return positions
    swapped = array("I", positions)
    swapped.byteswap()
    return swapped
