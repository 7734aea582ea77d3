"""The table of each consumer group's filter for each topic. No I/O.

The leader decides on changes (`broker.consumers.group_filters`); replicas only store the result.
Like `topic_groups`, the table goes by names, because a group can subscribe before the topic exists.

Rows in `pop`:

    "F", hash of the topic, group -> msgpack Filters
    "G", hash of the group, topic -> empty; the index by group

Requires `Level.GROUP_FILTERS`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import msgspec

from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.topic_groups import NAME_AT, Rows, name_prefix
from store.state.feature_tables import POP, RowChanges
from store.state.write_batch import WriteBatch

_ROWS_MAX: Final = 1 << 30

Filters = list[tuple[str, str]]  # the type and the expression of each
_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Filters).decode


class PutFilters(msgspec.Struct, frozen=True, array_like=True):
    """Command that stores a group's filter for a topic, if either of them exists. Result: None.

    Attributes:
        is_for_new_topic: The topic is about to be created, so neither needs to exist.
    """

    group: _Name
    topic: _Name
    filters: Filters
    is_for_new_topic: bool = False


def apply(batch: WriteBatch, command: PutFilters, effects: AppliedEffects) -> None:
    """Store a filter. An empty one, or the deletion of the group or the topic, removes it again."""
    group, topic = command.group, command.topic
    if not command.filters:
        drop(batch.rows, group, topic)
        effects.filters = True
    elif command.is_for_new_topic or batch.group(group) or batch.topic(topic):
        batch.rows.put(POP, _key(group, topic), _encode(command.filters))
        batch.rows.put(POP, _index_key(group, topic), b"")
        batch.rows.changed_topics.add(topic)
        effects.filters = True


def filters_of(rows: Rows, group: str, topic: str) -> Filters:
    """Return a consumer group's filter for a topic; empty if no member has stated one."""
    raw = rows.get(POP, _key(group, topic))
    return [] if raw is None else _decode(raw)


def of_topic(rows: Rows, topic: str) -> Iterator[tuple[str, Filters]]:
    """Yield each consumer group that has a filter for a topic, with that filter."""
    for key, raw in rows.scan(POP, name_prefix(b"F", topic), limit=_ROWS_MAX):
        yield key[NAME_AT:].decode(), _decode(raw)


def topics_of(rows: Rows, group: str) -> list[str]:
    """Return the topics for which a consumer group has a filter."""
    found = rows.scan(POP, name_prefix(b"G", group), limit=_ROWS_MAX)
    return [key[NAME_AT:].decode() for key, _ in found]


def drop(rows: RowChanges, group: str, topic: str) -> None:
    """Delete a consumer group's filter for a topic, if it has one."""
    if rows.get(POP, key := _key(group, topic)) is not None:
        rows.delete(POP, key)
        rows.delete(POP, _index_key(group, topic))
        rows.changed_topics.add(topic)


def drop_topic(rows: RowChanges, topic: str) -> None:
    """Delete the filters for a deleted topic."""
    for group, _ in list(of_topic(rows, topic)):
        drop(rows, group, topic)


def drop_group(rows: RowChanges, group: str) -> None:
    """Delete the filters of a deleted consumer group."""
    for topic in topics_of(rows, group):
        drop(rows, group, topic)


def _key(group: str, topic: str) -> bytes:
    return name_prefix(b"F", topic) + group.encode()


def _index_key(group: str, topic: str) -> bytes:
    return name_prefix(b"G", group) + topic.encode()
