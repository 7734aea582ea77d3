"""A timer for the earliest of several due times."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Alarm:
    """Timer that calls a function once, at the earliest time for which it was set."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self._timer: asyncio.Handle | None = None
        self._due_s = 0.0  # uvloop's handle for a time that has come does not have it

    def set(self, wait_ms: int) -> None:
        """Ring after `wait_ms`, unless the alarm is set for an earlier time."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + max(0, wait_ms) / 1000
        if self._timer is None or due_s < self._due_s:
            self.cancel()
            self._timer, self._due_s = loop.call_at(due_s, self.ring), due_s

    def cancel(self) -> None:
        """Undo `set`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def ring(self) -> None:
        """Call the function now, instead of at the set time."""
        self.cancel()
        self._callback()
