"""A scheduler for Celery beat that any number of processes can run: `celery beat -S dledger`.

It keeps no file. See `dledger.client.schedules` for the design.
"""

from __future__ import annotations

import copy
import logging
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

from celery import beat, schedules

from dledger.celery.payload import DEDUP_ID_OPTION, DELIVER_AT_OPTION
from dledger.celery.transport import Transport
from dledger.client.schedules.runs import CATCH_UP_S, LATE_MAX_MS, Run, Runs
from dledger.client.schedules.timetables import Cron, Interval, Timetable
from dledger.clock import SystemClock
from dledger.errors import ConfigError
from dledger.runtime.daemon_thread import DaemonThread

logger = logging.getLogger(__name__)

_SENDING_POLL_S: Final = 0.02


class _Position(NamedTuple):
    schedule: object
    runs: Runs


class Scheduler(beat.Scheduler):
    """Sends the entries of `beat_schedule`, each run with its own deduplication id.

    `beat_cron_starting_deadline` is the catch-up period at the start, by default a minute.

    Raises:
        ConfigError: The broker is not dledger, or an entry is neither an interval nor a `crontab`.
    """

    clock = SystemClock()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._positions: dict[str, _Position] = {}
        self._sending: set[str] = set()  # the entries whose `Runs` belongs to a thread
        super().__init__(*args, **kwargs)

    def setup_schedule(self) -> None:
        """Read and validate the entries."""
        if not isinstance(self.connection.transport, Transport):
            rule = "must be a dledger:// URL, or every scheduler would send every run"
            raise ConfigError("broker_url", self.connection.as_uri(), rule)
        self.connection.connect()  # keeps the client running between the sends
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        self._read_entries()

    def tick(self, *_args: Any, **_kwargs: Any) -> float:
        """Start to send the due runs, and return the time until the next call.

        Each send has a thread, so that a full queue does not hold up the other entries.
        """
        self._read_entries()
        for name, (_, runs) in self._positions.items():
            if name not in self._sending and (run := runs.pending(self.clock.wall_ms())):
                self._sending.add(name)
                DaemonThread(partial(self._send, self.schedule[name], runs, run), name).start()
        if self._sending:
            return _SENDING_POLL_S
        now_ms = self.clock.wall_ms()
        return min((runs.wait_s(now_ms) for _, runs in self._positions.values()), default=1.0)

    def _read_entries(self) -> None:
        """Follow the entries, which an application can change at any time."""
        deadline_s = self.app.conf.beat_cron_starting_deadline
        catch_up_s = CATCH_UP_S if deadline_s is None else min(deadline_s, LATE_MAX_MS / 1000)
        known, self._positions = self._positions, {}
        for name, entry in self.schedule.items():
            if name not in known or known[name].schedule is not entry.schedule:
                runs = Runs(name, _timetable(entry), self.clock.wall_ms(), catch_up_s)
                known[name] = _Position(entry.schedule, runs)
            self._positions[name] = known[name]

    def _send(self, entry: Any, runs: Runs, run: Run) -> None:
        """Options, unlike headers, are not copied to a retry, which would be dropped."""
        logger.info("sending a scheduled task: run=%s task=%s", run.dedup_id, entry.task)
        entry = copy.copy(entry)
        ids = {DEDUP_ID_OPTION: run.dedup_id, DELIVER_AT_OPTION: run.due_ms / 1000}
        entry.options = {"task_id": run.task_id, **entry.options, **ids}
        try:
            task = self.app.tasks.get(entry.task)
            expires = entry.options.get("expires", getattr(task, "expires", None))
            if expires and isinstance(expires, int | float):  # it counts from the due time
                entry.options["expires"] = datetime.fromtimestamp(run.due_ms / 1000 + expires, UTC)
            self.app.set_current()
            with self.app.connection_for_write() as connection:  # the pool has a limit
                self.apply_async(entry, self.Producer(connection), advance=False)
        except Exception as error:
            runs.failed(run, error, self.clock.wall_ms())
        else:
            runs.sent(run)
        finally:
            self._sending.discard(runs.name)


def _timetable(entry: Any) -> Timetable:
    found = entry.schedule
    if type(found).is_due is schedules.crontab.is_due:
        return Cron.of_fields(
            found.minute,
            found.hour,
            found.now().tzinfo if found.nowfun else found.tz,
            lambda day: (  # unlike cron, Celery requires both the day and the weekday
                day.month in found.month_of_year
                and day.day in found.day_of_month
                and day.isoweekday() % 7 in found.day_of_week
            ),
        )
    if type(found).is_due is schedules.schedule.is_due:
        return Interval(found.run_every)
    rule = "must be an interval or a crontab; run other schedules with Celery's own scheduler"
    raise ConfigError(f"beat_schedule[{entry.name!r}]", found, rule)
