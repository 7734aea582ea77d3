"""Event loops whose clock stops while the machine is stalled.

For tests whose servers and clients share one loop. After a stall of several seconds, an ordinary
loop fires all timers at once: in-flight requests are retried, leaders step down, and locks and
messages expire. These loops avoid that, so a test can use short timeouts and exact assertions.
Servers in other threads or processes are not affected.
"""

from __future__ import annotations

import asyncio
import math
import selectors
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from dledger.clock import SystemClock

_ITERATION_MAX_S = 0.05  # maximum time counted for the callbacks of one loop iteration


class SteadyLoop(asyncio.SelectorEventLoop):
    """Event loop that counts scheduled waits in full and caps all other elapsed time."""

    def __init__(self) -> None:
        self._wall_s = time.time() - time.monotonic()
        # On Windows, `monotonic` has steps of 16 ms: too coarse to measure an iteration.
        self._now, self._since = time.monotonic(), time.perf_counter()
        self._most = _ITERATION_MAX_S
        super().__init__(_Selector(self))
        self._clock_resolution = time.get_clock_info("perf_counter").resolution

    def time(self) -> float:
        return self._now + min(time.perf_counter() - self._since, self._most)

    def wall_ms(self) -> int:
        """Return the wall time at loop creation plus the loop time elapsed since."""
        return int((self._wall_s + self.time()) * 1000)

    def count_at_most(self, seconds: float) -> None:
        """Cap the time counted from now until the next call."""
        self._now, self._since, self._most = self.time(), time.perf_counter(), seconds


class _Selector(selectors.DefaultSelector):
    def __init__(self, loop: SteadyLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        self._loop.count_at_most(math.inf if timeout is None else max(0.0, timeout))
        try:
            return super().select(timeout)
        finally:
            self._loop.count_at_most(_ITERATION_MAX_S)


@contextmanager
def steady_loops() -> Iterator[None]:
    """Make new event loops `SteadyLoop`s, and make `SystemClock` follow their time."""
    monotonic, wall_ms = SystemClock.monotonic, SystemClock.wall_ms

    def loop() -> SteadyLoop | None:
        running = asyncio._get_running_loop()
        return running if isinstance(running, SteadyLoop) else None

    def steady_monotonic(clock: SystemClock) -> float:
        return found.time() if (found := loop()) else monotonic(clock)

    def steady_wall_ms(clock: SystemClock) -> int:
        return found.wall_ms() if (found := loop()) else wall_ms(clock)

    with (
        mock.patch.object(asyncio, "new_event_loop", SteadyLoop),
        mock.patch.object(asyncio.events, "new_event_loop", SteadyLoop),
        mock.patch.object(SystemClock, "monotonic", steady_monotonic),
        mock.patch.object(SystemClock, "wall_ms", steady_wall_ms),
    ):
        yield
