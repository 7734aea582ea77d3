"""The page checksums of LMDB files on disk (see `page_checksums`).

The live data file has them in a second file, which follows each commit. Like the data file, it is
synced only at a clean shutdown. An immutable file has them after its last page, where LMDB does not
look.

    data.sums   "DLPC", version u32, transaction id u64, a checksum u32 for each page
    trailer     a checksum u32 for each page, page size u32, "DLPC"

A damaged checksum counts as a damaged page. Integers have the machine's byte order, as in LMDB.
"""

from __future__ import annotations

import logging
import mmap
import os
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Final

from dledger.checksum import crc32
from store.durable_io import NO_SPACE_ERRNOS, SHORTAGE_ERRNOS, open_file, sync_directory, sync_file
from store.state.lmdb_pages import META_BYTES, META_PAGES, decode_meta
from store.state.page_checksums import (
    UNUSED,
    DamagedPageError,
    PageChecksums,
    UnusableStateError,
    read_meta,
    verify_range,
)

logger = logging.getLogger(__name__)

SUMS_FILE: Final = "data.sums"
_MAGIC: Final = b"DLPC"
_VERSION: Final = 1
_HEADER: Final = Struct("=4sIQ")
_FOOTER: Final = Struct("=I4s")
_SUM_BYTES: Final = 4
_SUMS_PER_BLOCK: Final = 1020  # with the header, the first block is one atomic write
_PAGES_PER_READ: Final = 256


def read_range(file: int, start: int, stop: int) -> bytes:
    """Read a part of a file. An unreadable part is returned as empty, and so fails its checksum."""
    try:
        return os.pread(file, stop - start, start)
    except OSError as error:
        if error.errno in SHORTAGE_ERRNOS:
            raise
        logger.error("cannot read a file of the state: position=%d reason=%s", start, error)
        return b""


def compute_checksums(path: Path) -> array[int]:
    """Return the page checksums of a data file that is not open. Blocks, on any thread."""
    file = open_file(path, os.O_RDONLY)
    try:
        return PageChecksums.compute(path, partial(read_range, file), os.fstat(file).st_size).sums
    finally:
        os.close(file)


class LiveChecksums:
    """The checksums of the live data file, and their file. Methods may raise `OSError`.

    Attributes:
        pages: The checksums at the last commit.
    """

    def __init__(self, path: Path, known: array[int] | None = None) -> None:
        """Load a data file's checksums. If none are stored or `known`, compute them.

        Raises:
            UnusableStateError: The data file does not match the stored checksums.
        """
        self._path = path
        self._sums_path = path.with_name(SUMS_FILE)
        self._sums_file: int | None = None
        # Mapped after the first commit, so an unreadable sector raises no SIGBUS at startup.
        self._map: mmap.mmap | None = None
        self._file = open_file(path, os.O_RDONLY)
        try:
            if known is not None:
                self.pages = PageChecksums(path, self._read, read_meta(path, self._read), known)
            elif self._sums_path.exists():
                self._load()
            else:
                self.pages = PageChecksums.compute(path, self._read, os.fstat(self._file).st_size)
            self.pages.verify_roots()
            if self._sums_file is None:
                self._create()
        except BaseException:
            self.close()
            raise

    def _load(self) -> None:
        self._sums_file = open_file(self._sums_path, os.O_RDWR)
        data = read_range(self._sums_file, 0, os.fstat(self._sums_file).st_size)
        if len(data) < _HEADER.size or len(data) % _SUM_BYTES:
            raise UnusableStateError(f"{self._sums_path} is truncated")
        magic, version, transaction_id = _HEADER.unpack_from(data)
        start = transaction_id % len(META_PAGES) * read_meta(self._path, self._read).page_bytes
        meta = decode_meta(self._read(start, start + META_BYTES))
        if (
            (magic, version) != (_MAGIC, _VERSION)
            or not meta
            or meta.transaction_id != transaction_id
        ):
            raise UnusableStateError(f"{self._sums_path} does not match {self._path}")
        self.pages = PageChecksums(self._path, self._read, meta, array("I", data[_HEADER.size :]))
        self.pages.page(transaction_id % len(META_PAGES))
        self.committed()  # the process may have been killed right after a commit

    def committed(self) -> None:
        """Follow the data file if it has one more commit.

        Raises:
            DamagedPageError: The commit has copied a damaged page.

        Durability: in the page cache on return.
        """
        known = self.pages.meta
        number = (known.transaction_id + 1) % len(META_PAGES)
        start = number * known.page_bytes
        meta = decode_meta(self._read(start, start + META_BYTES))
        if meta is None or meta.transaction_id != known.transaction_id + 1:
            self.pages.page(number)
            return
        if self._map is None or meta.page_count * meta.page_bytes > len(self._map):
            self._remap()
        self._store(self.pages.advance(meta, [number]))

    def verify(self, first: int, size_bytes: int) -> int:
        """Verify the pages from `first` on. Return the next page, or 0 after the last one."""
        pages = self.pages
        stop = first + max(1, size_bytes // pages.meta.page_bytes)
        self._verify(pages.sums, first, stop, lambda: None)
        return stop if stop < len(pages.sums) else 0

    def verifier(self, between: Callable[[], None]) -> Callable[[], None]:
        """Return a function that verifies the whole of the last commit, on any thread.

        A read transaction must keep the commit's pages from being reused.

        Args:
            between: Called before each read. It may raise to end the verification.
        """
        sums = self.pages.sums[:]
        for number in META_PAGES:
            sums[number] = UNUSED  # later commits overwrite them
        return partial(self._verify, sums, 0, len(sums), between)

    def _verify(self, sums: array[int], first: int, stop: int, between: Callable[[], None]) -> None:
        # Not through the map, where an unreadable sector would raise SIGBUS.
        read, page_bytes = partial(read_range, self._file), self.pages.meta.page_bytes
        try:
            for start in range(first, min(stop, len(sums)), _PAGES_PER_READ):
                between()
                some = sums[start : min(start + _PAGES_PER_READ, stop)]
                if any(some):
                    verify_range(self._path, read, page_bytes, start, some)
        except DamagedPageError as error:
            raise self.pages.damaged(error) from None

    def sync(self) -> None:
        """Make the stored checksums durable."""
        if self._sums_file is None:
            self._create()
        if self._sums_file is not None:
            sync_file(self._sums_file)
        sync_directory(self._path.parent)

    def close(self) -> None:
        """Close the files."""
        if self._map is not None:
            self._map.close()
        if self._sums_file is not None:
            os.close(self._sums_file)
        os.close(self._file)

    def _read(self, start: int, stop: int) -> bytes:
        return read_range(self._file, start, stop) if self._map is None else self._map[start:stop]

    def _remap(self) -> None:
        """Map the whole data file, which saves a system call for each page."""
        if self._map is not None:
            self._map.close()
            self._map = None
        with suppress(OSError):  # without descriptors or address space, reads are only slower
            self._map = mmap.mmap(self._file, 0, access=mmap.ACCESS_READ)
            self._map.madvise(mmap.MADV_RANDOM)

    def _create(self) -> None:
        with self._if_space():
            self._sums_file = open_file(self._sums_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        self._store(range(0, len(self.pages.sums), _SUMS_PER_BLOCK))

    def _store(self, changed: Iterable[int]) -> None:
        """Write the blocks with the checksums of some pages, and the header last."""
        if self._sums_file is None:
            return
        sums = self.pages.sums
        with self._if_space():
            for block in sorted({number // _SUMS_PER_BLOCK for number in changed}, reverse=True):
                first = block * _SUMS_PER_BLOCK
                data = sums[first : first + _SUMS_PER_BLOCK].tobytes()
                position = _HEADER.size + first * _SUM_BYTES
                if not block:
                    header = _HEADER.pack(_MAGIC, _VERSION, self.pages.meta.transaction_id)
                    data, position = header + data, 0
                while data:
                    count = os.pwrite(self._sums_file, data, position)
                    data, position = data[count:], position + count

    @contextmanager
    def _if_space(self) -> Iterator[None]:
        """On a full disk, keep the checksums only in memory until `sync`."""
        try:
            yield
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS | SHORTAGE_ERRNOS:
                raise
            logger.warning("cannot store the checksums of the state: reason=%s", error)
            if self._sums_file is not None:
                os.close(self._sums_file)
                self._sums_file = None
            self._sums_path.unlink(missing_ok=True)


def append_trailer(path: Path) -> None:
    """Append the checksums to a finished file that has no databases.

    Durability: the content is synced on return.
    """
    with open(open_file(path, os.O_RDWR), "rb+") as file:
        page_bytes = read_meta(path, partial(read_range, file.fileno())).page_bytes
        sums = array("I", (crc32(page) or 1 for page in iter(lambda: file.read(page_bytes), b"")))
        file.write(sums.tobytes() + _FOOTER.pack(page_bytes, _MAGIC))
        file.flush()
        sync_file(file.fileno())


class ImmutableChecksums:
    """The checksums that `append_trailer` has added to a file.

    Attributes:
        pages: The checksums.
        read: Reads a part of the file without verifying it.
    """

    def __init__(self, path: Path) -> None:
        """Open the file.

        Raises:
            UnusableStateError: The file is missing, has no checksums, or has damaged meta pages.
        """
        try:
            self._file = open_file(path, os.O_RDONLY)
        except FileNotFoundError as error:
            raise UnusableStateError(f"{path} is missing") from error
        self.read = partial(read_range, self._file)
        try:
            meta, size_bytes = read_meta(path, self.read), os.fstat(self._file).st_size
            start = meta.page_count * meta.page_bytes
            is_complete = size_bytes == start + meta.page_count * _SUM_BYTES + _FOOTER.size
            data = self.read(start, size_bytes) if is_complete else b""
            if not data.endswith(_FOOTER.pack(meta.page_bytes, _MAGIC)):
                raise UnusableStateError(f"{path} has no page checksums")
            self.pages = PageChecksums(path, self.read, meta, array("I", data[: -_FOOTER.size]))
            self.pages.verify_roots()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


def verify_immutable(path: Path, first: int, size_bytes: int) -> int:
    """Verify the pages from `first` on of a file with a trailer. Blocks, on any thread.

    Returns:
        The next page, or 0 after the last one.

    Raises:
        UnusableStateError: The file is damaged.
    """
    with closing(ImmutableChecksums(path)) as file:
        checksums = file.pages
        page_bytes, sums = checksums.meta.page_bytes, checksums.sums
        stop = first + max(1, size_bytes // page_bytes)
        verify_range(path, file.read, page_bytes, first, sums[first:stop])
    return stop if stop < len(sums) else 0
