"""Lives of topics: where the queues of one that is created again begin.

A topic that was deleted may be created again while consumers, receipts, and offsets kept elsewhere
still point into the old one. So the queues of the new one go on where the old ones ended, at the
next full chunk. A position of an earlier life then lies before the first message, as if retention
had removed what was there, and whoever reads on from it gets the new topic whole.

Row in `topic_lives`: topic name -> msgpack of `Lives`. Of deleted topics the newest `LIVES_MAX`
are remembered.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dledger.model import TopicConfig
from store.state.feature_tables import TOPIC_LIVES, RowChanges, RowReader
from store.state.keys import CHUNK_UNITS
from store.state.write_batch import WriteBatch

LIVES_MAX: Final = 1000
GROUPS_MAX: Final = 1000

_encode = msgspec.msgpack.Encoder().encode


class Lives(msgspec.Struct, frozen=True, array_like=True):
    """The lives of a topic that was deleted at least once.

    Attributes:
        topic_id: Of the newest one.
        starts: By queue, where the newest one begins; if it has ended, where the next one will.
        groups: Those that had offsets when the one before ended.
    """

    topic_id: int
    starts: list[int]
    groups: list[str] = []


_decode = msgspec.msgpack.Decoder(Lives).decode


def end_life(batch: WriteBatch, topic: TopicConfig) -> None:
    """Remembers a topic that is about to be deleted."""
    rows, name = batch.rows, topic.name.encode()
    known = lives_of(rows, topic.name)
    starts = dict(enumerate(known.starts))
    for queue_id in batch.queue_ids(topic.topic_id):
        _, stop = batch.queue_bounds(topic.topic_id, queue_id)
        starts[queue_id] = -(-stop // CHUNK_UNITS) * CHUNK_UNITS
    groups = batch.groups_in(topic.topic_id)[:GROUPS_MAX]
    if not starts and not groups:
        return
    listed = [starts.get(queue_id, 0) for queue_id in range(max(starts, default=-1) + 1)]
    rows.put(TOPIC_LIVES, name, _encode(Lives(topic.topic_id, listed, groups)))
    held = rows.scan(TOPIC_LIVES, b"", limit=LIVES_MAX + 1)
    if len(held) > LIVES_MAX:
        rows.delete(TOPIC_LIVES, min(held, key=lambda row: _decode(row[1]).topic_id)[0])


def begin_life(batch: WriteBatch, topic: TopicConfig) -> None:
    """Lets the queues begin that a topic has got, by its creation or a change."""
    lives = lives_of(batch.rows, topic.name)
    if not lives.topic_id:
        return
    count = max(topic.read_queue_count, topic.write_queue_count)
    for queue_id, start in enumerate(lives.starts[:count]):
        if start and batch.queue_bounds(topic.topic_id, queue_id) == (0, 0):
            batch.begin_queue(topic.topic_id, queue_id, start)
    if lives.topic_id != topic.topic_id:
        row = _encode(Lives(topic.topic_id, lives.starts, lives.groups))
        batch.rows.put(TOPIC_LIVES, topic.name.encode(), row)


def drop_group(rows: RowChanges, group: str) -> None:
    """Forgets a group that is deleted with its offsets."""
    for key, value in rows.scan(TOPIC_LIVES, b"", limit=LIVES_MAX):
        lives = _decode(value)
        if group in lives.groups:
            left = [name for name in lives.groups if name != group]
            rows.put(TOPIC_LIVES, key, _encode(Lives(lives.topic_id, lives.starts, left)))


def first_offset(rows: RowReader, topic: str, queue_id: int) -> int:
    """Returns where the present life of a topic's queue began."""
    starts = lives_of(rows, topic).starts
    return starts[queue_id] if 0 <= queue_id < len(starts) else 0


def lives_of(rows: RowReader | RowChanges, topic: str) -> Lives:
    """Returns the lives of a topic; none if it was never deleted, or that is forgotten."""
    value = rows.get(TOPIC_LIVES, topic.encode())
    return Lives(0, []) if value is None else _decode(value)
