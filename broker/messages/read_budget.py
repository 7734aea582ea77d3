"""The limit on how much of the log one pull, pop or routing step reads. No I/O.

The size of its response is no such limit. A filter reads messages only to reject them, and the read
of a small message verifies its whole record, which may have megabytes of other messages.

A scan that tests messages also ends with its time slice, because filters differ widely in cost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

READ_BYTES_MAX: Final = 4 << 20
CHARGES_PER_TIME_CHECK: Final = 16  # also the least progress of a scan whose time is spent
_NEAR_BYTES: Final = 16 << 10  # among small records, a shorter gap is charged without a lookup


class ReadBudget:
    """An estimate of the bytes that reading some messages takes.

    Attributes:
        is_spent: Whether the scan must end after the last message that was charged.
    """

    def __init__(
        self,
        verified_range: Callable[[int], tuple[int, int]] = lambda at: (at, at),
        is_time_spent: Callable[[], bool] = bool,
    ) -> None:
        """`verified_range` is that of the `CommitLog`, and `is_time_spent` the `Scheduler`'s."""
        self._is_time_spent = is_time_spent
        self._count = 0
        self.is_spent = False
        self._verified_range = verified_range
        self._bytes_left = READ_BYTES_MAX
        self._start = self._stop = 0  # the range that was charged last
        self._gap_max = 0

    def charge(self, physical_offset: int, size_bytes: int) -> bool:
        """Count the read of a message, and return `is_spent`."""
        if not self._start <= physical_offset < self._stop + self._gap_max:
            self._start, self._stop = self._verified_range(physical_offset)
            record_bytes = self._stop - self._start
            self._bytes_left -= record_bytes
            self._gap_max = _NEAR_BYTES if record_bytes < _NEAR_BYTES else 0
        if (further_bytes := physical_offset + size_bytes - self._stop) > 0:
            self._stop += further_bytes
            self._bytes_left -= further_bytes
        self._count += 1
        is_late = not self._count % CHARGES_PER_TIME_CHECK and self._is_time_spent()
        self.is_spent |= is_late or self._bytes_left <= 0
        return self.is_spent
