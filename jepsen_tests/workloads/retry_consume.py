"""Consumers that fail at random, and the reader of their dead-letter queue (W6)."""

from __future__ import annotations

import asyncio
import random

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig
from dledger.message import ReceivedMessage
from jepsen_tests.history import Dead, Value
from jepsen_tests.workloads.bodies import value_of
from jepsen_tests.workloads.group_consume import consume
from jepsen_tests.workloads.group_member import name_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Recorder, now_ns

_MEMBERS = 2
_FAILS = 0.25
_POISON_SHARE = 0.02
_BROKER_CHOOSES = 0.2
_DELAY_S = (0.1, 1.5)


async def run_retry_consume(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run two members that fail a quarter of all deliveries, and some messages every time."""
    handling = _FailingHandler(plan)
    config = AdminConfig(session=session_config(plan))
    async with AsyncAdmin(nameserver=plan.nameserver, config=config) as admin:
        dead = _DeadLetters(plan, recorder, admin)

        async def finished() -> bool:
            await dead.read()
            return handling.failed <= dead.values

        await consume(
            plan,
            recorder,
            stopping,
            _MEMBERS,
            handle=handling.handle,
            finished=finished,
            max_attempts=plan.retry_max + 1,
        )


class _FailingHandler:
    """A randomly failing handler that tracks the messages whose last delivery failed."""

    def __init__(self, plan: WorkerPlan) -> None:
        self._seed = plan.seed
        self._rng = random.Random(f"{plan.seed}-failing")
        self.failed: set[Value] = set()

    def handle(self, message: ReceivedMessage, value: Value) -> bool:
        rng = self._rng
        is_poison = random.Random(f"{self._seed}-{value}").random() < _POISON_SHARE
        if not is_poison and rng.random() >= _FAILS:
            self.failed.discard(value)
            return True
        self.failed.add(value)
        delay_s = None if rng.random() < _BROKER_CHOOSES else rng.uniform(*_DELAY_S)
        message.nack(delay_s, reason="by chance")
        return False


class _DeadLetters:
    """Incremental reader that records the group's dead letters in the history."""

    def __init__(self, plan: WorkerPlan, recorder: Recorder, admin: AsyncAdmin) -> None:
        self._plan = plan
        self._recorder = recorder
        self._letters = admin.dead_letters()
        self._next: dict[str, int] = {}
        self.values: set[Value] = set()

    async def read(self) -> None:
        group = self._plan.consumers
        for queue in await self._letters.queues(group):
            name = name_of(queue.queue)
            async for letter in self._letters.read(queue, self._next.get(name, 0)):
                message = letter.message
                self._next[name] = message.queue_offset + 1
                value = value_of(message.body)
                self.values.add(value)
                self._recorder.event(
                    Dead(
                        group=group,
                        value=value,
                        t=now_ns(),
                        queue=name,
                        offset=message.queue_offset,
                    )
                )
                self._recorder.counts["dead-ok"] += 1
