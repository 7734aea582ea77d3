"""Tests that `SteadyLoop` ignores machine stalls but counts scheduled waits."""

import asyncio
import time

import pytest

from dledger.clock import SystemClock

pytestmark = pytest.mark.steady_time


async def test_a_stall_does_not_trigger_timeouts():
    loop, clock = asyncio.get_running_loop(), SystemClock()
    loop_s, clock_s, wall_ms, real_s = loop.time(), clock.monotonic(), clock.wall_ms(), time.time()
    async with asyncio.timeout(0.5):
        time.sleep(0.6)  # noqa: ASYNC251 - as if nothing ran
        await asyncio.sleep(0)
    for passed_s in (loop.time() - loop_s, clock.monotonic() - clock_s):
        assert 0 < passed_s < 0.5
    assert clock.wall_ms() - wall_ms < 500
    assert time.time() - real_s > 0.6


async def test_scheduled_waits_advance_the_clock():
    loop = asyncio.get_running_loop()
    began, real_s = loop.time(), time.monotonic()
    for _ in range(3):
        await asyncio.sleep(0.1)
    assert loop.time() - began >= 0.3
    assert time.monotonic() - real_s >= 0.3
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await asyncio.Event().wait()


async def test_other_threads_use_the_system_clock():
    before = time.monotonic()
    assert before <= await asyncio.to_thread(SystemClock().monotonic) <= time.monotonic()
