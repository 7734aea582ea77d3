"""Reports on a push consumer's unfinished messages, for the console and `dledger consumer why`.

Nothing is recorded for each message. The reporter looks at the queues once a second and when it is
asked, so it knows for how long *at least* a message has been in progress.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from dledger.client.consumer.delivery_queue import Delivery, DeliveryQueue
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from dledger.remoting.bodies.admin import (
    PROP_LAST_ERROR,
    PROP_PAUSED,
    PROP_REBALANCE_ERROR,
    Failure,
    QueueReport,
)

logger = logging.getLogger(__name__)

INTERVAL_S: Final = 1.0
_UNREAD_IDLE_S: Final = 10.0
_UNREAD_BUSY_S: Final = 300.0  # if the application has a message, on which it may be working
_TEXT_MAX: Final = 512


class ProgressReporter:
    """Reporter of the state of one push consumer. Call on the event loop.

    Args:
        windows: Returns the `ProcessQueue` of each assigned queue, with finished messages applied.
        rebalance_error: Returns the error that prevented the last rebalance, if any.
    """

    def __init__(
        self,
        group: str,
        deliveries: DeliveryQueue,
        windows: Callable[[], Mapping[MessageQueue, ProcessQueue]],
        rebalance_error: Callable[[], DLedgerError | None],
    ) -> None:
        self._group = group
        self._deliveries = deliveries
        self._unread: Delivery | None = None
        self._unread_s = 0.0
        self._has_warned = False
        self._windows = windows
        self._rebalance_error = rebalance_error
        # The first unfinished offset of each queue, and since when it is known to be in progress.
        self._oldest: dict[ProcessQueue, tuple[int, float | None]] = {}

    async def run(self) -> None:
        """Observe the queues until cancelled. Prefetched messages are scanned only in a stall."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self._check_read()
            windows = [window for window in self._windows().values() if window.unfinished_count]
            if any(self._oldest.get(w) == (w.commit_offset, None) for w in windows):
                self._observe(windows, self._waiting())
            else:
                self._oldest = {window: self._known(window) for window in windows}

    def _check_read(self) -> None:
        """Warn once if the application has stopped taking messages, or has never begun."""
        before, self._unread = self._unread, self._deliveries.unwanted
        self._unread_s = self._unread_s + INTERVAL_S if before and before is self._unread else 0.0
        limit_s = _UNREAD_IDLE_S if self._deliveries.is_idle else _UNREAD_BUSY_S
        if self._unread_s >= limit_s and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the application has taken no message for %d s from a consumer that holds queues; "
                "call run(), iterate or poll, or close() it to release them: group=%s",
                *(limit_s, self._group),
            )

    def properties(self) -> dict[str, str]:
        """Return the entries for `RunningInfo.properties`."""
        return {
            PROP_PAUSED: str(self._deliveries.is_paused).lower(),
            PROP_LAST_ERROR: _clean(self._deliveries.last_error),
            PROP_REBALANCE_ERROR: _clean(str(self._rebalance_error() or "")),
        }

    def reports(self) -> dict[ProcessQueue, QueueReport]:
        """Return the report of each assigned queue."""
        waiting = self._waiting()
        windows = list(self._windows().values())
        self._observe([window for window in windows if window.unfinished_count], waiting)
        return {window: self._report(window, waiting[window]) for window in windows}

    def _waiting(self) -> defaultdict[ProcessQueue, set[int]]:
        found: defaultdict[ProcessQueue, set[int]] = defaultdict(set)
        for delivery in self._deliveries.waiting():
            found[delivery.window].add(delivery.message.queue_offset)
        return found

    def _known(self, window: ProcessQueue) -> tuple[int, float | None]:
        known = self._oldest.get(window)
        return known if known and known[0] == window.commit_offset else (window.commit_offset, None)

    def _observe(
        self, windows: Iterable[ProcessQueue], waiting: Mapping[ProcessQueue, set[int]]
    ) -> None:
        now_s, oldest = asyncio.get_running_loop().time(), {}
        for window in windows:
            offset, since_s = self._known(window)
            is_waiting = offset in waiting.get(window, ())
            oldest[window] = offset, None if is_waiting else since_s or now_s
        self._oldest = oldest

    def _report(self, window: ProcessQueue, waiting: set[int]) -> QueueReport:
        now_s, unfinished = asyncio.get_running_loop().time(), window.unfinished
        _, since_s = self._known(window)
        return QueueReport(
            next_offset=window.next_offset,
            waiting=_ranges(offset for offset in unfinished if offset in waiting),
            in_progress=_ranges(offset for offset in unfinished if offset not in waiting),
            failures=[
                Failure(
                    offset=offset,
                    count=failure.times,
                    reason=_clean(failure.reason),
                    retry_in_ms=max(0, round((failure.retry_s - now_s) * 1000)),
                )
                for offset, failure in window.failures.items()
                if offset in unfinished
            ],
            oldest_for_ms=0 if since_s is None else round((now_s - since_s) * 1000),
            pull_error=_clean(window.pull_error),
        )


def _ranges(offsets: Iterable[int]) -> list[tuple[int, int]]:
    """Merge ascending offsets into ranges (start, stop)."""
    found: list[tuple[int, int]] = []
    for offset in offsets:
        start = found.pop()[0] if found and found[-1][1] == offset else offset
        found.append((start, offset + 1))
    return found


def _clean(text: str) -> str:
    """Shorten a text, and replace lone surrogates, which JSON in UTF-8 cannot carry."""
    return text[:_TEXT_MAX].encode(errors="replace").decode()
