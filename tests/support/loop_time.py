"""Clocks that exclude the time during which the event loop or process was stalled.

Use them for time limits when the servers run on the test's loop and stall together with it.
"""

import asyncio
import contextlib
import threading

_STEP_S = 0.01


class LoopTime:
    """Clock that counts completed 10 ms sleeps."""

    def __init__(self):
        self._steps = 0

    @property
    def seconds(self):
        return self._steps * _STEP_S

    def count(self):
        self._steps += 1

    async def run(self):
        now = asyncio.get_running_loop().time
        began = now()
        while True:
            await asyncio.sleep(_STEP_S)
            # A busy loop ends a sleep early by up to the clock's resolution: 16 ms on Windows.
            if self.seconds < now() - began:
                self.count()


@contextlib.contextmanager
def running_time():
    """Yield a thread-driven `LoopTime`, for external servers and synchronous tests."""
    clock, over = LoopTime(), threading.Event()

    def run():
        while not over.wait(_STEP_S):
            clock.count()

    thread = threading.Thread(target=run, name="running time", daemon=True)
    thread.start()
    try:
        yield clock
    finally:
        over.set()
        thread.join()


@contextlib.asynccontextmanager
async def loop_time():
    """Yield a `LoopTime` that starts at 0."""
    clock = LoopTime()
    task = asyncio.create_task(clock.run())
    try:
        yield clock
    finally:
        task.cancel()
