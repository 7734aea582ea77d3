"""Topic generations: the start offsets of a topic that is deleted and created again.

Consumers, receipt handles and externally stored offsets may still point into the deleted topic. The
new generation's queues therefore continue after the old offsets, at the next chunk boundary. An old
offset is then below the queue's minimum, as it would be after retention, and a consumer that
resumes from it reads the whole new topic. A send or a declaration that creates the topic again
restores its settings.

Row in `topic_lives`: topic name -> msgpack `TopicGeneration`. The newest `GENERATIONS_MAX` rows are
kept.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.replicated import bindings, filter_table, topic_groups
from broker.replicated.feature_levels import Level
from dledger.attributes import MESSAGE_TYPE
from dledger.codes import EXCHANGE_AWAITS, EXCHANGE_DOUBTED
from dledger.model import TopicConfig
from store.state.feature_tables import TOPIC_GENERATIONS, RowChanges, RowReader
from store.state.keys import QUEUE_START_ALIGNMENT
from store.state.write_batch import WriteBatch

GENERATIONS_MAX: Final = 1000
GROUPS_MAX: Final = 1000
_TRANSIENT: Final = (EXCHANGE_AWAITS, EXCHANGE_DOUBTED)


class TopicGeneration(msgspec.Struct, frozen=True, array_like=True):
    """The start offsets of a topic that was deleted at least once.

    A *generation* lasts from a creation of the topic to its deletion.

    Attributes:
        topic_id: The ID of the latest generation.
        starts: Each queue's first offset in the latest generation or, if that was deleted, in the
            next generation.
        groups: The consumer groups that the topic waited for when it was last deleted.
        settings: Those of the deleted topic, unless they were the defaults. None while it exists,
            and below `Level.GROUP_FILTERS`. `order` is set if its queues were pinned.
        deleted_ms: The time of that deletion, or 0. Among the records of several broker groups, the
            latest has the topic's last settings.
    """

    topic_id: int
    starts: list[int]
    groups: list[str] = []
    settings: TopicConfig | None = None
    deleted_ms: int = 0


_decode = msgspec.msgpack.Decoder(TopicGeneration).decode


def _encode(generation: TopicGeneration) -> bytes:
    """Without the last two fields, a row is byte for byte that of older replicas."""
    fields = msgspec.structs.astuple(generation)
    return msgspec.msgpack.encode(fields if any(fields[-2:]) else fields[:-2])


def end_generation(batch: WriteBatch, topic: TopicConfig, wall_ms: int, *, is_pinned: bool) -> None:
    """Record the end offsets, consumer groups and settings of a topic that is about to be deleted.

    Its delayed messages end with it, so that they do not arrive in the next generation.
    """
    if batch.level >= Level.TOPIC_POLICIES:
        batch.timers.drop_topic(topic.name)
    rows, name = batch.rows, topic.name.encode()
    known = generation_of(rows, topic.name)
    starts = dict(enumerate(known.starts))
    for queue_id in batch.queue_ids(topic.topic_id):
        _, stop = batch.queue_bounds(topic.topic_id, queue_id)
        starts[queue_id] = -(-stop // QUEUE_START_ALIGNMENT) * QUEUE_START_ALIGNMENT
    if batch.level >= Level.DATA_IN_LOG and not topic_groups.is_seeding(rows):
        awaited = topic_groups.groups_of(rows, topic.name)  # a released group keeps its offsets
        groups = sorted(awaited.keys() - bindings.unbound_queues(rows, topic.topic_id))
    else:
        groups = batch.groups_in(topic.topic_id)
    groups = groups[:GROUPS_MAX]
    settings, deleted_ms = None, 0
    if batch.level >= Level.GROUP_FILTERS:
        settings = settings_of(msgspec.structs.replace(topic, order=topic.order or is_pinned))
        deleted_ms = wall_ms
    if not (starts or groups or settings or deleted_ms):
        return
    listed = [starts.get(queue_id, 0) for queue_id in range(max(starts, default=-1) + 1)]
    generation = TopicGeneration(topic.topic_id, listed, groups, settings, deleted_ms)
    rows.put(TOPIC_GENERATIONS, name, _encode(generation))
    stored = rows.scan(TOPIC_GENERATIONS, b"", limit=GENERATIONS_MAX + 1)
    if len(stored) > GENERATIONS_MAX:
        oldest, _ = min(stored, key=lambda row: _decode(row[1]).topic_id)
        rows.delete(TOPIC_GENERATIONS, oldest)
        rows.changed_topics.add(oldest.decode())


def forget_declaration(rows: RowChanges, name: str) -> None:
    """Keep only an operator's attributes of a task queue that its program has deleted.

    The program may declare it again with other priorities.
    """
    if (former := (generation := generation_of(rows, name)).settings) is not None:
        kept = {key: text for key, text in former.attributes.items() if key != MESSAGE_TYPE}
        settings = settings_of(TopicConfig(name=name, attributes=kept))
        row = _encode(msgspec.structs.replace(generation, settings=settings))
        rows.put(TOPIC_GENERATIONS, name.encode(), row)
        rows.changed_topics.add(name)


def settings_of(topic: TopicConfig) -> TopicConfig | None:
    """Return a topic's configuration without its transient state; None if all is the default."""
    settings = msgspec.structs.replace(
        topic,
        topic_id=0,
        read_queue_count=topic.read_queue_goal or topic.read_queue_count,
        read_queue_goal=0,
        attributes={key: text for key, text in topic.attributes.items() if key not in _TRANSIENT},
    )
    return None if settings == TopicConfig(name=topic.name) else settings


def begin_generation(batch: WriteBatch, topic: TopicConfig) -> None:
    """Set the start offsets of the new queues of a created or updated topic."""
    generation = generation_of(batch.rows, topic.name)
    if not generation.topic_id:
        return
    count = topic.queue_count
    for queue_id, start in enumerate(generation.starts[:count]):
        if start and batch.queue_bounds(topic.topic_id, queue_id) == (0, 0):
            batch.begin_queue(topic.topic_id, queue_id, start)
    if generation.topic_id != topic.topic_id:
        row = _encode(TopicGeneration(topic.topic_id, generation.starts, generation.groups))
        batch.rows.put(TOPIC_GENERATIONS, topic.name.encode(), row)


def drop_group(rows: RowChanges, group: str) -> None:
    """Remove a deleted consumer group from the records of deleted topics."""
    for key, value in rows.scan(TOPIC_GENERATIONS, b"", limit=GENERATIONS_MAX):
        _remove_group(rows, key, _decode(value), group)


def apply_release(rows: RowChanges, command: topic_groups.ReleaseTopic) -> bool:
    """Release a topic from a consumer group, in its next generation as well."""
    _remove_group(rows, command.topic.encode(), generation_of(rows, command.topic), command.group)
    filter_table.drop(rows, command.group, command.topic)
    return topic_groups.release(rows, command.topic, command.group)


def _remove_group(rows: RowChanges, key: bytes, generation: TopicGeneration, group: str) -> None:
    if group in generation.groups:
        left = [name for name in generation.groups if name != group]
        rows.put(TOPIC_GENERATIONS, key, _encode(msgspec.structs.replace(generation, groups=left)))
        rows.changed_topics.add(key.decode())


def deleted_topics(rows: RowReader) -> list[str]:
    """Return the topics that have a record. Some may exist again."""
    return [key.decode() for key, _ in rows.scan(TOPIC_GENERATIONS, b"", limit=GENERATIONS_MAX)]


def oldest_generation(rows: RowReader) -> tuple[str, TopicGeneration] | None:
    """Return the topic and the record that the next deletion replaces; None if there is room."""
    stored = rows.scan(TOPIC_GENERATIONS, b"", limit=GENERATIONS_MAX)
    if len(stored) < GENERATIONS_MAX:
        return None
    found = ((key.decode(), _decode(value)) for key, value in stored)
    return min(found, key=lambda each: each[1].topic_id)


def first_offset(rows: RowReader, topic: str, queue_id: int) -> int:
    """Return the offset at which a queue began when its topic was last created."""
    starts = generation_of(rows, topic).starts
    return starts[queue_id] if 0 <= queue_id < len(starts) else 0


def generation_of(rows: RowReader | RowChanges, topic: str) -> TopicGeneration:
    """Return the record of a topic's earlier deletion, or an empty record if there is none."""
    value = rows.get(TOPIC_GENERATIONS, topic.encode())
    return TopicGeneration(0, []) if value is None else _decode(value)
