"""Three schedulers with skewed clocks, of which one dies and one freezes."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from dledger.client.schedules.runs import Run, Runs
from dledger.client.schedules.scheduler import send_runs
from dledger.client.schedules.timetables import Interval
from dledger.errors import ConnectFailedError, invariant

_PERIOD_MS: Final = 500
_ORIGIN_MS: Final = 1_800_000_000_000
_ATTEMPTS_MAX: Final = 2  # for each run and scheduler, because a limit can refuse it for good

# Sends the run with an index under a deduplication id, and returns whether that has succeeded.
SendRun = Callable[[int, str], Awaitable[bool]]


class _SkewedClock:
    """A clock for which the first run is due after `first_s`. The operator does not move it."""

    def __init__(self, first_s: float) -> None:
        self._now = asyncio.get_running_loop().time
        self._first_s = self._now() + first_s

    def monotonic(self) -> float:
        return self._now()

    def wall_ms(self) -> int:
        return _ORIGIN_MS + round((self._now() - self._first_s) * 1000)


async def run_schedulers(name: str, count: int, send: SendRun, random: Random) -> None:
    """Send `count` runs of a schedule. Return when the surviving schedulers have passed them."""
    fates = [(random.randrange(count), -1), (count, random.randrange(count)), (count, -1)]
    clocks = [_SkewedClock(random.uniform(0.01, 1.5)) for _ in fates]
    await asyncio.gather(
        *(_schedule(name, *fate, send, clock) for fate, clock in zip(fates, clocks, strict=True))
    )


async def _schedule(name: str, end: int, freezes: int, send: SendRun, clock: _SkewedClock) -> None:
    """Send the runs before the index `end`, and freeze before the one with index `freezes`."""
    attempts, ended = Counter[int](), asyncio.Event()

    async def send_run(run: Run) -> None:
        index = (run.due_ms - _ORIGIN_MS) // _PERIOD_MS
        if index >= end:
            ended.set()
        elif index >= 0:
            await asyncio.sleep(2.0 if index == freezes else 0.0)
            attempts[index] += 1
            if not await send(index, run.dedup_id) and attempts[index] < _ATTEMPTS_MAX:
                raise ConnectFailedError("the send has failed")

    runs = Runs(name, Interval(_PERIOD_MS / 1000), clock.wall_ms(), 0)
    sending = asyncio.create_task(send_runs(runs, send_run, clock))
    try:
        await ended.wait()
    finally:
        sending.cancel()
    missed = [*itertools.filterfalse(attempts.get, range(end))]
    invariant(not missed, "a scheduler has missed runs", schedule=name, missed=missed)
