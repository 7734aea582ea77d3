"""The vote file: the persistent Raft state that prevents voting twice in one term."""

from __future__ import annotations

import logging
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from dledger.errors import Corruption, invariant
from store.filesystem import FileSystem
from store.log.atomic_file import load_file, repair_file, replace_file

logger = logging.getLogger(__name__)

FILE_NAME = "vote"
_FILE_BYTES = 2048
_NAME_BYTES_MAX = 1024

# The file is 2048 bytes, big endian. The checksum is the CRC-32 of term, length and name. A length
# of 0xFFFF means no vote in this term. The bytes after the name are undefined.
#
#    0       4          8      16       18
#    +-------+----------+------+--------+-------------+----
#    | magic | checksum | term | name   | name, UTF-8 | ...
#    |       |          |      | length |             |
#    +-------+----------+------+--------+-------------+----
#      u32     u32        u64    u16
_HEADER = struct.Struct(">IIQH")
_CHECKED = struct.Struct(">QH")
_MAGIC = 0x444C5601  # "DLV" and version 1
_NO_VOTE = 0xFFFF


class Vote(NamedTuple):
    """A replica's current term and the candidate it voted for in that term."""

    term: int
    voted_for: str | None


def encode_vote(vote: Vote) -> bytes:
    """Encode a vote file, without padding."""
    name = b"" if vote.voted_for is None else vote.voted_for.encode("utf-8")
    invariant(len(name) <= _NAME_BYTES_MAX and vote.term >= 0, "vote cannot be stored", vote=vote)
    length = _NO_VOTE if vote.voted_for is None else len(name)
    checked = _CHECKED.pack(vote.term, length) + name
    return _HEADER.pack(_MAGIC, zlib.crc32(checked), vote.term, length) + name


def decode_vote(data: bytes) -> Vote | Corruption:
    """Return the vote, or the kind of corruption found."""
    if len(data) < _HEADER.size:
        return Corruption.TRUNCATED_HEADER
    magic, checksum, term, length = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        return Corruption.BAD_MAGIC
    name_bytes = 0 if length == _NO_VOTE else length
    end = _HEADER.size + name_bytes
    if name_bytes > _NAME_BYTES_MAX or len(data) < end:
        return Corruption.BAD_LENGTH
    if zlib.crc32(data[8:end]) != checksum:
        return Corruption.BAD_CHECKSUM
    try:
        name = data[_HEADER.size : end].decode("utf-8")
    except UnicodeDecodeError:
        return Corruption.BAD_CHECKSUM
    return Vote(term, None if length == _NO_VOTE else name)


def load_vote(fs: FileSystem, directory: Path) -> Vote | None:
    """Return the stored vote, or None if the file does not exist. Repair one flipped bit.

    Raises:
        CorruptRecordError: The file has more damage. A replica that has lost its vote could
            vote twice in a term.
    """
    return load_file(fs, directory / FILE_NAME, _FILE_BYTES, decode_vote, encode_vote)


def recover_vote(fs: FileSystem, directory: Path, stored: Vote | None, last_term: int) -> Vote:
    """Return the vote to start with, repairing the file if it is older than the log.

    Invariant: the stored term is at least the term of the last record, because a replica persists a
    term before it accepts records of that term. A missing or older file was therefore changed from
    outside.
    """
    if stored is not None and stored.term >= last_term:
        return stored
    vote = Vote(last_term, None)
    if last_term:
        logger.warning(
            (
                "the vote file is missing or older than the log; rewriting it with the log's "
                "last term: term=%d"
            ),
            last_term,
        )
        save_vote(fs, directory, vote)
    return vote


def save_vote(fs: FileSystem, directory: Path, vote: Vote) -> None:
    """Replace the stored vote atomically.

    Raises:
        OSError: The old vote is still in place.
        DiskFailureError: The directory sync failed. Either vote may survive a power loss.

    Durability: synced on return.
    """
    replace_file(fs, directory / FILE_NAME, encode_vote(vote), _FILE_BYTES)


def repair_vote(fs: FileSystem, directory: Path, vote: Vote) -> None:
    """Store the vote again if the file does not hold it. Raises like `save_vote`."""
    repair_file(fs, directory / FILE_NAME, encode_vote(vote), _FILE_BYTES)
