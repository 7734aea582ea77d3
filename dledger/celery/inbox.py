"""What has arrived for a connection: put in by the client's thread, taken out by kombu's.

Celery's event loop watches a pipe; whoever calls `drain_events` waits at a gate. Both also work
with green threads.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Callable

from dledger.client.sync.primitives import Gate


class Arrivals:
    """A line of calls to be made on kombu's thread. One that returns `False` had nothing to do."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque()
        self._gates: deque[Gate] = deque()
        self._pipe: tuple[int, int] | None = None

    def __len__(self) -> int:
        return len(self._calls)

    def put(self, call: Callable[[], object]) -> None:
        """Adds a call. Any thread."""
        self._calls.append(call)
        self.wake()

    def wake(self) -> None:
        """Has whoever waits look again. Any thread."""
        with contextlib.suppress(IndexError):
            self._gates.popleft().open()
        if self._pipe is not None:
            with contextlib.suppress(OSError):  # full: it is awake; closed: nobody waits
                os.write(self._pipe[1], b"\0")

    def make_calls(self) -> int:
        """Makes the calls that are there now; returns how many had something to do.

        If one raises, the others stay.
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
        """Waits until there is a call to make; `False` after the timeout."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while not self._calls:
            left_s = None if deadline is None else deadline - time.monotonic()
            if left_s is not None and left_s <= 0:
                return False
            gate = Gate()
            self._gates.append(gate)
            try:
                if not self._calls:
                    gate.wait(left_s)
            finally:
                with contextlib.suppress(ValueError):  # it has been opened
                    self._gates.remove(gate)
        return True

    def descriptor(self) -> int:
        """Returns what can be read whenever there are calls to make; `hear` says that it was."""
        if self._pipe is None:
            self._pipe = os.pipe()
            for end in self._pipe:
                os.set_blocking(end, False)
            if self._calls:
                self.wake()
        return self._pipe[0]

    def hear(self) -> None:
        """Reads what has woken us."""
        if self._pipe is not None:
            with contextlib.suppress(BlockingIOError):
                while len(os.read(self._pipe[0], 4096)) == 4096:
                    pass

    def close(self) -> None:
        """Lets go of the pipe."""
        pipe, self._pipe = self._pipe, None
        for end in pipe or ():
            os.close(end)
