"""The clock that the replicas of a test cluster share."""

from __future__ import annotations

from dledger.clock import SystemClock


class SkippingClock(SystemClock):
    """The system clock, with a wall time that is ahead by the time skipped so far."""

    def __init__(self) -> None:
        self.skipped_ms = 0

    def wall_ms(self) -> int:
        """Return milliseconds since the epoch, including the skipped time."""
        return super().wall_ms() + self.skipped_ms
