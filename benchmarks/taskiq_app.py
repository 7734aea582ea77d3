"""The Taskiq application of `celery_tasks.py`, for its sender and worker processes."""

from __future__ import annotations

import asyncio
import json
import os
from typing import Final

import uvloop
from taskiq import AsyncBroker

from benchmarks.task_count import Count, end_to_end_rate
from dledger.taskiq import DLedgerBroker

SENDERS: Final = 32


def _broker(url: str, prefetch: int | None) -> AsyncBroker:
    scheme, _, address = url.partition("://")
    if scheme == "dledger":
        return DLedgerBroker(address, **({"prefetch": prefetch} if prefetch else {}))
    from taskiq_aio_pika import AioPikaBroker

    # Quorum queues, persistent messages and publisher confirms are its defaults.
    return AioPikaBroker(url, **({"qos": prefetch} if prefetch else {}))


count = Count()
broker = _broker(os.environ["CELERY_TASKS_BROKER"], json.loads(os.environ["CELERY_TASKS_PREFETCH"]))


@broker.task(task_name="nothing")
async def nothing() -> None:
    """Increment the task counter."""
    count.add()


async def _send(tasks: int) -> None:
    unsent = iter(range(tasks))

    async def send_share() -> None:
        for _ in unsent:
            await nothing.kiq()

    await asyncio.gather(*(send_share() for _ in range(SENDERS)))


def send_to_worker(warm_up: int, tasks: int) -> float:
    """Send tasks to a running worker and return the end-to-end rate."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(broker.startup())
        try:
            return end_to_end_rate(lambda number: runner.run(_send(number)), warm_up, tasks)
        finally:
            runner.run(broker.shutdown())
