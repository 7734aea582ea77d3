"""Bookkeeping for log replication: follower progress, log matching and snapshot transfers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dledger.errors import RemoteProtocolError
from dledger.raft.config import RaftConfig
from dledger.raft.interfaces import LogEntry, LogStorage, SnapshotReader, SnapshotWriter
from dledger.raft.member_configuration import Configuration

DEFERRED_BYTES_MAX: Final = 64 * 1024  # beyond this, batching saves little


class DeferredFollowers:
    """The followers that receive entries late and in batches, during one leader term.

    In a group of three, the leader and one follower form a quorum. Sending each entry to the other
    follower immediately costs a round trip and a sync that no client waits for. While commits are
    fast, the slowest followers are therefore deferred. They receive entries every `spare_delay_ms`,
    with each heartbeat, and when `DEFERRED_BYTES_MAX` have accumulated.

    Deferral is suspended when a commit takes longer than `spare_patience_ms`, until a commit is
    fast again. It is also suspended while any follower's disk is nearly full. The leader must then
    learn promptly whether the others are full too, because an entry that no majority can store
    blocks the entry that would free space.

    Deferral only delays messages, as a slow network would. It does not affect the commit rule.
    """

    def __init__(
        self, config: RaftConfig, voters_outside_quorum: Callable[[], Collection[str]]
    ) -> None:
        self._delay_s = config.spare_delay_ms / 1000
        self._commit_timeout_s = config.spare_patience_ms / 1000
        self._voters_outside_quorum = voters_outside_quorum
        self._names: Collection[str] = ()
        self._released = 0  # deferred followers may receive entries up to this index
        self._release_at = 0.0
        self._deferred_bytes = 0
        self._uncommitted: deque[tuple[int, float]] = deque()  # (index, commit deadline)

    def limit(self, peer_id: str, last_index: int) -> int:
        """Return the highest index that may be sent to a follower now."""
        return self._released if peer_id in self._names else last_index

    def proposed(self, index: int, size_bytes: int, now: float) -> None:
        """Record a new entry before it is sent."""
        self._uncommitted.append((index, now + self._commit_timeout_s))
        self._deferred_bytes += size_bytes
        if now >= self._release_at or self._deferred_bytes >= DEFERRED_BYTES_MAX or not self._names:
            self.release(index, now)

    def release(self, last_index: int, now: float) -> None:
        """Allow entries up to `last_index` to be sent to the followers outside the quorum."""
        self._released = last_index
        self._release_at = now + self._delay_s
        self._deferred_bytes = 0

    def dismiss(self) -> None:
        """Send entries to all followers without delay, until `review` selects some again."""
        self._names = ()

    def deadline(self) -> float:
        """Return the time by which `review` must be called."""
        return self._uncommitted[0][1] if self._names and self._uncommitted else float("inf")

    def review(self, commit_index: int, now: float) -> bool:
        """Update the set of deferred followers and return whether it changed.

        A deferred follower is not needed for the quorum, so the leader sends it entries late. If
        the oldest uncommitted entry is overdue, no follower is deferred any longer. If that entry
        was sent to all followers and has committed, the voters outside its quorum are deferred.
        """
        uncommitted, names = self._uncommitted, self._names
        if not uncommitted:
            return False
        index, late_at = uncommitted[0]
        if now >= late_at or not self._delay_s:
            self._names = ()
        elif index <= min(commit_index, self._released):  # the entry was sent to all
            self._names = self._voters_outside_quorum()
        while uncommitted and uncommitted[0][0] <= commit_index:
            uncommitted.popleft()
        return self._names != names


# Heartbeat rounds are numbered from `term * ROUNDS_PER_TERM`, and followers echo the number. A
# delayed response from an earlier term, even from before a restart, thus has a lower number and
# cannot confirm a current read barrier.
ROUNDS_PER_TERM: Final = 1 << 32


class Progress:
    """The leader's view of one follower's replication state."""

    __slots__ = (
        "acked",
        "advanced_at",
        "applied",
        "in_flight",
        "in_flight_bytes",
        "is_blocked",
        "is_copying",
        "is_full",
        "is_held_back",
        "last_progress",
        "missed",
        "probed_first_index",
        "round",
        "session",
        "snapshot_bytes",
    )

    def __init__(self, now: float = 0.0) -> None:
        self.session = 0  # incremented on each resend; older refusals are stale
        self.round = 0  # latest heartbeat round that the follower responded to
        self.acked = 0  # durable on the follower; exceeds `match_index` until durable here
        self.applied = 0  # last reported applied index; see `apply_barrier`
        self.missed = 0  # index of the last apply barrier that the follower missed
        self.probed_first_index = 0  # the leader's first index when last probed
        self.in_flight: deque[tuple[int, int]] = deque()  # (last index, bytes) of each append
        self.in_flight_bytes = 0
        self.last_progress = now
        self.advanced_at = now  # when the follower last connected, or got further than before
        self.snapshot_bytes = 0  # the most that it has had of a snapshot since `acked` rose
        self.is_full = False  # the follower reports a full or nearly full disk
        self.is_blocked = False  # damage or a full disk keeps the follower from applying
        self.is_copying = True  # a standby's log is not known to be usable for a forced switch
        self.is_held_back = False  # a standby waits for its snapshot, and gets no entries

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record an append as in flight."""
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def confirmed(self, index: int, now: float) -> None:
        """Record that the follower has acknowledged all entries up to `index`."""
        if index > self.acked:
            self.acked = index
            self.probed_first_index = self.snapshot_bytes = 0
            self.is_held_back = False
            self.last_progress = self.advanced_at = now
        while self.in_flight and self.in_flight[0][0] <= index:
            self.in_flight_bytes -= self.in_flight.popleft()[1]

    def received(self, snapshot_bytes: int, now: float) -> None:
        """Record how much of a snapshot the follower has. Starting over is no advance."""
        if snapshot_bytes > self.snapshot_bytes:
            self.snapshot_bytes, self.advanced_at = snapshot_bytes, now

    def restart(self, now: float) -> None:
        """Forget the appends in flight, which are lost or will fail, and increment `session`."""
        self.session += 1
        self.in_flight.clear()
        self.in_flight_bytes = 0
        self.last_progress = now


# Maximum number of entries scanned backwards for the start of a conflicting term.
CONFLICT_SCAN_MAX = 4096


def entries_to_append(log: LogStorage, entries: Sequence[LogEntry]) -> Sequence[LogEntry]:
    """Return the entries starting at the first one that the log lacks or that conflicts.

    By the Log Matching Property, entries with equal index and term are identical. They must not be
    truncated and rewritten: a delayed duplicate of an old append would then delete later entries
    that were already acknowledged.
    """
    for position, entry in enumerate(entries):
        if entry.index > log.last_index or log.term_at(entry.index) != entry.term:
            return entries[position:]
    return ()


def first_conflict_index(log: LogStorage, previous: int, commit_index: int) -> int:
    """Return the index from which the leader should resend after a mismatch at `previous`.

    If `previous` is beyond the log, this is the next index. Otherwise it is the first index of the
    conflicting term, searched within `CONFLICT_SCAN_MAX` entries. The search stops at the commit
    index, because committed entries cannot conflict.
    """
    if previous > log.last_index:
        return log.last_index + 1
    if previous < log.first_index:
        return max(commit_index + 1, 2)  # compacted entries were committed
    floor = max(commit_index + 1, previous - CONFLICT_SCAN_MAX, 2)
    conflicting = log.term_at(previous)
    index = previous
    while index > floor and log.term_at(index - 1) == conflicting:
        index -= 1
    return max(index, 2)


def check_sequence(entries: Sequence[LogEntry], previous: int, term: int) -> None:
    """Raise RemoteProtocolError unless indexes are consecutive and terms ascend up to `term`."""
    last_term = 0
    for offset, entry in enumerate(entries, start=1):
        if entry.index != previous + offset or not last_term <= entry.term <= term:
            raise RemoteProtocolError(
                f"append out of sequence: index {entry.index} term {entry.term} "
                f"after index {previous + offset - 1} term {last_term}"
            )
        last_term = entry.term


@dataclass(slots=True)
class RefusedAppend:
    """An append that a follower dropped because its disk was full.

    Attributes:
        term: The leader's term.
        session: The leader's `Progress.session`.
        first: The index of the first dropped entry.
        size_bytes: The total size of the dropped entries.
        next_check_at: When to check for free space again.
    """

    term: int
    session: int
    first: int
    size_bytes: int
    next_check_at: float

    def covers(self, message: Mapping[str, Any]) -> bool:
        """Return whether the leader will resend `message` along with the dropped append.

        That is the case if both have the same term and `Progress.session`.
        """
        return (self.term, self.session) == (message["term"], message["session"])


PIECE_BYTES = 256 * 1024
PIECES_IN_FLIGHT = 8


class OutgoingSnapshot:
    """The state of a snapshot transfer to one follower."""

    __slots__ = ("confirmed", "last_progress", "reader", "sent")

    def __init__(self, reader: SnapshotReader, now: float) -> None:
        self.reader = reader
        self.confirmed = 0  # bytes acknowledged by the follower
        self.sent = 0  # bytes sent; size + 1 once `snapshot_end` is sent
        self.last_progress = now

    def next_piece(self) -> int | None:
        """Return the byte position of the next snapshot piece to send, or None to wait.

        Once the follower has acknowledged all pieces, return the snapshot's size, which means that
        `snapshot_end` is due.
        """
        size = self.reader.size_bytes
        if self.sent < size:
            in_flight = self.sent - self.confirmed
            return self.sent if in_flight < PIECE_BYTES * PIECES_IN_FLIGHT else None
        return size if self.confirmed == size and self.sent == size else None

    def advanced(self, position: int, now: float) -> None:
        """Record how many snapshot bytes the follower has. A decrease means it started over."""
        if position != self.confirmed:
            self.last_progress = now
        if position < self.confirmed or position > self.sent:
            self.sent = position
        self.confirmed = position

    def restart(self, now: float) -> None:
        """Rewind to the acknowledged position in order to retransmit."""
        self.sent = self.confirmed
        self.last_progress = now


class IncomingSnapshot:
    """The state of a snapshot being received."""

    __slots__ = ("configuration", "installing", "is_obsolete", "key", "writer")

    def __init__(self, key: tuple[int, int, int], writer: SnapshotWriter) -> None:
        self.key = key  # applied index, size, checksum
        self.writer = writer
        self.installing = False
        self.is_obsolete = False  # it is from before a forced switch
        self.configuration: Configuration | None = None  # from `snapshot_end`
