"""The table of the consumer groups that each topic waits for. No I/O.

A group enters when it subscribes to the topic, commits an offset, pops or binds. It leaves only by
a command: when it is released from the topic, or when the group or the topic is deleted. The table
goes by names, because a group can subscribe before the topic exists. The tools' groups never enter,
because nobody consumes a topic for good under their names.

A group may also be listed because another broker group has it (`broker.catalog.adoption`). Such a
row names its sources, and is not reported. Otherwise two broker groups could keep restoring a
released group from each other. The group also gets an offset at the start of each queue in which it
has none, so that it does not skip what was kept for it.

Rows in `pop`. One name is hashed, because two names can exceed the size of a key:

    "w", hash of the topic, group -> msgpack Sources
    "W", hash of the group, topic -> index by group: empty, or the time of its subscription (u64)
                                     and the end offset that each queue had then (u64)
    "w" -> the last key of the consumer offsets that `seed` has read; only while it is unfinished

Requires `Level.DATA_IN_LOG`. Below it, a topic waits for every group that has offsets in it. A
missing group record proves no deletion: a task queue has none before its first worker, and neither
has a group from another broker group. The table is filled from those offsets and from
`interim_subscriptions` in steps: one for each command that raises the level to that or higher.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Annotated, Final

import msgspec

from broker.replicated.feature_levels import Level
from broker.replicated.interim_subscriptions import subscriptions_of, without_subscriptions
from broker.replicated.metadata_commands import NAME_BYTES_MAX
from broker.system_topics import is_tool_group
from dledger.model import GroupConfig
from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.state_store import StateStore
from store.state.write_batch import ConsumerOffset, WriteBatch

HERE: Final = ""  # the source of a group that has used the topic in this broker group
SEEDED_PER_COMMAND: Final = 1000  # about 35 ms
_SEEDED: Final = b"w"
_HASH_BYTES: Final = 16
NAME_AT: Final = 1 + _HASH_BYTES
_ROWS_MAX: Final = 1 << 30

Rows = RowReader | RowChanges
Sources = list[str]  # sorted: `HERE`, and the names of other broker groups
_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Sources).decode


class ChangeTopicGroups(msgspec.Struct, frozen=True, array_like=True):
    """Command that adds or removes one source of some rows. Result: None.

    Attributes:
        added, removed: (topic, consumer group) pairs. A row ends with its last source.
        source: `HERE`, or the broker group that reported the change.
        subscribed_ms: The leader's wall clock time, if the added groups have just subscribed.
    """

    added: list[tuple[_Name, _Name]]
    removed: list[tuple[_Name, _Name]] = []
    source: str = HERE
    subscribed_ms: int = 0


class ReleaseTopic(msgspec.Struct, frozen=True, array_like=True):
    """Command after which a topic no longer waits for a group. Result: whether it did before."""

    topic: _Name
    group: _Name


def groups_of(rows: Rows, topic: str) -> dict[str, Sources]:
    """Return the consumer groups that a topic waits for."""
    found = rows.scan(POP, name_prefix(b"w", topic), limit=_ROWS_MAX)
    return {key[NAME_AT:].decode(): _decode(raw) for key, raw in found}


def topics_of(rows: Rows, group: str) -> list[str]:
    """Return the topics that wait for a consumer group. They need not exist."""
    found = rows.scan(POP, name_prefix(b"W", group), limit=_ROWS_MAX)
    return [key[NAME_AT:].decode() for key, _ in found]


def all_topics(rows: Rows, page_size: int) -> Iterator[set[str]]:
    """Yield the topics that wait for any consumer group, in pages that are read on demand."""
    start = b""
    while found := rows.scan(POP, b"W", start=start, limit=page_size):
        yield {key[NAME_AT:].decode() for key, _ in found}
        start = found[-1][0] + b"\0"


def sources_of(rows: Rows, topic: str, group: str) -> Sources:
    """Return why a topic waits for a consumer group; empty if it does not."""
    raw = rows.get(POP, name_prefix(b"w", topic) + group.encode())
    return [] if raw is None else _decode(raw)


def subscribed_ms(rows: Rows, topic: str, group: str) -> int | None:
    """Return when a consumer group subscribed to a topic here, if it entered the table that way."""
    raw = rows.get(POP, _index_key(topic, group))
    return int.from_bytes(raw[:8]) if raw else None


def subscribed_end(rows: Rows, topic: str, group: str, queue_id: int) -> int | None:
    """Return a queue's end offset when the subscription was recorded; 0 for a newer queue."""
    raw, at = rows.get(POP, _index_key(topic, group)), 8 * (1 + queue_id)
    return int.from_bytes(raw[at : at + 8]) if raw else None


def enter(batch: WriteBatch, topic: str, group: str) -> None:
    """Record that a consumer group uses a topic, unless the topic is missing."""
    if batch.level >= Level.DATA_IN_LOG and batch.topic(topic) is not None:
        _add(batch.rows, topic, group, HERE)


def enter_committers(batch: WriteBatch, offsets: Iterable[ConsumerOffset]) -> None:
    """Record that consumer groups have committed offsets."""
    for topic, group in dict.fromkeys((each.topic, each.group) for each in offsets):
        enter(batch, topic, group)


def is_seeding(rows: Rows) -> bool:
    """Return whether the table may still lack groups that had offsets at the previous level."""
    return rows.get(POP, _SEEDED) is not None


def has_group_table(state: StateStore | WriteBatch) -> bool:
    """Return whether the broker group has this table, and has filled it."""
    return state.level >= Level.DATA_IN_LOG and not is_seeding(state.rows)


def waits_for(state: StateStore | WriteBatch, topic: str, group: str) -> bool:
    """Return whether a topic waits for a consumer group that has offsets in it.

    The table lacks the tools' groups. So that reports show their offsets, they count if they exist.
    """
    if is_tool_group(group):
        return state.group(group) is not None
    return not has_group_table(state) or bool(sources_of(state.rows, topic, group))


def has_used(state: StateStore, topic: str, group: str) -> bool:
    """Return whether a group has entered the table here, or will enter it for its offsets."""
    if HERE in sources_of(state.rows, topic, group):
        return True
    if has_group_table(state) or (config := state.topic(topic)) is None:
        return False
    offsets = (state.consumer_offset(group, topic, at) for at in range(config.queue_count))
    return any(offset is not None for offset in offsets)


def seed(batch: WriteBatch) -> None:
    """Enter the next groups that have offsets or interim subscriptions, or the first ones."""
    after = bytes(batch.rows.get(POP, _SEEDED) or b"")
    found = batch.topics_with_offsets(after, SEEDED_PER_COMMAND)
    for _, topic, group in found:
        enter(batch, topic, group)
    count, subscribers = len(found), filter(subscriptions_of, batch.groups())
    while count < SEEDED_PER_COMMAND and (config := next(subscribers, None)):
        count += len(subscriptions_of(config))
        put_group(batch, config)
    if count >= SEEDED_PER_COMMAND:
        batch.rows.put(POP, _SEEDED, found[-1][0] if found else after)
    else:
        batch.rows.delete(POP, _SEEDED)


def put_group(batch: WriteBatch, config: GroupConfig) -> GroupConfig:
    """Store a group's record. At the level of the table, its interim subscriptions move there."""
    if batch.level >= Level.DATA_IN_LOG:
        for topic, at_ms in subscriptions_of(config).items():
            apply_change(batch, ChangeTopicGroups([(topic, config.name)], subscribed_ms=at_ms))
        config = without_subscriptions(config)
    return batch.put_group(config)


def apply_change(batch: WriteBatch, command: ChangeTopicGroups) -> None:
    """Add and remove a source."""
    rows = batch.rows
    for topic, group in command.added:
        _add(rows, topic, group, command.source)
        index_key = _index_key(topic, group)
        if command.subscribed_ms and rows.get(POP, index_key) == b"":
            numbers = command.subscribed_ms, *_end_offsets(batch, topic)
            rows.put(POP, index_key, b"".join(each.to_bytes(8) for each in numbers))
        if command.source != HERE and (config := batch.topic(topic)) is not None:
            batch.put_consumer_offsets(
                ConsumerOffset(group, topic, at, batch.queue_bounds(config.topic_id, at)[0])
                for at in range(config.read_queue_count)
                if batch.consumer_offset(group, config.topic_id, at) is None
            )
    for topic, group in command.removed:
        others = [each for each in sources_of(rows, topic, group) if each != command.source]
        _put(rows, topic, group, others)


def _end_offsets(batch: WriteBatch, topic: str) -> list[int]:
    if (config := batch.topic(topic)) is None:
        return []
    return [batch.queue_bounds(config.topic_id, at)[1] for at in range(config.queue_count)]


def release(rows: RowChanges, topic: str, group: str) -> bool:
    """Remove a group from a topic, and return whether it was listed. Its offsets stay."""
    was_listed = bool(sources_of(rows, topic, group))
    _put(rows, topic, group, [])
    return was_listed


def drop_topic(rows: RowChanges, topic: str) -> None:
    """Delete the rows of a deleted topic."""
    for group in groups_of(rows, topic):
        _put(rows, topic, group, [])


def drop_group(rows: RowChanges, group: str) -> None:
    """Delete the rows of a deleted consumer group."""
    for topic in topics_of(rows, group):
        _put(rows, topic, group, [])


def _add(rows: RowChanges, topic: str, group: str, source: str) -> None:
    sources = sources_of(rows, topic, group)
    if source not in sources and not is_tool_group(group):
        _put(rows, topic, group, sorted([*sources, source]))


def _put(rows: RowChanges, topic: str, group: str, sources: Sources) -> None:
    key, index_key = name_prefix(b"w", topic) + group.encode(), _index_key(topic, group)
    rows.changed_topics.add(topic)
    if sources:
        rows.put(POP, key, _encode(sources))
        rows.put(POP, index_key, bytes(rows.get(POP, index_key) or b""))
    else:
        rows.delete(POP, key)
        rows.delete(POP, index_key)


def _index_key(topic: str, group: str) -> bytes:
    return name_prefix(b"W", group) + topic.encode()


def is_storable(name: str) -> bool:
    """Return whether a name from a client fits into a key."""
    return name.isascii() and 0 < len(name) <= NAME_BYTES_MAX


def name_prefix(kind: bytes, name: str) -> bytes:
    """Return the start of the keys that belong to a topic or a consumer group."""
    return kind + hashlib.blake2b(name.encode(), digest_size=_HASH_BYTES).digest()
