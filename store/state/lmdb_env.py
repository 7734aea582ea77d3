"""One LMDB environment: the only module that knows the lmdb package.

What it adds: room is made before a write transaction begins, both in the memory map (which grows
on demand) and in the file (which is extended with its space allocated), so that a full disk shows
itself as DiskFullError before anything was written. LMDB alone reports a full disk either as
ENOSPC or, when part of a vector of pages still went in, as a plain I/O error; with the file
extended beforehand neither happens, and where the estimate was too low the failed transaction is
gone without a trace and the error is told apart by trying to extend again.

Durability: a commit is *written*. It survives the death of the process, not of the machine; see
`clean_mark` for what follows from that. `sync` makes all commits durable.

Concurrency: one thread, but for `copy_to`, which may run on another one. Read transactions must be
short: a long one keeps freed pages from being used again.

Keeps small what a mapped file takes of this process's memory.

Every page of a mapping that was looked at counts as memory of the process until the mapping goes,
although the system may take it back at any time. LMDB maps its file once and for all, so a process
would come to look as large as its state. Here the pages are given back after every so many bytes:
the page cache keeps them, and the next access finds them there.

A copy of the state that another thread writes, and that gives way when writing needs it to.

While LMDB copies its file it reads it as it was at the beginning. So no page that becomes free
meanwhile is used again: the file grows with every transaction, by some 80 KiB for a few scattered
changes. Nor can the map grow, for it would be mapped anew under the other thread's feet. A copy
therefore gets room beforehand, and when that is used up it ends, so that applying need not wait.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, TypeAlias

import lmdb

from dledger.errors import (
    ConfigError,
    DiskFailureError,
    DiskFullError,
    InvariantError,
    StoreClosedError,
    StoreError,
    invariant,
)
from store.durable_io import NO_SPACE_ERRNOS, SHORTAGE_ERRNOS, allocate, open_file

RELEASE_AFTER_BYTES: Final = 64 << 20
# A look costs about 10 µs, and between two an ordinary use maps far less than a megabyte.
_USES_PER_LOOK: Final = 32
_STATM: Final = "/proc/self/statm"
_MAPS: Final = "/proc/self/maps"
# Address range of a mapping of a file that is shared and read-only, and its path.
_READ_ONLY: Final = re.compile(r"([0-9a-f]+)-([0-9a-f]+) r--s \S+ \S+ [1-9][0-9]* +(/.*)")


class MappedPages:
    """The pages of a file that somebody else has mapped, shared and read-only.

    Without Linux's `/proc` nothing is ever given back.

    Concurrency: the thread that may map the file anew, and no other.
    """

    __slots__ = ("_path", "_release_after_bytes", "_release_at", "_uses")

    def __init__(self, path: Path, release_after_bytes: int = RELEASE_AFTER_BYTES) -> None:
        """Begins to watch.

        Args:
            path: The file.
            release_after_bytes: Pages are given back when the process has mapped so many bytes
                more, of whatever files, than it had after the last time.
        """
        self._path = os.path.realpath(path)
        self._release_after_bytes = release_after_bytes
        self._release_at = (resident_file_bytes() or 0) + release_after_bytes
        self._uses = 0

    def used(self) -> None:
        """Takes note that the file is about to be read; looks how much is mapped now and then."""
        self._uses += 1
        if self._uses >= _USES_PER_LOOK:
            self._uses = 0
            self.look()

    def look(self) -> None:
        """Gives the pages back if there are too many."""
        resident = resident_file_bytes()
        if resident is not None and resident > self._release_at:
            self._release()
            self._release_at = (resident_file_bytes() or 0) + self._release_after_bytes

    def _release(self) -> None:
        # Looked up each time. An address kept from before may be somebody else's by now, whose
        # memory would be lost; of a read-only shared mapping of a file nothing ever is.
        try:
            with open(_MAPS, encoding="utf-8", errors="surrogateescape") as lines:
                found = [_READ_ONLY.match(line) for line in lines]
        except OSError:
            return  # too many open files, for one: later, then
        for mapping in found:
            if mapping is not None and mapping[3] == self._path:
                start, stop = int(mapping[1], 16), int(mapping[2], 16)
                # No more than a hint: where it is refused the pages stay, as they did before.
                _madvise(start, stop - start)


def resident_file_bytes() -> int | None:
    """Returns how much of mapped files is in this process's memory, None if nobody says."""
    try:
        with open(_STATM, "rb", buffering=0) as file:
            return int(file.read().split()[2]) * mmap.PAGESIZE
    except OSError:
        return None


def _madvise(start: int, size_bytes: int) -> None:
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    madvise(start, size_bytes, mmap.MADV_DONTNEED)


# One buffer of LMDB's is written to the end before it notices.
_GIVE_WAY_S = 5.0


class CopyOvertakenError(DiskFullError):
    """So much was written meanwhile that the copy had to give way. The next one gets more room."""


class StateCopy:
    """One copy, from before it begins until its owner is done with it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._file: int | None = None
        self._is_given_up = False

    def write(self, path: Path, copy: Callable[[int], None]) -> None:
        """Has a copy written into a new file, on any thread.

        Args:
            path: The file.
            copy: Writes it all into a descriptor, from the beginning.

        Raises:
            CopyOvertakenError: It had to give way; the file is not whole.
            OSError: The file cannot be made.
        """
        file = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            # Past the page cache, which has better things to hold; where that is possible.
            with contextlib.suppress(OSError):
                flags = fcntl.fcntl(file, fcntl.F_GETFL)
                fcntl.fcntl(file, fcntl.F_SETFL, flags | getattr(os, "O_DIRECT", 0))
            with self._lock:
                self._check()
                self._file = file
            try:
                copy(file)
            except Exception:
                self._check()
                raise
        finally:
            with self._lock:
                self._file = None
                self._ended.set()
            os.close(file)

    def give_way(self) -> bool:
        """Ends the copy unless it is written already; returns whether nobody reads the state."""
        with self._lock:
            if self._ended.is_set():
                return True
            self._is_given_up = True
            if self._file is None:
                return True  # and it will not begin
            # There is no other way to stop LMDB: what it writes next fails.
            unwritable = open_file(Path(os.devnull), os.O_RDONLY)
            os.dup2(unwritable, self._file, inheritable=False)
            os.close(unwritable)
        return self._ended.wait(_GIVE_WAY_S)

    def _check(self) -> None:
        if self._is_given_up:
            raise CopyOvertakenError("too much was applied while the state was copied")


ReadTransaction: TypeAlias = "lmdb.Transaction[bytes]"
WriteTransaction: TypeAlias = "lmdb.Transaction[bytes]"
ReadCursor: TypeAlias = "lmdb.Cursor[bytes]"
Database: TypeAlias = "lmdb._Database"

DATA_FILE: Final = "data.mdb"
LOCK_FILE: Final = "lock.mdb"
MAP_BYTES_MIN: Final = 1 << 20
# Whether unused bytes of pages are zero. Only a simulation needs that, for its runs to be equal.
CLEARS_PAGES: Final = False

# The file is extended in steps of this size. Small, because every replica pays it when idle.
_EXTEND_BYTES: Final = 4 << 20
# Free pages, tree growth and the copies of touched pages that every transaction needs.
_ROOM_BYTES_MIN: Final = 1 << 20
# Room in the map before a copy begins; the next one gets twice as much if it was too little.
_COPY_ROOM_BYTES: Final = 4 << 30
# Of space, or of open files and memory: nothing was changed, and it may be there again later.
_SHORTAGE_CODES: Final = NO_SPACE_ERRNOS | SHORTAGE_ERRNOS


class UnusableStateError(StoreError):
    """The files are not an LMDB environment of ours. They must be discarded and rebuilt."""


@contextmanager
def store_errors(path: Path) -> Iterator[None]:
    """Turns operating system errors of the block into store errors that name the path."""
    try:
        yield
    except OSError as exc:
        if exc.errno in _SHORTAGE_CODES:
            raise DiskFullError(f"no space for {path}: {exc}") from exc
        raise DiskFailureError(f"{path}: {exc}") from exc


class LmdbEnvironment:
    """An open environment and its databases."""

    def __init__(
        self,
        path: Path,
        *,
        database_names: Sequence[str],
        map_bytes: int,
        map_bytes_max: int,
    ) -> None:
        """Opens or creates the environment.

        Args:
            path: Its directory, which must exist.
            database_names: Databases to open or create.
            map_bytes: Address space to begin with; the file is sparse and grows with its content.
            map_bytes_max: Where growing ends; beyond it writes are refused like on a full disk.

        Raises:
            UnusableStateError: The files are not an LMDB environment.
            DiskFullError: No room for an empty environment.
            DiskFailureError: The directory cannot be used.
        """
        if not MAP_BYTES_MIN <= map_bytes <= map_bytes_max:
            raise ConfigError(
                "map_bytes", map_bytes, f"must lie in [{MAP_BYTES_MIN}, {map_bytes_max}]"
            )
        self._path = path
        self._map_bytes_max = map_bytes_max
        self._map_bytes = map_bytes
        self._database_names = tuple(database_names)
        self._copy: StateCopy | None = None
        self._copy_room_bytes = _COPY_ROOM_BYTES
        self._begin()

    def _begin(self) -> None:
        """Opens the files that are there now."""
        path, database_names = self._path, self._database_names
        data_file = path / DATA_FILE
        existing_bytes = data_file.stat().st_size if data_file.exists() else 0
        # A file larger than the map of its first start: the map has to cover all of it.
        self._map_bytes = min(
            _rounded_up(max(self._map_bytes, existing_bytes)), self._map_bytes_max
        )
        try:
            self._env = _open_environment(path, self._map_bytes, len(database_names))
            self.databases: Mapping[str, Database] = {
                name: self._env.open_db(name.encode()) for name in database_names
            }
            # Readers of a process that was killed would keep their pages for ever.
            self._env.reader_check()
        except (lmdb.InvalidError, lmdb.VersionMismatchError, lmdb.CorruptedError) as exc:
            raise UnusableStateError(f"{path}: {exc}") from exc
        except lmdb.Error as exc:
            raise _translated(exc, path) from exc
        self._pages = MappedPages(data_file)
        self._page_bytes: int = self._env.stat()["psize"]
        self._allocated_bytes = data_file.stat().st_size
        self._open = True

    @property
    def map_bytes(self) -> int:
        """Size of the memory map now."""
        return self._map_bytes

    def replace_file(self, exchange: Callable[[], None]) -> None:
        """Closes the environment, lets the file be exchanged, and opens it again.

        Whoever holds this object goes on with the new content.

        Raises:
            UnusableStateError: The new file is not an LMDB environment. This one stays closed.
        """
        self._check_open()
        invariant(self._copy is None, "the state is exchanged while it is copied")
        self.close()
        exchange()
        self._begin()

    def read(self) -> ReadTransaction:
        """Returns a read transaction, to be used in a `with` and left soon."""
        self._check_open()
        self._pages.used()
        return self._env.begin()

    def write(self, operations: Callable[[WriteTransaction], None], *, bytes_estimate: int) -> None:
        """Runs the operations in one write transaction and commits it.

        Args:
            operations: Called with the transaction; called again from the start, in a fresh
                transaction, if the map had to grow. Its own exceptions abort the transaction.
            bytes_estimate: About how many bytes of pages the transaction will write.

        Raises:
            DiskFullError: Nothing was written; the same call may be made again later.
            DiskFailureError: The disk failed; the replica must stop.

        Durability: written on return.
        """
        self._check_open()
        self._pages.used()
        self._make_room(_ROOM_BYTES_MIN + bytes_estimate)
        while True:
            try:
                with self._env.begin(write=True) as transaction:
                    operations(transaction)
                return
            except lmdb.MapFullError:
                self._grow_map(self._map_bytes * 2)
            except lmdb.Error as exc:
                if getattr(exc, "code", 0) == errno.EIO:
                    # Half a vector of pages written looks like this. If the disk is full, this
                    # raises DiskFullError instead.
                    self._extend_file(self._allocated_bytes + _EXTEND_BYTES)
                raise _translated(exc, self._path) from exc

    def sync(self) -> None:
        """Makes every commit so far durable. Blocks until the disk has it.

        Raises:
            DiskFailureError: The sync failed.
        """
        self._check_open()
        try:
            self._env.sync(True)
        except lmdb.Error as exc:
            raise DiskFailureError(f"syncing {self._path}: {exc}") from exc

    def begin_copy(self) -> None:
        """Prepares `copy_to`; to be called on the owning thread, and `end_copy` after it.

        The map gets room first: it cannot grow while another thread reads it. When a write needs
        more all the same, the copy gives way; see `copying`.
        """
        self._check_open()
        room = min(self.used_bytes() + self._copy_room_bytes, self._map_bytes_max)
        if room > self._map_bytes:
            self._grow_map(room)
        self._copy = StateCopy()

    def end_copy(self) -> None:
        """Ends what `begin_copy` began."""
        self._copy = None
        self.release_pages()

    def copy_to(self, directory: Path) -> None:
        """Writes a consistent, compact copy into an existing directory. On any thread.

        Raises:
            CopyOvertakenError: It had to give way to what was written meanwhile.
            DiskFullError: No room.
            DiskFailureError: The disk failed.
        """
        environment, copy = self._env, self._copy
        if copy is None:
            raise InvariantError("a copy that was not prepared")
        try:
            with store_errors(directory):
                copy.write(directory / DATA_FILE, lambda file: environment.copyfd(file, True))
        except lmdb.Error as exc:
            raise _translated(exc, directory) from exc

    def release_pages(self) -> None:
        """Gives mapped pages back if there are many; for while a copy runs, which maps them all."""
        self._pages.look()

    def used_bytes(self) -> int:
        """Returns how far the file is used: bytes up to its last page in use."""
        self._check_open()
        return (self._env.info()["last_pgno"] + 1) * self._page_bytes

    def close(self) -> None:
        """Closes the environment without syncing. Idempotent."""
        if self._open:
            self._open = False
            self._env.close()

    def _check_open(self) -> None:
        if not self._open:
            raise StoreClosedError(f"the state in {self._path} is closed")

    def _make_room(self, room_bytes: int) -> None:
        end = self.used_bytes() + room_bytes
        if end > self._map_bytes:
            self._grow_map(end)
        if end > self._allocated_bytes:
            self._extend_file(end)

    def _grow_map(self, bytes_min: int) -> None:
        size = self._map_bytes
        while size < bytes_min and size < self._map_bytes_max:
            size = min(size * 2, self._map_bytes_max)
        if size < bytes_min:
            raise DiskFullError(
                f"{self._path} has reached its limit of {self._map_bytes_max} bytes; raise it"
            )
        if self._copy is not None:
            self._copy_room_bytes *= 2
            if not self._copy.give_way():
                raise DiskFullError(f"the map of {self._path} cannot grow while it is copied")
        try:
            self._env.set_mapsize(size)
        except lmdb.Error as exc:
            # It has unmapped the file by now, and there is no way back.
            self.close()
            raise DiskFailureError(
                f"cannot map {size} bytes of {self._path}: {exc}; the replica must stop. "
                "Is its address space limited (ulimit -v)?"
            ) from exc
        self._map_bytes = size

    def _extend_file(self, bytes_min: int) -> None:
        size = -(-bytes_min // _EXTEND_BYTES) * _EXTEND_BYTES
        # LMDB locks its lock file, not this one: closing this descriptor releases nothing.
        with store_errors(self._path):
            descriptor = open_file(self._path / DATA_FILE, os.O_RDWR)
            try:
                allocate(descriptor, size)
            finally:
                os.close(descriptor)
        self._allocated_bytes = size


def read_value(path: Path, database_name: str, key: bytes) -> bytes | None:
    """Returns one value of an environment that nobody has open.

    Raises:
        UnusableStateError: It is not an environment with that database.
    """
    try:
        environment = lmdb.open(str(path), readonly=True, lock=False, max_dbs=1)
        try:
            database = environment.open_db(database_name.encode(), create=False)
            with environment.begin(db=database) as transaction:
                return transaction.get(key)
        finally:
            environment.close()
    except lmdb.Error as exc:
        raise UnusableStateError(f"{path}: {exc}") from exc


def _open_environment(path: Path, map_bytes: int, database_count: int) -> lmdb.Environment:
    return lmdb.open(
        str(path),
        map_size=map_bytes,
        max_dbs=database_count,
        # The truth is the log; see the module's docstring.
        sync=False,
        metasync=False,
        # A full disk under a writable map would be a SIGBUS instead of an error.
        writemap=False,
        # Access is at a few hot pages, and read-ahead would fill memory with cold ones.
        readahead=False,
        meminit=CLEARS_PAGES,
        max_spare_txns=1,
        mode=0o700,  # of a folder; its files are for their owner, too
    )


def _rounded_up(size: int) -> int:
    return -(-size // MAP_BYTES_MIN) * MAP_BYTES_MIN


def _translated(exc: lmdb.Error, path: Path) -> StoreError:
    if isinstance(exc, lmdb.DiskError) or getattr(exc, "code", 0) in _SHORTAGE_CODES:
        return DiskFullError(f"no space for {path}: {exc}")
    return DiskFailureError(f"{path}: {exc}")
