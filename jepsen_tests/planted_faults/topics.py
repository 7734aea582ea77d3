"""Broken parts for brokers: topics that change under a group that reads them."""

from __future__ import annotations

from typing import Any

from broker.replicated import state_machine
from broker.server import Broker
from broker.topics import catalog, changes


def forgets_beginnings() -> type[Broker]:
    """K21: groups that know a topic are not told where they begin in its new queues."""
    for module in (catalog, changes):
        _replace(module, "encode_beginnings", lambda *_: [])
    return Broker


def forgets_lives() -> type[Broker]:
    """K22: a topic that is created again begins at offset 0, as if it had never been there."""
    _replace(state_machine, "begin_life", lambda *_: None)
    return Broker


def _replace(module: Any, name: str, broken: Any) -> None:
    getattr(module, name)  # it is still called so
    setattr(module, name, broken)
