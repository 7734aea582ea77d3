"""A Taskiq scheduler that any number of processes can run. See `dledger.client.schedules`."""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta, timezone
from typing import Final

import msgspec
import pycron
from taskiq import AsyncBroker, ScheduledTask, ScheduleSource, TaskiqEvents, TaskiqScheduler
from taskiq.schedule_sources import LabelScheduleSource

from dledger.arguments import checked
from dledger.client.schedules.runs import CATCH_UP_S, Run, Runs, catch_up_ms
from dledger.client.schedules.scheduler import send_once, send_runs
from dledger.client.schedules.timetables import Cron, Interval, Timetable
from dledger.client.tasks import log_failure
from dledger.clock import SystemClock
from dledger.errors import ConfigError
from dledger.taskiq.broker import SCHEDULED_RUN, DLedgerBroker

_ANY_DAY: Final = datetime(2000, 1, 1, tzinfo=UTC)


class DLedgerScheduler(TaskiqScheduler):
    """Replacement for `TaskiqScheduler` whose processes together send each run once."""

    clock = SystemClock()

    @checked
    def __init__(
        self, broker: AsyncBroker, sources: list[ScheduleSource], *, catch_up_s: float = CATCH_UP_S
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            broker: A `DLedgerBroker`.
            sources: As for `TaskiqScheduler`.
            catch_up_s: As for `Application.schedule`.

        Raises:
            ConfigError: An argument is invalid.
        """
        if not isinstance(broker, DLedgerBroker):
            raise ConfigError("broker", broker, "must be a DLedgerBroker")
        catch_up_ms(catch_up_s)
        self.catch_up_s = catch_up_s
        self._sources = [_Source(self, source) for source in sources]
        super().__init__(broker, [*self._sources])
        for event in (TaskiqEvents.CLIENT_SHUTDOWN, TaskiqEvents.WORKER_SHUTDOWN):
            broker.add_event_handler(event, self._stop_sending)

    def _stop_sending(self, _state: object) -> None:
        for source in self._sources:
            source.stop_sending()

    async def send_run(self, source: ScheduleSource, task: ScheduledTask, run: Run) -> None:
        """Send one run. Its id is no label, because a retry would have it too and be dropped."""
        task_id = task.task_id or run.task_id
        with SCHEDULED_RUN.set((task_id, run)):
            await self.on_ready(source, task.model_copy(update={"task_id": task_id}))


class _Source(ScheduleSource):
    """Sends the schedules of a source, and hides them from Taskiq's loop, which only polls it."""

    def __init__(self, scheduler: DLedgerScheduler, source: ScheduleSource) -> None:
        self._scheduler, self._source = scheduler, source
        self._schedules: dict[str, ScheduledTask] = {}
        self._senders: dict[tuple[str, str], asyncio.Task[None]] = {}  # by name and timing

    async def startup(self) -> None:
        if task := asyncio.current_task():  # it runs Taskiq's loop, which ends by cancellation
            task.add_done_callback(lambda _: self.stop_sending())
        await self._source.startup()

    async def shutdown(self) -> None:
        await self._source.shutdown()

    def stop_sending(self) -> None:
        for sender in self._senders.values():
            sender.cancel()
        self._senders = {}

    async def get_schedules(self) -> list[ScheduledTask]:
        """Start and stop senders to match the source. If that raises, they continue."""
        self._schedules = dict(self._named(await self._source.get_schedules()))
        earlier, self._senders = self._senders, {}
        for name, task in self._schedules.items():
            for timing in ("cron", "interval", "time"):
                if (value := getattr(task, timing)) is not None:
                    key = name, f"{value!r} {task.cron_offset}"
                    if key not in earlier:
                        sending = self._send_runs(name, task, timing)
                        earlier[key] = asyncio.create_task(sending, name=f"schedule {name}")
                        earlier[key].add_done_callback(log_failure)
                    self._senders[key] = earlier.pop(key)
        for sender in earlier.values():
            sender.cancel()
        return []

    def _named(self, tasks: list[ScheduledTask]) -> Iterator[tuple[str, ScheduledTask]]:
        """`LabelScheduleSource` draws an id in each process, unless the label states one.

        Arguments are part of a name only where necessary, since they may differ between processes.
        """
        timings = [f"{it.task_name} {it.cron or it.interval or it.time}" for it in tasks]
        shared, counts = Counter(timings), Counter[str]()
        for task, timing in zip(tasks, timings, strict=True):
            name = task.schedule_id
            if isinstance(self._source, LabelScheduleSource):
                declared = self._scheduler.broker.find_task(task.task_name)
                labels = declared.labels.get("schedule", []) if declared else []
                if all(label.get("schedule_id") != name for label in labels):
                    name = timing if shared[timing] == 1 else f"{timing} {_arguments(task)}"
                    counts[name] += 1
                    name += f" #{counts[name]}"
            yield name, task

    async def _send_runs(self, name: str, task: ScheduledTask, timing: str) -> None:
        clock, send = self._scheduler.clock, functools.partial(self._send, name)
        if timing == "time" and task.time is not None:
            due = task.time if task.time.tzinfo else task.time.replace(tzinfo=UTC)
            await send_once(Run(name, round(due.timestamp() * 1000)), send, clock)
        else:
            timetable = _cron(task) if timing == "cron" else Interval(task.interval or 0)
            runs = Runs(name, timetable, clock.wall_ms(), self._scheduler.catch_up_s)
            await send_runs(runs, send, clock)

    async def _send(self, name: str, run: Run) -> None:
        await self._scheduler.send_run(self._source, self._schedules[name], run)


def _arguments(task: ScheduledTask) -> str:
    values = task.args, task.kwargs, task.cron_offset
    return msgspec.json.encode(values, enc_hook=repr, order="deterministic").decode()


def _cron(task: ScheduledTask) -> Timetable:
    """Return the timetable of an expression as Taskiq's own parser reads it."""
    offset, fields = task.cron_offset, (task.cron or "").split()
    if len(fields) != 5:
        raise ConfigError("cron", task.cron, "must have five fields")
    minute, hour, days = fields[0], fields[1], " ".join(fields[2:])
    return Cron.of_fields(
        [n for n in range(60) if pycron.is_now(f"{minute} * * * *", _ANY_DAY.replace(minute=n))],
        [n for n in range(24) if pycron.is_now(f"* {hour} * * *", _ANY_DAY.replace(hour=n))],
        timezone(offset) if isinstance(offset, timedelta) else offset or UTC,
        lambda day: pycron.is_now(f"* * {days}", datetime.combine(day, time())),
    )
