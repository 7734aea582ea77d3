"""Scheduling of retention passes."""

from __future__ import annotations

import asyncio
import logging

from broker.disk.retention import Retention
from dledger.errors import DiskFullError

logger = logging.getLogger(__name__)


class RetentionSchedule:
    """Runner of retention passes, periodic and on demand, one at a time."""

    def __init__(self, retention: Retention) -> None:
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
                await self._retention.run_once()
            except DiskFullError as error:
                logger.warning("retention cannot delete old messages: reason=%s", error)
