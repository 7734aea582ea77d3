"""The rows of users, their access rules and teams, and their counterparts in the catalog. No I/O.

The leader validates the rows, and `broker.access` and `teams` interpret them. Replicas apply them
as opaque bytes: from a `ChangeAccess`, or from the copy of the catalog while they follow it.

Row in `catalog`: "f" -> msgpack `Version` of the `PUBLICATION` that this broker group follows.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from broker.replicated.catalog_table import Rows, read_row, read_rows
from dledger.catalog import NO_VERSION, Version
from store.state.feature_tables import ACCESS, CATALOG, RowChanges

# Keys in the catalog.
SHARED: Final = "access/"  # followed by the key of a row in `access`
PUBLICATION: Final = "access-publication"  # written when a member's rows become the cluster's
LAST_CHANGE: Final = "access-change"  # written with each later change
_FOLLOWED: Final = b"f"

_Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=500)]


class ChangeAccess(msgspec.Struct, frozen=True, array_like=True):
    """Command that stores rows; an empty value deletes one. Result: the number changed."""

    rows: list[tuple[_Key, bytes]]


def apply_access(rows: RowChanges, command: ChangeAccess) -> int:
    """Apply `ChangeAccess` and return the number of rows changed."""
    follow(rows, NO_VERSION)  # the copy must not undo the change
    return _store(rows, dict(command.rows))


def follow(rows: RowChanges, publication: Version) -> None:
    """Follow the catalog's rows for as long as its `PUBLICATION` has this version."""
    if publication != NO_VERSION:
        rows.put(CATALOG, _FOLLOWED, msgspec.msgpack.encode(publication))
    elif rows.get(CATALOG, _FOLLOWED):
        rows.delete(CATALOG, _FOLLOWED)


def is_following(rows: Rows) -> bool:
    """Return whether the rows are those of the copy of the catalog."""
    return rows.get(CATALOG, _FOLLOWED) is not None


def versions(rows: Rows) -> object:
    """Return a value that changes whenever `mirror` has work to do."""
    return rows.get(CATALOG, _FOLLOWED), read_row(rows, PUBLICATION), read_row(rows, LAST_CHANGE)


def mirror(rows: RowChanges) -> int:
    """Make the rows those of the followed publication, and return the number changed.

    A copy without that publication, such as that of another catalog, leaves the rows as they are.
    """
    if rows.get(CATALOG, _FOLLOWED) != msgspec.msgpack.encode(read_row(rows, PUBLICATION).version):
        follow(rows, NO_VERSION)
        return 0
    return _store(rows, dict.fromkeys(own_rows(rows), b"") | shared_rows(rows))


def own_rows(rows: Rows) -> dict[bytes, bytes]:
    """Return this broker group's rows."""
    return dict(rows.scan(ACCESS, b""))


def shared_rows(rows: Rows) -> dict[bytes, bytes]:
    """Return the rows in the copy of the catalog, under their keys in `access`."""
    found = read_rows(rows, SHARED)
    return {row.key.removeprefix(SHARED).encode(): row.value for row in found if row.value}


def differences(rows: Rows, wanted: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return those of some rows that are not stored. An empty value stands for a missing row."""
    return {key: value for key, value in wanted.items() if rows.get(ACCESS, key) != (value or None)}


def _store(rows: RowChanges, wanted: Mapping[bytes, bytes]) -> int:
    changed = differences(rows, wanted)
    for key, value in changed.items():
        if value:
            rows.put(ACCESS, key, value)
        else:
            rows.delete(ACCESS, key)
    return len(changed)
