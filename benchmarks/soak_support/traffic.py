"""Soak test workload: every kind of message, read by every kind of consumer.

Producers run until `stopping` is set, and consumers until `done` is set. Each body starts with the
message's number in its stream, which identifies it in the ledger.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.soak_support.ledger import Stream
from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPullConsumer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    AsyncTransactionProducer,
    ConsumeFrom,
    Message,
    MessageModel,
    MessageQueue,
    PushConsumerConfig,
    ReceivedMessage,
    TransactionState,
)
from dledger.errors import DLedgerError
from jepsen_tests.workloads.topic_changes import TopicChanges

PLAIN, ORDERED, DELAYED, TRANSACTIONAL, REQUESTS, CHANGING = (
    f"soak-{name}" for name in ("plain", "ordered", "later", "halves", "questions", "changing")
)
_STAY_S = (20.0, 60.0)  # lifetime range of a consumer that leaves and rejoins
_FAILS = 0.02
_LARGE, _SMALL = 20_000, 200
_SHARDS = 16
_RECEIVERS = 4  # concurrent receives of the simple consumer, to keep up on a busy machine
_RETRY_S = 0.2


def number_of(message: ReceivedMessage) -> int:
    """Return the number at the start of a message's body."""
    return int(message.body.split(b" ", 1)[0])


class Traffic:
    """All producers and consumers of a run, and their expected deliveries."""

    def __init__(self, nameserver: str, rate: float, seed: int, folder: Path) -> None:
        self.streams = {
            stream.name: stream
            for stream in (
                Stream(PLAIN, ("soak-push", "soak-pull", "soak-simple", "soak-broadcast")),
                Stream(ORDERED, ("soak-in-order",)),
                Stream(DELAYED, ("soak-late",)),
                Stream(TRANSACTIONAL, ("soak-whole",)),
                Stream(REQUESTS, ("soak-answering",)),
                Stream(CHANGING, ("soak-following",)),
            )
        }
        self.stopping = asyncio.Event()
        self.done = asyncio.Event()
        self.answered = self.changes = 0
        self.failures: Counter[str] = Counter()  # by topic and error type
        self._nameserver = nameserver
        self._rate = rate
        self._random = random.Random(seed)
        self._folder = folder
        self._ordered_last: dict[int, int] = {}
        self._due_ms: dict[int, float] = {}

    def producers(self) -> list[Awaitable[None]]:
        """Return the coroutines that run until `stopping` is set."""
        return [
            self._send_plain(),
            self._send_ordered(),
            self._send_delayed(),
            self._send_transactions(),
            self._send_requests(),
            self._send_changing(),
        ]

    def consumers(self) -> list[Awaitable[None]]:
        """Return the coroutines that run until `done` is set."""
        return [
            self._push(PLAIN, "soak-push", comes_and_goes=True, fails=_FAILS),
            self._push(PLAIN, "soak-push", comes_and_goes=False, fails=_FAILS),
            self._push(
                PLAIN,
                "soak-broadcast",
                comes_and_goes=False,
                message_model=MessageModel.BROADCASTING,
                config=PushConsumerConfig(offset_directory=str(self._folder)),
            ),
            self._pull(),
            self._simple(),
            self._push(ORDERED, "soak-in-order", comes_and_goes=False, ordered=True),
            self._push(DELAYED, "soak-late", comes_and_goes=False),
            self._push(TRANSACTIONAL, "soak-whole", comes_and_goes=False),
            self._reply_to_requests(),
            self._push(
                CHANGING,
                "soak-following",
                comes_and_goes=True,
                consume_from=ConsumeFrom.LATEST,
            ),
            self._push(
                CHANGING,
                "soak-following",
                comes_and_goes=False,
                consume_from=ConsumeFrom.LATEST,
            ),
        ]

    # --- sending ------------------------------------------------------------------------------

    async def _pace(self, share: float) -> bool:
        """Wait a random interval before the next send. Return False when stopping."""
        wait_s = self._random.expovariate(self._rate * share)
        try:
            async with asyncio.timeout(wait_s):
                await self.stopping.wait()
        except TimeoutError:
            return True
        return False

    def _body(self, number: int) -> bytes:
        size = _LARGE if self._random.random() < 0.02 else self._random.randrange(_SMALL)
        return b"%d %s" % (number, bytes(size))

    async def _record_send(
        self, stream: Stream, numbers: list[int], sending: Awaitable[Any]
    ) -> Any:
        """Await a send and record its outcome in the ledger."""
        try:
            result = await sending
        except DLedgerError as error:
            self.failures[f"{stream.name} {type(error).__name__}"] += 1
            if error.definite:
                for number in numbers:
                    stream.forbid(number)
            return None
        for number in numbers:
            stream.acknowledge(number)
        return result

    async def _send_plain(self) -> None:
        """Send single messages, batches and one-way messages."""
        stream = self.streams[PLAIN]
        async with (
            AsyncProducer("soak", nameserver=self._nameserver) as producer,
            asyncio.TaskGroup() as tasks,
        ):
            while await self._pace(0.5):
                kind = self._random.random()
                count = self._random.randint(2, 8) if kind < 0.1 else 1
                numbers = [stream.new_message() for _ in range(count)]
                messages = [
                    Message(PLAIN, self._body(n), tags="soak", keys=[f"k{n}"]) for n in numbers
                ]
                if kind < 0.1:
                    sending = producer.send_batch(messages)
                elif kind < 0.15:
                    with suppress(DLedgerError):
                        await producer.send_oneway(messages[0])
                    continue
                else:
                    sending = producer.send(messages[0])
                tasks.create_task(self._record_send(stream, numbers, sending))

    async def _send_ordered(self) -> None:
        stream = self.streams[ORDERED]
        async with (
            AsyncProducer("soak", nameserver=self._nameserver) as producer,
            asyncio.TaskGroup() as tasks,
        ):
            while await self._pace(0.1):
                number = stream.new_message()
                message = Message(ORDERED, self._body(number))
                sending = producer.send(message, shard_key=f"shard-{number % _SHARDS}")
                tasks.create_task(self._record_send(stream, [number], sending))

    async def _send_delayed(self) -> None:
        stream = self.streams[DELAYED]

        async def one(producer: AsyncProducer, number: int) -> None:
            delay_s = self._random.uniform(0.5, 20)
            self._due_ms[number] = (time.time() + delay_s) * 1000
            sending = producer.send(Message(DELAYED, self._body(number)), delay=delay_s)
            if await self._record_send(stream, [number], sending) is None:
                self._due_ms.pop(number, None)  # it may never be delivered, so drop its due time

        async with (
            AsyncProducer("soak", nameserver=self._nameserver) as producer,
            asyncio.TaskGroup() as tasks,
        ):
            while await self._pace(0.1):
                tasks.create_task(one(producer, stream.new_message()))

    async def _send_transactions(self) -> None:
        """Send transactions. Most commit, some roll back, some await a broker check."""
        stream = self.streams[TRANSACTIONAL]

        def outcome(number: int) -> TransactionState:
            return TransactionState.ROLLBACK if number % 4 == 0 else TransactionState.COMMIT

        def decide(message: Message, _half: object) -> TransactionState:
            number = int(message.body.split(b" ", 1)[0])
            return TransactionState.UNKNOWN if number % 10 == 1 else outcome(number)

        async def one(producer: AsyncTransactionProducer, number: int) -> None:
            if outcome(number) is TransactionState.ROLLBACK:
                stream.forbid(number)
            try:
                await producer.send(Message(TRANSACTIONAL, self._body(number)), decide)
            except DLedgerError as error:
                # The half message may still have been stored and be checked later.
                self.failures[f"{TRANSACTIONAL} {type(error).__name__}"] += 1
                return
            if outcome(number) is TransactionState.COMMIT:
                stream.acknowledge(number)

        producer = AsyncTransactionProducer(
            "soak-transactions",
            nameserver=self._nameserver,
            checker=lambda message: outcome(number_of(message)),
        )
        async with producer:
            async with asyncio.TaskGroup() as tasks:
                while await self._pace(0.1):
                    tasks.create_task(one(producer, stream.new_message()))
            await self.done.wait()  # stay connected for transaction checks

    async def _send_requests(self) -> None:
        """Send request-reply messages sequentially and verify each reply."""
        stream = self.streams[REQUESTS]
        async with AsyncProducer("soak-asking", nameserver=self._nameserver) as producer:
            while await self._pace(0.03):
                number = stream.new_message()
                try:
                    reply = await producer.request(Message(REQUESTS, b"%d ?" % number))
                except DLedgerError as error:
                    self.failures[f"{REQUESTS} {type(error).__name__}"] += 1
                    continue
                stream.acknowledge(number)
                self.answered += 1
                if reply.body != b"%d !" % number:
                    stream.record_problem(f"request {number} got the wrong reply {reply.body!r}")

    async def _send_changing(self) -> None:
        """Send to a topic that is expanded, shrunk, deleted and recreated."""
        stream = self.streams[CHANGING]
        async with (
            AsyncAdmin(nameserver=self._nameserver) as admin,
            AsyncProducer("soak", nameserver=self._nameserver) as producer,
        ):
            changes = TopicChanges(
                admin,
                self._random,
                topic=CHANGING,
                group="soak-following",
                broker_name="broker-a",
                queue_count=4,
            )
            await changes.commit_initial_offsets()

            async def send(queue: MessageQueue) -> None:
                number = stream.new_message()
                message = Message(CHANGING, self._body(number))
                await self._record_send(stream, [number], producer.send(message, queue=queue))

            async def send_on() -> None:
                while await self._pace(0.15):
                    async with changes.sending() as queues:
                        await send(self._random.choice(queues))

            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(send_on())
                while await self._pace(0.1 / self._rate):
                    await changes.change()
                    self.changes += 1
                    for queue in changes.queues():
                        await send(queue)

    # --- consuming ----------------------------------------------------------------------------

    async def _push(
        self,
        topic: str,
        group: str,
        *,
        comes_and_goes: bool,
        fails: float = 0.0,
        **settings: Any,
    ) -> None:
        """Run a push consumer. With `comes_and_goes`, replace it periodically."""
        settings.setdefault("consume_from", ConsumeFrom.EARLIEST)

        async def handle(message: ReceivedMessage) -> None:
            if self._random.random() < fails:
                message.nack(1, reason="by chance")
            else:
                self._record_delivery(topic, group, message)

        while not self.done.is_set():
            consumer = AsyncPushConsumer(
                group, subscriptions={topic: "*"}, nameserver=self._nameserver, **settings
            )
            async with consumer, self._until_done(consumer.stop):
                stay_s = self._random.uniform(*_STAY_S) if comes_and_goes else None
                running = asyncio.create_task(consumer.run(handle, concurrency=4))
                await asyncio.wait({running}, timeout=stay_s)
                consumer.stop()
                await running

    def _record_delivery(self, topic: str, group: str, message: ReceivedMessage) -> None:
        stream, number = self.streams[topic], number_of(message)
        if not stream.deliver(group, number):
            return
        if topic == ORDERED:
            last = self._ordered_last.get(number % _SHARDS, -1)
            if number < last:
                stream.record_problem(f"message {number} came after {last} of the same key")
            self._ordered_last[number % _SHARDS] = max(last, number)
        elif topic == DELAYED:
            early_ms = self._due_ms.pop(number, 0.0) - time.time() * 1000
            if early_ms > 50:
                stream.record_problem(f"message {number} came {early_ms:.0f} ms early")

    async def _pull(self) -> None:
        """Pull from all queues and commit."""
        async with AsyncPullConsumer("soak-pull", nameserver=self._nameserver) as consumer:
            queues = await self._retry(lambda: consumer.queues(PLAIN))
            while not self.done.is_set():
                for queue in queues:
                    try:
                        for message in await consumer.pull(queue, timeout_s=0.05):
                            self._record_delivery(PLAIN, "soak-pull", message)
                        await consumer.commit()
                    except DLedgerError:
                        await asyncio.sleep(_RETRY_S)

    async def _simple(self) -> None:
        """Run a simple consumer that releases some messages and lets others time out."""
        consumer = AsyncSimpleConsumer(
            "soak-simple", subscriptions={PLAIN: "*"}, nameserver=self._nameserver
        )

        async def handle(message: ReceivedMessage) -> None:
            luck = self._random.random()
            if luck < _FAILS / 2:
                return
            with suppress(DLedgerError):  # on failure the message is redelivered
                if luck < _FAILS:
                    await consumer.change_invisible_duration(message, 1)
                else:
                    self._record_delivery(PLAIN, "soak-simple", message)
                    await consumer.ack(message)

        async def receive() -> None:
            while not self.done.is_set():
                try:
                    received = await consumer.receive(32, invisible_s=10, wait_s=1)
                except DLedgerError:
                    await asyncio.sleep(_RETRY_S)
                else:
                    await asyncio.gather(*map(handle, received))

        async with consumer, asyncio.TaskGroup() as tasks:
            for _ in range(_RECEIVERS):
                tasks.create_task(receive())

    async def _reply_to_requests(self) -> None:
        """Reply to request-reply messages."""
        async with AsyncProducer("soak-answers", nameserver=self._nameserver) as producer:
            consumer = AsyncPushConsumer(
                "soak-answering",
                subscriptions={REQUESTS: "*"},
                nameserver=self._nameserver,
                consume_from=ConsumeFrom.EARLIEST,
            )

            async def handle(message: ReceivedMessage) -> None:
                self._record_delivery(REQUESTS, "soak-answering", message)
                with suppress(DLedgerError):  # the requester timed out or its broker is down
                    await producer.reply(message, b"%d !" % number_of(message))

            async with consumer, self._until_done(consumer.stop):
                await consumer.run(handle, concurrency=4)

    @asynccontextmanager
    async def _until_done(self, stop: Callable[[], None]) -> Any:
        """Call `stop` if `done` is set while the block runs."""

        async def watch() -> None:
            await self.done.wait()
            stop()

        watching = asyncio.create_task(watch())
        try:
            yield
        finally:
            watching.cancel()

    async def _retry(self, operation: Callable[[], Awaitable[Any]]) -> Any:
        while True:
            try:
                return await operation()
            except DLedgerError:
                await asyncio.sleep(_RETRY_S)
