"""The consuming side of the application: the members of consumer groups, and their handler."""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from random import Random
from typing import Any, Final

from broker.replicated.feature_levels import Level
from dledger.client.config import PullConsumerConfig, PushConsumerConfig, SimpleConsumerConfig
from dledger.client.consumer.lite_consumer import AsyncLiteConsumer
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.leasing.pop_requests import is_from_stock
from dledger.errors import DLedgerError, LocalProtocolError, OffsetOutOfRangeError
from dledger.message import Message, Property, ReceivedMessage
from dledger.model import MessageQueue
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, OFFSET_FILES, SimulatedCluster
from jepsen_tests.sim.application.fatal_messages import is_fatal
from jepsen_tests.sim.application.ledger.journal import Delivery, Labels, Sent
from jepsen_tests.sim.application.ledger.outcomes import ROUNDING_S, output_id
from jepsen_tests.sim.application.own_offsets import OwnOffsets
from jepsen_tests.sim.application.payloads import ORIGIN, body_of, id_of
from jepsen_tests.sim.application.scenario import DRAIN_TIMEOUT_S, KEYS, OLD_FILTER, Group
from jepsen_tests.sim.application.senders import record_result
from jepsen_tests.sim.loop import Process

_HANG_S: Final = 1.5
_LEASED_HANG_S: Final = 5.0  # beyond a short lease, and within a long one
_RESTART_S: Final = 0.5
_PAUSE_S: Final = 0.3
_CLOSE_S: Final = 10.0
_CONCURRENCY: Final = 4
_INVALID: Final = 0.1  # of the first calls of ack-and-send
_CANCELLED: Final = 0.1
_DEPLOYS: Final = 0.2  # of the breaks and late commits, after which the member restarts
_SNOOZES_MAX: Final = 5  # per message; the last ones without a delay get a pause
_FAILURES_MAX: Final = 2  # per message, so that a replayed dead letter can succeed

_Leasing = AsyncSimpleConsumer | AsyncLiteConsumer


class HandlerError(Exception):
    """The handler has failed, as the scenario demands."""


class Member:
    """One member of a consumer group. Each start is a new process."""

    def __init__(self, cluster: SimulatedCluster, group: Group, number: int) -> None:
        self._cluster = cluster
        self._journal = cluster.journal
        self._group = group
        self._number = number
        self._name = f"{group.name}/{number}"
        self._topics = group.members[number]
        self._random = Random(f"member/{cluster.scenario.seed}/{self._name}")
        self._offsets = OwnOffsets(cluster, group, self._random)
        self._starts = 0
        self._started_s = 0.0
        self._process: Process | None = None
        self._consumer: Any = None
        self._task: asyncio.Task[None] | None = None
        self._deliveries: list[Delivery] = []  # to the present process
        self._is_wanted = False
        self._holds = 0

    @property
    def is_running(self) -> bool:
        """Whether the member has a process."""
        return self._process is not None

    def start(self) -> None:
        """Start the member, at once or when the operator no longer holds it."""
        self._is_wanted = True
        self._start_if_wanted()

    async def stop(self, *, is_killed: bool) -> None:
        """Close the member, or kill its process."""
        self._is_wanted = False
        await self._end(is_killed=is_killed)

    @contextlib.asynccontextmanager
    async def held(self) -> Any:
        """Keep the member closed for the duration of the context."""
        self._holds += 1
        try:
            await self._end(is_killed=False)
            yield
        finally:
            self._holds -= 1
            self._start_if_wanted()

    def _start_if_wanted(self) -> None:
        if self._is_wanted and not self._holds and self._process is None:
            self._starts += 1
            self._started_s = self._journal.now()
            self._cluster.trace.note(self._name, "start")
            self._process = self._cluster.process(f"consumer-{self._number}")
            self._task = self._process.spawn(self._run())
            if self._is_old_version:
                lasts_s = self._group.old_version_s * (1 + self._number % 2)
                self._cluster.network.after(lasts_s, partial(self._deploy, self._process))

    @property
    def _is_old_version(self) -> bool:
        return bool(self._group.old_version_s and self._starts % 2)

    def _deploy(self, old: object) -> None:
        if self._process is old:
            self.kill()
            self._start_if_wanted()

    async def _end(self, *, is_killed: bool) -> None:
        process = self._process
        if process is not None and self._task is not None and not is_killed:
            closing = process.spawn(self._close(self._task))
            await asyncio.wait({closing}, timeout=_CLOSE_S)
        if self._process is process:
            self.kill()
            self._start_if_wanted()

    @property
    def _has_handler(self) -> bool:
        is_pushed = isinstance(self._consumer, AsyncPushConsumer) and not self._group.manual_ack
        return self._group.automatic == "handler" or (is_pushed and not self._group.automatic)

    async def _close(self, task: asyncio.Task[None]) -> None:
        if not self._has_handler:
            task.cancel()
        if self._consumer is not None:
            await self._consumer.close()

    def kill(self) -> None:
        """End the member's process."""
        process, self._process = self._process, None
        if process is None:
            return
        self._cluster.trace.note(self._name, "end")
        self._journal.ends[self._group.name] += 1
        while self._deliveries:
            self._deliveries.pop().exit_s = self._journal.now()
        process.kill()
        self._cluster.network.process_died(process)
        consumer, self._consumer = self._consumer, None
        if isinstance(consumer, AsyncPushConsumer):
            consumer.reader._queues.offsets.close()  # the kernel would unlock the offset file

    async def _run(self) -> None:
        try:
            consumer = self._consumer = self._make_consumer()
            await consumer.start()
            for topic in self._topics:
                self._journal.starts[self._group.name, topic].append(self._journal.now())
            if self._group.manual_ack:
                await (self._dispatch if self._group.automatic else self._poll)(consumer)
            elif self._has_handler:
                handler = self._start_task if self._group.returns_tasks else self._process_one
                await consumer.run(partial(handler, consumer), concurrency=_CONCURRENCY)
            elif self._group.automatic:
                await asyncio.gather(*(self._iterate(consumer) for _ in range(_CONCURRENCY)))
            elif isinstance(consumer, AsyncPullConsumer):
                await self._pull(consumer)
            else:
                await self._receive(consumer)
        except DLedgerError as error:
            self._cluster.trace.note(self._name, f"failed: {type(error).__name__}: {error}")
            if isinstance(error, LocalProtocolError):  # every member uses the client correctly
                self._cluster.loop.problems.append(f"{self._name} was stopped: {error}")
            await self._crash()

    async def _crash(self) -> None:
        self.kill()
        self._cluster.network.after(_RESTART_S, self._start_if_wanted)
        await asyncio.Future()  # a killed process never runs again

    def _make_consumer(self) -> Any:
        cluster, group = self._cluster, self._group
        # The client id names a broadcasting consumer's offset file, and an ordered one's locks.
        start = 0 if group.kind in ("broadcasting", "ordered") else self._starts
        session = cluster.session(f"{group.name}-{self._number}@{start}")
        shared: dict[str, Any] = {"nameserver": NAMESERVER_ADDRESS, "clock": cluster.clock}
        if group.kind == "pull":
            return AsyncPullConsumer(
                group.name, config=PullConsumerConfig(session=session), **shared
            )
        leasing = SimpleConsumerConfig(
            session=session,
            lease_s=group.lease_s,
            redelivery_min_s=_PAUSE_S,
            redelivery_max_s=2.0,
            handler_timeout_s=group.timeout_s or None,
        )
        if group.kind == "lite":
            return AsyncLiteConsumer(
                group.name,
                self._topics[0],
                lite_topics=KEYS if group.by_name else "*",
                manual_ack=group.manual_ack,
                config=leasing,
                **shared,
            )
        tag = OLD_FILTER if self._is_old_version else group.tag
        shared["subscriptions"] = dict.fromkeys(self._topics, tag)
        shared["consume_from"] = group.consume_from
        if group.kind == "simple":
            return AsyncSimpleConsumer(
                group.name, manual_ack=group.manual_ack, config=leasing, **shared
            )
        is_broadcasting = group.kind == "broadcasting"
        config = PushConsumerConfig(
            session=session,
            commit_interval_s=0.5,
            rebalance_interval_s=3.0,
            handler_timeout_s=group.timeout_s or None,
            drain_timeout_s=DRAIN_TIMEOUT_S,
            redelivery_min_s=_PAUSE_S,
            redelivery_max_s=2.0,
            offset_directory=str(cluster.directory / OFFSET_FILES) if is_broadcasting else "",
        )
        return AsyncPushConsumer(
            group.name,
            ordered=group.kind == "ordered",
            manual_ack=group.manual_ack,
            message_model="broadcasting" if is_broadcasting else "clustering",
            config=config,
            **shared,
        )

    # --- The ways to consume ------------------------------------------------------------------

    async def _process_one(self, consumer: Any, message: ReceivedMessage) -> None:
        await self._process_recorded(consumer, message, self._record(message))

    async def _process_recorded(
        self, consumer: Any, message: ReceivedMessage, delivery: Delivery
    ) -> None:
        try:
            with message if self._group.has_blocks else contextlib.nullcontext():
                await self._handle(consumer, message, delivery)
        except asyncio.CancelledError:
            if 0 < self._group.timeout_s <= self._journal.now() - delivery.begin_s + ROUNDING_S:
                delivery.troubles.add("timed-out")
            raise
        finally:
            delivery.end_s = self._journal.tick()

    async def _start_task(self, consumer: Any, message: ReceivedMessage) -> asyncio.Task[None]:
        return asyncio.create_task(self._process_one(consumer, message))

    async def _iterate(self, consumer: Any) -> None:
        while True:
            async for message in consumer:
                if self._random.random() < self._group.breaks:
                    break
                try:
                    await self._process_one(consumer, message)
                except HandlerError, DLedgerError:
                    if not self._group.has_blocks:
                        message.nack()
            else:
                return
            self._cluster.trace.note(self._name, "left a loop before reading its message")
            if self._may_deploy():
                return

    def _may_deploy(self) -> bool:
        """At times, close the member and start it again. Return whether that has begun."""
        if is_due := self._random.random() < _DEPLOYS and self._journal.drain_s == math.inf:
            self._cluster.process("operator").spawn(self._end(is_killed=False))
        return is_due

    async def _dispatch(self, consumer: Any) -> None:
        async with asyncio.TaskGroup() as workers:
            async for message in consumer:
                workers.create_task(self._work_in_block(consumer, message, self._record(message)))

    async def _work_in_block(
        self, consumer: Any, message: ReceivedMessage, delivery: Delivery
    ) -> None:
        with contextlib.suppress(HandlerError, DLedgerError):
            await self._process_recorded(consumer, message, delivery)

    async def _poll(self, consumer: AsyncPushConsumer) -> None:
        async def work(message: ReceivedMessage, delivery: Delivery) -> None:
            try:
                await self._handle(consumer, message, delivery)
            except HandlerError, DLedgerError:
                consumer.nack(message)
            else:
                consumer.ack(message)  # refused after a failed ack-and-send
            delivery.end_s = self._journal.tick()

        worker = partial(self._work_in_block, consumer) if self._group.has_blocks else work
        async with asyncio.TaskGroup() as workers:
            while True:
                if (message := await consumer.poll(5.0)) is not None:
                    workers.create_task(worker(message, self._record(message)))

    async def _pull(self, consumer: AsyncPullConsumer) -> None:
        self._offsets.resume(consumer)
        while True:
            with contextlib.suppress(DLedgerError):
                for queue in await consumer.queues(self._topics[0]):
                    with contextlib.suppress(DLedgerError):
                        await self._pull_queue(consumer, queue)
            await asyncio.sleep(2 * _PAUSE_S)

    async def _pull_queue(self, consumer: AsyncPullConsumer, queue: MessageQueue) -> None:
        try:
            messages = await consumer.pull(queue, timeout_s=0, expression=self._group.tag)
        except OffsetOutOfRangeError:
            await consumer.seek_to_begin(queue)
            return
        for message in messages:
            delivery = self._record(message)
            try:
                await self._handle(consumer, message, delivery)
            except HandlerError:
                consumer.seek(queue, message.queue_offset)
                break
            finally:
                delivery.end_s = self._journal.tick()
            self._offsets.processed(queue, message)
        if await self._offsets.commit(consumer, queue):
            self._may_deploy()
        await self._offsets.look_back(consumer, queue)

    async def _receive(self, consumer: _Leasing) -> None:
        slots = asyncio.Semaphore(_CONCURRENCY)

        async def work(message: ReceivedMessage, delivery: Delivery) -> None:
            if self._group.has_blocks:
                await self._work_in_block(consumer, message, delivery)
            else:
                with contextlib.suppress(DLedgerError):
                    await self._handle_leased(consumer, message, delivery)
            delivery.end_s = self._journal.tick()
            slots.release()

        async with asyncio.TaskGroup() as workers:
            while True:
                async with slots:  # at least one worker is free
                    pass
                requested_s = self._journal.now()
                try:
                    messages = await consumer.receive(2, invisible_s=self._group.lease_s, wait_s=5)
                except DLedgerError:
                    await asyncio.sleep(_PAUSE_S)
                    continue
                for message, delivery in [(each, self._record(each)) for each in messages]:
                    delivery.requested_s = requested_s
                    await slots.acquire()
                    workers.create_task(work(message, delivery))

    async def _handle_leased(
        self, consumer: _Leasing, message: ReceivedMessage, delivery: Delivery
    ) -> None:
        try:
            await self._handle(consumer, message, delivery)
        except HandlerError:
            await consumer.change_invisible_duration(message, _PAUSE_S)
            return
        if not self._group.output or delivery.processed_s == math.inf:
            try:
                await consumer.ack(message)  # refused after a failed ack-and-send
            except DLedgerError as error:
                if "receipt handle" in str(error) and not self._group.output:
                    delivery.refused_s = self._journal.now()
                raise
        delivery.acknowledged_s = self._journal.now()

    # --- The handler --------------------------------------------------------------------------

    def _record(self, message: ReceivedMessage) -> Delivery:
        topic = message.source_topic or message.topic
        queue = MessageQueue(topic, message.broker_name, message.queue_id)
        self._cluster.record_offset(queue, message.queue_offset, id_of(message.body))
        delivery = Delivery(
            group=self._group.name,
            id=id_of(message.body),
            position=self._cluster.position(queue, message.queue_offset),
            body=message.body,
            tag=message.tags,
            key=message.lite_topic or message.properties.get(Property.SHARDING_KEY, ""),
            unique_key=message.unique_key,
            labels=Labels(tuple(message.keys), message.flag, message.properties.get(ORIGIN, "")),
            begin_s=self._journal.tick(),
            started_s=self._started_s,
            is_stocked=is_from_stock(message),
            is_recovered=Property.FORMER_ID in message.properties,
        )
        self._journal.deliveries[delivery.group, delivery.id].append(delivery)
        self._deliveries.append(delivery)
        self._cluster.trace.note(
            self._name, f"got {delivery.id} from {delivery.position} as {message.queue_offset}"
        )
        return delivery

    async def _handle(self, consumer: Any, message: ReceivedMessage, delivery: Delivery) -> None:
        """Process a message. What goes wrong depends only on the message and the attempt."""
        group = self._group
        deliveries = self._journal.deliveries[group.name, delivery.id]
        attempt = next((at for at, each in enumerate(deliveries) if each is delivery), 0)
        random = Random(f"handler/{self._cluster.scenario.seed}/{group.name}/{delivery.id}")
        crashes, hangs, fails = (
            random.random() < share for share in (group.crashes, group.hangs, group.fails)
        )
        if hangs and not attempt:
            delivery.troubles.add("hung")
            await asyncio.sleep(_LEASED_HANG_S if isinstance(consumer, _Leasing) else _HANG_S)
        if crashes and not attempt:
            delivery.troubles.add("crashed")
            await self._crash()
        if is_fatal(self._journal, group, delivery.id):
            delivery.troubles.add("killed")
            await self._crash()
        failures = random.randint(1, _FAILURES_MAX) * fails
        snoozes = random.randint(1, _SNOOZES_MAX) * (random.random() < group.snoozes)
        if attempt < snoozes:
            delivery.troubles.add("snoozed")
            message.snooze(random.choice((0.0, _PAUSE_S, 2.0)))
            return
        if attempt < snoozes + failures:
            delivery.troubles.add("failed")
            self._cluster.trace.note(self._name, f"failed {delivery.id}")
            raise HandlerError(delivery.id)
        if group.output and not await self._pass_on(consumer, message, delivery, attempt):
            return
        delivery.processed_s = self._journal.tick()

    async def _pass_on(
        self, consumer: Any, message: ReceivedMessage, delivery: Delivery, attempt: int
    ) -> bool:
        """Call ack-and-send. Return False if it has failed, or another member has the input."""
        group, journal = self._group, self._journal
        name = output_id(group, delivery.id)
        first = Sent(id=name, topic=group.output, kind="ack-and-send", begin_s=journal.tick())
        sent = journal.sent.setdefault(name, first)
        sent.input_id = delivery.id
        sent.bodies.append(body_of(name, variant=attempt))
        if sent.status == "refused":  # this attempt may end without a result
            sent.status = "unknown"
        sent.end_s = min(sent.end_s, journal.now() if attempt else math.inf)
        random = Random(f"output/{self._cluster.scenario.seed}/{name}/{attempt}")
        is_invalid = not attempt and random.random() < _INVALID
        is_cancelled = not attempt and random.random() < _CANCELLED
        output = Message("" if is_invalid else group.output, sent.bodies[-1])
        # At level 3, outputs for other broker groups are stored once only if they are repeatable.
        may_vary = self._cluster.scenario.cluster.old_level != Level.TOPIC_POLICIES
        if random.random() < 0.5 and may_vary:  # another queue and id with each attempt
            output = output.with_shard_key(str(random.random())).with_dedup_id(f"{name} {attempt}")
            sent.has_varying_ids = True
        try:
            async with asyncio.timeout(random.uniform(0.0, 0.01) if is_cancelled else None):
                results = await consumer.ack_and_send(message, output)
        except DLedgerError as error:
            record_result(self._cluster, sent, error)
            delivery.troubles.add(type(error).__name__)
            if random.random() < 0.5:
                raise
            return False  # the handler ignores the error
        except TimeoutError:
            sent.end_s = journal.now()
            return False
        if results:
            record_result(self._cluster, sent, None)
        return bool(results)
