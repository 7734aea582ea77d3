"""An in-memory file system that simulates power loss, process crashes, full disks and errors.

It lets tests and simulations run the real store code. It is more adversarial than a real disk where
that is cheap:

* A power loss keeps an arbitrary subset of the unsynced sectors and directory changes.
* A synced file can vanish if its directory was not synced.
* As on Linux, the data of a failed sync is never written, although reads return it and later
  syncs succeed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from dledger.errors import DataDirectoryLockedError
from store.filesystem import Buffer, FileLock, Mapping

SECTOR_BYTES = 512


class PowerLossError(Exception):
    """The simulated machine is off. Not an `OSError`, so that no error handler catches it."""


@dataclass(eq=False)
class _Inode:
    data: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    # Unsynced changes, in order: (position, data, 0) for a write, (-1, b"", size) for a resize.
    pending: list[tuple[int, bytes, int]] = field(default_factory=list)
    has_lost: bool = False  # a failed sync dropped writes that `data` still shows

    def resize(self, size_bytes: int) -> None:
        # Allocate a new buffer, because mappings pin the old one.
        before, self.data = self.data, bytearray(size_bytes)
        kept = min(len(before), size_bytes)
        with memoryview(before) as view:
            self.data[:kept] = view[:kept]
        self.pending.append((-1, b"", size_bytes))

    def sync(self) -> None:
        """Make the content and length durable."""
        if self.has_lost:
            for position, written, size_bytes in self.pending:
                if position < 0:
                    self.durable = bytearray(self.durable[:size_bytes].ljust(size_bytes, b"\0"))
                else:
                    self.durable[position : position + len(written)] = written
            self.pending.clear()
            return
        if len(self.durable) == len(self.data):
            for position, written, _ in self.pending:
                if position < 0:
                    break  # resized since the last sync
                self.durable[position : position + len(written)] = written
            else:
                self.pending.clear()
                return
        self.durable = bytearray(self.data)
        self.pending.clear()

    def lose(self) -> None:
        """Drop the pending writes, but keep the pending resizes."""
        self.pending = [change for change in self.pending if change[0] < 0]
        self.has_lost = True


@dataclass
class _NameChange:
    path: Path
    inode: _Inode | None  # None: removed
    source: Path | None = None  # the old path of a rename


class SimulatedFileSystem:
    """An in-memory `FileSystem`.

    Attributes:
        on_call: Called with the name and path of each mutating operation before it runs. It
            may raise `OSError` to fail the operation, or `PowerLossError`.
        calls: The number of mutating operations so far.
        ignores_sync: Whether syncs succeed without persisting anything, for positive controls.
    """

    def __init__(self, *, capacity_bytes: int = 1 << 40, ignores_sync: bool = False) -> None:
        self.capacity_bytes = capacity_bytes
        self.ignores_sync = ignores_sync
        self.on_call: Callable[[str, Path], None] | None = None
        self.calls = 0
        self._is_off = False
        self._names: dict[Path, _Inode] = {}
        self._durable_names: dict[Path, _Inode] = {}
        self._changes: list[_NameChange] = []
        self._directories: set[Path] = set()
        self._open: dict[int, tuple[Path, _Inode]] = {}
        self._next_file = 3
        self._locks: set[Path] = set()

    # --- fault injection ---

    def process_death(self) -> SimulatedFileSystem:
        """Simulate a process crash and return the file system, with all writes intact."""
        self._is_off = True
        after = SimulatedFileSystem(
            capacity_bytes=self.capacity_bytes, ignores_sync=self.ignores_sync
        )
        after._names = dict(self._names)
        after._durable_names = dict(self._durable_names)
        after._changes = list(self._changes)
        after._directories = set(self._directories)
        return after

    def power_loss(self, random: Random) -> SimulatedFileSystem:
        """Simulate a power loss and return the file system as found after the reboot."""
        self._is_off = True
        after = SimulatedFileSystem(
            capacity_bytes=self.capacity_bytes, ignores_sync=self.ignores_sync
        )
        after._directories = set(self._directories)
        # The probability that each unsynced change survives.
        survival = random.choice((0.0, 0.2, 0.5, 0.8, 0.98, 1.0))
        names = dict(self._durable_names)
        for change in self._changes:
            if random.random() < survival:
                _apply(names, change)
        survivors: dict[int, _Inode] = {}
        for path, inode in names.items():
            if id(inode) not in survivors:
                data = _surviving(inode, random, survival)
                survivors[id(inode)] = _Inode(bytearray(data), bytearray(data))
            after._names[path] = survivors[id(inode)]
        after._durable_names = dict(after._names)
        return after

    def flip_bit(self, path: Path, position: int, bit: int = 0) -> None:
        """Flip one bit of a file, durably."""
        inode = self._names[path]
        inode.data[position] ^= 1 << bit
        inode.durable = bytearray(inode.data)

    def content(self, path: Path) -> bytes:
        """Return a file's content."""
        return bytes(self._names[path].data)

    # --- FileSystem -----------------------------------------------------------------------------

    def make_directory(self, path: Path) -> None:
        """Create a directory, durably."""
        self._directories.add(path)

    def list_directory(self, path: Path) -> list[str]:
        """Return the sorted names in a directory."""
        return sorted(name.name for name in self._names if name.parent == path)

    def create(self, path: Path, size_bytes: int) -> int:
        """Create a zero-filled file and return its descriptor."""
        self._call("create", path)
        if path in self._names:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
        self._take_space(size_bytes)
        inode = _Inode()
        if size_bytes:
            inode.resize(size_bytes)
        self._change(_NameChange(path, inode))
        return self._new_descriptor(path, inode)

    def open(self, path: Path) -> int:
        """Open a file and return its descriptor."""
        self._check_power()
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return self._new_descriptor(path, self._names[path])

    def close(self, file: int) -> None:
        """Close a file."""
        if file not in self._open:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        del self._open[file]

    def size(self, file: int) -> int:
        """Return a file's length."""
        return len(self._inode(file).data)

    def allocate(self, file: int, size_bytes: int) -> None:
        """Extend a file with zeros."""
        self._call("allocate", self._path(file))
        inode = self._inode(file)
        if size_bytes > len(inode.data):
            self._take_space(size_bytes - len(inode.data))
            inode.resize(size_bytes)

    def write(self, file: int, position: int, buffers: Sequence[Buffer]) -> None:
        """Write at `position`, extending the file if necessary."""
        path, inode = self._opened(file)
        self._call("write", path)
        data = b"".join(buffers)
        if position + len(data) > len(inode.data):
            self._take_space(position + len(data) - len(inode.data))
            inode.resize(position + len(data))
        inode.data[position : position + len(data)] = data
        inode.pending.append((position, data, 0))

    def read(self, file: int, position: int, size_bytes: int) -> bytes:
        """Read up to `size_bytes` at `position`."""
        return bytes(self._inode(file).data[position : position + size_bytes])

    def read_uncached(self, path: Path, position: int, size_bytes: int) -> bytes:
        """Read up to `size_bytes` at `position` of a file that is not open."""
        file = self.open(path)
        try:
            return self.read(file, position, size_bytes)
        finally:
            self.close(file)

    def sync(self, file: int) -> None:
        """Make a file's content and length durable."""
        path, inode = self._opened(file)
        try:
            self._call("sync", path)
        except OSError:
            inode.lose()
            raise
        if not self.ignores_sync:
            inode.sync()

    def truncate(self, file: int, size_bytes: int) -> None:
        """Truncate or extend a file."""
        self._call("truncate", self._path(file))
        inode = self._inode(file)
        if size_bytes != len(inode.data):
            inode.resize(size_bytes)

    def map(self, file: int, size_bytes: int) -> Mapping:
        """Return a view of the file's current buffer; resizing the file detaches the view."""
        inode = self._inode(file)
        if not 0 < size_bytes <= len(inode.data):
            raise ValueError(f"cannot map {size_bytes} of {len(inode.data)} bytes")
        return _SimulatedMapping(inode.data, size_bytes)

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file."""
        self._call("rename", target)
        if source not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(source))
        self._change(_NameChange(target, self._names[source], source))

    def remove(self, path: Path) -> None:
        """Remove a file."""
        self._call("remove", path)
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        self._change(_NameChange(path, None))

    def sync_directory(self, path: Path) -> None:
        """Make a directory's entries durable."""
        self._call("sync_directory", path)
        if self.ignores_sync:
            return
        for change in self._changes:
            if change.path.parent == path:
                _apply(self._durable_names, change)
        self._changes = [change for change in self._changes if change.path.parent != path]

    def free_bytes(self, path: Path) -> int:
        """Return the free space."""
        self._check_power()
        return self.capacity_bytes - self.used_bytes()

    def paths(self) -> list[Path]:
        """Return the sorted paths of all files."""
        return sorted(self._names)

    def used_bytes(self) -> int:
        """Return the size of all files."""
        return sum(len(inode.data) for inode in self._names.values())

    def lock(self, path: Path) -> FileLock:
        """Acquire a lock that does not survive a simulated crash."""
        self._check_power()
        if path in self._locks:
            raise DataDirectoryLockedError(f"data directory {path.parent} is in use")
        self._locks.add(path)
        return _SimulatedLock(self._locks, path)

    # --- private --------------------------------------------------------------------------------

    def _check_power(self) -> None:
        if self._is_off:
            raise PowerLossError

    def _call(self, operation: str, path: Path) -> None:
        self._check_power()
        self.calls += 1
        if self.on_call is not None:
            self.on_call(operation, path)

    def _take_space(self, size_bytes: int) -> None:
        if self.free_bytes(Path()) < size_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _new_descriptor(self, path: Path, inode: _Inode) -> int:
        file, self._next_file = self._next_file, self._next_file + 1
        self._open[file] = (path, inode)
        return file

    def _inode(self, file: int) -> _Inode:
        return self._opened(file)[1]

    def _path(self, file: int) -> Path:
        return self._opened(file)[0]

    def _opened(self, file: int) -> tuple[Path, _Inode]:
        if self._is_off:
            raise PowerLossError
        try:
            return self._open[file]
        except KeyError:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF)) from None

    def _change(self, change: _NameChange) -> None:
        _apply(self._names, change)
        self._changes.append(change)


class _SimulatedMapping:
    def __init__(self, data: bytearray, size_bytes: int) -> None:
        self.view = memoryview(data)[:size_bytes].toreadonly()

    def release_pages(self) -> None:
        pass

    def close(self) -> None:
        self.view.release()


class _SimulatedLock:
    def __init__(self, locks: set[Path], path: Path) -> None:
        self._locks = locks
        self._path = path

    def release(self) -> None:
        self._locks.discard(self._path)


def _apply(names: dict[Path, _Inode], change: _NameChange) -> None:
    if change.source is not None:
        names.pop(change.source, None)
    if change.inode is None:
        names.pop(change.path, None)
    else:
        names[change.path] = change.inode


def _surviving(inode: _Inode, random: Random, survival: float) -> bytes:
    data = bytearray(inode.durable)
    sizes_survive = True
    for position, written, size_bytes in inode.pending:
        if position < 0:
            # Size changes are metadata, which file systems persist in order.
            sizes_survive = sizes_survive and random.random() < survival
            if sizes_survive:
                data = data[:size_bytes].ljust(size_bytes, b"\0")
            continue
        start = position
        while start < position + len(written):
            stop = min((start // SECTOR_BYTES + 1) * SECTOR_BYTES, position + len(written))
            if random.random() < survival and stop <= len(data):
                data[start:stop] = written[start - position : stop - position]
            start = stop
    return bytes(data)
