"""The interface of clocks, and the system clock."""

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
