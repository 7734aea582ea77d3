"""A CRC-32 for each page of an LMDB file, which LMDB itself does not have.

The checksums are kept outside the pages, so the file's format is unchanged. They cover keys, values
and LMDB's own structure. Before LMDB looks up a key, the pages on the path to it are verified, so
LMDB never parses a damaged page, and a row cannot go missing unnoticed.

After a commit, comparing the old and the new trees yields the pages that it replaced and those that
it wrote. The replaced pages are verified first, so damage is never copied under a fresh checksum.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from dledger.checksum import crc32
from dledger.codes import ResponseCode
from dledger.errors import DiskFailureError, StoreError
from store.state import lmdb_pages
from store.state.lmdb_pages import EMPTY_RECORD, META_BYTES, META_PAGES, Meta, Tree, decode_tree

Read = Callable[[int, int], bytes]  # start, stop -> the file's bytes, or fewer at its end
UNUSED: Final = 0  # in place of the checksum of a free page
_LAST_KEY: Final = b"\xff" * 512  # above every key
_FREE_PAGES_CHECKED: Final = 8  # overflow pages; `advance` verifies any more that a commit used
_NO_TREE: Final = Tree()


class UnusableStateError(StoreError):
    """The files are not a valid dledger LMDB environment and must be rebuilt."""


class DamagedPageError(UnusableStateError, DiskFailureError):
    """A page of an LMDB file differs from what was written. Its content was not used."""

    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self, path: Path, number: int) -> None:
        super().__init__(f"page {number} of {path} is damaged, so the file must be rebuilt")


class Leaf(NamedTuple):
    """A verified leaf, which covers the keys [low, high). None is no upper bound."""

    page: bytes
    low: bytes
    high: bytes | None


def read_meta(path: Path, read: Read) -> Meta:
    """Return the newer of a file's meta pages, without verifying it."""
    first = lmdb_pages.decode_meta(read(0, META_BYTES))
    second = first and lmdb_pages.decode_meta(read(first.page_bytes, first.page_bytes + META_BYTES))
    if first is None or second is None:
        raise UnusableStateError(f"{path} is not an LMDB file")
    return max(first, second)


def verify_range(path: Path, read: Read, page_bytes: int, first: int, sums: array[int]) -> None:
    """Verify consecutive pages with one read. `sums` starts with the checksum of page `first`."""
    data = memoryview(read(first * page_bytes, (first + len(sums)) * page_bytes))
    for at, expected in enumerate(sums):
        if expected and (crc32(data[at * page_bytes : (at + 1) * page_bytes]) or 1) != expected:
            raise DamagedPageError(path, first + at)


class PageChecksums:
    """The checksums of an LMDB file at one commit. Every method may raise `DamagedPageError`.

    Attributes:
        sums: The checksum of each page, by page number.
        meta: The commit.
        damage: The first damage that was found.
    """

    def __init__(self, path: Path, read: Read, meta: Meta, sums: array[int]) -> None:
        """Use the known checksums of a commit."""
        self.sums = sums
        self.meta = meta
        self.damage: DamagedPageError | None = None
        self._path = path
        self._read = read
        self._page_bytes = meta.page_bytes
        self._trees: dict[bytes, bytes] | None = None
        self._roots: tuple[int, ...] = ()
        # The last lookup in each database: the pages on its path, and the bounds of its leaf.
        self._paths: dict[bytes | None, tuple[list[int], bytes, bytes | None]] = {}

    @classmethod
    def compute(cls, path: Path, read: Read, size_bytes: int) -> PageChecksums:
        """Compute the checksums of a file as it is. Cost: reads every page that is in use."""
        meta = read_meta(path, read)
        if meta.page_count * meta.page_bytes > size_bytes:
            raise UnusableStateError(f"{path} is truncated to {size_bytes} bytes")
        empty = meta._replace(free_list=_NO_TREE, main=_NO_TREE)
        checksums = cls(path, read, empty, array("I"))
        checksums.advance(meta, META_PAGES)
        return checksums

    # --- verifying --------------------------------------------------------------------------

    def page(self, number: int) -> bytes:
        """Return a verified page."""
        start = number * self._page_bytes
        page = self._read(start, start + self._page_bytes)
        if number >= len(self.sums) or (crc32(page) or 1) != self.sums[number]:
            raise self.damaged(DamagedPageError(self._path, number))
        return page

    def damaged(self, error: DamagedPageError) -> DamagedPageError:
        """Record damage, after which `verify_roots` always fails. Return the error."""
        self.damage = self.damage or error
        return error

    def verify_roots(self) -> None:
        """Verify the pages that every transaction reads: the meta pages and the main database."""
        if self.damage is not None:
            raise self.damage.with_traceback(None)
        for number in self._roots or META_PAGES:
            self.page(number)

    def verify_free_list(self) -> None:
        """Verify both ends of the list of free pages, which a write transaction changes."""
        tree = self.meta.free_list
        if tree.height:
            first = self._descend(tree, b"")[0]
            if first.high is not None:
                self._descend(tree, _LAST_KEY)
            if tree.has_overflow:
                for number in lmdb_pages.overflow_pages(first.page)[:_FREE_PAGES_CHECKED]:
                    self.page(number)

    def leaf(self, database: bytes | None, key: bytes) -> Leaf | None:
        """Verify the path to a key. Return its leaf, or None if the database is empty.

        The database None is the main database, in which a file without databases has its rows.
        """
        last = self._paths.get(database)
        if last is not None:
            numbers, low, high = last
            if low <= key and (high is None or key < high):
                for number in numbers:
                    page = self.page(number)
                return Leaf(page, low, high)
        tree = (
            self.meta.main
            if database is None
            else decode_tree(self._main_rows().get(database, EMPTY_RECORD))
        )
        if not tree.height:
            return None
        leaf, numbers = self._descend(tree, key)
        self._paths[database] = numbers, leaf.low, leaf.high
        return leaf

    def verify_neighbors(self, database: bytes | None, leaf: Leaf) -> None:
        """Verify the leaves beside a leaf, with which a deletion may merge it."""
        if leaf.low:
            last = leaf.low[-1]
            self.leaf(database, leaf.low[:-1] + (bytes([last - 1]) + _LAST_KEY if last else b""))
        if leaf.high is not None:
            self.leaf(database, leaf.high)

    def verify_from(self, database: bytes | None, key: bytes) -> bytes:
        """Verify the path to a key and to the next row. Return the last key that is verified."""
        leaf = self.leaf(database, key)
        if leaf is not None and leaf.high is not None and key >= lmdb_pages.last_key(leaf.page):
            leaf = self.leaf(database, leaf.high)
        return _LAST_KEY if leaf is None or leaf.high is None else lmdb_pages.last_key(leaf.page)

    def verify_value(self, database: bytes | None, key: bytes, value: bytes) -> None:
        """Verify a row's overflow pages, if it is large enough to have any."""
        if 4 * (len(key) + len(value)) > self._page_bytes and (leaf := self.leaf(database, key)):
            for number in lmdb_pages.overflow_pages(leaf.page, key):
                self.page(number)

    def _descend(self, tree: Tree, key: bytes) -> tuple[Leaf, list[int]]:
        numbers, low, high = [tree.root], b"", None
        page = self.page(tree.root)
        for _ in range(tree.height - 1):
            number, child_low, child_high = lmdb_pages.child_for(page, key)
            low, high = child_low or low, child_high or high
            numbers.append(number)
            page = self.page(number)
        return Leaf(page, low, high), numbers

    def _main_rows(self) -> dict[bytes, bytes]:
        """Return the record of the tree of each database."""
        if self._trees is None:
            tree = self.meta.main
            numbers = [tree.root] if tree.height else []
            roots = [*META_PAGES, *numbers]
            for _ in range(tree.height - 1):
                numbers = [each for at in numbers for each in lmdb_pages.children(self.page(at))]
                roots += numbers
            trees: dict[bytes, bytes] = {}
            for number in numbers:
                trees.update(lmdb_pages.databases(self.page(number)))
            self._trees, self._roots = trees, tuple(roots)
        return self._trees

    # --- following commits ------------------------------------------------------------------

    def advance(self, meta: Meta, meta_pages: Iterable[int]) -> list[int]:
        """Move on to the next commit, before another one reuses the pages that it replaced.

        Args:
            meta: The commit.
            meta_pages: The meta pages that were written since the known commit.

        Returns:
            The pages whose checksums changed.
        """
        changed: list[int] = []
        old, old_trees = self.meta, self._main_rows()
        self.sums.frombytes(bytes(self.sums.itemsize * max(0, meta.page_count - len(self.sums))))
        try:
            self._compare(old.free_list, meta.free_list, changed)
            self._compare(old.main, meta.main, changed)
            self.meta, self._trees = meta, None
            self._paths.clear()
            for name, record in self._main_rows().items() - old_trees.items():
                old_tree = decode_tree(old_trees.get(name, EMPTY_RECORD))
                self._compare(old_tree, decode_tree(record), changed)
            for number in meta_pages:
                self._record(number)
                changed.append(number)
        except (struct.error, IndexError, TypeError, OverflowError) as error:
            raise self.damaged(DamagedPageError(self._path, meta.main.root)) from error
        return changed

    def _compare(self, old: Tree, new: Tree, changed: list[int]) -> None:
        """Verify and forget the pages that only `old` has, and record those that only `new` has."""
        if old.height == new.height == 1 and not (old.has_overflow or new.has_overflow):
            if old.root != new.root:  # the usual case, which needs no sets
                self._forget(old.root)
                self._record(new.root)
                changed += (old.root, new.root)
            return
        olds: set[int] = set()
        news: set[int] = set()
        lowest = 0 if old.has_overflow or new.has_overflow else 1
        # A page keeps its height above the leaves, and a page in both trees has the same subtree.
        for height in range(max(old.height, new.height), lowest - 1, -1):
            if height == old.height > 0:
                olds.add(old.root)
            if height == new.height > 0:
                news.add(new.root)
            replaced, written = olds - news, news - olds
            olds, news = set(), set()
            below = lmdb_pages.children if height > 1 else lmdb_pages.overflow_pages
            for number in replaced:
                page = self._forget(number)
                if height > lowest:
                    olds.update(below(page))
            for number in written:
                page = self._record(number)
                if height > lowest:
                    news.update(below(page))
            changed += replaced
            changed += written

    def _forget(self, number: int) -> bytes:
        page = self.page(number)
        self.sums[number] = UNUSED
        return page

    def _record(self, number: int) -> bytes:
        page = self._read(number * self._page_bytes, (number + 1) * self._page_bytes)
        self.sums[number] = crc32(page) or 1
        return page
