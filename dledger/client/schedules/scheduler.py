"""The asyncio scheduler."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from dledger.client.producer.producer import AsyncProducer
from dledger.client.schedules.runs import WAIT_MAX_MS, Run, Runs, report_failure
from dledger.client.schedules.timetables import Timetable
from dledger.client.tasks import TaskSet
from dledger.clock import Clock
from dledger.codes import TTL_PROPERTY
from dledger.message import Message
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

DUE_PROPERTY: Final = "due_at"


async def send_runs(runs: Runs, send: Callable[[Run], Awaitable[object]], clock: Clock) -> None:
    """Call `send` for the runs of one schedule, until it is cancelled."""
    while True:
        if run := runs.pending(clock.wall_ms()):
            try:
                await send(run)
            except Exception as error:
                runs.failed(run, error, clock.wall_ms())
            else:
                runs.sent(run)
        await asyncio.sleep(runs.wait_s(clock.wall_ms()))


async def send_once(run: Run, send: Callable[[Run], Awaitable[object]], clock: Clock) -> None:
    """Call `send` when a single run is due, however late, until that succeeds."""
    failures = 0
    while True:
        if (left_ms := run.due_ms - clock.wall_ms()) > 0:
            await asyncio.sleep(min(left_ms, WAIT_MAX_MS) / 1000)
            continue
        try:
            await send(run)
        except Exception as error:
            failures += 1
            await asyncio.sleep(report_failure(run, error, failures))
        else:
            return


class Schedule(NamedTuple):
    """A message to send at each due time of a timetable."""

    name: str
    message: Message
    timetable: Timetable
    catch_up_s: float


class Scheduler(AsyncLifetime):
    """The sender of an application's schedules. It starts and closes its producer."""

    def __init__(
        self, schedules: Sequence[Schedule], producer: AsyncProducer, clock: Clock
    ) -> None:
        self._schedules, self._producer, self._clock = schedules, producer, clock
        self._tasks = TaskSet()

    async def start(self) -> None:
        """Start to send. The brokers need not be running yet."""
        await self._producer.start()
        for name, message, timetable, catch_up_s in self._schedules:
            runs = Runs(name, timetable, self._clock.wall_ms(), catch_up_s)
            send = functools.partial(self._send, message)
            self._tasks.spawn(send_runs(runs, send, self._clock), f"schedule {name}")

    async def close(self) -> None:
        """Wait for the sends in flight, then disconnect."""
        await asyncio.gather(*self._tasks.cancel(), return_exceptions=True)
        await self._producer.close()

    async def _send(self, message: Message, run: Run) -> None:
        """With `deliver_at`, a scheduler whose clock is ahead does not make a run early."""
        properties = {**message.properties, DUE_PROPERTY: run.due_at}
        message = msgspec.structs.replace(message, properties=properties)
        if ttl_ms := properties.get(TTL_PROPERTY):  # it counts from the due time
            left_ms = run.due_ms + int(ttl_ms) - self._clock.wall_ms()
            if left_ms <= 0:
                logger.warning("skipping a run that has expired: run=%s", run.dedup_id)
                return
            message = message.with_ttl(min(left_ms, int(ttl_ms)) / 1000)
        await self._producer.send(message, dedup_id=run.dedup_id, deliver_at=run.due_ms / 1000)
