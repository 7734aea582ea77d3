"""Workload of delayed messages, which must be neither early nor lost.

Some messages are recalled. A recalled message is never delivered (D6). A message whose recall came
too late is delivered (D1).
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from random import Random
from typing import Any

from dledger.errors import DLedgerError
from dledger.message import Message
from jepsen_tests.history import Recall, Send, Value, make_value
from jepsen_tests.sim.broker_client import Client, Clients
from jepsen_tests.sim.workload import Feature, body_of
from jepsen_tests.sim.world import definite

DELAYS = "sim-delays"
RECALLED_SHARE = 0.4


class Delays(Feature):
    """Producers that send delayed messages and recall some of them.

    Delays use the leader's clock. If clocks jump, a message may arrive at any time, even days
    later. The only requirements then are no duplicates and no delivery after a recall.
    """

    topics = (DELAYS,)

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        self._recalls: list[asyncio.Task[None]] = []

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return one producer per client."""
        everyone = self.clients.clients
        return [(client, self._run(client, until)) for client in everyone]

    async def _run(self, client: Client, until: float) -> None:
        random = self.random(client.process.name)
        process, sequence = self.clients.process(), 0
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(2.0))
            sequence += 1
            value = make_value(process, sequence)
            if not await self._send(client, process, value, random):
                process, sequence = self.clients.process(), 0

    async def _send(self, client: Client, process: int, value: int, random: Random) -> bool:
        """Send one message and return whether it was acknowledged."""
        delay_ms = random.choice((300, 1_000, 4_000))
        record = Send(
            process=process,
            topic=DELAYS,
            value=value,
            inv=self.world.now_ns(),
            ret=0,
            status="ok",
            delay_ms=0 if self.world.plan.clocks_jump else delay_ms,
        )
        handle = ""
        try:
            sent = await client.producer.send(
                Message(DELAYS, body_of(value)), delay=delay_ms / 1000
            )
            handle = sent.recall_handle
        except DLedgerError as error:
            record.status = "fail" if definite(error) else "info"
            record.error = str(error)
        record.ret = self.world.now_ns()
        self.record_due(record)
        self.world.history.append(record)
        if self.world.plan.clocks_jump:
            self._record_recall(process, value, record.inv, "info")
        if handle and random.random() < RECALLED_SHARE:
            wait_s = random.uniform(0.0, 1.1 * delay_ms / 1000)
            self._recalls.append(client.process.spawn(self._recall(client, value, handle, wait_s)))
        return record.status == "ok"

    async def _recall(self, client: Client, value: Value, handle: str, wait_s: float) -> None:
        await asyncio.sleep(wait_s)
        begin, status = self.world.now_ns(), "ok"
        try:
            await client.producer.recall(handle)
            self.world.on_acknowledged()
        except DLedgerError as error:
            status = "fail" if definite(error) else "info"
        self._record_recall(self.clients.process(), value, begin, status)

    def _record_recall(self, process: int, value: Value, begin: int, status: Any) -> None:
        self.world.trace.note("recall", f"{value} {status}")
        self.world.history.append(
            Recall(process=process, value=value, inv=begin, ret=self.world.now_ns(), status=status)
        )

    async def settle(self) -> None:
        """Wait for pending recalls and until all messages are due."""
        if self._recalls:
            await asyncio.wait(self._recalls)
        await self.wait_due()
