"""The queue of callbacks from the client's thread to kombu's thread.

Celery's event loop is woken through a pipe, and a caller of `drain_events` through an event. Both
also work with green threads.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Callable

from dledger.client.sync.primitives import OneShotEvent


class Inbox:
    """The callbacks to run on kombu's thread. A callback returns `False` if it had no work."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque()
        self._waiters: deque[OneShotEvent] = deque()
        self._pipe: tuple[int, int] | None = None

    def __len__(self) -> int:
        return len(self._calls)

    def put(self, call: Callable[[], object]) -> None:
        """Queue a callback. Thread-safe."""
        self._calls.append(call)
        self.wake()

    def wake(self) -> None:
        """Wake kombu's thread. Thread-safe."""
        with contextlib.suppress(IndexError):
            self._waiters.popleft().open()
        if self._pipe is not None:
            with contextlib.suppress(OSError):  # full: a wake-up is pending; closed: no reader
                os.write(self._pipe[1], b"\0")

    def run_callbacks(self) -> int:
        """Run the queued callbacks and return how many had work to do.

        If a callback raises, the remaining ones stay queued.
        """
        made = 0
        try:
            for _ in range(len(self._calls)):
                try:
                    call = self._calls.popleft()
                except IndexError:
                    break
                made += call() is not False
        finally:
            if self._calls:
                self.wake()
        return made

    def wait(self, timeout_s: float | None) -> bool:
        """Block until a callback is queued; return `False` on timeout."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while not self._calls:
            left_s = None if deadline is None else deadline - time.monotonic()
            if left_s is not None and left_s <= 0:
                return False
            waiter = OneShotEvent()
            self._waiters.append(waiter)
            try:
                if not self._calls:
                    waiter.wait(left_s)
            finally:
                with contextlib.suppress(ValueError):  # already removed by `wake`
                    self._waiters.remove(waiter)
        return True

    def descriptor(self) -> int:
        """Return a file descriptor that becomes readable when a callback is queued."""
        if self._pipe is None:
            self._pipe = os.pipe()
            for end in self._pipe:
                os.set_blocking(end, False)
            if self._calls:
                self.wake()
        return self._pipe[0]

    def drain_pipe(self) -> None:
        """Read all pending wake-ups from the pipe."""
        if self._pipe is not None:
            with contextlib.suppress(BlockingIOError):
                while len(os.read(self._pipe[0], 4096)) == 4096:
                    pass

    def close(self) -> None:
        """Close the pipe."""
        pipe, self._pipe = self._pipe, None
        for end in pipe or ():
            os.close(end)
