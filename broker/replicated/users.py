"""Users and their rules, as far as the log knows them: rows that the leader has checked.

What the rows mean is known to `broker.access`; no replica has to understand them to apply them.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from store.state.feature_tables import ACCESS, RowChanges

_Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=500)]


class ChangeAccess(msgspec.Struct, frozen=True, array_like=True):
    """Puts rows, and removes those whose value is empty. Result: how many changed."""

    rows: list[tuple[_Key, bytes]]


def apply_access(rows: RowChanges, command: ChangeAccess) -> int:
    """Applies a `ChangeAccess`; deterministic."""
    changed = 0
    for key, value in command.rows:
        held = rows.get(ACCESS, key)
        if held == (value or None):
            continue
        changed += 1
        if value:
            rows.put(ACCESS, key, value)
        else:
            rows.delete(ACCESS, key)
    return changed
