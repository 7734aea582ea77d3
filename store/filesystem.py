"""The file system interface of the CommitLog, and its operating system implementation.

The interface is small so that tests can substitute a simulated disk
(`jepsen_tests.simulated_files`) that loses or reorders unsynced writes.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from dledger.errors import DataDirectoryLockedError
from dledger.runtime.file_locks import try_lock
from store import durable_io
from store.reserved_descriptors import RESERVED_DESCRIPTORS

_IOV_MAX = 1024

Buffer = bytes | bytearray | memoryview


class Mapping(Protocol):
    """A read-only memory mapping that reflects later writes to the file."""

    view: memoryview

    def release_pages(self) -> None:
        """Release the resident pages. The view stays valid and faults them in again."""
        ...

    def close(self) -> None:
        """Unmap the file, at the latest when the last exported view is released."""
        ...


class FileLock(Protocol):
    """An acquired file lock."""

    def release(self) -> None:
        """Release the lock."""
        ...


class FileSystem(Protocol):
    """The file operations that the log uses. Open files are identified by integers.

    Every method raises `OSError` on failure. A change survives a power loss only if the method's
    docstring says that it is synced.
    """

    def make_directory(self, path: Path) -> None:
        """Create a directory and any missing parents, and sync their entries."""
        ...

    def list_directory(self, path: Path) -> list[str]:
        """Return the sorted names in a directory."""
        ...

    def create(self, path: Path, size_bytes: int) -> int:
        """Create a preallocated, zero-filled file. Leave no file behind on failure."""
        ...

    def open(self, path: Path) -> int:
        """Open an existing file for reading and writing."""
        ...

    def close(self, file: int) -> None:
        """Close a file without syncing it."""
        ...

    def size(self, file: int) -> int:
        """Return the file's length in bytes."""
        ...

    def allocate(self, file: int, size_bytes: int) -> None:
        """Extend a file with zeros to at least `size_bytes` and allocate its blocks."""
        ...

    def write(self, file: int, position: int, buffers: Sequence[Buffer]) -> None:
        """Write the buffers contiguously. Readers and mappings see the data immediately."""
        ...

    def read(self, file: int, position: int, size_bytes: int) -> bytes:
        """Read `size_bytes` bytes, or fewer at the end of the file."""
        ...

    def read_uncached(self, path: Path, position: int, size_bytes: int) -> bytes:
        """Read from the disk itself, leaving the page cache as it is, where that is possible."""
        ...

    def sync(self, file: int) -> None:
        """Make content and length durable. After a failure, the on-disk state is unknown."""
        ...

    def truncate(self, file: int, size_bytes: int) -> None:
        """Truncate the file. Durable after `sync`."""
        ...

    def map(self, file: int, size_bytes: int) -> Mapping:
        """Map the first `size_bytes` bytes read-only. The file may be closed afterwards."""
        ...

    def rename(self, source: Path, target: Path) -> None:
        """Rename within a directory, replacing `target`. Durable after `sync_directory`."""
        ...

    def remove(self, path: Path) -> None:
        """Remove a file. Durable after `sync_directory`."""
        ...

    def sync_directory(self, path: Path) -> None:
        """Make the directory's entries durable."""
        ...

    def free_bytes(self, path: Path) -> int:
        """Return the free space available to this user."""
        ...

    def lock(self, path: Path) -> FileLock:
        """Acquire an exclusive lock without blocking, or raise `DataDirectoryLockedError`."""
        ...


class OsFileSystem:
    """The operating system's file system."""

    def make_directory(self, path: Path) -> None:
        """Create a directory and any missing parents, and sync their entries."""
        durable_io.make_directory(path)

    def list_directory(self, path: Path) -> list[str]:
        """Return the sorted names in a directory."""
        return sorted(RESERVED_DESCRIPTORS.use(lambda: os.listdir(path)))

    def create(self, path: Path, size_bytes: int) -> int:
        """Create a preallocated, zero-filled file. Leave no file behind on failure."""
        file = durable_io.open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            self.allocate(file, size_bytes)
        except BaseException:
            os.close(file)
            path.unlink()
            raise
        return file

    def open(self, path: Path) -> int:
        """Open an existing file for reading and writing."""
        return durable_io.open_file(path, os.O_RDWR)

    def close(self, file: int) -> None:
        """Close a file without syncing it."""
        os.close(file)

    def size(self, file: int) -> int:
        """Return the file's length in bytes."""
        return os.fstat(file).st_size

    def allocate(self, file: int, size_bytes: int) -> None:
        """Extend a file with zeros to at least `size_bytes` and allocate its blocks."""
        durable_io.allocate(file, size_bytes)

    def write(self, file: int, position: int, buffers: Sequence[Buffer]) -> None:
        """Write the buffers contiguously. Readers and mappings see the data immediately."""
        total = sum(map(len, buffers))
        written = os.pwritev(file, buffers[:_IOV_MAX], position)
        if written != total:
            self._write_rest(file, position + written, b"".join(buffers), written)

    def _write_rest(self, file: int, position: int, data: bytes, done: int) -> None:
        rest = memoryview(data)[done:]
        while rest:
            written = os.pwrite(file, rest, position)
            if not written:
                raise OSError(errno.EIO, "write made no progress")
            position += written
            rest = rest[written:]

    def read(self, file: int, position: int, size_bytes: int) -> bytes:
        """Read `size_bytes` bytes, or fewer at the end of the file."""
        return os.pread(file, size_bytes, position)

    def read_uncached(self, path: Path, position: int, size_bytes: int) -> bytes:
        """Read from the disk itself, leaving the page cache as it is, where that is possible."""
        try:
            return _read_aligned(path, getattr(os, "O_DIRECT", 0), position, size_bytes)
        except OSError as error:
            if error.errno != errno.EINVAL:  # the file system has no direct I/O
                raise
        return _read_aligned(path, 0, position, size_bytes)

    def sync(self, file: int) -> None:
        """Make content and length durable."""
        durable_io.sync_file(file)

    def truncate(self, file: int, size_bytes: int) -> None:
        """Truncate the file. Durable after `sync`."""
        os.ftruncate(file, size_bytes)

    def map(self, file: int, size_bytes: int) -> Mapping:
        """Map the first `size_bytes` bytes read-only. The file may be closed afterwards."""
        return _OsMapping(file, size_bytes)

    def rename(self, source: Path, target: Path) -> None:
        """Rename within a directory, replacing `target`. Durable after `sync_directory`."""
        os.replace(source, target)

    def remove(self, path: Path) -> None:
        """Remove a file. Durable after `sync_directory`."""
        os.unlink(path)

    def sync_directory(self, path: Path) -> None:
        """Make the directory's entries durable."""
        durable_io.sync_directory(path)

    def free_bytes(self, path: Path) -> int:
        """Return the free space available to this user."""
        facts = os.statvfs(path)
        return facts.f_bavail * facts.f_frsize

    def lock(self, path: Path) -> FileLock:
        """Acquire an exclusive lock without blocking, or raise `DataDirectoryLockedError`."""
        return _OsFileLock(path)


def _read_aligned(path: Path, flags: int, position: int, size_bytes: int) -> bytes:
    """Read whole pages into a page-aligned buffer, as direct I/O requires, and return the range."""
    skipped = position % mmap.PAGESIZE
    page_count = -(-(skipped + size_bytes) // mmap.PAGESIZE)
    file = durable_io.open_file(path, os.O_RDONLY | flags)
    try:
        with mmap.mmap(-1, page_count * mmap.PAGESIZE) as buffer:
            read_bytes = os.preadv(file, [buffer], position - skipped)
            return buffer[skipped : min(read_bytes, skipped + size_bytes)]
    finally:
        os.close(file)


class _OsMapping:
    def __init__(self, file: int, size_bytes: int) -> None:
        self._map = RESERVED_DESCRIPTORS.use(
            lambda: mmap.mmap(file, size_bytes, mmap.MAP_SHARED, mmap.PROT_READ)
        )
        self.view = memoryview(self._map)

    def release_pages(self) -> None:
        # On a shared file mapping, this only drops page table entries. The data stays in the page
        # cache, and exported views fault it in again.
        self._map.madvise(mmap.MADV_DONTNEED)

    def close(self) -> None:
        # An exported view keeps the memory mapped. The interpreter unmaps it when the last view is
        # released.
        with contextlib.suppress(BufferError):
            self.view.release()
            self._map.close()


class _OsFileLock:
    def __init__(self, path: Path) -> None:
        self._file = durable_io.open_file(path, os.O_RDWR | os.O_CREAT)
        try:
            if not try_lock(self._file):
                owner = os.pread(self._file, 32, 0).decode("ascii", "replace").strip() or "unknown"
                raise DataDirectoryLockedError(
                    f"data directory {path.parent} is in use by another process (pid {owner})"
                )
        except BaseException:
            os.close(self._file)
            raise
        # The pid is only informational, so a full disk must not prevent the start.
        with contextlib.suppress(OSError):
            os.ftruncate(self._file, 0)
            os.pwrite(self._file, f"{os.getpid()}\n".encode("ascii"), 0)

    def release(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
