"""A broker group's copy of the catalog, and its promise and ownership. No I/O.

The rows are opaque here. They are stored in one of two *slots*. The other, the *spare*, receives a
snapshot, so that the copy is whole at all times.

Rows in `catalog`. Requires `Level.GROUP_FILTERS`:

    "l"                              -> msgpack `Local`
    slot u8, "r", key                -> msgpack `Row`
    slot u8, "s", sequence u64, key  -> 1, for each row
    slot u8, "t", sequence u64, key  -> 1, for each tombstone
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

import msgspec
from msgspec.msgpack import encode

from dledger.catalog import NO_EPOCH, NO_VERSION, Epoch, Page, Row, Version
from store.state.feature_tables import CATALOG, RowChanges, RowReader

KEY_BYTES_MAX: Final = 500
PAGE_BYTES_MAX: Final = 256 << 10
_LOCAL: Final = b"l"
_ROWS, _BY_SEQUENCE, _TOMBSTONES = b"r", b"s", b"t"
_SCAN_ROWS: Final = 256

type Rows = RowReader | RowChanges


class Slot(msgspec.Struct, array_like=True):
    """The summary of a slot's rows.

    Attributes:
        number: 0 or 1.
        version: That of the copy. In the spare, that of the snapshot's latest page.
        since: In the spare, the version at which the snapshot began.
        dropped: The sequence number up to which tombstones were dropped.
        cursor: The greatest sequence number of the stored rows.
        size_bytes, tombstone_count: The totals of the rows.
    """

    number: int
    version: Version = NO_VERSION
    since: Version = NO_VERSION
    dropped: int = 0
    cursor: int = 0
    size_bytes: int = 0
    tombstone_count: int = 0


class Local(msgspec.Struct, array_like=True):
    """What only this broker group stores. See `Status` and `Facts` for the attributes."""

    catalog_id: Epoch = NO_EPOCH
    promise: Epoch = NO_EPOCH
    is_owner: bool = False
    copy: Slot = msgspec.field(default_factory=lambda: Slot(0))
    spare: Slot = msgspec.field(default_factory=lambda: Slot(1))
    joined_ms: int = 0


_decode_local = msgspec.msgpack.Decoder(Local).decode
_decode_row = msgspec.msgpack.Decoder(Row).decode


def read_local(rows: Rows) -> Local:
    """Return the stored state. A change to it takes effect with `put_local`."""
    raw = rows.get(CATALOG, _LOCAL)
    return Local() if raw is None else _decode_local(raw)


def read_row(rows: Rows, key: str) -> Row:
    """Return a row of the copy. A missing one has no value and `NO_VERSION`."""
    return _row(rows, read_local(rows).copy, key)


def read_rows(rows: Rows, prefix: str = "") -> list[Row]:
    """Return the copy's rows and tombstones whose keys have a prefix, in the order of the keys."""
    start = _prefix(read_local(rows).copy, _ROWS) + prefix.encode()
    return [_decode_row(raw) for _, raw in rows.scan(CATALOG, start)]


def key_pages(rows: Rows, prefix: str) -> Iterator[list[str]]:
    """Yield the keys that have a prefix, in pages that are read on demand from the current copy."""
    after = b""
    while True:
        start = _prefix(read_local(rows).copy, _ROWS)
        found = rows.scan(CATALOG, start + prefix.encode(), start=start + after, limit=_SCAN_ROWS)
        if not found:
            return
        after = found[-1][0][len(start) :] + b"\0"
        yield [key[len(start) :].decode() for key, _ in found]


def read_page(rows: Rows, since: Version, cursor: int | None) -> Page:
    """Return what a `FetchRequest` asks for, or else the first page of a new snapshot.

    A row that changes during a snapshot moves to its end, so the snapshot need not start again.
    """
    copy = read_local(rows).copy
    if Version(copy.version.epoch, copy.dropped) <= since <= copy.version:
        page = _page(rows, copy, since, cursor)
        if page.is_last or cursor is not None:  # a part of a delta would match no version
            return page
    return _page(rows, copy, copy.version, 0)


def has_spare_rows(rows: Rows) -> bool:
    """Return whether the spare has the rows of a former copy or of an unfinished snapshot."""
    return bool(rows.scan(CATALOG, _prefix(read_local(rows).spare), limit=1))


def size_of(some: Iterable[Row]) -> int:
    """Return the bytes that rows take in a page, and toward the limit of the catalog."""
    return sum(len(encode(row)) for row in some if row.version != NO_VERSION)


def put_local(rows: RowChanges, local: Local) -> None:
    """Store the state."""
    rows.put(CATALOG, _LOCAL, encode(local))


def end_ownership(rows: RowChanges) -> None:
    """Make this broker group stop writing in its epoch, for good."""
    if (local := read_local(rows)).is_owner:
        local.is_owner = False
        put_local(rows, local)


def put_row(rows: RowChanges, slot: Slot, row: Row) -> None:
    """Insert or replace a row, and update the slot's summary."""
    _remove_row(rows, slot, row.key)
    rows.put(CATALOG, _prefix(slot, _ROWS) + row.key.encode(), encode(row))
    for key in _index_keys(slot, row):
        rows.put(CATALOG, key, b"\1")
    slot.cursor = max(slot.cursor, row.version.sequence)
    slot.size_bytes += size_of([row])
    slot.tombstone_count += row.value is None


def oldest_tombstone(rows: Rows, slot: Slot) -> Row | None:
    """Return the tombstone with the lowest version."""
    found = rows.scan(CATALOG, _prefix(slot, _TOMBSTONES), limit=1)
    return _indexed_row(rows, slot, found[0][0]) if found else None


def drop_tombstones(rows: RowChanges, slot: Slot, sequence: int) -> None:
    """Delete the tombstones up to a sequence number."""
    slot.dropped = sequence
    while (row := oldest_tombstone(rows, slot)) and row.version.sequence <= sequence:
        _remove_row(rows, slot, row.key)


def clear_slot(rows: RowChanges, slot: Slot, count_max: int) -> None:
    """Delete some of a slot's stored keys."""
    for key, _ in rows.scan(CATALOG, _prefix(slot), limit=count_max):
        rows.delete(CATALOG, key)


def _page(rows: Rows, copy: Slot, since: Version, cursor: int | None) -> Page:
    found: list[Row] = []
    size_bytes = 0
    later = _rows_after(rows, copy, since.sequence if cursor is None else cursor)
    for _, same in groupby(later, lambda row: row.version.sequence):
        size_bytes += size_of(change := list(same))
        if found and size_bytes > PAGE_BYTES_MAX:
            return Page(since, cursor, found, False, copy.version, copy.dropped)
        found += change
    return Page(since, cursor, found, True, copy.version, copy.dropped)


def _rows_after(rows: Rows, slot: Slot, sequence: int) -> Iterator[Row]:
    prefix = _prefix(slot, _BY_SEQUENCE)
    start = prefix + (sequence + 1).to_bytes(8)
    while found := rows.scan(CATALOG, prefix, start=start, limit=_SCAN_ROWS):
        yield from (_indexed_row(rows, slot, key) for key, _ in found)
        start = found[-1][0] + b"\0"


def _remove_row(rows: RowChanges, slot: Slot, key: str) -> None:
    if (row := _row(rows, slot, key)).version != NO_VERSION:
        for each in (_prefix(slot, _ROWS) + key.encode(), *_index_keys(slot, row)):
            rows.delete(CATALOG, each)
        slot.size_bytes -= size_of([row])
        slot.tombstone_count -= row.value is None


def _row(rows: Rows, slot: Slot, key: str) -> Row:
    raw = rows.get(CATALOG, _prefix(slot, _ROWS) + key.encode())
    return Row(key) if raw is None else _decode_row(raw)


def _indexed_row(rows: Rows, slot: Slot, index_key: bytes) -> Row:
    return _row(rows, slot, index_key[10:].decode())


def _index_keys(slot: Slot, row: Row) -> list[bytes]:
    indexes = (_BY_SEQUENCE, _TOMBSTONES) if row.value is None else (_BY_SEQUENCE,)
    suffix = row.version.sequence.to_bytes(8) + row.key.encode()
    return [_prefix(slot, index) + suffix for index in indexes]


def _prefix(slot: Slot, part: bytes = b"") -> bytes:
    return bytes([slot.number]) + part
