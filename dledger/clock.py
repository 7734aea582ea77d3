"""Clock interface, with the system clock and a manual clock for tests."""

from __future__ import annotations

import time
from typing import Protocol


class Clock(Protocol):
    """Source of wall time for timestamps and of monotonic time for durations."""

    def wall_ms(self) -> int:
        """Return milliseconds since the epoch. The value may jump in either direction."""
        ...

    def monotonic(self) -> float:
        """Return seconds since an arbitrary point. The value never decreases."""
        ...


class SystemClock:
    """The operating system's clocks."""

    def wall_ms(self) -> int:
        """Return milliseconds since the epoch."""
        return time.time_ns() // 1_000_000

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()


class ManualClock:
    """A clock for tests that moves only when `advance` is called."""

    def __init__(self, wall_ms: int = 1_700_000_000_000, monotonic: float = 1000.0) -> None:
        self._wall_ms = float(wall_ms)
        self._monotonic = monotonic

    def wall_ms(self) -> int:
        """Return the simulated wall time."""
        return int(self._wall_ms)

    def monotonic(self) -> float:
        """Return the simulated monotonic time."""
        return self._monotonic

    def advance(self, seconds: float) -> None:
        """Move the wall time and the monotonic time forward."""
        self._monotonic += seconds
        self._wall_ms += seconds * 1000
