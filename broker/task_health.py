"""The failures of a broker's background tasks, for `dledger doctor` and the metrics."""

from __future__ import annotations

import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from dledger.errors import (
    CorruptRecordError,
    DiskFailureError,
    DLedgerError,
    InvariantError,
    NotLeaderError,
)

logger = logging.getLogger(__name__)

# Errors after which this replica's state cannot be trusted. They stop the process.
FATAL_ERRORS = (InvariantError, DiskFailureError, CorruptRecordError)
FAILING_AFTER: Final = 3  # consecutive failed runs
INSTANCE_IDLE_S: Final = 600.0  # an instance that has not failed for this long has ended


class TaskHealth:
    """The outcome of the recent runs of each background task.

    Task names are metric labels, so they must come from a fixed set. A task that runs in several
    instances at once passes `instance`, so that one's success does not hide another's failure.

    Attributes:
        failure_counts: The number of failures of each task since the broker started.
    """

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self.failure_counts: Counter[str] = Counter()
        self._monotonic = monotonic
        # By task and instance: the number of consecutive failures, and the last error.
        self._streaks: dict[tuple[str, str], tuple[int, str]] = {}
        self._failed_s: dict[tuple[str, str], float] = {}  # of instances, oldest first

    @contextlib.contextmanager
    def attempt(self, task: str) -> Iterator[None]:
        """Record the outcome of one run of a task, and suppress any error that it can retry.

        The run also counts as failed if it calls `record_failure` for an item and carries on.
        """
        count = self.failure_counts[task]
        try:
            yield
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self.record_failure(task, error)
        else:
            if self.failure_counts[task] == count:
                self.record_success(task)

    def record_failure(self, task: str, error: BaseException | str, instance: str = "") -> None:
        """Record a failure. Losing leadership is none, because the next leader does the work."""
        if isinstance(error, NotLeaderError):
            self._streaks.pop((task, instance), None)
            return
        self.failure_counts[task] += 1
        self._forget_ended()
        if instance:
            self._failed_s.pop((task, instance), None)
            self._failed_s[task, instance] = self._monotonic()
        streak = self._streaks.get((task, instance), (0, ""))[0] + 1
        reason = f"{instance}: {error}" if instance else str(error)
        self._streaks[task, instance] = streak, reason
        if streak == FAILING_AFTER:
            logger.warning("a background task keeps failing: task=%s reason=%s", task, reason)
        elif streak == 1:
            logger.info("a background task failed, will retry: task=%s reason=%s", task, reason)

    def record_success(self, task: str, instance: str = "") -> None:
        """Record that a task completed a run, or had nothing to do."""
        if self._streaks.pop((task, instance), (0, ""))[0] >= FAILING_AFTER:
            logger.info("a background task works again: task=%s", task)

    def reset(self) -> None:
        """Forget the consecutive failures. Call it when the leader's tasks stop running here."""
        self._streaks.clear()

    def failing(self) -> dict[str, str]:
        """Return the last error of each task that keeps failing."""
        self._forget_ended()
        streaks = sorted(self._streaks.items())
        return {task: reason for (task, _), (count, reason) in streaks if count >= FAILING_AFTER}

    def _forget_ended(self) -> None:
        oldest_s = self._monotonic() - INSTANCE_IDLE_S
        for key, _ in list(takewhile(lambda each: each[1] < oldest_s, self._failed_s.items())):
            del self._failed_s[key]
            self._streaks.pop(key, None)
