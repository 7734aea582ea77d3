"""Skipping of time for `dledger.testing`. No request can trigger it.

The test cluster moves the wall clock of all replicas, and this module moves the broker group's
replicated clock. The monotonic clock is unchanged, so Raft, heartbeats, long polls and queue locks
keep real time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from broker.replicated.commands import encode_entry
from broker.replicated.group_clock import TimeSeen
from broker.wiring import Services

_POLL_S: Final = 0.005


class TimeSkipper:
    """The leader's part of skipping time. Both steps can be repeated at a new leader.

    Methods raise the errors of `RaftNode.submit`.
    """

    def __init__(self, services: Services, run_retention: Callable[[], Awaitable[None]]) -> None:
        """`run_retention` runs one retention pass."""
        self._services = services
        self._context = services.context
        self._run_retention = run_retention

    async def mark(self) -> int:
        """Date everything in the log by the group clock, and return that clock's time."""
        context = self._context
        now_ms = context.group_clock.now_ms()
        seen = TimeSeen(now_ms, context.log.offset_end, context.store.retained_offset)
        await context.raft.submit(encode_entry(seen))
        return now_ms

    async def skip_to(self, group_ms: int) -> None:
        """Move the group clock forward, then run the timers, leases and retention that are due."""
        services, context = self._services, self._context
        context.group_clock.skip_to(group_ms)
        await self.mark()
        services.holds.expire()
        for name in context.store.topics:
            services.pops.visibility_changed(name)
        wall_ms = context.clock.wall_ms()
        services.timers.parked(wall_ms)
        while (due_ms := context.store.timers.next_due_ms()) is not None and due_ms <= wall_ms:
            context.gate.check()
            await asyncio.sleep(_POLL_S)
        await self._run_retention()
