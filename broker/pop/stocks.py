"""Pops of one consumer group that share a selection, or are served from a stock. Leader only.

A scan and its rows cost about the same for one message as for hundreds. The pops that arrive before
a round of entries therefore share one selection, if they allow that (EXT_STOCK).

If their consumers also renew their leases, and take many messages, the leader leases a *stock*
ahead of the pops and hands it out from memory. After `LIFETIME_S`, another entry gives the
delivered messages their full lease and returns the others (`broker.replicated.pop_stocks`). Until
then the lease is at most `STOCK_LEASE_MS`, which the receipt handles state.

A stock hides its messages, so it ends before any other kind of pop of the group is served.

The lease is short because a new leader cannot know which messages were handed out. A full lease
would delay them all, and none would let two workers run one job.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from broker.context import BrokerContext
from broker.pop.lease_batcher import Done, LeaseBatcher
from broker.pop.leases import PopLeases
from broker.pop.request_state import PopRequest, QueueScan, Run, Sharing
from broker.pop.stock import Demand, Lot
from broker.pull.admission import is_paused
from broker.pull.long_polls import LongPolls
from broker.replicated.pop_commands import Pick, Popped
from broker.replicated.pop_leases import LeasedRun
from broker.replicated.pop_stocks import StockEnd
from broker.replicated.pop_table import (
    STOCK,
    RunKey,
    pack_bits,
    queue_key,
    queue_row,
    run_row,
    unpack_bits,
    valid_cursor,
)
from broker.scheduling.alarm import Alarm
from broker.service import Service
from dledger.errors import DLedgerError, NotLeaderError
from dledger.message import STOCK_LEASE_MS
from dledger.remoting.server import Connection

LIFETIME_S: Final = 0.25
_PAUSE_S: Final = 1.0  # without a stock, after it has been in the way
_SHORT_PAUSE_S: Final = 0.05  # after a scan that has found nothing to stock
_END_ALL_S: Final = 0.1
_SWEEP_MS: Final = 5000


class PopSteps(NamedTuple):
    """The steps of a pop, as `PopHandlers` makes them for a single request."""

    serve: Callable[[PopRequest], None]
    scan: Callable[[PopRequest], QueueScan]
    propose: Callable[[PopRequest, QueueScan, Done[Popped]], None]
    deliver: Callable[[PopRequest, list[Run], int], None]
    wake: Callable[[str], None]  # the waiting pops of a topic


@dataclass(slots=True, eq=False)
class _Stocked:
    """A lot of a stock.

    Attributes:
        model: Like the pops that it is for.
        until_s: After that, too little of its lease would be left for a consumer.
        checked_index: The applied index at which the replicated state last agreed with it.
        receivers: For each connection, a request and the bitmaps that it has got, by queue ID.
    """

    lot: Lot
    model: PopRequest
    until_s: float
    timer: asyncio.TimerHandle | None = None
    checked_index: int = -1
    receivers: dict[Connection, tuple[PopRequest, dict[int, int]]] = field(default_factory=dict)


class _Stock:
    """The stock of a consumer group in a topic, and the pops that wait for the next round."""

    def __init__(self, request: PopRequest) -> None:
        self.model = request  # like the pops that the lots are for
        self.line: deque[PopRequest] = deque()
        self.lots: deque[_Stocked] = deque()  # those with messages left
        self.spent: list[_Stocked] = []  # the others, until their end is proposed
        self.count = 0
        self.rotations = itertools.count()
        self.demand = Demand()
        self.paused_until_s = 0.0
        self.ends = 0  # of runs, in flight
        self.returns = 0  # those of them that return messages
        self.is_refilling = self.is_ending = self.is_scheduled = False

    @property
    def hides_messages(self) -> bool:
        return bool(self.count or self.is_refilling or self.returns)

    def is_idle(self, now_s: float) -> bool:
        return not (self.line or self.spent or self.hides_messages or self.demand.ahead(now_s))

    def suits(self, request: PopRequest) -> bool:
        return request.sharing is Sharing.STOCK and request.invisible_ms == self.model.invisible_ms


class Stocks(Service):
    """The stocks of all consumer groups. Call on the event loop."""

    def __init__(
        self,
        context: BrokerContext,
        batcher: LeaseBatcher,
        leases: PopLeases,
        polls: LongPolls[PopRequest],
        steps: PopSteps,
    ) -> None:
        self._context = context
        self._now_s = context.clock.monotonic
        self._batcher = batcher
        self._leases = leases
        self._polls = polls
        self._steps = steps
        self._stocks: dict[tuple[str, int], _Stock] = {}  # by consumer group and topic ID
        self._sweep = Alarm(self._drop_idle)
        self._committed = asyncio.Event()  # set by the outcome of each refill and end

    def share(self, request: PopRequest) -> None:
        """Serve a new pop that may share a selection: from the stock, or in the next round."""
        key = request.group, request.topic.topic_id
        if (stock := self._stocks.get(key)) is None:
            self._sweep.set(_SWEEP_MS)
            stock = self._stocks[key] = _Stock(request)
        self._join(stock, request)

    def hides_messages(self, request: PopRequest) -> bool:
        """Return whether a scan for a request would miss messages because of a stock."""
        stock = self._stocks.get((request.group, request.topic.topic_id))
        return stock is not None and stock.hides_messages

    def record_delivery(self, request: PopRequest, count: int) -> None:
        """Record the demand of a consumer that could be served from a stock."""
        if (stock := self._stocks.get((request.group, request.topic.topic_id))) is not None:
            stock.demand.add(count, self._now_s())

    def end(self, group: str, topic: str) -> None:
        """End a stock, because a message that was given back must not wait behind it."""
        config = self._context.store.topic(topic)
        if config and (stock := self._stocks.get((group, config.topic_id))):
            self._end(stock, _SHORT_PAUSE_S)

    async def end_all(self) -> None:
        """End all stocks before a leadership transfer. A slow commit does not hold that up."""
        stocks = list(self._stocks.values())
        for stock in stocks:
            self._end(stock, _PAUSE_S)
            while stock.spent:
                self._propose_end(stock, stock.spent.pop())
        with suppress(TimeoutError):
            async with asyncio.timeout(_END_ALL_S):
                while any(stock.hides_messages or stock.ends for stock in stocks):
                    self._committed.clear()
                    await self._committed.wait()

    def on_stopped_serving(self) -> None:
        """Redirect the waiting pops. The leases of the stocks expire."""
        stocks, self._stocks = self._stocks, {}
        for stock in stocks.values():
            stock.lots.clear()
            stock.count, stock.is_ending = 0, True
            self._fail(stock.line, NotLeaderError())

    def close(self) -> None:
        """Stop the search for idle stocks."""
        self._sweep.cancel()

    def _drop_idle(self) -> None:
        now_s = self._now_s()
        self._stocks = {key: it for key, it in self._stocks.items() if not it.is_idle(now_s)}
        if self._stocks:
            self._sweep.set(_SWEEP_MS)

    def _fail(self, requests: deque[PopRequest], error: Exception) -> None:
        while requests:
            self._polls.fail(requests.popleft(), error)

    # --- handing out ----------------------------------------------------------------------------

    def _join(self, stock: _Stock, request: PopRequest) -> None:
        stock.line.append(request)
        if stock.hides_messages and not stock.suits(request):
            self._end(stock, _PAUSE_S)
        self._hand_out(stock)

    def _hand_out(self, stock: _Stock) -> None:
        """Serve the line from the stock, and ask for the next round if anything is missing."""
        now_s, line = self._now_s(), stock.line
        while line and stock.lots and not stock.is_ending:
            stocked = stock.lots[0]
            if now_s >= stocked.until_s or not self._is_current(stock.model, stocked):
                self._end(stock, _SHORT_PAUSE_S)
            elif not (request := line.popleft()).connection.is_closing:
                self._hand_to(request, stock, stocked)
        is_low = now_s >= stock.paused_until_s and 2 * stock.count < stock.demand.ahead(now_s)
        is_busy = stock.is_scheduled or stock.is_refilling or stock.returns
        if (line or (is_low and stock.count)) and not is_busy:
            stock.is_scheduled = True
            model, select = stock.model, partial(self._select, stock)
            run = self._context.scheduler.run
            self._batcher.before_round(partial(run, model.connection, select, model.group))

    def _hand_to(self, request: PopRequest, stock: _Stock, stocked: _Stocked) -> None:
        lot = stocked.lot
        stock.count -= min(request.count_max, lot.count)
        runs = lot.take(request.count_max)
        if not lot.count:
            stock.spent.append(stock.lots.popleft())
        _, received = stocked.receivers.setdefault(request.connection, (request, {}))
        for run in runs:
            received[run.queue_id] = received.get(run.queue_id, 0) | run.bits
        request.is_stocked = True
        self._steps.deliver(request, runs, lot.pop_ms)

    def _is_current(self, model: PopRequest, stocked: _Stocked) -> bool:
        """Return whether no pause, reset, deletion or expiry affects the messages that are left."""
        store, group, topic = self._context.store, model.group, model.topic
        if stocked.checked_index == store.applied_index:
            return True
        if is_paused(self._context, group):
            return False
        for run in stocked.lot.left:
            queue = queue_key(group, topic.topic_id, run.queue_id)
            offset = store.consumer_offset(group, topic.name, run.queue_id)
            row = run_row(store.rows, queue, RunKey(run.start, stocked.lot.pop_ms))
            if (
                row is None
                or row.holder != STOCK
                or row.until_ms <= self._context.group_clock.now_ms()
                or run.bits & ~unpack_bits(row.bits)
                or valid_cursor(queue_row(store.rows, queue), -1 if offset is None else offset) < 0
                or run.messages[0].offset < store.queue_bounds(topic.topic_id, run.queue_id)[0]
            ):
                return False
        stocked.checked_index = store.applied_index
        return True

    # --- selecting ------------------------------------------------------------------------------

    def _select(self, stock: _Stock) -> None:
        """Make the selections of a round."""
        stock.is_scheduled = False
        if stock.returns or stock.is_ending:
            return
        try:
            if not self._refill(stock):
                self._select_together(stock.line)
        except Exception as error:
            stock.paused_until_s = self._now_s() + _PAUSE_S
            self._fail(stock.line, error)
        while stock.line and not stock.is_refilling:
            self._polls.resume(stock.line.popleft(), self._steps.serve)

    def _refill(self, stock: _Stock) -> bool:
        """Propose a lot for the line and the expected pops; return False if that is unsuitable."""
        now_s, line = self._now_s(), stock.line
        if line and not stock.count:
            stock.model = line[0]
        ahead = stock.demand.ahead(now_s) if now_s >= stock.paused_until_s else 0
        if not ahead or not all(map(stock.suits, [stock.model, *line])):
            return False
        pop = copy.copy(stock.model)
        pop.count_max = ahead + sum(request.count_max for request in line)
        pop.invisible_ms = min(pop.invisible_ms, STOCK_LEASE_MS) + round(1000 * LIFETIME_S)
        pop.is_stocked, pop.rotation = True, next(stock.rotations)
        scan = self._steps.scan(pop)
        is_redelivery = any(choice.has_history for _, choice in scan.found)
        if is_redelivery or scan.needs_subscription_time or scan.count <= len(line):
            stock.paused_until_s = now_s + _SHORT_PAUSE_S
            return False
        stock.is_refilling = True
        try:
            until_s = now_s + pop.invisible_ms / 2000
            self._steps.propose(pop, scan, partial(self._refilled, stock, scan, until_s))
        except BaseException:
            stock.is_refilling = False
            raise
        return True

    def _refilled(
        self,
        stock: _Stock,
        scan: QueueScan,
        until_s: float,
        popped: Popped | None,
        error: DLedgerError | None,
    ) -> None:
        stock.is_refilling = False
        self._committed.set()
        if popped and (lot := Lot(scan.runs(popped.accepted), popped.pop_ms)).count:
            stocked = _Stocked(lot, stock.model, until_s)
            expire = partial(self._expire, stock, stocked)
            stocked.timer = asyncio.get_running_loop().call_later(LIFETIME_S, expire)
            stock.lots.append(stocked)
            stock.count += lot.count
        if stock.is_ending or error or not (popped and all(popped.accepted)):
            self._end(stock, _SHORT_PAUSE_S)
        self._hand_out(stock)

    def _select_together(self, line: deque[PopRequest]) -> None:
        """Propose one selection for the pops that have the same lease as the first."""
        alike = [
            request
            for request in line
            if request.sharing is not Sharing.NONE
            and request.invisible_ms == line[0].invisible_ms
            and not request.connection.is_closing
        ]
        if len(alike) < 2:
            return
        pop = copy.copy(alike[0])
        pop.count_max = sum(request.count_max for request in alike)
        scan = self._steps.scan(pop)
        if scan.needs_subscription_time or not scan.count:
            return
        before = itertools.accumulate((request.count_max for request in alike), initial=0)
        served = dict.fromkeys(itertools.compress(alike, (count < scan.count for count in before)))
        self._steps.propose(pop, scan, partial(self._distribute, deque(served), scan))
        others = [request for request in line if request not in served]
        line.clear()
        line.extend(others)

    def _distribute(
        self,
        requests: deque[PopRequest],
        scan: QueueScan,
        popped: Popped | None,
        error: DLedgerError | None,
    ) -> None:
        if popped is None:
            self._fail(requests, error or NotLeaderError())
            return
        lot = Lot(scan.runs(popped.accepted), popped.pop_ms)
        for request in requests:
            if runs := lot.take(request.count_max):
                self._steps.deliver(request, runs, lot.pop_ms)
            else:
                self._polls.resume(request)

    # --- ending ---------------------------------------------------------------------------------

    def _expire(self, stock: _Stock, stocked: _Stocked) -> None:
        if stocked in stock.lots:  # later lots must not overtake its messages
            self._end(stock, 0.0)
        elif stocked in stock.spent:
            stock.spent.remove(stocked)
            self._propose_end(stock, stocked)

    def _end(self, stock: _Stock, pause_s: float) -> None:
        """Return all messages of a stock, as soon as no refill is in flight."""
        stock.paused_until_s = max(stock.paused_until_s, self._now_s() + pause_s)
        stock.is_ending = stock.is_refilling
        while stock.lots and not stock.is_ending:  # newest first, as the cursor goes back
            stock.count -= stock.lots[-1].lot.count
            self._propose_end(stock, stock.lots.pop())

    def _propose_end(self, stock: _Stock, stocked: _Stocked) -> None:
        lot, model = stocked.lot, stocked.model
        group, topic = model.group, model.topic.name
        if stocked.timer is not None:
            stocked.timer.cancel()
        unused = {run.queue_id: run.bits for run in lot.left}

        def done(run: LeasedRun) -> None:
            for request, received in stocked.receivers.values():
                if bits := received.get(run.queue_id):
                    runs = [(run, bits)]
                    self._leases.watch(
                        request.connection, request.command, runs, model.invisible_ms
                    )
            stock.ends -= 1
            self._committed.set()
            if run.queue_id in unused:
                stock.returns -= 1
                self._steps.wake(topic)
                self._hand_out(stock)

        stock.ends += len(lot.starts)
        stock.returns += len(unused)
        for queue_id, start in lot.starts.items():
            run = LeasedRun(group, topic, queue_id, RunKey(start, lot.pop_ms))
            pick = Pick(run.key, pack_bits(unused.get(queue_id, 0)))
            end = StockEnd(group, topic, queue_id, pick, model.invisible_ms)
            self._commit_end(end, stocked.until_s, partial(done, run))

    def _commit_end(self, end: StockEnd, until_s: float, done: Callable[[], None]) -> None:
        """Propose the end of a run until it is committed. After `until_s`, let the run expire."""

        def decided(_was_stock: bool | None, error: DLedgerError | None) -> None:
            if error is None or not self._context.raft.is_serving or self._now_s() >= until_s:
                done()
            else:
                loop.call_later(_SHORT_PAUSE_S, self._commit_end, end, until_s, done)

        loop = asyncio.get_running_loop()
        try:
            self._batcher.end_stock(end, decided)
        except DLedgerError as error:
            loop.call_soon(decided, None, error)
