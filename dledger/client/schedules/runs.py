"""The choice of the runs that a scheduler sends, and their ids. No I/O.

A scheduler sends the runs of a schedule in order, and repeats a failed send. Of the runs that were
due before it started, or more than a minute ago, it sends only the latest. It gives that one up
after half the default deduplication window, so that another scheduler's copy is still known.
"""

from __future__ import annotations

import uuid
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from dledger.client.retry import backoff_s
from dledger.client.schedules.timetables import Timetable
from dledger.errors import ConfigError
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

CATCH_UP_S: Final = 60.0
LATE_MAX_MS: Final = 12 * 3_600_000
GRACE_MS: Final = 60_000
NAME_LENGTH_MAX: Final = 200
WAIT_MAX_MS: Final = 1000  # so that a change of the clock is noticed
_TASK_IDS: Final = uuid.UUID("6f0b1c5e-3d1a-4b57-9c63-52d0a8e4f7b1")
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Run(NamedTuple):
    """One due time of a schedule. Schedulers of all versions must derive the same ids from it."""

    name: str
    due_ms: int

    @property
    def due_at(self) -> str:
        """The due time in ISO 8601."""
        return (_EPOCH + timedelta(milliseconds=self.due_ms)).isoformat().replace("+00:00", "Z")

    @property
    def dedup_id(self) -> str:
        """The deduplication id of the run's message."""
        name = self.name
        if len(name) > NAME_LENGTH_MAX or not name.isprintable():  # Celery allows any name
            name = str(uuid.uuid5(_TASK_IDS, name))
        return f"{name}@{self.due_at}"

    @property
    def task_id(self) -> str:
        """The id of the run's Celery or Taskiq task."""
        return str(uuid.uuid5(_TASK_IDS, self.dedup_id))


def catch_up_ms(catch_up_s: float) -> int:
    """Convert a catch-up period, or raise `ConfigError`."""
    if not 0 <= catch_up_s * 1000 <= LATE_MAX_MS:
        raise ConfigError("catch_up_s", catch_up_s, f"must be from 0 to {LATE_MAX_MS // 1000}")
    return round(catch_up_s * 1000)


def report_failure(run: Run, error: Exception, failures: int) -> float:
    """Log a failed send, and return the seconds to wait before the next one."""
    text = "cannot send a scheduled run, retrying: run=%s error=%r"
    logger.warning(text, run.dedup_id, error.__cause__ or error)  # Taskiq's own has no reason
    return backoff_s(failures, 0.1, 5.0)


class Runs:
    """One scheduler's position in a schedule.

    Args:
        started_ms: The time at which the scheduler has started.
        catch_up_s: How long before that time a run may have been due.
    """

    def __init__(self, name: str, timetable: Timetable, started_ms: int, catch_up_s: float) -> None:
        self.name = name
        self._timetable = timetable
        self._started_ms = self._seen_ms = started_ms
        self._due_ms = timetable.after(started_ms - catch_up_ms(catch_up_s) - 1)
        self._failures = 0
        self._retry_ms = 0

    def pending(self, now_ms: int) -> Run | None:
        """Return the run to send now, if any. Report the outcome with `sent` or `failed`."""
        if now_ms < self._seen_ms:  # the clock was set back; runs that are sent again are dropped
            self._due_ms = min(self._due_ms, self._timetable.after(now_ms))
            self._started_ms, self._retry_ms = min(self._started_ms, now_ms), 0
        self._seen_ms = now_ms
        if now_ms < self._retry_ms:
            return None
        if self._due_ms < (timely_ms := max(self._started_ms, now_ms - GRACE_MS)):
            self._skip_missed(timely_ms, now_ms)
        return Run(self.name, self._due_ms) if self._due_ms <= now_ms else None

    def sent(self, run: Run) -> None:
        """Advance past a run that is stored."""
        self._due_ms, self._failures = self._timetable.after(run.due_ms), 0

    def failed(self, run: Run, error: Exception, now_ms: int) -> None:
        """Log a failed send, and pause before the next one."""
        self._failures += 1
        self._retry_ms = now_ms + round(1000 * report_failure(run, error, self._failures))

    def wait_s(self, now_ms: int) -> float:
        """Return the time until `pending` must be called again."""
        return min(max(self._due_ms - now_ms, self._retry_ms - now_ms, 0), WAIT_MAX_MS) / 1000

    def _skip_missed(self, timely_ms: int, now_ms: int) -> None:
        """Advance to the first timely run if it is due, and otherwise to the latest missed one."""
        after, missed_ms = self._timetable.after, self._due_ms
        due_ms = after(timely_ms - 1)
        if due_ms > now_ms:
            due_ms = after(max(missed_ms, now_ms - LATE_MAX_MS) - 1)
            while (following_ms := after(due_ms)) <= now_ms:
                due_ms = following_ms
        self._due_ms = due_ms
        if self._started_ms <= missed_ms < due_ms:
            text = "skipping late runs, which are missed unless another scheduler has sent them: %s"
            first, following = Run(self.name, missed_ms), Run(self.name, due_ms)
            logger.warning(text, f"first={first.dedup_id} next={following.due_at}")
