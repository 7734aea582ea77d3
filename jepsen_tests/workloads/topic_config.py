"""Concurrent reads and writes of topic configurations, each checked as a register (W7).

The admin client retries a write that gets no response, so one call may take effect several times.
The history contains one record for each such attempt.
"""

from __future__ import annotations

import asyncio
import random

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from jepsen_tests.history import Call
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns

TOPICS = 6
PROCESSES = 3
_RATE_PER_TOPIC = 4.0  # low, because each topic needs a linearizability search
_WRITES = 0.5
_BACKOFF_S = 0.2


async def run_topic_config(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Create the topics, then run until `stopping` is set."""
    async with AsyncAdmin(nameserver=plan.nameserver) as admin:
        for number in range(TOPICS):
            await admin.create_topic(_name(plan, number), queue_count=1)
    versions = _Versions()
    async with asyncio.TaskGroup() as tasks:
        for number in range(TOPICS):
            for place in range(PROCESSES):
                rng = random.Random(f"{plan.seed}-config-{number}-{place}")
                rate = min(plan.rate / TOPICS, _RATE_PER_TOPIC) / PROCESSES
                pacer = Pacer(rate, rng, stopping)
                process = _ConfigProcess(plan, _name(plan, number), recorder, versions, rng)
                tasks.create_task(process.run(pacer))


def _name(plan: WorkerPlan, number: int) -> str:
    return f"{plan.topic}-config-{number}"


class _Versions:
    """A source of unique version numbers; 0 is the initial value of every topic."""

    def __init__(self) -> None:
        self._last = 0

    def next(self) -> int:
        """Return an unused version number."""
        self._last += 1
        return self._last


class _CountingAdmin(AsyncAdmin):
    """An admin client that counts its indeterminate attempts."""

    indeterminate_attempts = 0

    def _record_unknown_outcome(self) -> None:
        self.indeterminate_attempts += 1


class _ConfigProcess:
    """A process that writes a version number to a topic's flags or reads it back.

    Each process has its own client, so processes may disagree about the leader.
    """

    def __init__(
        self,
        plan: WorkerPlan,
        name: str,
        recorder: Recorder,
        versions: _Versions,
        rng: random.Random,
    ) -> None:
        self._name = name
        self._admin = _CountingAdmin(
            nameserver=plan.nameserver, config=AdminConfig(session=session_config(plan))
        )
        self._recorder = recorder
        self._versions = versions
        self._rng = rng
        self._process = Process(recorder)

    async def run(self, pacer: Pacer) -> None:
        async with self._admin:
            while await pacer.wait_next():
                action = self._write() if self._rng.random() < _WRITES else self._read()
                if not await action:
                    await pacer.back_off(_BACKOFF_S)

    async def _write(self) -> bool:
        version = self._versions.next()
        record = self._record("write", [version])
        config = TopicConfig(name=self._name, read_queue_count=1, write_queue_count=1)
        self._admin.indeterminate_attempts = 0
        try:
            await self._admin.update_topic(msgspec.structs.replace(config, topic_flags=version))
        except DLedgerError as error:
            # Indeterminate: writes are retried, and an earlier attempt may have succeeded.
            record.status, record.error = "info", describe_error(error)
        is_ok = self._complete(record)
        # The last attempt is already recorded, even if it was indeterminate too.
        for _ in range(
            self._admin.indeterminate_attempts if is_ok else self._admin.indeterminate_attempts - 1
        ):
            number = self._recorder.new_number()
            self._recorder.event(msgspec.structs.replace(record, process=number))
        return is_ok

    async def _read(self) -> bool:
        record = self._record("read", [])
        try:
            found = await self._admin.topic(self._name)
            # A change is not atomic across broker groups, so always read the same group.
            record.result = found[min(found)].topic_flags
        except DLedgerError as error:
            record.status, record.error = "fail", describe_error(error)
        return self._complete(record)

    def _record(self, f: str, args: list[int]) -> Call:
        return Call(
            process=self._process.number,
            model="config",
            object=self._name,
            f=f,
            args=list(args),
            inv=now_ns(),
            ret=0,
            status="ok",
        )

    def _complete(self, record: Call) -> bool:
        record.ret = now_ns()
        self._recorder.note(f"config-{record.f}", record.status, record)
        if record.status == "info":
            self._process.crashed()
        return record.status == "ok"
