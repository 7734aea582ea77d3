"""The sends that a relay has in flight. Each chain of rows ends on its own."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dledger.client.producer.accumulator import queue_of_key
from dledger.client.producer.producer import AsyncProducer
from dledger.client.tasks import TaskSet
from dledger.errors import DLedgerError, FlowControlError
from dledger.model import MessageQueue
from dledger.outbox.budget import ANY_GROUP, STALL_S, Budget, Destination, Load
from dledger.outbox.rows import Row
from dledger.outbox.sending import Chain, Sent, chains_of

_BUSY_POLL_S: Final = 0.1  # the longest pause while rows are in flight


@dataclass(eq=False, slots=True)
class _Flight:
    chain: Chain
    destination: Destination
    stored_at: float  # when it started or last stored a row

    def has_timed_out(self) -> bool:
        error = self.chain.error
        is_passing = isinstance(error, DLedgerError) and error.retryable
        return is_passing and time.monotonic() - self.stored_at >= STALL_S


class Dispatcher:
    """The producer of a relay, and its rows from their claim until they are reported.

    Use it on one event loop. The methods are coroutines so that other threads can submit them.
    """

    def __init__(self, producer: AsyncProducer, count_max: int) -> None:
        self._producer = producer
        self._count_max = count_max
        self._tasks = TaskSet()
        self._flights: set[_Flight] = set()
        self._newest: set[_Flight] = set()  # those of the last claim
        self._ended = Sent()
        self._stored_at: dict[Destination, float] = {}
        self._timed_out: set[Destination] | None = None
        self._news = asyncio.Event()

    async def start(self) -> None:
        """Start the producer."""
        await self._producer.start()

    async def close(self) -> None:
        """Close the producer, which waits for the sends in flight."""
        await self._producer.close()
        while self._flights:
            await self.pause(_BUSY_POLL_S)

    async def give_up_after_timeouts(self, is_on: bool) -> None:
        """Choose whether destinations are jammed from a timeout on, instead of while silent."""
        self._timed_out = set() if is_on else None

    async def budget(self) -> Budget:
        """Return the room for the next claim."""
        now = time.monotonic()
        flights = defaultdict(list)
        for flight in self._flights:
            if flight.destination.broker_name == ANY_GROUP:  # the route may be known by now
                flight.destination = self._destination(flight.chain)
            flights[flight.destination].append(flight)
        self._stored_at = {each: self._stored_at.get(each, 0.0) for each in flights}
        loads = {
            destination: Load(
                sum(len(flight.chain.rows) for flight in own),
                sum(len(row.message) for flight in own for row in flight.chain.rows),
                now - max(self._stored_at[destination], min(flight.stored_at for flight in own)),
            )
            for destination, own in flights.items()
        }
        if self._timed_out is not None:
            loads = {each: load._replace(silent_s=0.0) for each, load in loads.items()}
        given_up = self._timed_out or ()
        groups = {each.topic: self._groups(each.topic) for each in (*loads, *given_up)}
        return Budget(self._count_max, loads, groups, given_up)

    async def send(self, rows: Sequence[Row], budget: Budget) -> None:
        """Start to send claimed rows. Those for a jammed destination fail at once."""
        # A claim returns rows that are still in flight if their hold has ended.
        known = {row.id for flight in self._flights for row in flight.chain.rows}
        known.update(self._ended.origins)
        self._newest = set()
        for chain in chains_of(rows):
            destination = self._destination(chain)
            if any(row.id in known for row in chain.rows):
                self._ended.add(skipped=[row for row in chain.rows if row.id not in known])
            elif destination in budget.jammed:
                text = "not tried, because earlier sends to its topic and broker group still wait"
                chain.error = FlowControlError(text)
                chain.report_rest(self._ended)
            else:
                flight = _Flight(chain, destination, time.monotonic())
                self._flights.add(flight)
                self._newest.add(flight)
                self._tasks.spawn(self._fly(flight), f"relay {destination.topic}")

    async def take_ended(self) -> tuple[Sent, bool]:
        """Return the outcomes since the last call, and whether rows are still in flight."""
        ended, self._ended = self._ended, Sent()
        self._news.clear()
        return ended, bool(self._flights)

    async def pause(self, seconds: float, *, until_idle: bool = False) -> None:
        """Wait, at most until the last claim has ended and rows were stored, or until `wake`."""
        if until_idle and not self._flights:
            return
        is_busy = self._flights or self._ended != Sent()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, _BUSY_POLL_S) if is_busy else seconds):
                await self._news.wait()
        self._news.clear()

    def wake(self) -> None:
        """End the current pause."""
        self._news.set()

    async def _fly(self, flight: _Flight) -> None:
        def on_stored(rows: list[Row]) -> None:
            self._ended.add(stored=rows)
            flight.stored_at = self._stored_at[flight.destination] = time.monotonic()

        try:
            await flight.chain.send(self._producer, on_stored)
        finally:
            self._flights.remove(flight)
            self._newest.discard(flight)
            flight.chain.report_rest(self._ended)
            if self._timed_out is not None and flight.has_timed_out():
                self._timed_out.add(self._destination(flight.chain))
            if self._ended.stored and not self._newest:
                self.wake()

    def _groups(self, topic: str) -> set[str]:
        route = self._producer.session.routes.route(topic)
        return set() if route is None else {queue.broker_name for queue in route.publish_queues}

    def _destination(self, chain: Chain) -> Destination:
        topic, way = chain.topic, chain.way
        route = self._producer.session.routes.route(topic)
        queues = () if route is None else route.publish_queues
        if isinstance(way.queue, MessageQueue):
            return Destination(topic, way.queue.broker_name)
        if queues and queues[0].broker_name == queues[-1].broker_name:
            return Destination(topic, queues[0].broker_name)
        if queues and way.shard_key is not None:
            return Destination(topic, queue_of_key(queues, way.shard_key).broker_name)
        named = (queue.broker_name for queue in queues if queue.queue_id == way.queue)
        return Destination(topic, ANY_GROUP if way.queue is None else next(named, ANY_GROUP))
