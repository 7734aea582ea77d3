"""Workload that passes values from an outbox through two stages, each of which must keep them once.

    outbox -> two relays -> FIRST -> push consumers -> SECOND -> simple consumers -> LAST

Relays sometimes die between sending and deleting, and push consumers are replaced while messages
are unfinished. Each delivery decides anew whether a value skips `SECOND`. Some calls of
ack-and-send fail or are cancelled, and the consumer then acknowledges the input if it can.

Rule E1: `LAST` has every value once. Rule E2: `FIRST` has each value at most once, and the values
of a key in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Coroutine
from random import Random
from typing import Any

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, PushConsumerConfig, SimpleConsumerConfig
from dledger.client.consumer.ack_and_send import OutputSender
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.errors import DLedgerError
from dledger.message import Message, ReceivedMessage
from dledger.model import GroupConfig
from dledger.outbox.relay import send_rows
from dledger.outbox.rows import Row
from jepsen_tests.sim.broker_client import Client, Clients
from jepsen_tests.sim.workload import BACKOFF_S, Feature, body_of
from jepsen_tests.sim.world import LivenessError

FIRST, SECOND, LAST = TOPICS = ("sim-pipe-1", "sim-pipe-2", "sim-pipe-3")
PUSHED, POPPED = "sim-pipe-pushed", "sim-pipe-popped"
_KEYS = 3
_RELAY_DIES = 0.3
_LEFT_UNFINISHED = 0.1
_SKIPS_SECOND = 0.3
_INVALID = 0.05
_CANCELLED = 0.05
_START_S = 20.0

_Consumer = AsyncPushConsumer | AsyncSimpleConsumer


class Pipeline(Feature):
    """An outbox in memory, its relays, and consumers that use ack-and-send."""

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        self._outbox: dict[int, Row] = {}
        self._count = 0
        self._is_settling = False
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Create the topics and consumer groups, and start the relays and consumers."""
        everyone = self.clients.clients
        await everyone[0].process.spawn(self._create(everyone[0]))
        for number, client in enumerate((everyone[0], everyone[-1])):
            for work in (self._relay, self._push, self._pop):
                self._tasks.append(client.process.spawn(work(client, number)))

    async def _create(self, client: Client) -> None:
        config = AdminConfig(session=client.session_named("pipeline-admin"))
        deadline = self.world.loop.time() + _START_S
        admin = AsyncAdmin(nameserver=client.nameserver, config=config, clock=client.clock)
        await admin.start()
        while True:
            try:
                for topic in TOPICS:
                    await admin.create_topic(topic, queue_count=2)
                    kept = admin.retention()
                    await kept.set(topic, retention_s=math.inf, keep_until_consumed=True)
                for group in (PUSHED, POPPED):
                    await admin.create_group(GroupConfig(name=group, retry_max=-1))
                break
            except DLedgerError as error:
                if self.world.loop.time() > deadline:
                    raise LivenessError(f"cannot create the pipeline: {error}") from error
                await asyncio.sleep(BACKOFF_S)
        await admin.close()

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return the application that fills the outbox."""
        return [(self.clients.clients[0], self._fill(until))]

    async def _fill(self, until: float) -> None:
        random = self.random("application")
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(6.0))
            value = self._count = self._count + 1
            message = msgspec.msgpack.encode(Message(FIRST, body_of(value)))
            self._outbox[value] = Row(value, f"row-{value}", FIRST, str(value % _KEYS), message, 0)

    async def _relay(self, client: Client, number: int) -> None:
        random = self.random(f"relay/{number}")
        while not self._is_over:
            await asyncio.sleep(random.uniform(0.05, 0.5))
            rows = list(self._outbox.values())[: random.randint(1, 8)]
            sent = await send_rows(client.producer, rows)
            if not self._happens(random, _RELAY_DIES):
                for row_id in sent.stored:
                    self._outbox.pop(row_id, None)

    async def _push(self, client: Client, number: int) -> None:
        """Run one push consumer after another. Each leaves some messages to its successor."""
        random, generation = self.random(f"push/{number}"), 0
        while not self._is_over:
            generation += 1
            is_manual = random.random() < 0.5
            session = client.session_named(f"pipeline-push-{number}-{generation}")
            consumer = AsyncPushConsumer(
                PUSHED,
                subscriptions={FIRST: "*"},
                nameserver=client.nameserver,
                consume_from="earliest",
                manual_ack=is_manual,
                config=PushConsumerConfig(
                    session=session,
                    drain_timeout_s=0.01,
                    redelivery_min_s=0.3,
                    failed_messages="local",
                ),
                clock=client.clock,
            )
            with contextlib.suppress(DLedgerError):
                await _start(consumer, client)
                ends = self.world.loop.time() + random.uniform(1.0, 4.0)
                while self.world.loop.time() < ends and not self._is_over:
                    message = await consumer.poll(0.3)
                    if message is None or (is_manual and self._happens(random, _LEFT_UNFINISHED)):
                        continue
                    topic = LAST if random.random() < _SKIPS_SECOND else SECOND
                    await self._pass_on(consumer, message, topic, random)
                    if is_manual:
                        consumer.ack(message)
            await consumer.close()
            await asyncio.sleep(BACKOFF_S)

    async def _pop(self, client: Client, number: int) -> None:
        random = self.random(f"pop/{number}")
        while not self._is_over:
            consumer = AsyncSimpleConsumer(
                POPPED,
                subscriptions={SECOND: "*"},
                nameserver=client.nameserver,
                config=SimpleConsumerConfig(session=client.session_named(f"pipeline-pop-{number}")),
                clock=client.clock,
            )
            with contextlib.suppress(DLedgerError):
                await _start(consumer, client)
                while not self._is_over:
                    for message in await consumer.receive(4, invisible_s=1.0, wait_s=1.0):
                        if self._happens(random, _LEFT_UNFINISHED):
                            await asyncio.sleep(random.uniform(0.8, 1.2))  # about the lease
                        if not await self._pass_on(consumer, message, LAST, random):
                            await consumer.ack_all([message])
            await consumer.close()
            await asyncio.sleep(BACKOFF_S)

    async def _pass_on(
        self, consumer: _Consumer, message: ReceivedMessage, topic: str, random: Random
    ) -> bool:
        """Pass a message on, as an application that ignores errors. Return whether that worked."""
        output = Message("" if self._happens(random, _INVALID) else topic, message.body)
        limit_s = random.uniform(0.0, 0.01) if self._happens(random, _CANCELLED) else None
        with contextlib.suppress(DLedgerError, TimeoutError):
            async with asyncio.timeout(limit_s):
                await consumer.ack_and_send(message, output)
            return True
        return False

    def _happens(self, random: Random, probability: float) -> bool:
        return not self._is_settling and random.random() < probability

    async def settle(self) -> None:
        """Wait until all values have arrived and the outbox is empty, then check the topics."""
        self._is_settling = True
        expected, deadline = range(1, self._count + 1), self.deadline()
        while self.world.loop.time() < deadline:
            await asyncio.sleep(BACKOFF_S)
            if not self._outbox and set(self.stored_in(LAST)).issuperset(expected):
                break
        self._is_over = True
        await asyncio.gather(*self._tasks)
        await self.world.wait("a leader that serves", self.world.leader, _START_S)
        counts = Counter(self.stored_in(LAST))
        if wrong := {value: counts[value] for value in expected if counts[value] != 1}:
            self.world.oracle.violated("E1", f"{LAST} has these values this often: {wrong}")
        first = self.stored_in(FIRST)
        for key in range(_KEYS):
            values = [value for value in first if value % _KEYS == key]
            if values != sorted(set(values)):
                self.world.oracle.violated("E2", f"{FIRST} has the values {values} of one key")


async def _start(consumer: _Consumer, client: Client) -> None:
    """Start a consumer whose outputs get reproducible unique keys."""
    session, keys = consumer._session, client.unique_keys
    consumer._outputs = OutputSender(session, consumer.group, client.clock, keys)
    await consumer.start()
