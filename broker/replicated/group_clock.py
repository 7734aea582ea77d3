"""The group clock: replicated elapsed time, used for expiry instead of wall clocks.

A wall clock can be days off after a boot, and data deleted because of it would be lost for good.
Each broker group therefore has its own clock. Within a term, it advances with the leader's
monotonic clock. Commands carry its value, and applying them advances the stored value. Followers
extrapolate from that value, so the time of an election counts. A longer outage does not count,
because consumers could not read the data during it.

Older versions stored wall clock times. The group clock therefore starts at the store timestamp of
the newest message, or at the wall clock if there is none. After that it is compared only with
itself.

Rows in `group_time`:

    "c"                        the group clock, u64 in ms
    "m", physical offset u64   a mark: the group clock when the log was complete up to the offset,
                               u64 in ms
    "n"                        the offset of the newest mark, u64
    "f"                        the offset of the first mark, u64; earlier data can be dated only by
                               the timestamps of its messages
    "t"                        the offset of the mark at which thinning continues, u64

A kept message can be far older than the log's first segment, and a retention or a time to live can
be set for it at any time. From `Level.DATA_IN_LOG`, old marks are therefore thinned, not dropped:
each remaining mark dates the messages before it to within `AGE_ERROR_PERCENT` of their age.

Requires `Level.GROUP_CLOCK`.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from struct import Struct
from typing import Annotated, Final

import msgspec

from broker.replicated.feature_levels import Level
from dledger.clock import Clock
from store.state.feature_tables import GROUP_TIME, RowChanges, RowReader
from store.state.lmdb_env import ReadOnlyFile
from store.state.state_store import StateStore
from store.state.write_batch import WriteBatch

_CLOCK: Final = b"c"
_MARK: Final = b"m"
_NEWEST_MARK: Final = b"n"
_FIRST_MARK: Final = b"f"
_THINNED: Final = b"t"
_NUMBER: Final = Struct(">Q")
_DROPPED_MAX: Final = 16
AGE_ERROR_PERCENT: Final = 2  # which leaves fewer than 800 old marks after ten years
# An idle leader replicates the time once a minute. A longer gap is an outage, not an election.
EXTRAPOLATION_MAX_MS: Final = 120_000

_U62 = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class TimeSeen(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Command that advances the broker group's replicated clock. Result: None.

    Attributes:
        now_ms: The leader's reading of the group clock.
        complete: The log is complete up to this physical offset.
        gone: The marks up to this physical offset are old, so they need not all be kept.
        wall_ms: The leader's wall clock, which dates an idle log for a restore to a point in time.
            0 below `Level.DATA_IN_LOG`.
    """

    now_ms: _U62
    complete: _U62
    gone: _U62
    wall_ms: _U62 = 0


def apply_time(batch: WriteBatch, command: TimeSeen) -> None:
    """Advance the broker group's clock, add a mark, and remove some of the old marks."""
    rows = batch.rows
    now_ms = advance_clock(rows, command.now_ms)
    newest = _number(rows, _NEWEST_MARK)
    if newest is None:
        rows.put(GROUP_TIME, _FIRST_MARK, _NUMBER.pack(command.complete))
    if newest is None or command.complete > newest:
        complete = _NUMBER.pack(command.complete)
        rows.put(GROUP_TIME, _NEWEST_MARK, complete)
        rows.put(GROUP_TIME, _MARK + complete, _NUMBER.pack(now_ms))
    if batch.level >= Level.DATA_IN_LOG:
        _thin_marks(rows, command.gone, now_ms)
        return
    for offset, _ in _old_marks(rows, 0, command.gone):
        rows.delete(GROUP_TIME, _MARK + _NUMBER.pack(offset))


def _old_marks(rows: RowChanges, first: int, last: int) -> list[tuple[int, int]]:
    """Return the offset and time of the first few marks between two offsets."""
    found = rows.scan(GROUP_TIME, _MARK, start=_MARK + _NUMBER.pack(first), limit=_DROPPED_MAX)
    marks = ((_NUMBER.unpack_from(key, 1)[0], _NUMBER.unpack(value)[0]) for key, value in found)
    return [mark for mark in marks if mark[0] <= last]


def _thin_marks(rows: RowChanges, last: int, now_ms: int) -> None:
    """Visit the next few old marks, and drop those whose messages the following mark dates well."""
    start = _number(rows, _THINNED) or 0
    marks = _old_marks(rows, start, last)
    kept = marks[:1]
    for mark, (_, next_ms) in pairwise(marks[1:]):
        if 100 * (next_ms - kept[-1][1]) <= AGE_ERROR_PERCENT * (now_ms - next_ms):
            rows.delete(GROUP_TIME, _MARK + _NUMBER.pack(mark[0]))
        else:
            kept.append(mark)
    following = kept[-1][0] if len(marks) == _DROPPED_MAX else 0
    if following != start:
        rows.put(GROUP_TIME, _THINNED, _NUMBER.pack(following))


def advance_clock(rows: RowChanges, now_ms: int) -> int:
    """Advance the stored clock to `now_ms`, never backwards, and return its value."""
    stored = clock_ms(rows)
    if stored is not None and stored >= now_ms:
        return stored
    rows.put(GROUP_TIME, _CLOCK, _NUMBER.pack(now_ms))
    return now_ms


def clock_ms(rows: RowReader | RowChanges) -> int | None:
    """Return the stored value of the broker group's clock, or None if it has not started."""
    return _number(rows, _CLOCK)


def snapshot_clock_ms(file: ReadOnlyFile) -> int | None:
    """Return the value of the broker group's clock in a snapshot, like `clock_ms`."""
    raw = file.get(_CLOCK, GROUP_TIME)
    return None if raw is None else int(_NUMBER.unpack(raw)[0])


def first_mark(rows: RowReader) -> tuple[int, int]:
    """Return the first recorded pair of log offset and time by which the log had reached it."""
    offset = _number(rows, _FIRST_MARK) or 0
    return offset, complete_since(rows, offset) or 0


def newest_mark(rows: RowReader) -> int:
    """Return the newest physical offset for which a time was recorded, or -1 if there is none."""
    offset = _number(rows, _NEWEST_MARK)
    return -1 if offset is None else offset


def complete_since(rows: RowReader, physical_offset: int) -> int | None:
    """Return the time, on the broker group's clock, by which the log had reached an offset.

    Return None if no time has been recorded yet for that offset or a later one.
    """
    start = _MARK + _NUMBER.pack(physical_offset)
    found = rows.scan(GROUP_TIME, _MARK, start=start, limit=1)
    return int(_NUMBER.unpack(found[0][1])[0]) if found else None


def complete_by(rows: RowReader, time_ms: int) -> int:
    """Return the physical offset that the log is known to have reached by a time, or 0."""
    reached, low, high = 0, 0, newest_mark(rows)
    while low <= high:  # the marks' times increase with their offsets
        middle = (low + high) // 2
        found = rows.scan(GROUP_TIME, _MARK, start=_MARK + _NUMBER.pack(middle), limit=1)
        if found and _NUMBER.unpack(found[0][1])[0] <= time_ms:
            reached = _NUMBER.unpack_from(found[0][0], 1)[0]
            low = reached + 1
        else:
            high = middle - 1
    return int(reached)


def _number(rows: RowReader | RowChanges, key: bytes) -> int | None:
    raw = rows.get(GROUP_TIME, key)
    return None if raw is None else int(_NUMBER.unpack(raw)[0])


class GroupClock:
    """A replica's reading of the broker group's replicated clock. Implements `RaftListener`."""

    def __init__(
        self,
        store: StateStore,
        clock: Clock,
        newest_stamp: Callable[[], int | None] = lambda: None,
    ) -> None:
        """`newest_stamp` returns the store timestamp of the newest message, if there is one."""
        self._newest_stamp = newest_stamp
        self._store = store
        self._clock = clock
        self._serves = False
        # The last known value, and the local monotonic time at which it was taken.
        self._read: tuple[int, float] | None = None
        store.rows.on_replaced(self._state_replaced)

    def now_ms(self) -> int:
        """Return the time on the broker group's clock.

        The value is meaningful only on the leader, once it has applied an entry of its own term.
        """
        if self._read is None:
            stored = clock_ms(self._store.rows)
            stored = self._newest_stamp() if stored is None else stored
            self._set_reading(self._clock.wall_ms() if stored is None else stored)
        return self._extrapolated()

    def skip_to(self, now_ms: int) -> None:
        """Move the leader's reading forward to `now_ms`. For tests that skip time."""
        self._set_reading(max(now_ms, self.now_ms()))

    def applied(self, now_ms: int) -> None:
        """Adopt the value set by an applied entry, unless this replica is the leader."""
        if not self._serves:
            self._set_reading(now_ms)

    def on_serving(self, term: int) -> None:
        """Run the clock as the new leader, from this replica's estimate of the current time.

        The clock never starts below its stored value.
        """
        self._serves = True
        stored = clock_ms(self._store.rows)
        if stored is None:
            self._read = None  # a follower's reading may date from before the newest message
        else:
            seen = stored if self._read is None else self._extrapolated()
            self._set_reading(max(stored, min(seen, stored + EXTRAPOLATION_MAX_MS)))

    def on_stopped_serving(self) -> None:
        """Follow the next leader's readings from now on."""
        self._serves = False

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Ignore this Raft event: which replica is the leader does not matter here."""

    def _state_replaced(self) -> None:
        stored = clock_ms(self._store.rows)
        if stored is not None:
            self._set_reading(stored)

    def _set_reading(self, now_ms: int) -> None:
        self._read = now_ms, self._clock.monotonic()

    def _extrapolated(self) -> int:
        at_ms, at_s = self._read or (0, self._clock.monotonic())
        return at_ms + int((self._clock.monotonic() - at_s) * 1000)
