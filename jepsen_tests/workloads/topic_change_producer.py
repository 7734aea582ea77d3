"""Producer for a topic that grows, shrinks, and is deleted and re-created (W8).

The consumer group must receive every acknowledged message. After each change, every queue gets
messages immediately, before the consumers discover it. The group consumes from the latest offset,
so it would skip these messages unless the broker sets its initial offsets.
"""

from __future__ import annotations

import asyncio
import random

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.errors import DLedgerError
from dledger.message import Message
from dledger.model import MessageQueue
from jepsen_tests.history import Send
from jepsen_tests.workloads.bodies import body_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns, status_of
from jepsen_tests.workloads.topic_changes import TopicChanges

_SENDERS = 8
_MESSAGES_PER_CHANGE = 3  # per queue, immediately after a change
_BACKOFF_S = 0.02
_BETWEEN_S = (0.3, 1.5)


async def run_changing_topic(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run until `stopping` is set, then restore the queue count that the final read expects."""
    session = session_config(plan)
    producing = ProducerConfig(
        attempt_timeout_s=plan.timeout_s,
        send_timeout_s=2 * plan.timeout_s,
        retry_unknown=False,
        session=session,
    )
    async with (
        AsyncAdmin(nameserver=plan.nameserver, config=AdminConfig(session=session)) as admin,
        AsyncProducer("jepsen", nameserver=plan.nameserver, config=producing) as producer,
    ):
        changes = TopicChanges(
            admin,
            random.Random(f"{plan.seed}-changes"),
            topic=plan.topic,
            group=plan.consumers,
            broker_name=next(iter(plan.replicas)).rpartition("-")[0],
            queue_count=plan.queue_count,
        )
        await changes.commit_initial_offsets()
        sender = _Sender(plan, recorder, producer, changes)
        async with asyncio.TaskGroup() as tasks:
            for number in range(_SENDERS):
                rng = random.Random(f"{plan.seed}-sender-{number}")
                pacer = Pacer(plan.rate / _SENDERS, rng, stopping)
                tasks.create_task(sender.run(pacer, rng))
            tasks.create_task(sender.change(stopping))


class _Sender:
    def __init__(
        self,
        plan: WorkerPlan,
        recorder: Recorder,
        producer: AsyncProducer,
        changes: TopicChanges,
    ) -> None:
        self._plan = plan
        self._recorder = recorder
        self._producer = producer
        self._changes = changes

    async def run(self, pacer: Pacer, rng: random.Random) -> None:
        """Send messages sequentially, as one process."""
        process = Process(self._recorder)
        while await pacer.wait_next():
            async with self._changes.sending() as queues:
                is_stored = await self._send(process, rng.choice(queues))
            if not is_stored:
                await pacer.back_off(_BACKOFF_S)

    async def change(self, stopping: asyncio.Event) -> None:
        """Change the topic repeatedly, and send to all its queues after each change."""
        process = Process(self._recorder)
        pacer = Pacer(0, random.Random(0), stopping)
        rng = random.Random(f"{self._plan.seed}-pauses")
        while not stopping.is_set():
            self._recorder.counts[f"{await self._changes.change()}-ok"] += 1
            await self._send_to_all_queues(process)
            await pacer.back_off(rng.uniform(*_BETWEEN_S))
        await self._changes.resize(self._plan.queue_count)
        await self._send_to_all_queues(process)

    async def _send_to_all_queues(self, process: Process) -> None:
        for queue in self._changes.queues() * _MESSAGES_PER_CHANGE:
            await self._send(process, queue)

    async def _send(self, process: Process, queue: MessageQueue) -> bool:
        value = process.new_value()
        record = Send(
            process=process.number,
            topic=self._plan.topic,
            value=value,
            inv=now_ns(),
            ret=0,
            status="ok",
        )
        message = Message(self._plan.topic, body_of(value, self._plan.body_bytes))
        try:
            await self._producer.send(message, queue=queue)
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        record.ret = now_ns()
        self._recorder.note("send", record.status, record)
        if record.status == "info":
            process.crashed()
        return record.status == "ok"
