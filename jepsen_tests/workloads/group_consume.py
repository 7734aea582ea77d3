"""Consumer groups whose members join and leave, followed by a drain (W2 to W5, W8).

After the stop signal, a worker keeps consuming until the group has committed every message or the
drain times out. Members may run in several processes, so the drain checks committed offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from dledger.client.config import PullConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.errors import DLedgerError
from dledger.model import ConsumeFrom, MessageQueue
from jepsen_tests.history import Group
from jepsen_tests.planted_faults.clients import member_class
from jepsen_tests.workloads.group_member import Handle, accept
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Recorder

MEMBERS = 3
DRAIN_S = 85.0  # longer than a dead owner's queue lock takes to expire
_PLANTED_DRAIN_S = 8.0
_PAUSE_S = 0.2

Condition = Callable[[], Awaitable[bool]]


async def run_group_consume(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run three members that repeatedly leave the group and rejoin with new ids."""
    await consume(plan, recorder, stopping, MEMBERS)


async def run_ordered_consume(
    plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event
) -> None:
    """Run one member that consumes all queues in order."""
    await consume(plan, recorder, stopping, 1, ordered=True)


async def run_ordered_group(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run ordered members that repeatedly leave the group and rejoin.

    A queue whose owner failed to release its lock stalls for up to a minute.
    """
    await consume(plan, recorder, stopping, MEMBERS, ordered=True)


async def run_latest_consume(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run like `run_group_consume`, but start at the end of queues without a committed offset."""
    await consume(plan, recorder, stopping, MEMBERS, consume_from=ConsumeFrom.LATEST)


async def run_group_member(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run one additional member, which stays until the load ends or its process is killed."""
    member = member_class(plan.plant)(plan, recorder, 0)
    await member.run(None, stopping)


async def consume(
    plan: WorkerPlan,
    recorder: Recorder,
    stopping: asyncio.Event,
    members: int,
    *,
    ordered: bool = False,
    consume_from: ConsumeFrom = ConsumeFrom.EARLIEST,
    handle: Handle = accept,
    finished: Condition | None = None,
    max_attempts: int | None = None,
) -> None:
    """Run group members until `stopping` is set, then drain the group.

    Args:
        members: The number of members in this process.
        ordered: Whether to consume each queue in order.
        consume_from: The initial offset for queues without a committed offset.
        handle: The message handler.
        finished: An additional condition for the end of the drain.
        max_attempts: The number of deliveries before a message is dead-lettered.
    """
    info = Group(
        group=plan.consumers, topics=[plan.topic], ordered=ordered, max_attempts=max_attempts
    )
    recorder.event(info)
    drained = asyncio.Event()
    make = member_class(plan.plant)
    async with asyncio.TaskGroup() as tasks:
        for number in range(members):
            member = make(
                plan,
                recorder,
                number,
                ordered=ordered,
                consume_from=consume_from,
                handle=handle,
            )
            # Members stop leaving once the drain starts; an empty group would never finish.
            settled = stopping if members > 1 else None
            tasks.create_task(member.run(settled, drained))
        await stopping.wait()
        info.drained = await _wait_drained(plan, finished)
        drained.set()
    recorder.event(info)


async def _wait_drained(plan: WorkerPlan, finished: Condition | None) -> bool:
    loop = asyncio.get_running_loop()
    # With a planted fault, the drain may never finish.
    deadline = loop.time() + (_PLANTED_DRAIN_S if plan.plant else DRAIN_S)
    config = PullConsumerConfig(session=session_config(plan))
    async with AsyncPullConsumer(
        plan.consumers, nameserver=plan.nameserver, config=config
    ) as consumer:
        while loop.time() < deadline:
            try:
                queues = await consumer.queues(plan.topic)
                complete = all([await is_complete(consumer, queue) for queue in queues])
                if complete and (finished is None or await finished()):
                    return True
            except DLedgerError:
                pass  # retry
            await asyncio.sleep(_PAUSE_S)
    return False


async def is_complete(consumer: AsyncPullConsumer, queue: MessageQueue) -> bool:
    """Return whether the consumer's group has committed the whole queue."""
    end = await consumer.offset_max(queue)
    return end == 0 or (await consumer.committed(queue) or 0) >= end
