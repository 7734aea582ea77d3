"""Skipping of time for `dledger.testing`. No request can trigger it.

The test cluster moves the wall clock of all replicas, and this module moves the broker group's
replicated clock. The monotonic clock is unchanged, so Raft, heartbeats, long polls and queue locks
keep real time.
"""

from __future__ import annotations

import asyncio
from typing import Final

from broker.admin.retention_schedule import RetentionSchedule
from broker.wiring import Services

_POLL_S: Final = 0.005


class TimeSkipper:
    """The leader's part of skipping time. Each step can be repeated at a new leader.

    Methods raise the errors of `RaftNode.submit`.
    """

    def __init__(self, services: Services, retention: RetentionSchedule) -> None:
        self._services = services
        self._context = services.context
        self._retention = retention

    async def mark(self) -> int:
        """Date everything in the log by the group clock, and return that clock's time."""
        now_ms = self._context.group_clock.now_ms()
        await self._retention.date_log()
        return now_ms

    async def move_clock(self, group_ms: int) -> None:
        """Move the group clock forward.

        Call it before the wall clock moves, which fires timers. Their messages would otherwise
        age by the whole skipped time.
        """
        self._context.group_clock.skip_to(group_ms)
        await self.mark()

    async def skip_to(self, group_ms: int) -> None:
        """Move the group clock forward, then run the timers, leases and retention that are due."""
        services, context = self._services, self._context
        await self.move_clock(group_ms)
        services.leases.expire()
        for name in context.store.topics:
            services.pops.visibility_changed(name)
        wall_ms = context.clock.wall_ms()
        services.timers.add_due_time(wall_ms)
        while services.timers.has_due(wall_ms):
            context.gate.check()
            await asyncio.sleep(_POLL_S)
        await self._retention.run_once()
        services.lite.time_skipped()
        await services.lite_sweeper.sweep()
