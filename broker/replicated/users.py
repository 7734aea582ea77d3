"""The command that changes users, their access rules, and teams.

The leader validates the rows, and `broker.access` and `teams` interpret them. Replicas apply them
as opaque bytes.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from store.state.feature_tables import ACCESS, RowChanges

_Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=500)]


class ChangeAccess(msgspec.Struct, frozen=True, array_like=True):
    """Command that stores rows; an empty value deletes one. Result: the number changed."""

    rows: list[tuple[_Key, bytes]]


def apply_access(rows: RowChanges, command: ChangeAccess) -> int:
    """Apply `ChangeAccess` and return the number of rows changed."""
    changed = 0
    for key, value in command.rows:
        stored = rows.get(ACCESS, key)
        if stored == (value or None):
            continue
        changed += 1
        if value:
            rows.put(ACCESS, key, value)
        else:
            rows.delete(ACCESS, key)
    return changed
