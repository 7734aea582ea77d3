"""Producer of delayed messages (W5): delays by level and by time, and some recalls."""

from __future__ import annotations

import asyncio
import random

from dledger.client.config import ProducerConfig, PullConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.codes import DELAY_LEVELS_MS
from dledger.errors import DLedgerError
from dledger.message import Message, Property
from jepsen_tests.history import Recall, Send, Value
from jepsen_tests.workloads.bodies import body_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns, status_of

_LEVELS = (1, 2, 3, 4)
_LEVEL_SHARE = 0.4
_RECALL_SHARE = 0.1
_DELAY_S = (0.5, 30.0)
_RECALL_AFTER_S = (0.1, 2.5)
_PROCESSES = 20
_BACKOFF_S = 0.02
_OVERDUE_S = 20.0
_PAUSE_S = 0.2


async def run_delayed_send(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Send until `stopping` is set, then wait for the delayed messages to reach their queues."""
    config = ProducerConfig(
        attempt_timeout_s=plan.timeout_s,
        send_timeout_s=2 * plan.timeout_s,
        retry_unknown=False,
        session=session_config(plan),
    )
    async with AsyncProducer("jepsen", nameserver=plan.nameserver, config=config) as producer:
        sender = _Sender(plan, recorder, producer)
        async with asyncio.TaskGroup() as tasks:
            for number in range(_PROCESSES):
                rng = random.Random(f"{plan.seed}-delay-{number}")
                pacer = Pacer(plan.rate / _PROCESSES, rng, stopping)
                tasks.create_task(sender.work(rng, pacer))
        await sender.settle()


class _Sender:
    def __init__(self, plan: WorkerPlan, recorder: Recorder, producer: AsyncProducer) -> None:
        self._plan = plan
        self._recorder = recorder
        self._producer = producer
        self._recalls: set[asyncio.Task[None]] = set()
        self._due_ns = 0
        self._expected_count = 0  # acknowledged, and not known to be recalled

    async def work(self, rng: random.Random, pacer: Pacer) -> None:
        """Send messages sequentially, as one process."""
        process = Process(self._recorder)
        while await pacer.wait_next():
            if not await self._one(process, rng):
                await pacer.back_off(_BACKOFF_S)

    async def _one(self, process: Process, rng: random.Random) -> bool:
        value = process.new_value()
        body = body_of(value, self._plan.body_bytes)
        if rng.random() < _LEVEL_SHARE:
            level = rng.choice(_LEVELS)
            delay_ms, delay_s = DELAY_LEVELS_MS[level - 1], None
            message = Message(self._plan.topic, body, properties={Property.DELAY: str(level)})
        else:
            delay_s = round(rng.uniform(*_DELAY_S), 3)
            delay_ms = round(delay_s * 1000)
            message = Message(self._plan.topic, body)
        record = Send(
            process=process.number,
            topic=self._plan.topic,
            value=value,
            inv=now_ns(),
            ret=0,
            status="ok",
            delay_ms=delay_ms,
        )
        handle = ""
        try:
            handle = (await self._producer.send(message, delay=delay_s)).recall_handle
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        record.ret = now_ns()
        self._recorder.note("send", record.status, record)
        if record.status == "info":
            process.crashed()
        if record.status != "fail":
            self._due_ns = max(self._due_ns, record.ret + delay_ms * 1_000_000)
        if record.status == "ok":
            self._expected_count += 1
            if handle and rng.random() < _RECALL_SHARE:
                wait_s = rng.uniform(*_RECALL_AFTER_S)
                task = asyncio.create_task(self._recall(value, handle, wait_s))
                self._recalls.add(task)
                task.add_done_callback(self._recalls.discard)
        return record.status == "ok"

    async def _recall(self, value: Value, handle: str, wait_s: float) -> None:
        await asyncio.sleep(wait_s)
        process = Process(self._recorder)
        record = Recall(process=process.number, value=value, inv=now_ns(), ret=0, status="ok")
        try:
            await self._producer.recall(handle)
        except DLedgerError as error:
            # Indeterminate even if rejected: an earlier attempt may have succeeded unacknowledged.
            record.status, record.error = "info", describe_error(error)
        else:
            self._expected_count -= 1
        record.ret = now_ns()
        self._recorder.note("recall", record.status, record)

    async def settle(self) -> None:
        """Wait until all messages are due, then up to `_OVERDUE_S` for them to be enqueued.

        The checkers report messages that are still missing as lost.
        """
        if self._recalls:
            await asyncio.wait(self._recalls)
        await asyncio.sleep(max(0.0, (self._due_ns - now_ns()) / 1e9))
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _OVERDUE_S
        plan = self._plan
        config = PullConsumerConfig(session=session_config(plan))
        async with AsyncPullConsumer(
            plan.group, nameserver=plan.nameserver, config=config
        ) as consumer:
            while loop.time() < deadline:
                try:
                    queues = await consumer.queues(plan.topic)
                    stored = sum([await consumer.offset_max(queue) for queue in queues])
                except DLedgerError:
                    stored = -1
                if stored >= self._expected_count:
                    return
                await asyncio.sleep(_PAUSE_S)
