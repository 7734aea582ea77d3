"""The deletions that other broker groups have missed, until they have received them. No I/O.

Rows in `catalog`. Requires `Level.GROUP_FILTERS`:

    "m", hash of the member, topic and consumer group -> msgpack `Missed`
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.replicated.catalog_table import Rows
from broker.replicated.topic_groups import name_prefix
from dledger.topic_facts import Deletion
from store.state.feature_tables import CATALOG, RowChanges

COUNT_MAX: Final = 1000
_PREFIX: Final = b"m"


class Missed(msgspec.Struct, frozen=True, array_like=True):
    """A deletion, the member that has missed it, and its time on this broker group's clock."""

    member: str
    deletion: Deletion
    deleted_ms: int


_decode = msgspec.msgpack.Decoder(Missed).decode


def read_all(rows: Rows) -> list[Missed]:
    """Return all rows."""
    return [_decode(raw) for _, raw in rows.scan(CATALOG, _PREFIX, limit=COUNT_MAX)]


def is_missed(rows: Rows, member: str, topic: str = "", group: str = "") -> bool:
    """Return whether a member has missed a deletion, or with both names a release."""
    return rows.get(CATALOG, _key(member, topic, group)) is not None


def put(rows: RowChanges, missed: Missed) -> bool:
    """Store a row in place of that of an earlier deletion. Return False if there is no room."""
    key, count = _key_of(missed), len(rows.scan(CATALOG, _PREFIX, limit=COUNT_MAX))
    if has_room := count < COUNT_MAX or rows.get(CATALOG, key) is not None:
        rows.put(CATALOG, key, msgspec.msgpack.encode(missed))
    return has_room


def remove(rows: RowChanges, missed: Missed) -> bool:
    """Delete a row, unless a later deletion has replaced it. Return whether it was deleted."""
    raw = rows.get(CATALOG, _key_of(missed))
    if is_current := raw is not None and _decode(raw) == missed:
        rows.delete(CATALOG, _key_of(missed))
    return is_current


def _key_of(missed: Missed) -> bytes:
    return _key(missed.member, missed.deletion.topic, missed.deletion.group)


def _key(member: str, topic: str, group: str) -> bytes:
    return name_prefix(_PREFIX, f"{member}/{topic}/{group}")
