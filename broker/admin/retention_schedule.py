"""Scheduling of retention passes."""

from __future__ import annotations

import asyncio
import logging

from broker.context import FATAL_ERRORS
from broker.disk.retention import Retention
from broker.topics.task_queues import TaskQueues
from dledger.errors import DiskFullError, DLedgerError

logger = logging.getLogger(__name__)


class RetentionSchedule:
    """Runner of retention passes, periodic and on demand, one at a time."""

    def __init__(self, retention: Retention, task_queues: TaskQueues) -> None:
        self._task_queues = task_queues
        self._retention = retention
        self._running = asyncio.Lock()

    async def run(self, interval_s: float) -> None:
        """Run a pass every `interval_s` seconds, forever."""
        while True:
            await asyncio.sleep(interval_s)
            await self.run_once()

    async def run_once(self) -> None:
        """Run a pass, after the one in progress."""
        async with self._running:
            try:
                await self._task_queues.mark()
            except FATAL_ERRORS:
                raise
            except DiskFullError as error:
                # The pass must run, because it frees the space.
                logger.warning("cannot mark the task queues as kept: reason=%s", error)
            except DLedgerError as error:
                logger.info("retention waits until the task queues are marked: reason=%s", error)
                return
            try:
                await self._retention.run_once()
            except DiskFullError as error:
                logger.warning("retention cannot delete old messages: reason=%s", error)
