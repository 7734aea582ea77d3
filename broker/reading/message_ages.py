"""Lower bounds for the ages of stored messages, which no wall clock can affect.

A store timestamp is only as good as the wall clock that wrote it and the one that it is compared
with. A message is therefore dated by its position in the log, in two ways:

* The marks of the group clock. They survive restarts, but are far apart.
* The times at which this process applied entries, on its monotonic clock.

Each can only underestimate an age, so the larger one counts.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import Final

from broker.interfaces import LogView
from broker.replicated.group_clock import GroupClock, complete_since
from dledger.clock import Clock
from dledger.message import stored_physical_offset
from store.state.state_store import StateStore

AGE_ERROR_MAX: Final = 0.02  # the share of an entry's age that thinning may lose
MARKS_MAX: Final = 4096  # after thinning, a year has fewer than 3,000


class ApplyTimes:
    """The times by which log entries were applied, in bounded memory. No I/O."""

    def __init__(self) -> None:
        self._indexes = array("q")
        self._times_s = array("d")

    def __len__(self) -> int:
        return len(self._indexes)

    def record(self, index: int, now_s: float) -> None:
        """Record that all entries up to `index` are applied."""
        if not self._indexes or index > self._indexes[-1]:
            self._indexes.append(index)
            self._times_s.append(now_s)
            if len(self._indexes) > MARKS_MAX:
                self._thin(now_s)

    def applied_by(self, index: int) -> float | None:
        """Return a time by which an entry was applied, or None if none is recorded."""
        at = bisect_left(self._indexes, index)
        return self._times_s[at] if at < len(self._times_s) else None

    def _thin(self, now_s: float) -> None:
        """Drop each mark whose entries can take the time of the next mark at a small error."""
        times_s, kept = self._times_s, [0]
        for at, next_s in enumerate(times_s[2:], 1):
            if next_s - times_s[kept[-1]] > (now_s - next_s) * AGE_ERROR_MAX:
                kept.append(at)
        kept.append(len(times_s) - 1)
        self._indexes = array("q", [self._indexes[at] for at in kept])
        self._times_s = array("d", [times_s[at] for at in kept])


class MessageAges:
    """Calculator of the ages of the messages that a replica has applied."""

    def __init__(
        self, store: StateStore, log: LogView, clock: Clock, group_clock: GroupClock
    ) -> None:
        self._store = store
        self._log = log
        self._clock = clock
        self._group_clock = group_clock
        self._times = ApplyTimes()
        self.record_applied()
        store.rows.on_replaced(self.record_applied)

    def record_applied(self) -> None:
        """Record the current time for the messages that were applied since the last call."""
        self._times.record(self._store.applied_index, self._clock.monotonic())

    def age_ms(self, stored: bytes | memoryview) -> int:
        """Return a time that has certainly passed since a message was stored."""
        origin = stored_physical_offset(stored)  # which compaction does not change
        marked_ms = complete_since(self._store.rows, origin + 1)
        by_group_ms = 0 if marked_ms is None else self._group_clock.now_ms() - marked_ms
        return max(by_group_ms, self._since_applied_ms(origin))

    def _since_applied_ms(self, origin: int) -> int:
        entry = self._log.locate(max(origin, self._log.offset_min))
        applied_s = None if entry is None else self._times.applied_by(entry[0])
        return 0 if applied_s is None else int((self._clock.monotonic() - applied_s) * 1000)
