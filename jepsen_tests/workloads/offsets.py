"""Offset workload: one client commits increasing offsets while others fetch them.

Each consumer group has one committer, just as a queue has one owner. The stored offset is therefore
a max-register, and every fetch is checked against rules M1 to M3.
"""

from __future__ import annotations

import asyncio
import random

from dledger.client.config import PullConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from jepsen_tests.history import Commit, Fetch
from jepsen_tests.workloads.group_member import name_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns

GROUPS = 4
FETCHERS = 2
_RATE_MAX = 300.0
_BACKOFF_S = 0.02


async def run_offsets(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run until `stopping` is set."""
    rate = min(plan.rate, _RATE_MAX) / (GROUPS * (1 + FETCHERS))
    async with asyncio.TaskGroup() as tasks:
        for number in range(GROUPS):
            # These groups are private to this workload and commit without consuming.
            group = f"{plan.consumers}-offsets-{number}"
            for place in range(1 + FETCHERS):
                rng = random.Random(f"{plan.seed}-offsets-{number}-{place}")
                process = _OffsetProcess(plan, recorder, group, rng)
                pacer = Pacer(rate, rng, stopping)
                tasks.create_task(process.run(pacer, commits=place == 0))


class _OffsetProcess:
    def __init__(
        self, plan: WorkerPlan, recorder: Recorder, group: str, rng: random.Random
    ) -> None:
        self._plan = plan
        self._recorder = recorder
        self._group = group
        self._rng = rng
        self._process = Process(recorder)
        self._next: dict[MessageQueue, int] = {}

    async def run(self, pacer: Pacer, *, commits: bool) -> None:
        config = PullConsumerConfig(session=session_config(self._plan))
        nameserver = self._plan.nameserver
        async with AsyncPullConsumer(self._group, nameserver=nameserver, config=config) as client:
            queues = await client.queues(self._plan.topic)
            while await pacer.wait_next():
                queue = self._rng.choice(queues)
                action = self._commit(client, queue) if commits else self._fetch(client, queue)
                if not await action:
                    await pacer.back_off(_BACKOFF_S)

    async def _commit(self, client: AsyncPullConsumer, queue: MessageQueue) -> bool:
        offset = self._next[queue] = self._next.get(queue, 0) + self._rng.randrange(1, 20)
        record = Commit(
            process=self._process.number,
            group=self._group,
            queue=name_of(queue),
            offset=offset,
            inv=now_ns(),
            ret=0,
            status="ok",
        )
        try:
            await client.commit(queue, offset)
        except DLedgerError as error:
            # Indeterminate: commits are retried, and an earlier attempt may have succeeded.
            record.status, record.error = "info", describe_error(error)
        record.ret = now_ns()
        return self._complete("commit", record)

    async def _fetch(self, client: AsyncPullConsumer, queue: MessageQueue) -> bool:
        record = Fetch(
            process=self._process.number,
            group=self._group,
            queue=name_of(queue),
            inv=now_ns(),
            ret=0,
            status="ok",
        )
        try:
            record.offset = await client.committed(queue)
        except DLedgerError as error:
            record.status, record.error = "fail", describe_error(error)
        record.ret = now_ns()
        return self._complete("fetch", record)

    def _complete(self, kind: str, record: Commit | Fetch) -> bool:
        self._recorder.note(kind, record.status, record)
        if record.status == "info":
            self._process.crashed()
        return record.status == "ok"
