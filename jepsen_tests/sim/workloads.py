"""Optional workloads of the broker layer; each seed enables a subset.

Workloads use separate topics, so that each is checked by its own rules: committed offsets by M1 to
M3, transactions by D5, delayed messages by D6, and a consumer group by D1 to D3 and D7.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from dledger.client.config import PullConsumerConfig, PushConsumerConfig
from dledger.client.consumer.delivery_queue import Delivery
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.producer.transactions import AsyncTransactionProducer, TransactionState
from dledger.client.results import SendResult
from dledger.errors import DLedgerError, RouteNotFoundError
from dledger.message import Message, ReceivedMessage
from dledger.model import ConsumeFrom, MessageQueue
from jepsen_tests.history import (
    Assign,
    CheckBack,
    Commit,
    Deliver,
    Done,
    Fetch,
    Group,
    Half,
    Resolve,
    Revoke,
    Value,
    make_value,
)
from jepsen_tests.sim.broker_client import Client, Clients
from jepsen_tests.sim.changing_topic import ChangingTopic
from jepsen_tests.sim.delays import Delays
from jepsen_tests.sim.lite_topics import PARENT, LiteTopics
from jepsen_tests.sim.pops import Pops
from jepsen_tests.sim.resets import Resets
from jepsen_tests.sim.workload import BACKOFF_S, Feature, body_of, history_name, value_of
from jepsen_tests.sim.world import LivenessError, definite
from store.state import feature_tables

TRANSACTIONS = "sim-transactions"
GROUP = "sim-group"
TAKE_S = 0.1


class Offsets(Feature):
    """Workload in which one client commits increasing offsets and another reads them."""

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return a committer and a reader for each client's consumer group."""
        everyone = self.clients.clients
        pairs = []
        for number, client in enumerate(everyone):
            other = everyone[(number + 1) % len(everyone)]
            group = f"sim-offsets-{number}"
            # This group consumes nothing, so its offsets imply nothing about deliveries.
            self.world.history.append(Group(group=group, topics=[], tags=["none"]))
            pairs.append((client, self._run(client, group, until, commits=True)))
            pairs.append((other, self._run(other, group, until, commits=False)))
        return pairs

    async def _run(self, client: Client, group: str, until: float, *, commits: bool) -> None:
        random = self.random(f"{group}/{commits}")
        consumer = AsyncPullConsumer(
            group,
            nameserver=client.nameserver,
            config=PullConsumerConfig(session=client.session),
            clock=client.clock,
        )
        await consumer.start()
        process, offset = self.clients.process(), 0
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(4.0))
            queue = random.choice(self.clients.queues)
            if commits:
                offset += random.randrange(1, 20)
                known = await self._commit(consumer, process, group, queue, offset)
            else:
                known = await self._fetch(consumer, process, group, queue)
            if not known:
                process = self.clients.process()
                await asyncio.sleep(BACKOFF_S)
        await consumer.close()

    async def _commit(
        self,
        consumer: AsyncPullConsumer,
        process: int,
        group: str,
        queue: MessageQueue,
        offset: int,
    ) -> bool:
        record = Commit(
            process=process,
            group=group,
            queue=history_name(queue),
            offset=offset,
            inv=self.world.now_ns(),
            ret=0,
            status="ok",
        )
        try:
            await consumer.commit(queue, offset)
            self.world.on_acknowledged()
        except DLedgerError as error:
            # The client retries commits, so an earlier attempt may have succeeded.
            record.status, record.error = "info", str(error)
        record.ret = self.world.now_ns()
        self.world.history.append(record)
        return record.status == "ok"

    async def _fetch(
        self, consumer: AsyncPullConsumer, process: int, group: str, queue: MessageQueue
    ) -> bool:
        record = Fetch(
            process=process,
            group=group,
            queue=history_name(queue),
            inv=self.world.now_ns(),
            ret=0,
            status="ok",
        )
        try:
            record.offset = await consumer.committed(queue)
        except DLedgerError as error:
            record.status, record.error = "fail", str(error)
        record.ret = self.world.now_ns()
        self.world.history.append(record)
        return True


class Transactions(Feature):
    """Workload of half messages that are committed, rolled back or left to check-back."""

    topics = (TRANSACTIONS,)

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        client = self._client = clients.clients[0]
        self._unresolved: dict[Value, SendResult] = {}
        self._producer = AsyncTransactionProducer(
            "sim-transactions",
            checker=self._check,
            nameserver=client.nameserver,
            # A retried half message may be stored twice; see `docs/guarantees.md`.
            config=replace(client.producer_config, retry_unknown=False),
            clock=client.clock,
            unique_keys=client.unique_keys,
        )
        self._check_back_process = clients.process()

    async def start(self) -> None:
        """Start the producer."""
        await self._client.process.spawn(self._producer.start())

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return two concurrent tasks that share the producer."""
        return [(self._client, self._run(number, until)) for number in range(2)]

    def fate(self, value: Value) -> tuple[TransactionState, bool]:
        """Return a transaction's outcome and whether it is left to check-back."""
        random = self.random(value)
        commits = random.random() < 0.6
        state = TransactionState.COMMIT if commits else TransactionState.ROLLBACK
        return state, random.random() < 0.2

    async def _run(self, number: int, until: float) -> None:
        random = self.random(f"run/{number}")
        process, sequence = self.clients.process(), 0
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(3.0))
            sequence += 1
            value = make_value(process, sequence)
            half = await self._half(process, value)
            if half is not None:
                state, is_left = self.fate(value)
                if is_left:
                    self._unresolved[value] = half
                elif not await self._finish_soon(process, value, half, state):
                    half = None
            if half is None:
                process, sequence = self.clients.process(), 0
                await asyncio.sleep(BACKOFF_S)

    async def _half(self, process: int, value: int) -> SendResult | None:
        record = Half(
            process=process,
            topic=TRANSACTIONS,
            value=value,
            inv=self.world.now_ns(),
            ret=0,
            status="ok",
        )
        half = None
        try:
            half = await self._producer.prepare(Message(TRANSACTIONS, body_of(value)))
        except DLedgerError as error:
            record.status = "fail" if definite(error) else "info"
            record.error = str(error)
        record.ret = self.world.now_ns()
        self.world.history.append(record)
        return half

    async def _finish_soon(
        self, process: int, value: Value, half: SendResult, state: TransactionState
    ) -> bool:
        """Resolve a transaction, retrying immediately if the outcome is unknown."""
        for _ in range(3):
            if await self._finish(process, value, half, state):
                return True
            process = self.clients.process()
        return False

    async def _finish(
        self, process: int, value: Value, half: SendResult, state: TransactionState
    ) -> bool:
        begin = self.world.now_ns()
        result = await self._producer.finish(half, state)
        self._record_resolution(process, value, state, begin, is_ended=result.is_ended)
        if result.is_ended:
            self.world.on_acknowledged()
            self._unresolved.pop(value, None)
        else:
            self._unresolved[value] = half
        return result.is_ended

    def _record_resolution(
        self, process: int, value: Value, state: TransactionState, begin: int, *, is_ended: bool
    ) -> None:
        self.world.history.append(
            Resolve(
                process=process,
                value=value,
                decision="commit" if state is TransactionState.COMMIT else "rollback",
                inv=begin,
                ret=self.world.now_ns(),
                status="ok" if is_ended else "info",
                check_back=process == self._check_back_process,
            )
        )

    async def _check(self, message: ReceivedMessage) -> TransactionState:
        value, now = value_of(message.body), self.world.now_ns()
        self.world.history.append(CheckBack(process=self._check_back_process, value=value, t=now))
        state, _ = self.fate(value)
        self._record_resolution(self._check_back_process, value, state, now, is_ended=False)
        return state

    async def settle(self) -> None:
        """Resolve all open transactions."""

        async def end_all() -> None:
            for value, half in sorted(self._unresolved.items(), key=lambda item: str(item[0])):
                await self._finish(self.clients.process(), value, half, self.fate(value)[0])

        deadline = self.deadline()
        while self._unresolved or self._has_open_half_messages():
            if self.world.loop.time() > deadline:
                raise LivenessError(f"{len(self._unresolved)} transactions remain unresolved")
            await self._client.process.spawn(end_all())
            await asyncio.sleep(0.5)

    def _has_open_half_messages(self) -> bool:
        """Return whether a half message may still be waiting for a check-back."""
        hosts = self.world.healthy()
        if not all(host.is_running for host in hosts):
            return True  # a restarting broker may have one, and its store is closed
        brokers = (getattr(host.app, "broker", None) for host in hosts)
        stores = (broker.opened.store for broker in brokers if broker and broker.opened)
        return any(store.rows.scan(feature_tables.TRANSACTIONS, b"h", limit=1) for store in stores)


class Members(Feature):
    """A consumer group that subscribes to all topics while members join and leave."""

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        self._drained = asyncio.Event()
        self._settling = False
        self._tasks: list[asyncio.Task[None]] = []
        self._incarnation = 0
        self._topics: list[str] = []

    async def start(self) -> None:
        """Start up to two members."""
        self._topics = [topic for topic in self.clients.topics() if topic != PARENT]
        self.world.history.append(Group(group=GROUP, topics=self._topics))
        for client in self.clients.clients[:2]:
            self._tasks.append(client.process.spawn(self._be_member(client)))

    async def _be_member(self, client: Client) -> None:
        random = self.random(client.process.name)
        while not self._drained.is_set():
            leave_at = self.world.loop.time() + random.uniform(3.0, 9.0)
            await self._run_incarnation(client, leave_at)
            if not self._drained.is_set():
                await asyncio.sleep(random.uniform(0.2, 1.5))
            await asyncio.sleep(max(0.0, self.clients.paused_until - self.world.loop.time()))

    async def _run_incarnation(self, client: Client, leave_at: float) -> None:
        self._incarnation += 1
        name = f"{client.process.name}.{self._incarnation}"
        consumer = AsyncPushConsumer(
            GROUP,
            subscriptions=dict.fromkeys(self._topics, "*"),
            nameserver=client.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
            config=PushConsumerConfig(
                commit_interval_s=0.5,
                rebalance_interval_s=2.0,
                suspend_s=2.0,
                drain_timeout_s=2.0,
                redelivery_max_s=4.0,
                session=client.session_named(name),
            ),
            clock=client.clock,
        )
        windows: dict[MessageQueue, Any] = {}
        await consumer.start()
        while not self._drained.is_set():
            if self.world.loop.time() >= leave_at and not self._settling:
                break
            if self.world.loop.time() < self.clients.paused_until:
                break
            delivery = await consumer.reader.deliveries.take(TAKE_S)
            for queue in [queue for queue, window in windows.items() if window.dropped]:
                self._revoke(windows, queue, name)
            if delivery is not None:
                self._take(windows, delivery, name)
                consumer.reader.deliveries.finish(delivery)
        await consumer.close()
        for queue in list(windows):
            self._revoke(windows, queue, name)

    def _take(self, windows: dict[MessageQueue, Any], delivery: Delivery, name: str) -> None:
        queue, now = delivery.window.queue, self.world.now_ns()
        if windows.get(queue) is not delivery.window:
            if queue in windows:
                self._revoke(windows, queue, name)
            windows[queue] = delivery.window
            self.world.history.append(
                Assign(group=GROUP, consumer=name, queue=history_name(queue), t=now)
            )
        message = delivery.message
        common: dict[str, Any] = {
            "group": GROUP,
            "consumer": name,
            "queue": history_name(queue),
            "offset": message.queue_offset,
            "value": value_of(message.body),
        }
        attempt = message.reconsume_times + 1
        self.world.history.append(Deliver(**common, t=now, attempt=attempt))
        self.world.history.append(Done(**common, t=now + 1))

    def _revoke(self, windows: dict[MessageQueue, Any], queue: MessageQueue, name: str) -> None:
        del windows[queue]
        self.world.history.append(
            Revoke(group=GROUP, consumer=name, queue=history_name(queue), t=self.world.now_ns())
        )

    async def settle(self) -> None:
        """Wait until the group has committed every message, then stop the members.

        This includes sends that a partition delayed.
        """
        self._settling = True
        deadline = self.deadline()
        client = self.clients.clients[0]
        observer = AsyncPullConsumer(
            GROUP,
            nameserver=client.nameserver,
            config=PullConsumerConfig(session=client.session_named("asker")),
            clock=client.clock,
        )
        await client.process.spawn(observer.start())
        while self.world.loop.time() < self.arrived_at or not await client.process.spawn(
            self._is_complete(observer)
        ):
            if self.world.loop.time() > deadline:
                raise LivenessError("the consumer group did not consume all messages in time")
            await asyncio.sleep(0.3)
        await client.process.spawn(observer.close())
        self._drained.set()
        await asyncio.wait(self._tasks)
        self.world.history.append(Group(group=GROUP, topics=self._topics, drained=True))

    async def _is_complete(self, observer: AsyncPullConsumer) -> bool:
        try:
            for topic in self._topics:
                try:
                    queues = await observer.queues(topic)
                except RouteNotFoundError:
                    continue  # the topic was never created
                for queue in queues:
                    end = await observer.offset_max(queue)
                    if end and (await observer.committed(queue) or 0) < end:
                        return False
        except DLedgerError:
            return False
        return True


# Workloads finish in this order; the group is last since it consumes the others' messages.
KINDS: dict[str, type[Feature]] = {
    "offsets": Offsets,
    "resets": Resets,
    "transactions": Transactions,
    "delays": Delays,
    "pops": Pops,
    "topics": ChangingTopic,
    "lite": LiteTopics,
    "group": Members,
}
