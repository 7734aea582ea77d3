"""Rate limiting for the processes of a workload."""

from __future__ import annotations

import asyncio
import random


class Pacer:
    """Rate limiter for one process, with jittered intervals and no bursts."""

    def __init__(self, rate: float, rng: random.Random, stopping: asyncio.Event) -> None:
        self._interval_s = 1.0 / rate if rate > 0 else 0.0
        self._rng = rng
        self._stopping = stopping
        self._due = 0.0

    async def wait_next(self) -> bool:
        """Wait until the next operation is due; return False if the workload is stopping."""
        if self._stopping.is_set():
            return False
        now = asyncio.get_running_loop().time()
        if self._interval_s:
            wait = self._due - now
            if wait > 0:
                await asyncio.sleep(wait)
            self._due = max(now, self._due) + self._interval_s * self._rng.uniform(0.5, 1.5)
        else:
            await asyncio.sleep(0)
        return not self._stopping.is_set()

    async def back_off(self, seconds: float) -> None:
        """Sleep after a failure, returning early if the workload is stopping."""
        try:
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        except TimeoutError:
            return
