"""The layout of an LMDB file (data version 1), as far as `page_checksums` needs it. No I/O.

Pages 0 and 1 are the meta pages, which commits overwrite in turns. Each names the roots of two B+
trees: the list of free pages, and the main database, whose rows name the root of each database. A
commit changes no other page that is in use. It writes new copies of the changed leaves and of their
ancestors. A large value is stored outside its leaf, in consecutive overflow pages.

    page   number, flags, end of the node offsets, start of the nodes; node offsets u16; nodes
    node   value size (in a branch: child page) u32, flags u16, key size u16, key, value

Integers have the machine's byte order and word size.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final, NamedTuple

META_PAGES: Final = (0, 1)
_MAGIC: Final = 0xBEEFC0DE
_DATA_VERSION: Final = 1
_PAGE: Final = Struct("@NHHHH")
_TREE: Final = Struct("@IHHNNNNN")
_META: Final = Struct(f"@{_PAGE.size}xIIPN{_TREE.size}s{_TREE.size}sNN")
_NODE: Final = Struct("@IHH")
_PAGE_NUMBER: Final = Struct("@N")
_CHILD_BYTES: Final = 4  # the node's flags extend it only in files of 16 TiB
_HAS_OVERFLOW: Final = 0x01
_PAGE_SIZES: Final = frozenset(1 << power for power in range(9, 17))
META_BYTES: Final = _META.size
EMPTY_RECORD: Final = bytes(_TREE.size)


class Tree(NamedTuple):
    """A B+ tree. An empty tree has the height 0, and a single leaf the height 1."""

    root: int = 0
    height: int = 0
    has_overflow: bool = False


class Meta(NamedTuple):
    """The content of a meta page."""

    transaction_id: int
    page_bytes: int
    page_count: int
    free_list: Tree
    main: Tree


def decode_meta(page: bytes) -> Meta | None:
    """Decode the start of a meta page, or return None if it is none."""
    if len(page) < META_BYTES:
        return None
    magic, version, _, _, free_list, main, last_page, transaction_id = _META.unpack_from(page)
    page_bytes = _TREE.unpack(free_list)[0]
    if (magic, version) != (_MAGIC, _DATA_VERSION) or page_bytes not in _PAGE_SIZES:
        return None
    return Meta(
        transaction_id, page_bytes, last_page + 1, decode_tree(free_list), decode_tree(main)
    )


def decode_tree(record: bytes) -> Tree:
    """Decode the record of a tree."""
    _, _, height, _, _, overflow_count, _, root = _TREE.unpack(record)
    return Tree(root, height, overflow_count > 0)


def databases(leaf: bytes) -> dict[bytes, bytes]:
    """Return the name and the tree's record of each database in a leaf of the main database."""
    unpack, header_bytes, record_bytes = _NODE.unpack_from, _NODE.size, _TREE.size
    records = {}
    for at in _nodes(leaf):
        end = at + header_bytes + unpack(leaf, at)[2]
        records[leaf[at + header_bytes : end]] = leaf[end : end + record_bytes]
    return records


def children(branch: bytes) -> tuple[int, ...]:
    """Return the pages that a branch refers to, in any order."""
    return _children_layout(_nodes(branch).tobytes()).unpack_from(branch)


@lru_cache(maxsize=256)
def _children_layout(nodes: bytes) -> Struct:
    """Return the layout of a branch's page numbers, which its copies share until it splits."""
    starts = sorted(memoryview(nodes).cast("H"))
    ends = [0, *(at + _CHILD_BYTES for at in starts)]
    return Struct("=" + "".join([f"{at - end}xI" for end, at in zip(ends, starts, strict=False)]))


def child_for(branch: bytes, key: bytes) -> tuple[int, bytes | None, bytes | None]:
    """Return the child that covers a key, and its bounds [low, high) if the branch has them."""
    nodes = _nodes(branch)
    position = _first_above(branch, nodes, key, 1)  # the first child has no key
    number = _NODE.unpack_from(branch, nodes[position - 1])[0]
    low = _key(branch, nodes[position - 1]) if position > 1 else None
    high = _key(branch, nodes[position]) if position < len(nodes) else None
    return number, low, high


def last_key(leaf: bytes) -> bytes:
    """Return the highest key in a leaf."""
    return _key(leaf, _nodes(leaf)[-1])


def overflow_pages(leaf: bytes, key: bytes | None = None) -> list[int]:
    """Return the overflow pages of a leaf's rows, or only those of the row at or before a key."""
    nodes = _nodes(leaf)
    if key is not None:
        position = _first_above(leaf, nodes, key, 0)
        nodes = nodes[max(position - 1, 0) : position]
    pages: list[int] = []
    for at in nodes:
        value_bytes, flags, key_bytes = _NODE.unpack_from(leaf, at)
        if flags & _HAS_OVERFLOW:
            (first,) = _PAGE_NUMBER.unpack_from(leaf, at + _NODE.size + key_bytes)
            pages += range(first, first + (_PAGE.size + value_bytes - 1) // len(leaf) + 1)
    return pages


def _nodes(page: bytes) -> memoryview:
    return memoryview(page)[_PAGE.size : _PAGE.unpack_from(page)[3]].cast("H")


def _key(page: bytes, at: int) -> bytes:
    start = at + _NODE.size
    return page[start : start + _NODE.unpack_from(page, at)[2]]


def _first_above(page: bytes, nodes: memoryview, key: bytes, low: int) -> int:
    """Return the position of the first node from `low` on whose key is above `key`."""
    high, unpack, header_bytes = len(nodes), _NODE.unpack_from, _NODE.size
    while low < high:
        middle = (low + high) >> 1
        at = nodes[middle]
        if key < page[at + header_bytes : at + header_bytes + unpack(page, at)[2]]:
            high = middle
        else:
            low = middle + 1
    return low
