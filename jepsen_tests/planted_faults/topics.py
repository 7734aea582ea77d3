"""Deliberate broker faults that affect topics changed while a consumer group reads them."""

from __future__ import annotations

from typing import Any

from broker.reading.message_reader import MessageReader
from broker.replicated import state_machine
from broker.server import Broker
from broker.topics import auto_creation, queue_changes
from dledger.model import TopicConfig


def forgets_initial_offsets() -> type[Broker]:
    """K21: omit the initial offsets of existing consumer groups in a topic's new queues.

    A member then starts at a queue's end at the time of its own start, which often skips nothing.
    So the search by time returns the present end.
    """
    for module in (auto_creation, queue_changes):
        _replace(module, "encode_initial_offsets", lambda *_: [])
    _replace(MessageReader, "search_by_time", _present_end)
    return Broker


def _present_end(
    reader: MessageReader, topic: TopicConfig, queue_id: int, timestamp_ms: int, *, upper: bool
) -> int:
    return reader._store.queue_bounds(topic.topic_id, queue_id)[1]


def forgets_generations() -> type[Broker]:
    """K22: restart a re-created topic at offset 0, ignoring its previous generation."""
    _replace(state_machine, "begin_generation", lambda *_: None)
    return Broker


def _replace(module: Any, name: str, broken: Any) -> None:
    getattr(module, name)  # fail if the name no longer exists
    setattr(module, name, broken)
