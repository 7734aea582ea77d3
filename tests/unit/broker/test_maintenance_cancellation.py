"""A queued maintenance job is cancelled with its caller."""

import asyncio
import threading
from contextlib import closing

from broker.disk.maintenance_thread import MaintenanceThread


async def test_a_cancelled_job_does_not_start():
    release, started = threading.Event(), threading.Event()
    with closing(MaintenanceThread()) as thread:
        first = asyncio.create_task(thread.run(release.wait))
        second = asyncio.create_task(thread.run(started.set, lambda: None))
        await asyncio.sleep(0)
        second.cancel()
        await asyncio.wait([second])
        release.set()
        await first
        assert not await thread.run(started.is_set)
