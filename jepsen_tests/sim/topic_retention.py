"""Workload with topics that have their own retention, beside the main topic that fills the log.

`DeletionTracker` checks every deletion against the topic's policy. At the end, every acknowledged
message must be on the leader, in order, or have been deleted in such a way.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, PullConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.errors import DLedgerError
from dledger.message import Message
from dledger.model import MessageQueue
from jepsen_tests.history import make_value
from jepsen_tests.sim.broker_client import BROKER_NAME, Client, Clients
from jepsen_tests.sim.retention import KEPT, KEPT_GROUP, LONG, SHORT, retention_s
from jepsen_tests.sim.workload import BACKOFF_S, Feature, body_of
from jepsen_tests.sim.world import LivenessError

_START_S = 20.0


class TopicRetention(Feature):
    """Producers for a long-lived, a short-lived and a kept topic, and a slow consumer."""

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        self._client = clients.clients[0]
        has_short = self.random("short").random() < 0.5
        names = (KEPT, LONG, SHORT) if has_short else (KEPT, LONG)
        self._acknowledged: dict[str, list[int]] = {name: [] for name in names}

    async def start(self) -> None:
        """Create the topics."""
        await self._client.process.spawn(self._create())

    async def _create(self) -> None:
        client, deadline = self._client, self.world.loop.time() + _START_S
        config = AdminConfig(session=client.session_named("retention-admin"))
        admin = AsyncAdmin(nameserver=client.nameserver, config=config, clock=client.clock)
        await admin.start()
        left = list(self._acknowledged)
        while left:
            try:
                await admin.create_topic(left[0], queue_count=1)
                if left[0] == KEPT:
                    await admin.retention().set(KEPT, keep_until_consumed=True)
                else:
                    seconds = retention_s(self.world.plan, left[0])
                    await admin.retention().set(left[0], retention_s=seconds)
                del left[0]
            except DLedgerError as error:
                if self.world.loop.time() > deadline:
                    raise LivenessError(f"cannot create {left[0]}: {error}") from error
                await asyncio.sleep(BACKOFF_S)
        await admin.close()

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return a producer for each topic, and the consumer."""
        works = [self._consume(until), *(self._produce(name, until) for name in self._acknowledged)]
        return [(self._client, work) for work in works]

    async def _produce(self, topic: str, until: float) -> None:
        random, process = self.random(topic), self.clients.process()
        sequence = 0
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(4.0))
            sequence += 1
            value = make_value(process, sequence)
            with contextlib.suppress(DLedgerError):
                await self._client.producer.send(Message(topic, body_of(value), keys=[str(value)]))
                self._acknowledged[topic].append(value)

    async def _consume(self, until: float) -> None:
        """Read and commit a few messages now and then, so that a backlog remains."""
        client, random = self._client, self.random("consumer")
        config = PullConsumerConfig(session=client.session)
        consumer = AsyncPullConsumer(
            KEPT_GROUP, nameserver=client.nameserver, config=config, clock=client.clock
        )
        await consumer.start()
        queue = MessageQueue(KEPT, BROKER_NAME, 0)
        consumer.seek(queue, 0)
        while self.world.loop.time() < until:
            await asyncio.sleep(random.uniform(0.5, 2.0))
            with contextlib.suppress(DLedgerError):
                if await consumer.pull(queue, count_max=2, timeout_s=0.1):
                    await consumer.commit(queue)
        await consumer.close()

    async def settle(self) -> None:
        """Check that no acknowledged message is missing or out of order."""
        await self.world.wait("a leader that serves", self.world.leader, _START_S)
        for topic, values in self._acknowledged.items():
            stored, dropped = self.stored_in(topic), self.dropped(topic)
            expected = [value for value in values if value not in dropped or value in stored]
            found = [value for value in dict.fromkeys(stored) if value in values]
            if found != expected:
                self.world.oracle.violated("retained", f"{topic} has {found}, not {expected}")
