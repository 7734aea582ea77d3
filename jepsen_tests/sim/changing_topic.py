"""Workload that resizes, deletes and re-creates a topic while producers send to it.

Every message must reach the consumer group regardless of its queue (D1), unless the topic was
deleted after the send.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig
from dledger.errors import DLedgerError
from dledger.message import Message
from jepsen_tests.history import Recall, Send, make_value
from jepsen_tests.sim.broker_client import Client, Clients
from jepsen_tests.sim.workload import BACKOFF_S, Feature, body_of
from jepsen_tests.sim.world import LivenessError, definite

CHANGING = "sim-changing"
_COUNTS = (1, 2, 4)
_SETTLE_S = 20.0


class ChangingTopic(Feature):
    """An operator that changes a topic, and producers that are unaware of the changes."""

    topics = (CHANGING,)

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        client = clients.clients[-1]
        self._client = client
        self._admin = AsyncAdmin(
            nameserver=client.nameserver,
            config=AdminConfig(session=client.session_named("topic-admin")),
            clock=client.clock,
        )
        random, seconds = self.random("pause"), self.world.plan.seconds
        # For some seeds the consumer group pauses this long after the load starts.
        self._pause_s = seconds * random.uniform(0.1, 0.4) if random.random() < 0.5 else None
        self._queue_count = 2  # final queue count
        self._sent: dict[int, int] = {}  # process by value, until exempted
        self._deletion_pending = False  # a deletion is in flight or may still apply

    async def start(self) -> None:
        """Create the topic."""
        await self._client.process.spawn(self._admin.start())
        await self._client.process.spawn(self._create(2))

    async def _create(self, queue_count: int) -> None:
        deadline = self.world.loop.time() + _SETTLE_S
        while True:
            try:
                await self._admin.create_topic(CHANGING, queue_count=queue_count)
                return
            except DLedgerError as error:
                if self.world.loop.time() > deadline:
                    raise LivenessError(f"cannot create the topic: {error}") from error
                await asyncio.sleep(BACKOFF_S)

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return the operator and one producer per client."""
        producers = [(client, self._produce(client, until)) for client in self.clients.clients]
        return [(self._client, self._change(until)), *producers]

    async def _change(self, until: float) -> None:
        random, loop = self.random("operator"), self.world.loop
        pause_at = until if self._pause_s is None else loop.time() + self._pause_s
        while loop.time() < pause_at:
            await asyncio.sleep(random.expovariate(0.6))
            if random.random() < 0.25 and not self._deletion_pending:
                await self._delete()
                await asyncio.sleep(random.choice((0.0, 0.5)))
            try:
                await self._admin.create_topic(CHANGING, queue_count=random.choice(_COUNTS))
            except DLedgerError:
                continue
        if pause_at < until:
            await self._shrink_unread(until)

    async def _shrink_unread(self, until: float) -> None:
        """Pause the consumer group, then remove queues that hold unconsumed messages."""
        loop = self.world.loop
        self.clients.paused_until = until + 1.0
        self._queue_count = 1
        for queue_count in (4, 1):
            with contextlib.suppress(DLedgerError):
                await self._admin.create_topic(CHANGING, queue_count=queue_count)
            await asyncio.sleep((until - loop.time()) / 2)

    async def _delete(self) -> None:
        self.world.trace.note("TOPIC", "delete")
        self._deletion_pending = True
        try:
            await self._admin.delete_topic(CHANGING)
            self._deletion_pending = False
        except DLedgerError:
            pass  # may still apply later, even to the re-created topic
        self._exempt_sent()

    def _exempt_sent(self) -> None:
        """Exempt messages sent before the end of a deletion from the delivery rule."""
        now = self.world.now_ns()
        for value, process in self._sent.items():
            self.world.history.append(
                Recall(process=process, value=value, inv=now, ret=now, status="info")
            )
        self._sent.clear()

    async def _produce(self, client: Client, until: float) -> None:
        random = self.random(client.process.name)
        # Delays use the leader's clock, so they cannot be checked if clocks jump.
        delays = (0,) if self.world.plan.clocks_jump else (0, 0, 400, 2_000)
        process, sequence = self.clients.process(), 0
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(3.0))
            sequence += 1
            value = make_value(process, sequence)
            delay_ms = random.choice(delays)
            record = Send(
                process=process,
                topic=CHANGING,
                value=value,
                inv=self.world.now_ns(),
                ret=0,
                status="ok",
                delay_ms=delay_ms,
            )
            self._sent[value] = process
            message = Message(CHANGING, body_of(value))
            try:
                await client.producer.send(message, delay=delay_ms / 1000 or None)
            except DLedgerError as error:
                record.status = "fail" if definite(error) else "info"
                record.error = str(error)
                process, sequence = self.clients.process(), 0
            record.ret = self.world.now_ns()
            if self._deletion_pending:
                self._exempt_sent()
            self.record_due(record)
            self.world.history.append(record)

    async def settle(self) -> None:
        """Ensure the topic exists at its final size and wait for delayed messages."""
        await self._client.process.spawn(self._create(self._queue_count))
        await self.wait_due()
