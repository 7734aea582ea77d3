"""The durable mark: the physical offset up to which the log is known to be synced.

After a power loss, unsynced records may be missing or torn in any order, because a later page can
reach the disk before an earlier one. Recovery must truncate such a tail, but must never truncate
because of damage to synced bytes. The mark separates the two cases (see `store.log.recovery`).

Invariant: the mark never exceeds the synced end of the log.

The mark is written to the page cache after every log sync. It is itself synced every
`SYNC_INTERVAL_S`, at every segment roll and at close. It is therefore current after a process
crash, and may lag by that interval after a power loss. Before a truncation, it is lowered and
synced.

The file also records the *start*: the offset before which the log was deleted on purpose. It is
synced before any segment is deleted, so a log that begins later has lost its oldest segments.
"""

from __future__ import annotations

import logging
import struct
import threading
import zlib
from pathlib import Path
from typing import NamedTuple

from store.filesystem import FileSystem

logger = logging.getLogger(__name__)

FILE_NAME = "durable.mark"
SYNC_INTERVAL_S = 0.2

# The file has two slots, 4096 bytes apart. Writes alternate between them, so a torn write leaves
# the other slot intact. The valid slot with the higher sequence number wins. Layout of a slot, big
# endian; the checksum is the CRC-32 of [8, 24):
#
#    0       4          8          16       24
#    +-------+----------+----------+----------+
#    | magic | checksum | sequence | physical |
#    |       |          |          | offset   |
#    +-------+----------+----------+----------+
#      u32     u32        u64        u64
#
# The start (u64) and a CRC-32 of [8, 32) follow. Releases that do not record the start write only
# [0, 24), and thereby invalidate it.
_SLOT = struct.Struct(">IIQQ")
_CHECKED = struct.Struct(">QQ")
_MAGIC = 0x444C4D01  # "DLM" and version 1
_SLOT_DISTANCE = 4096
_START_BYTES = 8 + 4


class _Slot(NamedTuple):
    sequence: int
    offset: int
    start: int | None


def encode_slot(sequence: int, offset: int) -> bytes:
    """Encode one of the two slots in which the mark file stores the log's synced offset."""
    checked = _CHECKED.pack(sequence, offset)
    return _SLOT.pack(_MAGIC, zlib.crc32(checked), sequence, offset)


def decode_slot(data: bytes) -> tuple[int, int] | None:
    """Return (sequence, offset), or None if the slot is blank, torn or damaged."""
    if len(data) < _SLOT.size:
        return None
    magic, checksum, sequence, offset = _SLOT.unpack_from(data)
    if magic != _MAGIC or zlib.crc32(data[8 : _SLOT.size]) != checksum:
        return None
    return sequence, offset


class DurableMark:
    """The open file that records the physical offset up to which the log is synced.

    Concurrency: the sync worker calls `raise_to` and `sync`. The event loop may use the mark only
    while the worker is idle, except for `set_start` and `recreate_if_lost`.
    """

    def __init__(self, fs: FileSystem, file: int) -> None:
        self._fs = fs
        self._file = file
        self._lost_files: list[int] = []  # stay open, because the worker may be syncing one
        self._sequence = 0
        self.offset: int | None = None
        self.start: int | None = None
        self.is_dirty = False
        self._writing = threading.Lock()
        found = _newest_slot(fs, file)
        if found is not None:
            self._sequence, self.offset, self.start = found

    @classmethod
    def open(cls, fs: FileSystem, directory: Path) -> DurableMark:
        """Open or create the mark file. `offset` is None if it has no valid slot.

        Durability: the directory entry of a new file is synced on return.
        """
        return cls(fs, _open_or_create(fs, directory))

    @classmethod
    def peek(cls, fs: FileSystem, directory: Path) -> int | None:
        """Return the synced offset from the mark file, or None. Do not keep the file open."""
        found = _peek(fs, directory)
        return None if found is None else found.offset

    @classmethod
    def peek_start(cls, fs: FileSystem, directory: Path) -> int | None:
        """Return the start from the mark file, or None. Do not keep the file open."""
        found = _peek(fs, directory)
        return None if found is None else found.start

    def raise_to(self, offset: int) -> None:
        """Record that the log is synced up to `offset`.

        Durable after `sync`. A lost update only leaves the recorded offset too low.
        """
        if self.offset is not None and offset <= self.offset:
            return
        with self._writing:
            self._write(offset)
        self.is_dirty = True

    def lower_to(self, offset: int) -> None:
        """Lower the recorded synced offset, in both slots of the file, and sync the file."""
        # Overwrite both slots. If one kept the old, higher offset, a later torn write to the other
        # would bring that offset back, and recovery would report corruption.
        self._write(offset)
        self._write(offset)
        self.sync()

    def set_start(self, start: int) -> None:
        """Record in both slots that the log begins at `start`. Durable after a sync of the file."""
        with self._writing:
            self.start = start
            self._write(self.offset or 0)
            self._write(self.offset or 0)

    def recreate_if_lost(self, directory: Path) -> None:
        """Write the file again if it is deleted or has no valid slot. Durability: synced."""
        if _peek(self._fs, directory) is not None:
            return
        logger.warning("the durable mark is lost, writing it again: directory=%s", directory)
        file = _open_or_create(self._fs, directory)
        with self._writing:
            self._lost_files.append(self._file)
            self._file = file
            self.lower_to(self.offset or 0)
        self._fs.sync_directory(directory)

    def sync(self) -> None:
        """Sync the file, which makes the recorded offset durable."""
        self._fs.sync(self._file)
        self.is_dirty = False

    def close(self) -> None:
        """Close the file."""
        for file in (self._file, *self._lost_files):
            self._fs.close(file)

    def _write(self, offset: int) -> None:
        self._sequence += 1
        at = (self._sequence % 2) * _SLOT_DISTANCE
        slot = encode_slot(self._sequence, offset)
        if self.start is not None:
            slot += _encode_start(slot, self.start)
        self._fs.write(self._file, at, [slot])
        self.offset = offset


def sync_mark(fs: FileSystem, directory: Path) -> None:
    """Sync the mark file through a descriptor of its own. May be called on any thread."""
    try:
        file = fs.open(directory / FILE_NAME)
    except FileNotFoundError:
        return  # `recreate_if_lost` writes the current values, and no start succeeds until then
    try:
        fs.sync(file)
    finally:
        fs.close(file)


def _open_or_create(fs: FileSystem, directory: Path) -> int:
    path = directory / FILE_NAME
    if FILE_NAME in fs.list_directory(directory):
        file = fs.open(path)
        fs.allocate(file, 2 * _SLOT_DISTANCE)  # a crash may have interrupted its creation
    else:
        file = fs.create(path, 2 * _SLOT_DISTANCE)
        fs.sync_directory(directory)
    return file


def _encode_start(slot: bytes, start: int) -> bytes:
    data = start.to_bytes(8)
    return data + zlib.crc32(slot[8 : _SLOT.size] + data).to_bytes(4)


def _peek(fs: FileSystem, directory: Path) -> _Slot | None:
    if FILE_NAME not in fs.list_directory(directory):
        return None
    file = fs.open(directory / FILE_NAME)
    try:
        return _newest_slot(fs, file)
    finally:
        fs.close(file)


def _newest_slot(fs: FileSystem, file: int) -> _Slot | None:
    slots = []
    for at in (0, _SLOT_DISTANCE):
        data = fs.read(file, at, _SLOT.size + _START_BYTES)
        if (found := decode_slot(data)) is not None:
            start = int.from_bytes(data[_SLOT.size : _SLOT.size + 8])
            is_valid = data[_SLOT.size :] == _encode_start(data, start)
            slots.append(_Slot(*found, start if is_valid else None))
    return max(slots, key=lambda slot: slot.sequence, default=None)
