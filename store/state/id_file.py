"""An immutable file of the id index (`store.state.id_index`).

A *slot* is the first 6 bytes of an id's digest, followed by the index of the log entry that records
the id, as a u48. The file has a header, all slots in sorted order, and then *blocks* that each
describe up to 57 consecutive slots. The first 4 bytes of a digest select its *home* block. A slot
is in its home block or, if that overflows, in one of the following blocks.

    block:  first slot's number u32, CRC-32 of the slots u32, slot count u8, overflows u8,
            bytes 4 and 5 of each slot, zero padding, CRC-32 (little-endian)

Looking up an unknown id usually reads one block and no slots, so the page cache needs to hold only
3 of the 15 bytes per id. The file is read with `pread`, and takes none of the process's memory.
"""

from __future__ import annotations

import os
import re
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from dledger.checksum import crc32
from store.durable_io import open_file, sync_directory, sync_file

SUFFIX: Final = ".ids"
PREFIX_BYTES: Final = 6
INDEX_BYTES: Final = 6
SLOT_BYTES: Final = PREFIX_BYTES + INDEX_BYTES
KEY_SPACE: Final = 1 << 32

_MAGIC: Final = b"DLI1"
_HEADER: Final = Struct(">4sQQQQ88x")  # magic, then the fields of `Coverage`
_BLOCK: Final = Struct(">IIB?114s")
_BLOCK_BYTES: Final = 128  # also of the header
_OVERFLOWS_AT: Final = 9
_SLOTS_MAX: Final = 57
_SLOTS_MEAN: Final = 44  # one block in 40 overflows
_CRC_RESIDUE: Final = 0x2144DF1C  # the CRC-32 of any data that ends with its own
_split_slots = re.compile(b".{%d}" % SLOT_BYTES, re.DOTALL).findall


class DamagedIdFileError(Exception):
    """A file cannot be read, or does not match its checksums."""

    def __init__(self, path: Path, reason: object) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path


class Coverage(NamedTuple):
    """The log entries whose ids a file has, and the number of these ids."""

    first_index: int
    last_index: int
    last_term: int
    id_count: int


def file_bytes(id_count: int) -> int:
    """Return the approximate size of a file with this many ids."""
    return _blocks_at(id_count) + _BLOCK_BYTES * _home_count(id_count)


def key_of(digest: bytes) -> int:
    """Return the position of a digest or a slot in the key space."""
    return int.from_bytes(digest[:4])


def between(slots: list[bytes], start: int, stop: int) -> list[bytes]:
    """Return those of the sorted slots whose keys are in [start, stop)."""
    end = len(slots) if stop == KEY_SPACE else bisect_left(slots, stop.to_bytes(4))
    return slots[bisect_left(slots, start.to_bytes(4)) : end]


class IdFile:
    """An open file. All reads are verified, and raise `DamagedIdFileError`."""

    def __init__(self, path: Path) -> None:
        """Open a file and read its header.

        Raises:
            OSError: The file cannot be opened.
        """
        self.path = path
        self._file = open_file(path, os.O_RDONLY)
        try:
            magic, *fields = _HEADER.unpack_from(self._block(0))
            if magic != _MAGIC:
                raise DamagedIdFileError(path, "unknown format")
            if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
                # Readahead would fill the page cache with slots.
                os.posix_fadvise(self._file, 0, 0, os.POSIX_FADV_RANDOM)
        except BaseException:
            self.close()
            raise
        self.first_index, self.last_index, self.last_term, self.id_count = Coverage(*fields)
        self._blocks_at = _blocks_at(self.id_count)
        self._home_count = _home_count(self.id_count)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def find(self, prefixes: Sequence[bytes], keys: Sequence[int]) -> Iterator[bytes]:
        """Yield the slots that start with one of the prefixes, given the `key_of` each."""
        file, blocks_at, home_count, pread = self._file, self._blocks_at, self._home_count, os.pread
        try:
            for prefix, key in zip(prefixes, keys, strict=True):
                position = blocks_at + _BLOCK_BYTES * (key * home_count >> 32)
                block = pread(file, _BLOCK_BYTES, position)  # `_block`, inlined for speed
                if (
                    crc32(block, position & 0xFFFFFFFF) != _CRC_RESIDUE
                    or block[_OVERFLOWS_AT]
                    or prefix[4:] in block
                ):
                    yield from self._find_from(position, prefix)
        except OSError as error:
            raise DamagedIdFileError(self.path, error) from error

    def _find_from(self, position: int, prefix: bytes) -> Iterator[bytes]:
        for block in self._chain(position):
            if prefix[4:] in block:
                slots, at = self._slots([block]), -1
                while (at := slots.find(prefix, at + 1)) >= 0:
                    if at % SLOT_BYTES == 0:
                        yield slots[at : at + SLOT_BYTES]

    def slots_between(self, start: int, stop: int) -> list[bytes]:
        """Return the sorted slots whose keys are in [start, stop)."""
        first, last = (
            self._blocks_at + _BLOCK_BYTES * (key * self._home_count >> 32)
            for key in (start, stop - 1)
        )
        data = self._read(first, last - first)
        blocks = [
            self._verified(data[at : at + _BLOCK_BYTES], first + at)
            for at in range(0, len(data), _BLOCK_BYTES)
        ]
        return between(_split_slots(self._slots([*blocks, *self._chain(last)])), start, stop)

    def verify(self, start: int, stop: int) -> None:
        """Check the header, and the blocks and slots of the keys in [start, stop)."""
        self._block(0)
        self.slots_between(start, stop)

    def _chain(self, position: int) -> Iterator[bytes]:
        """Yield a block, and the following ones into which it overflows."""
        while True:
            yield (block := self._block(position))
            if not block[_OVERFLOWS_AT]:
                return
            position += _BLOCK_BYTES

    def _slots(self, blocks: Sequence[bytes]) -> bytes:
        """Return the packed slots of consecutive blocks."""
        heads = [_BLOCK.unpack_from(block) for block in blocks]
        first, stop = heads[0][0], heads[-1][0] + heads[-1][2]
        data = self._read(_BLOCK_BYTES + first * SLOT_BYTES, (stop - first) * SLOT_BYTES)
        for number, crc, count, _, _ in heads:
            at = (number - first) * SLOT_BYTES
            if crc32(data[at : at + count * SLOT_BYTES]) != crc:
                raise DamagedIdFileError(self.path, f"wrong checksum at slot {number}")
        return data

    def _block(self, position: int) -> bytes:
        return self._verified(self._read(position, _BLOCK_BYTES), position)

    def _verified(self, block: bytes, position: int) -> bytes:
        if crc32(block, position & 0xFFFFFFFF) != _CRC_RESIDUE:
            raise DamagedIdFileError(self.path, f"wrong checksum at byte {position}")
        return block

    def _read(self, position: int, size_bytes: int) -> bytes:
        try:
            data = os.pread(self._file, size_bytes, position)
        except OSError as error:
            raise DamagedIdFileError(self.path, error) from error
        if len(data) != size_bytes:
            raise DamagedIdFileError(self.path, "the file is truncated")
        return data


class IdFileWriter:
    """A file that is being written under a temporary name. All methods raise `OSError`."""

    def __init__(self, directory: Path, coverage: Coverage) -> None:
        self.path = directory / f"{coverage.first_index:020d}-{coverage.last_index:020d}{SUFFIX}"
        self._unfinished = self.path.with_suffix(".new")
        self._file = open_file(self._unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        self._coverage = coverage
        self._blocks_at = _blocks_at(coverage.id_count)
        self._home_count = _home_count(coverage.id_count)
        self._pending: list[bytes] = []
        self._block_count = 0
        self._slot_count = 0

    def add(self, slots: list[bytes], stop: int) -> int:
        """Write the next sorted slots, which end at the key `stop`. Return the bytes written."""
        pieces = self._encode(slots, stop)
        if stop == KEY_SPACE:
            pieces.append((0, _with_crc(_HEADER.pack(_MAGIC, *self._coverage), 0)))
        for position, data in pieces:
            written = 0
            while written < len(data):
                written += os.pwrite(self._file, data[written:], position + written)
        return sum(len(data) for _, data in pieces)

    def publish(self) -> None:
        """Sync the file and give it its name. May be called on any thread, and blocks."""
        file = open_file(self._unfinished, os.O_WRONLY)  # `close` may be called meanwhile
        try:
            sync_file(file)
        finally:
            os.close(file)
        self._unfinished.rename(self.path)
        sync_directory(self.path.parent)

    def close(self) -> None:
        """Close the file, and delete it unless it was published."""
        os.close(self._file)
        self._unfinished.unlink(missing_ok=True)

    def _encode(self, slots: list[bytes], stop: int) -> list[tuple[int, bytes]]:
        """Return the slots and the blocks that are complete now, each with their position."""
        pending, home_count, at, blocks = self._pending + slots, self._home_count, 0, []
        data = b"".join(pending)
        marks = array("H", data)[2 :: SLOT_BYTES // 2].tobytes()
        blocks_at = self._blocks_at + _BLOCK_BYTES * self._block_count
        while self._block_count < home_count or at < len(pending):
            next_home = min(KEY_SPACE, -(-(self._block_count + 1 << 32) // home_count))
            if next_home > stop:
                break  # more slots of this block may follow
            end = len(pending)
            if next_home < KEY_SPACE:
                end = bisect_left(pending, next_home.to_bytes(4), at)
            overflows, end = end - at > _SLOTS_MAX, min(end, at + _SLOTS_MAX)
            crc = crc32(data[at * SLOT_BYTES : end * SLOT_BYTES])
            block = _BLOCK.pack(
                self._slot_count + at, crc, end - at, overflows, marks[2 * at : 2 * end]
            )
            blocks.append(_with_crc(block, self._blocks_at + _BLOCK_BYTES * self._block_count))
            self._block_count += 1
            at = end
        slots_at = _BLOCK_BYTES + SLOT_BYTES * self._slot_count
        self._pending = pending[at:]
        self._slot_count += at
        return [(slots_at, data[: at * SLOT_BYTES]), (blocks_at, b"".join(blocks))]


def _with_crc(data: bytes, position: int) -> bytes:
    """Append a checksum that also covers the position in the file."""
    return data + crc32(data, position & 0xFFFFFFFF).to_bytes(4, "little")


def _blocks_at(id_count: int) -> int:
    return _BLOCK_BYTES * (1 + -(-id_count * SLOT_BYTES // _BLOCK_BYTES))


def _home_count(id_count: int) -> int:
    return id_count // _SLOTS_MEAN + 1
