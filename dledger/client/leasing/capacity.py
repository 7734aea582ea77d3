"""The capacity of a worker that asks for one task at a time and does not state its concurrency.

A worker that asks while it has n tasks has room for n + 1. That proof is the only source of the
capacity, so a fetch never leases a task that the worker would not take at once.

Short tasks end as fast as they are fetched, and would prove nothing. During a *probe*, finished
tasks therefore keep their places until the known capacity is used up. If the worker still asks, the
capacity grows by one.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

PROBE_S: Final = 0.1  # the longest probe
# The pause after a probe that has filled the worker. It doubles with each such probe.
PAUSE_MIN_S: Final = 1.0
PAUSE_MAX_S: Final = 60.0
BLOCKED_S: Final = 0.1  # a worker with room that takes longer to ask has a blocked event loop


class WorkerCapacity:
    """How many tasks to fetch for a worker, up to `fetch_max`. Use on the event loop only."""

    def __init__(self, fetch_max: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._fetch_max = fetch_max
        self._window = 1  # starts again at an empty queue, so that idle workers share a burst
        self._capacity = 1
        self._acks_late: bool | None = None  # unknown until the first acknowledgement
        self._task_count = 0
        self._taken_s = math.inf
        self._had_room = False  # after it took the last task
        self._probe: asyncio.TimerHandle | None = None
        self._probe_ended = asyncio.Event()
        self._next_probe_s = -math.inf
        self._pause_s = PAUSE_MIN_S

    def record_asked(self) -> None:
        """Record that the worker asks for a task."""
        if self._loop.time() - self._taken_s > BLOCKED_S:
            if self._had_room:  # its tasks run one after the other
                self._capacity = 1
        elif self._task_count >= self._capacity:
            self._capacity = self._task_count + 1
            self.end_probe()

    def record_taken(self) -> None:
        """Record that the worker has taken a task."""
        self._task_count += 1
        self._taken_s, self._had_room = self._loop.time(), self._task_count < self._capacity

    def record_ended(self) -> None:
        """Record that a task has given up its place in the worker."""
        self._task_count -= 1

    def record_ack(self, *, has_run: bool) -> None:
        """Record an acknowledgement. If any precedes its task, a crash could lose a whole fetch."""
        self._acks_late = has_run and self._acks_late is not False

    def begin_fetch(self) -> int:
        """Return how many tasks a worker that is asking can take, and probe for more."""
        if not self._acks_late:
            return 1
        is_enough = self._capacity >= 2 * self._fetch_max  # one fetch runs, the next is in flight
        if self._probe is None and not is_enough and self._loop.time() >= self._next_probe_s:
            self._probe = self._loop.call_later(PROBE_S, self._time_out)
            self._probe_ended.clear()
        return max(1, min(self._window, self._capacity - self._task_count))

    def end_fetch(self, count: int, *, has_redelivery: bool = False) -> None:
        """Record that a fetch has returned `count` tasks.

        A redelivered task may have killed its last worker, and must not take others with it again.
        """
        self._window = min(self._fetch_max, 2 * self._window) if count and not has_redelivery else 1
        if not count:
            self.end_probe()

    async def wait_for_probe(self) -> None:
        """Keep a finished task in its place until the current probe, if any, has ended."""
        if self._probe is not None:
            await self._probe_ended.wait()

    def end_probe(self) -> None:
        """Let the finished tasks give up their places."""
        if self._probe is not None:
            self._probe.cancel()
            self._probe = None
            self._probe_ended.set()

    def _time_out(self) -> None:
        if self._task_count >= self._capacity:
            self._next_probe_s = self._loop.time() + self._pause_s
            self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        self.end_probe()
