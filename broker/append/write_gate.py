"""Admission control for writes.

Freeing space takes writes too, so a disk that fills refuses them by kind, in this order:

1. *Optional work*, which must not make the disk short: migrations (`check_optional`).
2. *New data*: sends and imports (`check_new_data`).
3. *Copies* of stored messages, such as retries and dead letters (`check_messages`, which the
   appender calls). The last of their room is for the copy of a consumer group's oldest message,
   without which none of the later originals can be deleted (`check_later_copies`).
4. *Owed copies*: deliveries of delayed messages and commits of transactions. The kinds above leave
   room for all of them.
5. Everything else, such as acknowledgements, leases, locks, settings and deletions (`check`). These
   are refused only if the log itself is full, for example because of another program's files.

`broker.append.disk_space` has the thresholds, and `broker.disk.disk_budget` keeps them up to date.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from broker.append.disk_space import UNLIMITED, DiskReport, Limits
from broker.append.kept_share import DELAYED, TRANSACTIONS, Baseline, KeptShare, grown
from broker.interfaces import RaftView
from broker.messages.fair_share import Holdings
from dledger.codes import Refusal
from dledger.errors import DiskFullError, FlowControlError, NotLeaderError
from dledger.resources import Resource

# The end of a full log is left for the entries that delete segments, and for elections.
LAST_BYTES: Final = 128 * 1024


class WriteGate:
    """The check of leadership, disk space and replication backlog before each write.

    A refused write has no effect, because nothing was proposed.

    Attributes:
        limits: How far each kind of write may extend the log.
        report: The latest measurement of this replica's disk.
        usable_bytes: The size to which the log can grow before the broker group is short of space.
        early_deletion_vetoes: The voters whose settings forbid deleting messages early.
        measure: Updates the four attributes above.
        kept: How much of the disk the messages take that cannot be deleted early. Set by retention.
        uncounted_bytes: What does not count toward `store.retention_bytes`. Set by retention.
        copied_bytes: The size of the copies that were admitted since `kept` was measured.
        owed_row_bytes: The space that the future rows of each parent of lite topics will take.
        held_topics: The topics that count as such messages until a broker group responds or is
            upgraded.
        owed_half_bytes: An upper bound of the space that open transactions may still need.
    """

    def __init__(
        self,
        raft: RaftView,
        *,
        disk_free_min_bytes: int,
        pending_bytes_max: int,
        log_end: Callable[[], int] = int,
        holdings: Callable[[Resource, str], Holdings] = lambda _resource, _topic: Holdings(),
    ) -> None:
        """`log_end` returns the physical offset at which the next entry will start.

        `holdings` is `Usage.holdings`.
        """
        self._holdings = holdings
        self._raft = raft
        self._disk_free_min_bytes = disk_free_min_bytes
        self._pending_bytes_max = pending_bytes_max
        self._log_end = log_end
        self._disk_error: str | None = None
        self.free_bytes = 2 * disk_free_min_bytes  # assume enough until the first poll
        self.limits = Limits()
        self.report: DiskReport | None = None
        self.usable_bytes = UNLIMITED
        self.measure: Callable[[], None] = lambda: None
        self.early_deletion_vetoes: Sequence[str] = ()
        self.kept = KeptShare()
        self.uncounted_bytes = self.copied_bytes = 0
        self._opened = Counter[str]()  # the space for the transactions that `kept` lacks, by topic
        self._opened_bytes = 0
        self.owed_row_bytes: Mapping[str, int] = {}
        self._all_owed_row_bytes = 0
        self.held_topics: Collection[str] = ()
        self.owed_half_bytes = 0

    @property
    def kept_and_owed(self) -> KeptShare:
        """`kept` with `owed_row_bytes`, which is what admission goes by."""
        if not self._all_owed_row_bytes:
            return self.kept
        return replace(
            self.kept,
            usable_bytes=min(self.kept.usable_bytes, self.usable_bytes),  # the state grows fast
            total_bytes=self.kept.total_bytes + self._all_owed_row_bytes,
        )

    @property
    def is_disk_full(self) -> bool:
        """Whether new data is refused for lack of disk space."""
        return self._raft.is_log_full or self._new_data_error() is not None

    @property
    def full_replicas(self) -> Collection[str]:
        """The replicas whose lack of space makes this one refuse new data, if they are known."""
        limit = self.limits.new_data
        return self._raft.full_replicas or (
            limit.replicas if self._log_end() >= limit.offset else ()
        )

    @property
    def has_space_to_lead(self) -> bool:
        """Whether the log can grow and at least twice `disk_free_min_bytes` is free on disk."""
        return self.free_bytes >= 2 * self._disk_free_min_bytes and not self._raft.is_log_full

    @property
    def is_in_maintenance_reserve(self) -> bool:
        """Whether the log has grown into the space that is reserved for snapshots and moves."""
        return self._log_end() > self.limits.maintenance.offset

    @property
    def room_bytes(self) -> int:
        """The size of the entries that a majority can still store, if no reserve is kept."""
        return max(0, self.limits.log.offset - self._log_end() - LAST_BYTES)

    @property
    def acknowledgement_bytes(self) -> int:
        """The part of `room_bytes` that moves leave for acknowledgements."""
        return self._disk_free_min_bytes // 4

    @property
    def move_room_bytes(self) -> int:
        """The size of the messages that compaction may move now."""
        return max(0, self.room_bytes - self.acknowledgement_bytes)

    def check(self) -> None:
        """Raise an error if even a write that adds no message must be refused.

        Raises:
            NotLeaderError: This replica is not the leader, or has not yet applied an entry of its
                own term.
            DiskFullError: The log is full.
            FlowControlError: Too many bytes are waiting to be replicated.
        """
        raft = self._raft
        if not raft.is_serving:
            raise NotLeaderError(raft.leader_id, raft.term)
        if not self.room_bytes and (full := raft.full_replicas):
            raise DiskFullError(_no_room(full))
        if raft.pending_bytes >= self._pending_bytes_max:
            raise FlowControlError(
                f"[OVERLOAD] limits.pending_bytes_max = {self._pending_bytes_max} is "
                f"reached: {raft.pending_bytes} bytes are waiting to be replicated"
            )

    def check_optional(self, what: str, size_bytes: int) -> None:
        """Raise an error if `size_bytes` more would make the disks short. See `check`."""
        self.check()
        limit = self.limits.optional
        if (missing_bytes := self._log_end() + size_bytes - limit.offset) > 0:
            raise DiskFullError(
                f"{what} waits for {missing_bytes} more bytes of free space "
                f"at {', '.join(limit.replicas)}"
            )

    def check_new_data(self) -> None:
        """Raise an error if a write that adds new messages must be refused. See `check`."""
        self.check()
        if (error := self._new_data_error()) is not None:
            raise DiskFullError(error)

    def check_kept_data(self, holder: str, topic: str = "", *, is_output: bool = False) -> None:
        """Raise `DiskFullError` if a holder of `broker.append.kept_share` must not grow.

        `topic` is the destination of the delayed or transactional message.
        """
        if not self._accepts(holder, topic, is_output=is_output):
            raise DiskFullError(
                f"further {holder} are refused: the disk is nearly full of messages that must stay"
                f"{self.largest_kept_clause(topic)}"
            ).because(Refusal.TIMERS_FULL if holder == DELAYED else None)

    def accepts_kept_topic(self, topic: str, *, is_output: bool) -> bool:
        """Return whether a topic that is kept until consumed may grow."""
        return self._accepts(topic, topic, is_output=is_output)

    def largest_kept_clause(self, topic: str) -> str:
        """Return the end of an error. It names no other topic, which may be another team's."""
        topics = self._holdings(Resource.KEPT_BYTES, topic)
        if topics.largest() != topic:
            return " (`dledger doctor` shows who holds them)"
        return f" (topic {topic} holds {topics.by_topic[topic]} bytes of them)"

    def count_opened(self, topic: str, size_bytes: int) -> None:
        """Count the space for a new transaction, or with a negative size for one that has ended."""
        size_bytes = max(size_bytes, -self._opened[topic])
        self._opened[topic] += size_bytes
        self._opened_bytes += size_bytes

    def observe_kept(self, kept: KeptShare) -> None:
        """Replace `kept` with a new measurement."""
        baseline = Baseline(self._raft.term, self._log_end(), *self._running_totals())
        self.kept = replace(kept, baseline=baseline)
        self.copied_bytes = self._opened_bytes = 0
        self._opened.clear()

    @property
    def is_kept_measured(self) -> bool:
        """Whether `kept` was measured in the current term."""
        return self.kept.baseline is not None and self.kept.baseline.term == self._raft.term

    def kept_now(self) -> KeptShare:
        """Return `kept_and_owed` with what was added since, as if none of that was consumed."""
        if (baseline := self._baseline()) is None:
            return self.kept_and_owed
        kept_bytes, delayed_bytes = self._running_totals()
        owed_bytes = max(0, delayed_bytes - baseline.delayed_bytes) + self._opened_bytes
        stored_bytes = max(0, kept_bytes - baseline.kept_bytes - owed_bytes)
        return grown(self.kept_and_owed, stored_bytes, owed_bytes)

    def _running_totals(self) -> tuple[int, int]:
        kept = self._holdings(Resource.KEPT_BYTES, "")
        return kept.total, self._holdings(Resource.DELAYED_BYTES, "").total

    def _baseline(self) -> Baseline | None:
        """Return the baseline of this term, unless there is no space to share."""
        return self.kept.baseline if self.is_kept_measured and self.kept.usable_bytes > 0 else None

    def _accepts(self, holder: str, topic: str, *, is_output: bool) -> bool:
        if not is_output and (baseline := self._baseline()) is not None:
            appended_bytes = self._log_end() - baseline.offset_end + self._opened_bytes
            if self.kept_and_owed.has_room_for(appended_bytes):
                return True
            topics = self._holdings(Resource.KEPT_BYTES, topic)
            own_bytes = self.owed_row_bytes.get(topic, 0) + self._opened[topic]
            return self.kept_now().accepts_send(holder, topic, topics, own_bytes)
        kept, added_bytes = self._without_rows_of(topic)
        if holder == TRANSACTIONS:  # their reserve also shrinks the space that is shared
            added_bytes += self._opened_bytes
            kept = replace(kept, usable_bytes=kept.usable_bytes - self._opened_bytes)
        return kept.accepts(holder, is_output=is_output, added_bytes=added_bytes)

    def _without_rows_of(self, topic: str) -> tuple[KeptShare, int]:
        """Split a parent's future rows off `kept_and_owed`: they count toward an allowance too."""
        kept = self.kept_and_owed
        if own_bytes := self.owed_row_bytes.get(topic, 0):
            kept = replace(kept, total_bytes=kept.total_bytes - own_bytes)
        return kept, own_bytes

    def check_messages(self, size_bytes: int, is_owed: bool = False) -> None:
        """Raise `DiskFullError` if messages would take space that is reserved for other work."""
        if self._disk_error is not None:
            raise DiskFullError(self._disk_error)
        end = self._log_end() + size_bytes
        if not is_owed and end > self.limits.copies.offset:
            self._measure_if_grown()
        limit = self.limits.owed_copies if is_owed else self.limits.copies
        if end > limit.offset:
            raise DiskFullError(_no_room(limit.replicas))

    def check_later_copies(self, size_bytes: int, *, is_forwarded: bool = False) -> None:
        """Like `check_messages`, for copies of messages behind an unacknowledged one.

        Their margin holds the oldest message's copy, of any size with the default settings. The
        limit for copies counts each byte twice, so a margin of half a unit would refuse them
        together with new data. Outputs that another broker group has forwarded free nothing here,
        and leave room for this broker group's own.
        """
        sixteenths = 7 if is_forwarded else 6
        self.check_messages(size_bytes + self._disk_free_min_bytes * sixteenths // 16)

    def admit_copies(self, holders: Sequence[str], size_bytes: int) -> None:
        """Count copies toward the kept share, or raise `DiskFullError` if it has no room for them.

        Copies are made so fast that they could fill a small disk between two measurements.
        """
        if not self.kept_and_owed.accepts_copies(holders, self.copied_bytes):
            raise DiskFullError(
                f"copies for {holders[0]} wait: the disk is nearly full of messages that must "
                "stay; start the slowest consumer group, or delete dead letters"
            )
        self.copied_bytes += size_bytes

    def observe_owed_rows(self, owed_row_bytes: Mapping[str, int]) -> None:
        """Replace `owed_row_bytes`."""
        self.owed_row_bytes, self._all_owed_row_bytes = owed_row_bytes, sum(owed_row_bytes.values())

    def observe_disk(self, free_bytes: int) -> None:
        """Record the free space of the data directory's file system."""
        self.free_bytes = free_bytes
        minimum = self._disk_free_min_bytes
        self._disk_error = None
        if free_bytes < minimum:
            self._disk_error = (
                f"disk full: {free_bytes} bytes are free, but {minimum} must remain "
                "(store.disk_free_min_bytes); writes are refused until there is space"
            )

    def _new_data_error(self) -> str | None:
        if self._disk_error is not None:
            return self._disk_error
        if full := self._raft.full_replicas:
            return _no_room(full)
        end = self._log_end()
        if end < self.limits.new_data.offset:
            return None
        self._measure_if_grown()
        limit = self.limits.new_data
        return None if end < limit.offset else _no_room(limit.replicas)

    def _measure_if_grown(self) -> None:
        """Update the limits that are cautious estimates."""
        if self.report is not None and self.report.offset_end != self._log_end():
            self.measure()


def _no_room(replicas: Iterable[str]) -> str:
    return (
        f"disk full: the log has no room for more at {', '.join(replicas)}; "
        "writes are refused until there is space"
    )
