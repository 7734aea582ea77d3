"""Planted faults for the broker layer, patched in for the duration of a run."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from broker import server
from broker.delays.round_robin import TopicRoundRobin
from broker.messages.half_messages import is_half
from broker.offsets.commit_batcher import Committed, OffsetCommits
from broker.send.handler import SendHandlers
from dledger.codes import MessageFlag
from dledger.message import Property, decode_properties, encode_properties
from dledger.model import TopicConfig
from jepsen_tests.sim.broker_server import BrokerServer, SimulatedBroker

EARLY_MS = 400
VISIBLE_OF = 8

PatchContext = Callable[[], AbstractContextManager[None]]


def _patched(owner: Any, name: str, part: Any) -> PatchContext:
    """Return a context manager factory that replaces an attribute with `part`."""

    @contextmanager
    def exchange() -> Iterator[None]:
        before = getattr(owner, name)
        setattr(owner, name, part)
        try:
            yield
        finally:
            setattr(owner, name, before)

    return exchange


class _AcksCommitsEarly(OffsetCommits):
    """Planted fault: an offset commit is acknowledged before it is replicated."""

    def add(
        self,
        group: str,
        topic: str,
        queue_id: int,
        offset: int,
        callback: Committed | None = None,
    ) -> None:
        super().add(group, topic, queue_id, offset)
        if callback is not None:
            callback(None)


_append: Any = SendHandlers._append


def _append_visibly(
    self: Any, connection: Any, command: Any, header: Any, topic: TopicConfig
) -> None:
    half = is_half(header.sys_flag, header.properties)
    if half and zlib.crc32(header.properties.encode()) % VISIBLE_OF == 0:
        header.sys_flag &= ~int(MessageFlag.TRANSACTION_PREPARED)
        values = decode_properties(header.properties.encode())
        values.pop(Property.TRANSACTION_PREPARED, None)
        header.properties = encode_properties(values).decode()
    _append(self, connection, command, header, topic)


_select: Any = TopicRoundRobin.select


def _select_early(
    self: TopicRoundRobin, reader: Any, now_ms: int, *rest: Any, **limits: Any
) -> Any:
    return _select(self, reader, now_ms + EARLY_MS, *rest, **limits)


class _ProducerStateEraser:
    """A Raft listener that clears the producer state when its replica becomes leader."""

    def __init__(self, broker: SimulatedBroker) -> None:
        self._broker = broker

    def on_serving(self, _term: int) -> None:
        if self._broker.opened is not None:
            self._broker.opened.store._tables.producers.clear()

    def on_stopped_serving(self) -> None:
        pass

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        pass


class _ForgetsProducers(SimulatedBroker):
    def _make_raft(self, *parts: Any) -> Any:
        node = super()._make_raft(*parts)
        node.add_listener(_ProducerStateEraser(self))
        return node


class ForgetsProducers(BrokerServer):
    """Planted fault: brokers lose their producer state on a leader change."""

    broker_class = _ForgetsProducers


commits_early = _patched(server, "OffsetCommits", _AcksCommitsEarly)
exposes_half_messages = _patched(SendHandlers, "_append", _append_visibly)
delivers_early = _patched(TopicRoundRobin, "select", _select_early)
