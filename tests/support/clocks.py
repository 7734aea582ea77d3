"""Clocks that tests control, so that nothing expires early on a busy machine."""

from dledger.clock import SystemClock


class ManualClock:
    """A clock that moves only when `advance` is called."""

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


class FreezableClock(SystemClock):
    """Clock that follows system time until `hold`, and then moves only on `advance`.

    Use it for brokers with short-lived messages, locks or secrets: they do not expire however
    slowly the test runs.
    """

    def __init__(self):
        self._held = None
        self._ahead_ms = 0
        self._margin_s = 0.0

    def hold(self):
        self._held = ManualClock(super().wall_ms(), super().monotonic())

    def advance(self, seconds):
        """Advance the frozen clock. Call `hold` first."""
        self._held.advance(seconds)
        # Durations are rounded down to milliseconds, so 0.2 s could read as 199 ms.
        self._margin_s += 0.0005

    def set_forward(self, seconds):
        """Move the wall clock forward without affecting monotonic time."""
        self._ahead_ms += seconds * 1000

    def wall_ms(self):
        clock = self._held or super()
        return clock.wall_ms() + self._ahead_ms

    def monotonic(self):
        return (self._held or super()).monotonic() + self._margin_s
