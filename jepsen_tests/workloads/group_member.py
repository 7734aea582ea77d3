"""A consumer group member that restarts periodically and records all its events."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.delivery_queue import Delivery
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage
from dledger.model import ConsumeFrom, MessageQueue
from jepsen_tests.history import Assign, Commit, Deliver, Done, Revoke, Value, queue_name
from jepsen_tests.workloads.bodies import value_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns

_TAKE_S = 0.1
_STAY_S = (4.0, 9.0)
_AWAY_S = (0.2, 2.0)
_QUICK_S = 0.015  # an ordered member runs at full speed this long between slow messages
_SLOW_S = 0.05
_LAST_WORK_S = 0.5  # longer than the next owner would wait without a lock

Handle = Callable[[ReceivedMessage, Value], bool]
"""A handler that returns True on success. It must call `nack` before returning False."""


def accept(_message: ReceivedMessage, _value: Value) -> bool:
    """Handle a message successfully."""
    return True


class RecordingOffsets(Offsets):
    """An offset store that records every commit in the history."""

    def __init__(self, session: ClientSession, recorder: Recorder, consumer: str) -> None:
        super().__init__(session)
        self._recorder = recorder
        self._consumer = consumer
        self._processes: dict[MessageQueue, Process] = {}

    async def commit(
        self,
        group: str,
        queue: MessageQueue,
        offset: int,
        *,
        timeout_s: float | None = None,
        only: str = "",
        epoch: int | None = None,
    ) -> None:
        """Commit an offset and record the operation."""
        process = self._processes.get(queue)
        if process is None:
            process = self._processes[queue] = Process(self._recorder)
        record = Commit(
            process=process.number,
            group=group,
            queue=name_of(queue),
            offset=offset,
            inv=now_ns(),
            ret=0,
            status="info",
            consumer=self._consumer,
        )
        try:
            await super().commit(group, queue, offset, timeout_s=timeout_s, only=only, epoch=epoch)
            record.status = "ok"
        except DLedgerError as error:
            record.error = describe_error(error)  # commits are retried, so any error means `info`
            raise
        finally:
            record.ret = now_ns()
            self._recorder.note("commit", record.status, record)
            if record.status == "info":
                process.crashed()


class Member:
    """One slot in a consumer group, filled by a succession of consumers."""

    def __init__(
        self,
        plan: WorkerPlan,
        recorder: Recorder,
        number: int,
        *,
        ordered: bool = False,
        consume_from: ConsumeFrom = ConsumeFrom.EARLIEST,
        handle: Handle = accept,
    ) -> None:
        """Initialize slot `number` of this worker; see `group_consume.consume` for the options."""
        self._plan = plan
        self._recorder = recorder
        self._name = f"member-{plan.index}-{number}"
        self._rng = random.Random(f"{plan.seed}-member-{number}")
        self._ordered = ordered
        self._consume_from = consume_from
        self._handle_message = handle
        self._incarnation = 0
        self._slow_at = 0.0
        self._windows: dict[MessageQueue, ProcessQueue] = {}

    async def run(self, settled: asyncio.Event | None, drained: asyncio.Event) -> None:
        """Run one consumer after another until `drained` is set.

        Once `settled` is set, the current consumer stays until the end. If `settled` is None, the
        first consumer never leaves.
        """
        loop = asyncio.get_running_loop()
        while not drained.is_set():
            stays = settled is None or settled.is_set()
            leave_at = None if stays else loop.time() + self._rng.uniform(*_STAY_S)
            await self._run_incarnation(leave_at, settled, drained)
            if not drained.is_set():
                await asyncio.sleep(self._rng.uniform(*_AWAY_S))

    async def _run_incarnation(
        self, leave_at: float | None, settled: asyncio.Event | None, drained: asyncio.Event
    ) -> None:
        loop = asyncio.get_running_loop()
        self._incarnation += 1
        name = f"{self._name}.{self._incarnation}"
        consumer = AsyncPushConsumer(
            self._plan.consumers,
            subscriptions={self._plan.topic: "*"},
            nameserver=self._plan.nameserver,
            consume_from=self._consume_from,
            ordered=self._ordered,
            config=PushConsumerConfig(
                commit_interval_s=0.5,
                rebalance_interval_s=2.0,
                suspend_s=2.0,
                drain_timeout_s=2.0,
                redelivery_max_s=4.0,
                session=session_config(self._plan),
            ),
        )
        # There is no public hook for a push consumer's commits, so replace its offset store.
        queues = consumer.reader._queues
        queues.offsets = RecordingOffsets(queues._session, self._recorder, name)
        try:
            await consumer.start()
            while not drained.is_set():
                is_over = leave_at is not None and loop.time() >= leave_at
                if is_over and not (settled is not None and settled.is_set()):
                    break
                delivery = await consumer.reader.deliveries.take(_TAKE_S)
                self._record_revoked(name)
                if delivery is not None:
                    await self.process(consumer, name, delivery)
        finally:
            await consumer.close()
            for queue in list(self._windows):
                self._revoke(queue, name, "closed")

    async def process(self, consumer: AsyncPushConsumer, name: str, delivery: Delivery) -> None:
        """Process one delivery as an application would, and record it."""
        value = self.record_delivered(name, delivery)
        if self._ordered:
            await self._work_on(delivery)
        done = self._handle_message(delivery.message, value)
        self.record_done(name, delivery, value, is_done=done)
        consumer.reader.deliveries.finish(delivery)

    async def _work_on(self, delivery: Delivery) -> None:
        """Keep a message unacked most of the time, so that concurrent owners are detectable."""
        loop = asyncio.get_running_loop()
        is_slow = loop.time() >= self._slow_at
        await asyncio.sleep(_SLOW_S if is_slow else 0)
        if delivery.window.dropped:  # during a rebalance, only the lock preserves order
            await asyncio.sleep(_LAST_WORK_S)
        if is_slow:
            self._slow_at = loop.time() + _QUICK_S

    def record_delivered(self, name: str, delivery: Delivery) -> Value:
        """Record a delivery, and the queue's assignment if it is new; return the value."""
        message, queue = delivery.message, delivery.window.queue
        value = value_of(message.body)
        queue_label, group = name_of(queue), self._plan.consumers
        if self._windows.get(queue) is not delivery.window:
            if queue in self._windows:
                self._revoke(queue, name, "rebalance")
            self._windows[queue] = delivery.window
            self._recorder.event(Assign(group=group, consumer=name, queue=queue_label, t=now_ns()))
        self._recorder.event(
            Deliver(
                group=group,
                consumer=name,
                queue=queue_label,
                offset=message.queue_offset,
                value=value,
                t=now_ns(),
                attempt=message.reconsume_times + 1,
            )
        )
        return value

    def record_done(self, name: str, delivery: Delivery, value: Value, *, is_done: bool) -> None:
        """Record the result of processing a delivery."""
        self._recorder.event(
            Done(
                group=self._plan.consumers,
                consumer=name,
                queue=name_of(delivery.window.queue),
                offset=delivery.message.queue_offset,
                value=value,
                t=now_ns(),
                result="ok" if is_done else "retry",
            )
        )
        self._recorder.counts["deliver-ok"] += 1
        # Flush before the commit: this process may be killed, and its history must be complete.
        self._recorder.flush()

    def _record_revoked(self, name: str) -> None:
        for queue in [queue for queue, window in self._windows.items() if window.dropped]:
            self._revoke(queue, name, "rebalance")

    def _revoke(self, queue: MessageQueue, name: str, reason: str) -> None:
        self._windows.pop(queue, None)
        self._recorder.event(
            Revoke(
                group=self._plan.consumers,
                consumer=name,
                queue=name_of(queue),
                t=now_ns(),
                reason=reason,
            )
        )


def name_of(queue: MessageQueue) -> str:
    """Return the name of a queue in histories."""
    return queue_name(queue.topic, queue.broker_name, queue.queue_id)
