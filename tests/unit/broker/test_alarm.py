"""Tests of the alarm, on both event loops that brokers use."""

import asyncio

import pytest
import uvloop

from broker.scheduling.alarm import Alarm


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("waits_ms", [(0, 0), (0, 3_600_000), (3_600_000, -5, 3_600_000)])
def test_an_alarm_rings_at_the_earliest_time(run, waits_ms):
    async def main():
        rung = asyncio.Event()
        alarm = Alarm(rung.set)
        for wait_ms in waits_ms:
            alarm.set(wait_ms)
        await asyncio.wait_for(rung.wait(), 60)

    run(main())
