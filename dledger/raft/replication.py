"""Followers that a commit does not need get new entries a little later, together. Pure.

A majority of three is the leader and one follower. Sent to the other one as well, each entry costs
the leader a message and an answer more, and that follower a sync, for nothing that anybody waits
for. So as long as commits are quick, the followers that were last to confirm are *spare*: they get
entries once in `spare_delay_ms`, with every heartbeat, and when `HELD_BYTES_MAX` have gathered.
When a commit takes longer than `spare_patience_ms`, nobody is spare until one is quick again.

Nor is anybody while a follower's disk is nearly full. The leader must learn in time that the others
are, too: an entry that no majority has room for holds up the one that would make room.

This only decides when entries are sent, as a slower network would. What counts as committed is in
`quorum`.

How far a leader's followers are.

Where a follower's log and its leader's agree: pure questions to a log.

Entries of a leader that a follower has no room for.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dledger.errors import RemoteProtocolError
from dledger.raft.config import RaftConfig
from dledger.raft.group_configuration import Configuration
from dledger.raft.interfaces import LogEntry, LogStorage, SnapshotReader, SnapshotWriter

HELD_BYTES_MAX: Final = 64 * 1024  # of more, the bytes are the cost and not the messages


class Spares:
    """Who is spare in one term of a leader, and up to where they get the log."""

    def __init__(self, config: RaftConfig, last_to_confirm: Callable[[], Collection[str]]) -> None:
        """Begins with none; `last_to_confirm` names the voters that a majority can do without."""
        self._delay_s = config.spare_delay_ms / 1000
        self._patience_s = config.spare_patience_ms / 1000
        self._last_to_confirm = last_to_confirm
        self._names: Collection[str] = ()
        self._released = 0  # they get the entries up to here
        self._release_at = 0.0
        self._held_bytes = 0
        self._uncommitted: deque[tuple[int, float]] = deque()  # index, and when it is late

    def limit(self, peer_id: str, last_index: int) -> int:
        """Returns up to which index of the log a follower is sent entries now."""
        return self._released if peer_id in self._names else last_index

    def proposed(self, index: int, size_bytes: int, now: float) -> None:
        """Notes a new entry, before it is sent."""
        self._uncommitted.append((index, now + self._patience_s))
        self._held_bytes += size_bytes
        if now >= self._release_at or self._held_bytes >= HELD_BYTES_MAX or not self._names:
            self.release(index, now)

    def release(self, last_index: int, now: float) -> None:
        """Lets everybody have the whole log."""
        self._released = last_index
        self._release_at = now + self._delay_s
        self._held_bytes = 0

    def dismiss(self) -> None:
        """Has nobody be spare until they are chosen again."""
        self._names = ()

    def deadline(self) -> float:
        """Returns when `review` must be called at the latest."""
        return self._uncommitted[0][1] if self._names and self._uncommitted else float("inf")

    def review(self, commit_index: int, now: float) -> bool:
        """Takes note of commits, and of one that is late; returns whether others are spare now."""
        uncommitted, names = self._uncommitted, self._names
        if not uncommitted:
            return False
        index, late_at = uncommitted[0]
        if now >= late_at or not self._delay_s:
            self._names = ()
        elif index <= min(commit_index, self._released):  # all had the same chance
            self._names = self._last_to_confirm()
        while uncommitted and uncommitted[0][0] <= commit_index:
            uncommitted.popleft()
        return self._names != names


# A leader's broadcasts are numbered, and followers repeat the number. Those of a term begin here,
# multiplied by the term: whatever a leader asked in an earlier one, perhaps before its process was
# started anew, has a lower number than what it asks now, and confirms nothing of it.
ROUNDS_PER_TERM: Final = 1 << 32


class Progress:
    """What the leader knows of one follower's copy of the log."""

    __slots__ = (
        "acked",
        "applied",
        "floor_asked",
        "in_flight",
        "in_flight_bytes",
        "is_full",
        "last_progress",
        "missed",
        "round",
        "session",
    )

    def __init__(self) -> None:
        self.session = 0  # counts restarts of sending; replies to older sessions are stale
        self.round = 0  # newest broadcast that the follower answered
        self.acked = 0  # confirmed durable there; may exceed matchIndex until durable here
        self.applied = 0  # as it said when it was last asked; see `apply_barriers`
        self.missed = 0  # the last index that it did not apply in time
        self.floor_asked = 0  # first index of our log that it was asked about
        self.in_flight: deque[tuple[int, int]] = deque()  # (last index, bytes) of each append
        self.in_flight_bytes = 0
        self.last_progress = 0.0
        self.is_full = False  # says that its disk takes little more, or nothing

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Notes an append on its way."""
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def confirmed(self, index: int, now: float) -> None:
        """Notes that the follower holds everything up to `index`."""
        if index > self.acked:
            self.acked = index
            self.floor_asked = 0
            self.last_progress = now
        while self.in_flight and self.in_flight[0][0] <= index:
            self.in_flight_bytes -= self.in_flight.popleft()[1]

    def restart(self, now: float) -> None:
        """Forgets what is in flight: it is lost or will be refused."""
        self.session += 1
        self.in_flight.clear()
        self.in_flight_bytes = 0
        self.last_progress = now


# How far one reply looks back for the first entry of a conflicting term.
CONFLICT_SCAN_MAX = 4096


def entries_not_held(log: LogStorage, entries: Sequence[LogEntry]) -> Sequence[LogEntry]:
    """Returns the entries from the first that the log does not hold with the same term.

    Same index and same term means same entry, so what comes before need not be written again;
    above all it need not be cut.
    """
    for position, entry in enumerate(entries):
        if entry.index > log.last_index or log.term_at(entry.index) != entry.term:
            return entries[position:]
    return ()


def first_doubtful(log: LogStorage, previous: int, commit_index: int) -> int:
    """Returns the index from which a leader should send, after `previous` did not match.

    Beyond the end of the log it is the next index. In a term that the leader does not have there
    it is the first index of that term, looked for within `CONFLICT_SCAN_MAX`; never a committed
    one, for those are the same everywhere.
    """
    if previous > log.last_index:
        return log.last_index + 1
    if previous < log.first_index:
        return max(commit_index + 1, 2)  # what was dropped here was committed
    floor = max(commit_index + 1, previous - CONFLICT_SCAN_MAX, 2)
    conflicting = log.term_at(previous)
    index = previous
    while index > floor and log.term_at(index - 1) == conflicting:
        index -= 1
    return max(index, 2)


def check_sequence(entries: Sequence[LogEntry], previous: int, term: int) -> None:
    """Raises RemoteProtocolError unless the entries follow `previous` in the leader's terms."""
    last_term = 0
    for offset, entry in enumerate(entries, start=1):
        if entry.index != previous + offset or not last_term <= entry.term <= term:
            raise RemoteProtocolError(
                f"append out of sequence: index {entry.index} term {entry.term} "
                f"after index {previous + offset - 1} term {last_term}"
            )
        last_term = entry.term


@dataclass(slots=True)
class Refusal:
    """What did not fit, and in which of the leader's sessions: it counts restarts of sending.

    Attributes:
        first: Index of the first entry.
        size_bytes: Of all entries that came with it.
        look_at: When to look next whether there is room.
    """

    term: int
    session: int
    first: int
    size_bytes: int
    look_at: float

    def covers(self, message: Mapping[str, Any]) -> bool:
        """Whether an append follows what was refused, and comes again with it."""
        return (self.term, self.session) == (message["term"], message["session"])


PIECE_BYTES = 256 * 1024
PIECES_IN_FLIGHT = 8


class OutgoingSnapshot:
    """A snapshot on its way to one follower."""

    __slots__ = ("confirmed", "last_progress", "reader", "sent")

    def __init__(self, reader: SnapshotReader, now: float) -> None:
        self.reader = reader
        self.confirmed = 0  # bytes that the follower has
        self.sent = 0  # bytes on their way or there; one more than the size: the end as well
        self.last_progress = now

    def next_piece(self) -> int | None:
        """Returns where the next piece begins; the size for the end; None while it must wait."""
        size = self.reader.size_bytes
        if self.sent < size:
            in_flight = self.sent - self.confirmed
            return self.sent if in_flight < PIECE_BYTES * PIECES_IN_FLIGHT else None
        return size if self.confirmed == size and self.sent == size else None

    def advanced(self, position: int, now: float) -> None:
        """Takes the follower's word for how much it has; less than before: it began anew."""
        if position != self.confirmed:
            self.last_progress = now
        if position < self.confirmed or position > self.sent:
            self.sent = position
        self.confirmed = position

    def restart(self, now: float) -> None:
        """Sends again what is not confirmed."""
        self.sent = self.confirmed
        self.last_progress = now


class IncomingSnapshot:
    """A snapshot that arrives."""

    __slots__ = ("configuration", "installing", "key", "writer")

    def __init__(self, key: tuple[int, int, int], writer: SnapshotWriter) -> None:
        self.key = key  # applied index, size, checksum
        self.writer = writer
        self.installing = False
        self.configuration: Configuration | None = None  # the leader's, with the end
