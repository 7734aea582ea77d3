"""How much time a group has seen pass: by this things get old, not by wall clocks.

A wall clock may be days off after a boot and be set right later. What it decided to delete would be
gone. So the group has a clock of its own, the *group clock*: within a term it runs with the
leader's monotonic clock, travels in commands, and each moves it on in the state. Whoever follows
counts on from there, so the time of an election counts as well. Time in which no leader serves does
not: nobody could use what would get old.

Times that older programs have stored are of wall clocks. So it begins with the stamp of the newest
message, whatever the wall clock says at that moment; in a new group, with the wall clock. From then
on it is compared only with itself.

Rows in `group_time`:

    "c"                        the group clock, u64 in ms
    "m", physical offset u64   the group clock when the log up to there was complete, u64 in ms
    "n"                        the highest of these offsets, u64
    "f"                        the first of them, u64: when what lies before it was stored is
                               known only by the stamps of the messages

Since `Level.THIRD_RELEASE`.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Annotated, Final

import msgspec

from broker.replicated.feature_levels import Level
from dledger.clock import Clock
from store.state.feature_tables import GROUP_TIME, RowChanges, RowReader
from store.state.state_store import StateStore

_CLOCK: Final = b"c"
_MARK: Final = b"m"
_NEWEST_MARK: Final = b"n"
_FIRST_MARK: Final = b"f"
_NUMBER: Final = Struct(">Q")
_DROPPED_MAX: Final = 16
# An idle leader says the time once a minute; what is longer was no election.
UNSAID_MAX_MS: Final = 120_000

_U62 = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class TimeSeen(msgspec.Struct, frozen=True, array_like=True):
    """Moves the group clock on. Result: None.

    Attributes:
        now_ms: The group clock.
        complete: The log before this physical offset is complete.
        gone: What lies before this physical offset is gone; so are its marks.
    """

    now_ms: _U62
    complete: _U62
    gone: _U62


def apply_time(rows: RowChanges, command: TimeSeen) -> None:
    """Moves the clock on, and marks how far the log is complete."""
    now_ms = move_on(rows, command.now_ms)
    newest = _number(rows, _NEWEST_MARK)
    if newest is None:
        rows.put(GROUP_TIME, _FIRST_MARK, _NUMBER.pack(command.complete))
    if newest is None or command.complete > newest:
        offset = _NUMBER.pack(command.complete)
        rows.put(GROUP_TIME, _NEWEST_MARK, offset)
        rows.put(GROUP_TIME, _MARK + offset, _NUMBER.pack(now_ms))
    for key, _ in rows.scan(GROUP_TIME, _MARK, limit=_DROPPED_MAX):
        if _NUMBER.unpack_from(key, 1)[0] > command.gone:
            break
        rows.delete(GROUP_TIME, key)


def move_on(rows: RowChanges, now_ms: int) -> int:
    """Moves the clock on to a leader's reading, never back; returns what it says then."""
    held = clock_ms(rows)
    if held is not None and held >= now_ms:
        return held
    rows.put(GROUP_TIME, _CLOCK, _NUMBER.pack(now_ms))
    return now_ms


def clock_ms(rows: RowReader | RowChanges) -> int | None:
    """Returns the group clock as the state has it, None if it has never run."""
    return _number(rows, _CLOCK)


def first_mark(rows: RowReader) -> tuple[int, int]:
    """Returns the physical offset before which marks say too little, and when it was marked."""
    offset = _number(rows, _FIRST_MARK) or 0
    return offset, complete_since(rows, offset) or 0


def newest_mark(rows: RowReader) -> int:
    """Returns up to which physical offset the log is marked as complete; -1 for nowhere."""
    offset = _number(rows, _NEWEST_MARK)
    return -1 if offset is None else offset


def complete_since(rows: RowReader, physical_offset: int) -> int | None:
    """Returns since when, by the group clock, the log up to there is complete for certain.

    None: for no certain time.
    """
    start = _MARK + _NUMBER.pack(physical_offset)
    found = rows.scan(GROUP_TIME, _MARK, start=start, limit=1)
    return int(_NUMBER.unpack(found[0][1])[0]) if found else None


def _number(rows: RowReader | RowChanges, key: bytes) -> int | None:
    raw = rows.get(GROUP_TIME, key)
    return None if raw is None else int(_NUMBER.unpack(raw)[0])


class GroupClock:
    """A replica's reading of the group clock. Satisfies `RaftListener`.

    Until the group has reached the level, it is the wall clock.
    """

    def __init__(
        self,
        store: StateStore,
        clock: Clock,
        newest_stamp: Callable[[], int | None] = lambda: None,
    ) -> None:
        """`newest_stamp` looks up when the newest message was stored, None without one."""
        self._newest_stamp = newest_stamp
        self._store = store
        self._clock = clock
        self._serves = False
        # What it said, and when by this replica's monotonic clock.
        self._read: tuple[int, float] | None = None
        store.rows.on_replaced(self._state_replaced)

    @property
    def runs(self) -> bool:
        """Whether the group has one."""
        return self._store.level >= Level.THIRD_RELEASE

    def now_ms(self) -> int:
        """Returns the group clock; meaningful while this replica serves as leader."""
        if not self.runs:
            return self._clock.wall_ms()
        if self._read is None:
            held = clock_ms(self._store.rows)
            held = self._newest_stamp() if held is None else held
            self._take(self._clock.wall_ms() if held is None else held)
        return self._extrapolated()

    def stamp_ms(self) -> int:
        """Returns the group clock as commands have it: 0 before there is one."""
        return self.now_ms() if self.runs else 0

    def applied(self, now_ms: int) -> None:
        """Takes note of what an entry has set the clock to."""
        if not self._serves:
            self._take(now_ms)

    def on_serving(self, term: int) -> None:
        """Goes on from what this replica has seen, and never from less than the state says."""
        self._serves = True
        held = clock_ms(self._store.rows)
        if held is not None:
            seen = held if self._read is None else self._extrapolated()
            self._take(max(held, min(seen, held + UNSAID_MAX_MS)))

    def on_stopped_serving(self) -> None:
        """Follows the next leader's."""
        self._serves = False

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Does nothing."""

    def _state_replaced(self) -> None:
        held = clock_ms(self._store.rows)
        if held is not None:
            self._take(held)

    def _take(self, now_ms: int) -> None:
        self._read = now_ms, self._clock.monotonic()

    def _extrapolated(self) -> int:
        at_ms, at_s = self._read or (0, self._clock.monotonic())
        return at_ms + int((self._clock.monotonic() - at_s) * 1000)
