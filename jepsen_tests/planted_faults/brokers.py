"""Deliberately faulty broker components.

Where a broker constructs a component itself, the harness's broker process patches the class name in
the constructing module. The product therefore needs no switches that enable faults.
"""

from __future__ import annotations

import asyncio
import copy
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from broker.append.appender import Appender
from broker.append.deduplication import AppendCallback
from broker.config import BrokerConfig
from broker.delays.delivery import TimerDelivery
from broker.messages import half_messages
from broker.offsets.commit_batcher import Committed, OffsetCommits
from broker.offsets.handlers import OffsetHandlers
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.messages_command import EncodedMessage, Messages, SendIdentity
from broker.replicated.queue_locks import LockQueues
from broker.replicated.state_machine import ON_ROWS
from broker.replicated.uniform_messages import UniformMessages
from broker.server import Broker
from broker.transactions.service import EndRequest, NewHalf, TransactionService
from dledger.clock import Clock
from dledger.errors import DLedgerError, NotLeaderError
from dledger.model import TopicConfig
from dledger.raft.engine import Engine
from dledger.raft.node import RaftNode
from dledger.raft.pysyncobj_adapter import LEADER
from dledger.remoting.commands import Command
from dledger.remoting.headers import QueryConsumerOffsetHeader
from dledger.remoting.server import Connection
from jepsen_tests.planted_faults import topics
from store.filesystem import OsFileSystem
from store.state.feature_tables import RowChanges

MakeBroker = Callable[[BrokerConfig], Broker]

_ONE_IN = 20
_AHEAD_MS = 700
_TEAR_S = 0.03
_TRUSTS_ITSELF_MS = 60_000


class CommitsAlone(Engine):
    """K1: a leader that commits entries as soon as it has written them locally."""

    def tick(self) -> None:
        """Tick, then commit the whole log if this is the leader."""
        super().tick()
        if self.role == LEADER:
            self._advance_commit(self._log.last_index)


class TrustsItself(RaftNode):
    """K2: a leader that serves reads without confirming its leadership."""

    async def read_barrier(self, *, with_proposals: bool = False) -> None:
        """Check only the local role, without a heartbeat quorum."""
        if not self.is_serving:
            raise NotLeaderError(self.leader_id, self.term)


class SwallowsSync(OsFileSystem):
    """K6: a disk that ignores every sync of a file except the first after its creation.

    Files and their sizes survive, as on a drive with a volatile write cache. Files that are
    replaced atomically are always synced, because a replica with an unreadable vote does not start
    at all.
    """

    def __init__(self) -> None:
        self._honest: set[int] = set()  # files whose next sync is real
        self._replaced: set[int] = set()

    def create(self, path: Path, size_bytes: int) -> int:
        """Create a file whose first sync is real."""
        file = super().create(path, size_bytes)
        self._honest.add(file)
        return file

    def open(self, path: Path) -> int:
        """Open a file, and exempt it from the fault if it is an atomic replacement."""
        file = super().open(path)
        if path.suffix == ".spare":
            self._replaced.add(file)
        return file

    def close(self, file: int) -> None:
        """Close a file."""
        self._honest.discard(file)
        self._replaced.discard(file)
        super().close(file)

    def sync(self, file: int) -> None:
        """Sync only new files and atomic replacements."""
        if file in self._honest or file in self._replaced:
            self._honest.discard(file)
            super().sync(file)


class ForgetsProducers(Appender):
    """K9: an appender that keeps deduplication state in the leader's memory only."""

    _mine: set[tuple[int, int, SendIdentity]]

    def on_serving(self, term: int) -> None:
        """Forget all producers."""
        self._mine = set()
        super().on_serving(term)

    def _deduplicate(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> bool:
        known = (topic_id, queue_id, identity)
        if known in self._mine:
            return super()._deduplicate(topic_id, queue_id, identity, count, callback)
        self._mine.add(known)
        return False


class KeepsOffsets(OffsetCommits):
    """K14: a batcher that keeps committed offsets in local memory only."""

    def add(
        self, group: str, topic: str, queue_id: int, offset: int, callback: Committed | None = None
    ) -> None:
        """Store an offset in memory and report it as committed."""
        kept[group, topic, queue_id] = offset
        if callback is not None:
            callback(None)


class RemembersOffsets(OffsetHandlers):
    """K14: a handler that serves the offsets stored by `KeepsOffsets`."""

    async def query_consumer_offset(self, connection: Connection, command: Command) -> None:
        """Respond from memory if the offset is there."""
        header = command.header(QueryConsumerOffsetHeader)
        offset = kept.get((header.consumer_group, header.topic, header.queue_id))
        if offset is None:
            await super().query_consumer_offset(connection, command)
        else:
            connection.reply(command, 0, {"offset": str(offset)})


kept: dict[tuple[str, str, int], int] = {}  # per process, and thus per replica


class CommitsRolledBack(TransactionService):
    """K16: a transaction service that delivers some rolled-back messages."""

    async def end(self, end: EndRequest) -> None:
        """Treat one rollback in twenty as a commit."""
        if not end.is_commit and random.random() < 1 / _ONE_IN:
            end = replace(end, is_commit=True)
        await super().end(end)


class ShowsHalfMessages(TransactionService):
    """K16: a transaction service that makes some half messages visible immediately."""

    def encode(self, header: Any, body: bytes, **more: Any) -> NewHalf:
        """Also append one half message in twenty to its real topic."""
        topic = self._context.store.topic(more["topic"])
        if topic is not None and random.random() < 1 / _ONE_IN:
            plain = copy.copy(header)
            plain.sys_flag &= ~half_messages.TRANSACTION_BITS
            encoded = self._encoder.encode(
                plain,
                body,
                topic=more["topic"],
                queue_id=more["queue_id"],
                born_host=more["born_host"],
                is_batch=False,
            )
            self._context.appender.append(
                topic, more["queue_id"], encoded.messages, lambda _first, _places, _error: None
            )
        return super().encode(header, body, **more)


class _AheadClock:
    """A clock that is ahead of the true time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def wall_ms(self) -> int:
        return self._clock.wall_ms() + _AHEAD_MS

    def monotonic(self) -> float:
        return self._clock.monotonic()


class DeliversEarly(TimerDelivery):
    """K17: timer delivery with a clock that runs ahead."""

    def __init__(self, store: Any, raft: Any, appender: Any, clock: Clock, **more: Any) -> None:
        super().__init__(store, raft, appender, _AheadClock(clock), **more)


class TearsBatches(Appender):
    """K18: an appender that stores a batch non-atomically, one message at a time."""

    def append(
        self,
        topic: TopicConfig,
        queue_id: int,
        messages: Messages,
        callback: AppendCallback,
        identity: SendIdentity | None = None,
        *,
        attached: AttachedCommand | None = None,
        flush_response: Callable[[], None] | None = None,
        is_owed: bool = False,
    ) -> bool:
        """Append the first message now, and each further one after its predecessor is stored."""
        if len(messages) < 2 or attached is not None:
            return super().append(
                topic,
                queue_id,
                messages,
                callback,
                identity,
                attached=attached,
                flush_response=flush_response,
                is_owed=is_owed,
            )
        messages = _one_by_one(messages)
        places: list[int] = []
        begin: list[int] = []

        def stored(first: int, offsets: list[int], error: DLedgerError | None) -> None:
            if error is not None:
                callback(-1, [], error)
                return
            begin.append(first)
            places.extend(offsets)
            if len(places) == len(messages):
                callback(begin[0], places, None)
            else:
                asyncio.get_running_loop().call_later(_TEAR_S, go_on)

        def go_on() -> None:
            try:
                following = messages[len(places)]
                super(TearsBatches, self).append(topic, queue_id, [following], stored)
            except DLedgerError as error:
                callback(-1, [], error)

        return super().append(topic, queue_id, messages[:1], stored)


def _one_by_one(messages: Messages) -> Sequence[EncodedMessage]:
    """Split a uniform batch into individually encoded messages."""
    if not isinstance(messages, UniformMessages):
        return messages
    positions = messages.positions(0)
    stored = b"".join(messages.pieces(0, positions, 0))
    cuts = zip(positions, [*positions[1:], len(stored)], messages.unique_keys, strict=True)
    return [EncodedMessage(stored[start:stop], messages.tag_hash, key) for start, stop, key in cuts]


def _grants_all(_rows: RowChanges, command: LockQueues) -> list[tuple[str, int]]:
    """K15: grant every requested lock, regardless of its owner."""
    return list(command.queues)


def _put(right: type[Any], broken: type[Any]) -> MakeBroker:
    """Replace a class in every loaded broker module that imports it.

    Raises:
        LookupError: No broker module imports the class.
    """
    makers = [
        module
        for name, module in sys.modules.items()
        if name.startswith("broker.")
        and name != right.__module__
        and getattr(module, right.__name__, None) is right
    ]
    if not makers:
        raise LookupError(f"no broker module imports {right.__name__}")
    for module in makers:
        setattr(module, right.__name__, broken)
    return Broker


def _trusts_itself() -> MakeBroker:
    make = _put(RaftNode, TrustsItself)

    def made(config: BrokerConfig) -> Broker:
        patient = replace(config.raft, check_quorum_ms=_TRUSTS_ITSELF_MS)
        return make(replace(config, raft=patient))

    return made


def _keeps_offsets() -> MakeBroker:
    _put(OffsetCommits, KeepsOffsets)
    return _put(OffsetHandlers, RemembersOffsets)


def _grants_every_lock() -> MakeBroker:
    ON_ROWS[LockQueues] = _grants_all
    return Broker


PLANTS: Mapping[str, Callable[[], MakeBroker]] = {
    "K1": lambda: partial(Broker, engine_class=CommitsAlone),
    "K2": _trusts_itself,
    "K6": lambda: partial(Broker, fs=SwallowsSync()),
    "K9": lambda: _put(Appender, ForgetsProducers),
    "K14": _keeps_offsets,
    "K15": _grants_every_lock,
    "K15-locks": _grants_every_lock,
    "K16": lambda: _put(TransactionService, CommitsRolledBack),
    "K16-half": lambda: _put(TransactionService, ShowsHalfMessages),
    "K17": lambda: _put(TimerDelivery, DeliversEarly),
    "K18": lambda: _put(Appender, TearsBatches),
    "K21": topics.forgets_initial_offsets,
    "K22": topics.forgets_generations,
}
