"""The setup step of a run, which creates the topic and the consumer groups."""

from __future__ import annotations

import asyncio

from dledger.client.admin.client import AsyncAdmin
from dledger.model import GroupConfig
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Recorder


async def run_setup(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Create the topic and consumer groups; raise `DLedgerError` on failure."""
    async with AsyncAdmin(nameserver=plan.nameserver) as admin:
        await admin.create_topic(plan.topic, queue_count=plan.queue_count)
        await admin.create_group(GroupConfig(name=plan.group))
        if plan.retry_max >= 0:
            await admin.create_group(GroupConfig(name=plan.consumers, retry_max=plan.retry_max))
