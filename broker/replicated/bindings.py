"""The bindings of task queues to exchanges. No I/O.

An exchange is a topic. A task queue is a topic and a consumer group of the same name. Once a queue
has a row for an exchange, the leader copies the matching messages into the queue's topic
(`broker.exchanges.router`). The queue's consumer offsets in the exchange's topic record how far.

Row in `pop`: "b", topic id u32, queue name preceded by its length (u8) -> msgpack BindingRule list.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from broker.replicated import topic_groups
from broker.replicated.pop_table import queue_key, restart_popping
from dledger.message.binding_rules import BindingRule
from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.keys import TOPIC_ID, group_prefix
from store.state.write_batch import ConsumerOffset, WriteBatch

_ROWS_MAX: Final = 1 << 30
_NAME_AT: Final = 2 + TOPIC_ID.size

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


class ChangeBindings(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Command that changes the bindings of a queue to an exchange. Needs `Level.TOPIC_POLICIES`.

    Attributes:
        topic: The exchange's topic. If it does not exist, the command has no effect.
        queue: The task queue.
        add, remove: The rules to add and to remove.
        first_offsets: By queue ID of `topic`: where routing begins, unless an offset is stored.
        rewinds: Whether `first_offsets` also replace higher ones. Needs `Level.DATA_IN_LOG`.
    """

    topic: _Name
    queue: _Name
    add: list[BindingRule]
    remove: list[BindingRule]
    first_offsets: list[int]
    rewinds: bool = False


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[BindingRule]).decode


def apply(batch: WriteBatch, command: ChangeBindings) -> None:
    """Store the changed rules, and the first offsets of a new binding."""
    topic = batch.topic(command.topic)
    if topic is None:
        return
    known = rules_of(batch.rows, topic.topic_id, command.queue) or []
    rules = changed(known, command.add, command.remove)
    batch.rows.put(POP, _key(topic.topic_id, command.queue), _encode(rules))
    batch.rows.changed_topics.add(topic.name)
    if command.add:
        topic_groups.enter(batch, command.topic, command.queue)
    offsets = []
    for queue_id, first in enumerate(command.first_offsets):
        stored = batch.consumer_offset(command.queue, topic.topic_id, queue_id)
        if stored is None:
            offsets.append(ConsumerOffset(command.queue, command.topic, queue_id, first))
        elif command.rewinds:
            restart_popping(batch.rows, queue_key(command.queue, topic.topic_id, queue_id))
            if first < stored:
                offsets.append(ConsumerOffset(command.queue, command.topic, queue_id, first))
    batch.put_consumer_offsets(offsets)


def changed(
    rules: Iterable[BindingRule], add: Iterable[BindingRule], remove: Iterable[BindingRule]
) -> list[BindingRule]:
    """Return the rules after a change, in order and without duplicates."""
    removed = set(remove)
    return [rule for rule in dict.fromkeys([*rules, *add]) if rule not in removed]


def rules_of(rows: RowReader | RowChanges, topic_id: int, queue: str) -> list[BindingRule] | None:
    """Return a queue's rules for an exchange, or None if the broker does not route between them."""
    raw = rows.get(POP, _key(topic_id, queue))
    return None if raw is None else _decode(raw)


def is_routed(rows: RowReader, topic_id: int, queue: str) -> bool:
    """Return whether the broker routes from an exchange to a queue."""
    return rows.get(POP, _key(topic_id, queue)) is not None


def routes(rows: RowReader) -> list[tuple[int, str]]:
    """Return all pairs of an exchange's topic ID and a queue that is bound to it."""
    return [
        (TOPIC_ID.unpack_from(key, 1)[0], key[_NAME_AT:].decode())
        for key, _ in rows.scan(POP, b"b")
    ]


def is_bound(rows: RowReader, queue: str) -> bool:
    """Return whether the broker routes to a queue. Cost: a scan of all bindings."""
    return any(name == queue for _, name in routes(rows))


def queues_of(rows: RowReader, topic_id: int) -> list[str]:
    """Return the queues to which the broker routes from a topic, even those without rules."""
    return [key[_NAME_AT:].decode() for key, _ in rows.scan(POP, b"b" + TOPIC_ID.pack(topic_id))]


def has_bindings(rows: RowReader | RowChanges, topic_id: int) -> bool:
    """Return whether any queue has a rule for a topic."""
    found = rows.scan(POP, b"b" + TOPIC_ID.pack(topic_id), limit=_ROWS_MAX)
    return any(_decode(raw) for _, raw in found)


def unbound_queues(rows: RowReader | RowChanges, topic_id: int) -> set[str]:
    """Return the queues that have lost all their rules. No new copy of the exchange awaits them."""
    found = rows.scan(POP, b"b" + TOPIC_ID.pack(topic_id), limit=_ROWS_MAX)
    return {key[_NAME_AT:].decode() for key, raw in found if not _decode(raw)}


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Delete the bindings to a deleted exchange."""
    for key, _ in rows.scan(POP, b"b" + TOPIC_ID.pack(topic_id), limit=_ROWS_MAX):
        rows.delete(POP, key)


def drop_group(batch: WriteBatch, queue: str) -> None:
    """Delete the bindings of a queue whose consumer group is deleted with its offsets.

    Cost: a scan of all bindings.
    """
    rows, name = batch.rows, queue.encode()
    for key, _ in rows.scan(POP, b"b", limit=_ROWS_MAX):
        if key[_NAME_AT:] == name:
            rows.delete(POP, key)
            if topic := batch.topic_by_id(TOPIC_ID.unpack_from(key, 1)[0]):
                rows.changed_topics.add(topic.name)


def _key(topic_id: int, queue: str) -> bytes:
    return b"b" + TOPIC_ID.pack(topic_id) + group_prefix(queue.encode())
