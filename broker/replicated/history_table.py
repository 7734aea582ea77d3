"""The table of offset histories; see `dledger.offset_history`. Needs `Level.TOPIC_POLICIES`.

Row in `pop`: "e", the queue's key as in `pop_table` -> msgpack list of `OffsetEvent`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from broker.replicated.pop_table import group_prefixes, queue_key, queue_row, valid_cursor
from dledger.offset_history import EventKind, OffsetEvent, appended
from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.keys import TOPIC_ID
from store.state.write_batch import WriteBatch

_PREFIX: Final = b"e"
_ROWS_MAX: Final = 1 << 30
_PAGE_ROWS: Final = 100

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[OffsetEvent]).decode


def history_of(
    rows: RowReader | RowChanges, group: str, topic_id: int, queue_id: int
) -> list[OffsetEvent]:
    """Return the history of a consumer group's offset in a queue, oldest event first."""
    raw = rows.get(POP, _PREFIX + queue_key(group, topic_id, queue_id))
    return [] if raw is None else _decode(raw)


def deletions(rows: RowReader) -> Iterator[list[tuple[str, int, OffsetEvent]]]:
    """Yield all `DELETED` events with their consumer group and topic id, a few rows at a time."""
    start, at = b"", len(_PREFIX) + TOPIC_ID.size
    while page := rows.scan(POP, _PREFIX, start=start, limit=_PAGE_ROWS):
        start = page[-1][0] + b"\0"
        yield [
            (key[at + 1 :][: key[at]].decode(), TOPIC_ID.unpack_from(key, len(_PREFIX))[0], event)
            for key, raw in page
            for event in _decode(raw)
            if event.kind == EventKind.DELETED
        ]


def apply_event(
    batch: WriteBatch, group: str, topic_id: int, queue_id: int, event: OffsetEvent
) -> None:
    """Add an event to a history.

    A period or reset starts at the offset that is stored now. The leader could not know that
    offset, because entries were in flight when it proposed the event.
    """
    key = queue_key(group, topic_id, queue_id)
    stored = batch.consumer_offset(group, topic_id, queue_id)
    if stored is not None and event.ends_period:
        if event.kind == EventKind.STARTED:
            return
        cursor = valid_cursor(queue_row(batch.rows, key), stored)
        delivered = max(event.delivered, cursor)
        event = msgspec.structs.replace(event, start=stored, delivered=delivered)
    history = appended(history_of(batch.rows, group, topic_id, queue_id), event)
    batch.rows.put(POP, _PREFIX + key, _encode(history))


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Delete the histories of a deleted topic."""
    for key, _ in rows.scan(POP, _PREFIX + TOPIC_ID.pack(topic_id), limit=_ROWS_MAX):
        rows.delete(POP, key)


def drop_group(rows: RowChanges, group: str) -> None:
    """Delete the histories of a consumer group."""
    for prefix in group_prefixes(rows, _PREFIX, group):
        for key, _ in rows.scan(POP, prefix, limit=_ROWS_MAX):
            rows.delete(POP, key)
