"""A broker that records its event loop stalls: `python -P -m ... --config FILE`.

A timer fires every few milliseconds and measures three values: its delay, its delay excluding time
on the run queue, and the thread's CPU time. The maxima of each second are appended as a JSON line
to `pauses.jsonl` in the data directory. The file `wall-clock` there offsets the broker's clock.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from pathlib import Path

from broker.__main__ import main
from broker.config import BrokerConfig
from broker.server import Broker
from jepsen_tests.hosts.skewed_clock import SkewedClock

INTERVAL_S = 0.002
FILE = "pauses.jsonl"
CLOCK_FILE = "wall-clock"


def queued_s() -> float:
    """Return this thread's total time on the run queue, or 0 if unavailable."""
    try:
        text = Path("/proc/thread-self/schedstat").read_text(encoding="ascii")
    except OSError:
        return 0.0
    return int(text.split()[1]) / 1e9


class StallMonitor:
    """Stall monitor of the running event loop. It runs until the loop stops."""

    def __init__(self, path: Path) -> None:
        self._loop = asyncio.get_running_loop()
        self._file = path.open("a", buffering=1, encoding="ascii")
        self._reset()
        self._schedule()

    def _reset(self) -> None:
        self._late_s = self._own_s = self._busy_s = 0.0
        self._second = int(time.monotonic())

    def _schedule(self) -> None:
        self._due = time.monotonic() + INTERVAL_S
        self._used = time.thread_time()
        self._queued = queued_s()
        self._loop.call_later(INTERVAL_S, self._on_timer)

    def _on_timer(self) -> None:
        now = time.monotonic()
        late = now - self._due
        self._late_s = max(self._late_s, late)
        self._own_s = max(self._own_s, late - (queued_s() - self._queued))
        self._busy_s = max(self._busy_s, time.thread_time() - self._used)
        if int(now) != self._second:
            line = {
                "second": self._second,
                "late_ms": round(self._late_s * 1000, 2),
                "own_ms": round(self._own_s * 1000, 2),
                "busy_ms": round(self._busy_s * 1000, 2),
            }
            self._file.write(json.dumps(line) + "\n")
            self._reset()
        self._schedule()


class WatchedBroker(Broker):
    """The standard broker with a stall monitor."""

    def __init__(self, config: BrokerConfig) -> None:
        super().__init__(config, clock=SkewedClock(config.data_directory / CLOCK_FILE))

    async def start(self) -> None:
        """Start the broker and the monitor."""
        await super().start()
        self._watch = StallMonitor(Path(self.config.data_directory) / FILE)


if __name__ == "__main__":
    sys.exit(main(make_broker=WatchedBroker))
