"""Batching of pops, acknowledgements and lease changes, whichever client sent them.

Replicating and syncing cost about the same for one request as for hundreds. So the requests that
arrive while a round of entries is in flight share the next round. A round has one entry for each
kind, and its entries are replicated and synced together. A request to an idle broker group waits
only for the end of the loop iteration, unless it is an acknowledgement that may linger. The
acknowledgements of one run are merged, so that the replicas change its row only once.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from broker.context import BrokerContext
from broker.pop.pending_changes import PendingChanges, PoppedMessageKey
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.lite_commands import LitePop, LitePopped, PopLite, PopLiteBatch
from broker.replicated.pop_commands import (
    ACKS_PER_COMMAND_MAX,
    Ack,
    Acked,
    AckMessages,
    Change,
    ChangeVisibility,
    Pop,
    PopBatch,
    PopMessages,
    Popped,
)
from broker.replicated.pop_stocks import EndStocks, StockEnd
from broker.replicated.pop_table import offsets_of, pack_bits, unpack_bits
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, FlowControlError, InvariantError, LeadershipLostError

WAITING_MAX: Final = 65_536  # requests of one kind
PENDING_MESSAGES_MAX: Final = 4 * WAITING_MAX  # one acknowledgement can cover many messages
# The weights of an entry's requests add up to at most this. That bounds its size, and the time to
# apply it and to respond.
WEIGHT_MAX: Final = ACKS_PER_COMMAND_MAX
_CHANGE_WEIGHT: Final = 8
_PART_WEIGHT: Final = 8
_DELIVERED_BYTES_PER_WEIGHT: Final = 2048

# Receives the result once it is committed and applied, or else the error.
type Done[Result] = Callable[[Result | None, DLedgerError | None], None]


class _Waiting[Item](NamedTuple):
    item: Item
    weight: int
    message_keys: Sequence[PoppedMessageKey]
    callback: Done[Any]
    is_alone: bool = False  # an acknowledgement that must not be merged


class LeaseBatcher:
    """Proposer of pops, acknowledgements and lease changes. Call on the event loop.

    Requests of one kind are applied in the order in which they are added. Each method raises
    `NotLeaderError`, `DiskFullError` or `FlowControlError` if it refuses the request.
    """

    def __init__(self, context: BrokerContext, pending_changes: PendingChanges) -> None:
        self._context = context
        self._pending_changes = pending_changes
        self._acks: deque[_Waiting[Ack]] = deque()
        self._changes: deque[_Waiting[Change]] = deque()
        self._pops: deque[_Waiting[Pop]] = deque()
        self._lite_pops: deque[_Waiting[LitePop]] = deque()
        self._stock_ends: deque[_Waiting[StockEnd]] = deque()
        self._preparations: list[Callable[[], None]] = []
        self._in_flight = 0  # entries of the current round
        self._due_s = math.inf  # deadline for starting the next round, in loop time
        self._timer: asyncio.Handle | None = None
        self._timer_s = math.inf

    def ack(self, ack: Ack, callback: Done[int], linger_s: float = 0.0) -> None:
        """Add an acknowledgement, which may wait `linger_s` for others. Result: an `Acked`."""
        offsets = offsets_of(ack.key.start, unpack_bits(ack.bits))
        keys = [(ack.group, ack.topic, ack.queue_id, offset) for offset in offsets]
        self._add(self._acks, _Waiting(ack, 1, keys, callback), linger_s)

    def change(self, change: Change, callback: Done[int]) -> None:
        """Add a lease change. Result: the new pop time, or 0 for a stale handle."""
        keys = [(change.group, change.topic, change.queue_id, change.offset)]
        self._add(self._changes, _Waiting(change, _CHANGE_WEIGHT, keys, callback))

    def pop(self, pop: Pop, size_bytes: int, callback: Done[Popped]) -> None:
        """Add a pop whose messages have a total size of `size_bytes`."""
        weight = size_bytes // _DELIVERED_BYTES_PER_WEIGHT
        for part in pop.parts:
            weight += _PART_WEIGHT + len(part.taken) + len(part.dropped)
        self._add(self._pops, _Waiting(pop, weight, (), callback))

    def pop_lite(self, pop: LitePop, size_bytes: int, callback: Done[LitePopped]) -> None:
        """Add a pop from lite topics, whose messages have a total size of `size_bytes`."""
        run_count = max(1, sum([count for _, count in pop.counts]))
        weight = size_bytes // _DELIVERED_BYTES_PER_WEIGHT + _PART_WEIGHT * run_count
        self._context.scheduler.charge(_PART_WEIGHT * run_count)  # each has rows of its own
        self._add(self._lite_pops, _Waiting(pop, weight, (), callback))

    def end_stock(self, end: StockEnd, callback: Done[bool]) -> None:
        """Add the end of one run of a stock."""
        self._add(self._stock_ends, _Waiting(end, _CHANGE_WEIGHT, (), callback))

    def before_round(self, prepare: Callable[[], None]) -> None:
        """Ask for a round, and call `prepare` as it begins. Its requests are part of the round."""
        self._preparations.append(prepare)
        self._due_s = 0.0
        self._schedule()

    def _add[Item](
        self, queue: deque[_Waiting[Item]], request: _Waiting[Item], linger_s: float = 0.0
    ) -> None:
        self._context.gate.check()
        if len(queue) >= WAITING_MAX:
            raise FlowControlError(f"{len(queue)} requests wait for a log entry; retry later")
        if request.message_keys:
            pending = self._pending_changes
            if len(pending) >= PENDING_MESSAGES_MAX:
                pending.drop_resolved()
            if len(pending) >= PENDING_MESSAGES_MAX:
                raise FlowControlError(
                    f"{len(pending)} acknowledgements are in flight; retry later"
                )
            pending.begin(request.message_keys)
        queue.append(request)
        self._context.scheduler.charge(request.weight / 2)
        due_s = asyncio.get_running_loop().time() + linger_s if linger_s else 0.0
        if due_s < self._due_s:
            self._due_s = due_s
            self._schedule()

    def _schedule(self) -> None:
        if self._in_flight or self._timer_s <= self._due_s:
            return
        if self._timer is not None:
            self._timer.cancel()
        loop, self._timer_s = asyncio.get_running_loop(), self._due_s
        if self._due_s > loop.time():
            self._timer = loop.call_at(self._due_s, self._start_round)
        else:
            self._timer = loop.call_soon(self._start_round)

    def _start_round(self) -> None:
        """Propose lease changes before the acknowledgements that may follow them, and pops last."""
        preparations, self._preparations = self._preparations, []
        for prepare in preparations:
            prepare()
        context, ends = self._context, _take(self._stock_ends)
        acks, changes = self._merged(_take(self._acks)), _take(self._changes)
        pops, lite_pops = _take(self._pops), _take(self._lite_pops)
        self._timer, self._timer_s = None, math.inf
        has_more = self._acks or self._changes or self._pops or self._lite_pops
        self._due_s = 0.0 if has_more or self._stock_ends or self._preparations else math.inf
        now_ms, group_ms = context.clock.wall_ms(), context.group_clock.now_ms()
        self._in_flight += 1  # a refusal must not end the round yet
        if changes:
            items = [each.item for each in changes]
            self._propose(ChangeVisibility(now_ms, items, group_ms), changes)
        if acks:
            self._propose(AckMessages([each.item for each in acks]), acks)
        if ends:
            self._propose(EndStocks(now_ms, [each.item for each in ends], group_ms), ends)
        self._propose_pops(PopBatch, pops, now_ms, group_ms)
        self._propose_pops(PopLiteBatch, lite_pops, now_ms, context.group_clock.now_ms())
        self._end_entry()

    def _merged(self, acks: list[_Waiting[Ack]]) -> list[_Waiting[Ack]]:
        by_run: dict[object, list[_Waiting[Ack]]] = {}
        for number, each in enumerate(acks):
            ack = each.item
            key = number if each.is_alone else (ack.group, ack.topic, ack.queue_id, ack.key)
            by_run.setdefault(key, []).append(each)
        return [alike[0] if len(alike) == 1 else self._merge(alike) for alike in by_run.values()]

    def _merge(self, acks: list[_Waiting[Ack]]) -> _Waiting[Ack]:
        def done(acked: int | None, error: DLedgerError | None) -> None:
            for each in acks:
                if acked == Acked.STALE:  # find out which of them is
                    self._pending_changes.begin(each.message_keys)
                    callback = partial(_report_repeated, each.callback)
                    self._acks.append(each._replace(callback=callback, is_alone=True))
                    self._due_s = 0.0
                else:
                    each.callback(acked, error)
            self._schedule()

        bits = 0
        keys: list[PoppedMessageKey] = []
        for each in acks:
            bits |= unpack_bits(each.item.bits)
            keys += each.message_keys
        return _Waiting(msgspec.structs.replace(acks[0].item, bits=pack_bits(bits)), 1, keys, done)

    def _propose_pops(
        self,
        batch_type: type[PopBatch | PopLiteBatch],
        pops: Sequence[_Waiting[Any]],
        now_ms: int,
        group_ms: int,
    ) -> None:
        if self._context.store.level < Level.DATA_IN_LOG:
            for each in pops:
                self._propose(each.item.alone(now_ms, group_ms), [each])
        elif pops:
            self._propose(batch_type(now_ms, [each.item for each in pops], group_ms), pops)

    def _propose(self, command: msgspec.Struct, requests: Sequence[_Waiting[Any]]) -> None:
        def done(result: object, error: DLedgerError | None) -> None:
            self._end_entry()
            results = (result,) if isinstance(command, PopMessages | PopLite) else result
            if error is not None:
                results = (None,) * len(requests)
            if not isinstance(results, tuple) or len(results) != len(requests):
                raise InvariantError(f"unexpected result of {type(command).__name__}: {result!r}")
            for request, own in zip(requests, results, strict=True):
                self._pending_changes.end(request.message_keys, error)
                if type(ack := request.item) is Ack and own == Acked.DONE:
                    self._context.jobs.finished(
                        ack.group, len(request.message_keys), ack.key.pop_ms
                    )
                request.callback(own, error)

        self._in_flight += 1
        try:
            self._context.raft.propose(encode_entry(command), done)
        except DLedgerError as error:
            done(None, error)
            if isinstance(error, FATAL_ERRORS):
                self._context.on_fatal(error)

    def _end_entry(self) -> None:
        self._in_flight -= 1
        self._schedule()


def _report_repeated(callback: Done[int], acked: int | None, error: DLedgerError | None) -> None:
    """Report an acknowledgement that may already have taken effect as part of a merged one."""
    if error is not None:
        error = LeadershipLostError(f"the acknowledgement has an unknown outcome: {error}")
    callback(int(Acked.DONE) if acked == Acked.BEFORE else acked, error)


def _take[Item](queue: deque[_Waiting[Item]]) -> list[_Waiting[Item]]:
    """Remove and return the requests of the next entry: at least one, if there is any."""
    taken: list[_Waiting[Item]] = []
    weight = 0
    while queue and ((weight := weight + queue[0].weight) <= WEIGHT_MAX or not taken):
        taken.append(queue.popleft())
    return taken
