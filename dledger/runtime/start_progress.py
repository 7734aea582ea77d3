"""Progress of a server's start, for steps that can take minutes.

The server writes it to its log and reports it to systemd. Both systemd and `dledger up`, which
reads the log, keep waiting for as long as the server makes progress.
"""

from __future__ import annotations

import logging
import re
import time
from typing import Final, NamedTuple

from dledger.runtime.systemd import ServiceManager

logger = logging.getLogger(__name__)

_LINE: Final = re.compile(r"still starting: step='([a-z ]+)' done=(\d+) total=(\d+)")


class Progress(NamedTuple):
    """The position within one step of a start."""

    step: str
    done: int
    total: int

    def __str__(self) -> str:
        return f"{self.step}, {100 * self.done // max(self.total, 1)}%"


class StartProgress:
    """The reporter of one step. A step that ends within `interval_s` reports nothing."""

    def __init__(self, step: str, total: int, interval_s: float) -> None:
        self._step = step
        self._total = total
        self._interval_s = interval_s
        self._done = 0
        self._reported_at = time.monotonic()

    def advance(self, count: int) -> None:
        """Record that `count` more units of the total are done."""
        self._done += count
        if time.monotonic() - self._reported_at >= self._interval_s:
            self._reported_at = time.monotonic()
            progress = Progress(self._step, self._done, self._total)
            # A warning, so that a server with a raised log level is waited for as well.
            logger.warning("still starting: step=%r done=%d total=%d", *progress)
            ServiceManager().starting(str(progress))


def parse_progress(line: str) -> Progress | None:
    """Return the progress in a log line of any format, or None if it has none."""
    found = _LINE.search(line)
    return None if found is None else Progress(found[1], int(found[2]), int(found[3]))
