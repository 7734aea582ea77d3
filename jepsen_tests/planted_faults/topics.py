"""Deliberate broker faults that affect topics changed while a consumer group reads them."""

from __future__ import annotations

from typing import Any

from broker.replicated import state_machine
from broker.server import Broker
from broker.topics import auto_creation, queue_changes


def forgets_initial_offsets() -> type[Broker]:
    """K21: omit the initial offsets of existing consumer groups in a topic's new queues."""
    for module in (auto_creation, queue_changes):
        _replace(module, "encode_initial_offsets", lambda *_: [])
    return Broker


def forgets_generations() -> type[Broker]:
    """K22: restart a re-created topic at offset 0, ignoring its previous generation."""
    _replace(state_machine, "begin_generation", lambda *_: None)
    return Broker


def _replace(module: Any, name: str, broken: Any) -> None:
    getattr(module, name)  # fail if the name no longer exists
    setattr(module, name, broken)
