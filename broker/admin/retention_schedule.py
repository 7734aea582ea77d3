"""Scheduling of retention passes."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from broker.disk.retention import Retention
from broker.topics.task_queues import TaskQueues
from dledger.errors import DiskFullError, RepairPendingError

POLL_S: Final = 1.0
_EARLY_S: Final = 0.005  # a timer can fire slightly before its time


class RetentionSchedule:
    """Runner of retention passes, periodic and on demand, one at a time."""

    def __init__(self, retention: Retention, task_queues: TaskQueues) -> None:
        self._task_queues = task_queues
        self._retention = retention
        self._running = asyncio.Lock()

    async def run(self, interval_s: float) -> None:
        """Run a pass every `interval_s` seconds, or every second while that is urgent, forever."""
        loop = asyncio.get_running_loop()
        due = loop.time() + interval_s
        while True:
            await asyncio.sleep(min(interval_s, POLL_S))
            if loop.time() + _EARLY_S >= due or self._retention.is_urgent:
                await self.run_once()
                due = loop.time() + interval_s
            else:
                async with self._running:
                    # The next pass reports these errors.
                    with contextlib.suppress(DiskFullError, RepairPendingError):
                        await self._retention.delete_segments()

    async def date_log(self) -> None:
        """See `Retention.date_log`."""
        await self._retention.date_log()

    async def run_once(self) -> None:
        """Run a pass, after the one in progress."""
        async with self._running:
            await self._task_queues.mark()
            await self._retention.run_once()
