"""The table of recently recalled delayed messages.

If the leader fails during a recall, the client retries with the next leader. The timer may be gone
by then, and only this table shows whether the message was recalled or delivered.

Rows in `recalls`, kept for `KEPT_MS` of the group clock:

    "r", name                  -> recall time, u64 in ms
    "t", time u64 in ms, name  -> empty

A name is the BLAKE2b-128 hash of the message's target topic and unique key.

Requires `Level.GROUP_CLOCK`.
"""

from __future__ import annotations

import hashlib
from struct import Struct
from typing import Final

from broker.replicated.group_clock import clock_ms
from store.state.feature_tables import RECALLS, RowChanges, RowReader

KEPT_MS: Final = 600_000
# Each insert prunes several rows, so the table is bounded by the recalls within `KEPT_MS`.
_PRUNED_MAX: Final = 4
_NAME_BYTES: Final = 16
_TIME: Final = Struct(">cQ")
_WHEN: Final = Struct(">Q")


def record_recall(rows: RowChanges, topic: bytes, unique_key: bytes) -> None:
    """Record a recall and prune expired records."""
    now_ms = clock_ms(rows) or 0
    name = _name(topic, unique_key)
    before = rows.get(RECALLS, b"r" + name)
    if before is not None:
        rows.delete(RECALLS, b"t" + before + name)
    rows.put(RECALLS, b"r" + name, _WHEN.pack(now_ms))
    rows.put(RECALLS, _TIME.pack(b"t", now_ms) + name, b"")
    for key, _ in rows.scan(RECALLS, b"t", limit=_PRUNED_MAX):
        if now_ms - _TIME.unpack_from(key)[1] < KEPT_MS:
            break
        rows.delete(RECALLS, key)
        rows.delete(RECALLS, b"r" + key[_TIME.size :])


def was_recalled(rows: RowReader, topic: str, unique_key: str) -> bool:
    """Return whether a message was recalled recently."""
    return rows.get(RECALLS, b"r" + _name(topic.encode(), unique_key.encode())) is not None


def _name(topic: bytes, unique_key: bytes) -> bytes:
    return hashlib.blake2b(topic + b"\0" + unique_key, digest_size=_NAME_BYTES).digest()
