"""The members file: this replica's identity and the Raft membership, as opaque bytes.

A configuration takes effect as soon as it is in the log, and must be known at startup without
scanning the log. The file is replaced atomically, like the vote file.
"""

from __future__ import annotations

import struct
import zlib
from pathlib import Path

from dledger.errors import Corruption, invariant
from store.filesystem import FileSystem
from store.log.atomic_file import load_file, peek_file, repair_file, replace_file

FILE_NAME = "members"
_FILE_BYTES = 32 * 1024

# The file is 32 KiB, big endian. The checksum is the CRC-32 of length and content. The bytes after
# the content are undefined.
#
#    0       4          8        12
#    +-------+----------+--------+---------+----
#    | magic | checksum | length | content | ...
#    +-------+----------+--------+---------+----
#      u32     u32        u32
_HEADER = struct.Struct(">III")
_LENGTH = struct.Struct(">I")
_MAGIC = 0x444C4701  # "DLG" and version 1
CONTENT_BYTES_MAX = _FILE_BYTES - _HEADER.size


def encode_members(content: bytes) -> bytes:
    """Encode the header and the content, without padding."""
    invariant(
        len(content) <= CONTENT_BYTES_MAX, "membership exceeds the file size", size=len(content)
    )
    checked = _LENGTH.pack(len(content)) + content
    return _HEADER.pack(_MAGIC, zlib.crc32(checked), len(content)) + content


def decode_members(data: bytes) -> bytes | Corruption:
    """Return the content, or the kind of corruption found."""
    if len(data) < _HEADER.size:
        return Corruption.TRUNCATED_HEADER
    magic, checksum, length = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        return Corruption.BAD_MAGIC
    end = _HEADER.size + length
    if length > CONTENT_BYTES_MAX or len(data) < end:
        return Corruption.BAD_LENGTH
    if zlib.crc32(data[8:end]) != checksum:
        return Corruption.BAD_CHECKSUM
    return data[_HEADER.size : end]


def load_members(fs: FileSystem, directory: Path) -> bytes | None:
    """Return the stored content, or None if the file does not exist. Repair one flipped bit.

    Raises:
        CorruptRecordError: The file has more damage. A replica that has lost its identity
            must not vote.
    """
    return load_file(fs, directory / FILE_NAME, _FILE_BYTES, decode_members, encode_members)


def peek_members(fs: FileSystem, directory: Path) -> bytes | None:
    """Return the stored content, or None if it is missing or beyond correction. Writes nothing."""
    return peek_file(fs, directory / FILE_NAME, _FILE_BYTES, decode_members)


def save_members(fs: FileSystem, directory: Path, content: bytes) -> None:
    """Replace the stored content. See `atomic_file.replace_file` for errors and durability."""
    replace_file(fs, directory / FILE_NAME, encode_members(content), _FILE_BYTES)


def repair_members(fs: FileSystem, directory: Path, content: bytes) -> None:
    """Store the content again if the file does not hold it. Raises like `save_members`."""
    repair_file(fs, directory / FILE_NAME, encode_members(content), _FILE_BYTES)
