"""The rules for a broker group's disk space: who leads, what is refused, what is freed. No I/O.

As a disk fills, the broker group gives way in steps. With `store.disk_free_min_bytes` as the unit:

    space left                            what happens
    4 units + maintenance + owed bytes    leadership moves to a larger disk, or space is reclaimed
    3 units + maintenance + owed bytes    new data is refused
    2 units + maintenance + owed bytes    retries, dead letters and other copies wait
    2 units + maintenance                 the owed copies wait: deliveries and commits
    2 units                               the log cannot grow beyond its active segment

The first step is at `store.retention_free_bytes` instead of 4 units if that is more. A step is
reached when the leader reaches it, or so many replicas that the others are no majority.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

UNLIMITED: Final = 1 << 62
# With this header field, GET_BROKER_RUNTIME_INFO returns only a `DiskReport`, as JSON.
EXT_DISK_ONLY: Final = "dlDiskOnly"
DISK_REPORT_FIELD: Final = "diskReport"


class DiskReport(msgspec.Struct, frozen=True, kw_only=True):
    """A measurement of one replica's disk.

    Attributes:
        free_bytes: The free space of the file system.
        offset_end: The end of the replica's log.
        retained_offset: The start of the log that the replica knew it had to keep.
        preallocated_bytes: What the active segment can still take. None from a released version.
        released_bytes: The size of the segments that the replica has yet to delete.
        overhang_bytes: The released part of its oldest other segment. 0 from a released version.
        segment_bytes: The size of its largest sealed segment. 0 from a released version.
        allows_early_deletion: Its `store.retention_free_bytes` is not 0.
    """

    free_bytes: int
    offset_end: int
    retained_offset: int
    preallocated_bytes: int | None = None
    released_bytes: int = 0
    overhang_bytes: int = 0
    segment_bytes: int = 0
    allows_early_deletion: bool = True

    @property
    def allocated_end(self) -> int:
        """The physical offset up to which the log can grow without free space."""
        return self.offset_end + (self.preallocated_bytes or 0)

    @property
    def capacity_bytes(self) -> int:
        """The size of the retained log that would fill the disk. Appends do not change it."""
        return self.free_bytes + self.released_bytes + self.allocated_end - self.retained_offset

    def free_bytes_at(self, retained_offset: int, offset_end: int) -> int:
        """Return the space that is free once the replica stores exactly this part of the log."""
        return self.capacity_bytes - (max(offset_end, self.allocated_end) - retained_offset)


@dataclass(frozen=True, kw_only=True)
class Reserves:
    """The space that each replica keeps for writes that must not fail.

    Attributes:
        unit_bytes, retention_free_bytes: `store.disk_free_min_bytes`, and the setting of that name.
        snapshot_bytes: For the snapshot that precedes the deletion of segments.
        inline_bytes: Its part for inline timers, whose deliveries release it and may use it.
        merge_bytes: For merging files of the id index.
        move_bytes: For moving the messages that must stay out of the oldest segments.
        owed_bytes: For the copies that pending delayed messages and open transactions will need.
        overhang_bytes: For the released part of another replica's oldest segment. Nothing is freed
            for a minority, and a full replica cannot store the entry that lets it delete.
        move_overhang_bytes: The part of `move_bytes` that is for the same purpose.
    """

    unit_bytes: int
    retention_free_bytes: int = 0
    snapshot_bytes: int = 0
    inline_bytes: int = 0
    merge_bytes: int = 0
    move_bytes: int = 0
    owed_bytes: int = 0
    overhang_bytes: int = 0
    move_overhang_bytes: int = 0

    @property
    def for_log(self) -> int:
        """The free space that a new segment must leave."""
        return 2 * self.unit_bytes

    @property
    def for_maintenance(self) -> int:
        """The space that it takes to move messages and delete their old segments."""
        return self.for_log + self.snapshot_bytes + self.move_bytes

    @property
    def for_owed_copies(self) -> int:
        """The space that deliveries of delayed messages and commits of transactions must leave."""
        return self.for_maintenance - self.inline_bytes

    @property
    def for_copies(self) -> int:
        """The space that other copies of stored messages must leave."""
        return self.for_maintenance + self.owed_bytes

    @property
    def for_new_data(self) -> int:
        """The space that new data must leave."""
        return self.for_copies + self.unit_bytes + self.merge_bytes + self.overhang_bytes

    @property
    def wanted(self) -> int:
        """The free space below which a disk is *short*."""
        above = max(self.unit_bytes, self.retention_free_bytes - 3 * self.unit_bytes)
        return self.for_new_data + above


class Limit(NamedTuple):
    """A physical offset that the log must not pass, and the replicas whose disks set it."""

    offset: int = UNLIMITED
    replicas: tuple[str, ...] = ()


class Limits(NamedTuple):
    """How far each kind of write may extend the log. See `WriteGate`."""

    optional: Limit = Limit()
    new_data: Limit = Limit()
    copies: Limit = Limit()
    owed_copies: Limit = Limit()
    log: Limit = Limit(0)
    maintenance: Limit = Limit()  # refuses nothing; beyond it, the leader rewrites the log


@dataclass(frozen=True, kw_only=True)
class GroupSpace:
    """The disks of a broker group's voters, as one replica knows them.

    Attributes:
        own_id, own: This replica and its current measurement.
        peers: The other voters that count toward a majority. A voter without a report is assumed
            to have room, so that doubt deletes nothing.
        majority: The number of voters that must store an entry.
        full: The replicas whose logs are so full that they prevent a quorum.
        unreported: The connected voters without a report, whose veto is unknown.
    """

    own_id: str
    own: DiskReport
    peers: Mapping[str, DiskReport | None]
    majority: int
    reserves: Reserves
    full: frozenset[str] = frozenset()
    unreported: frozenset[str] = frozenset()

    def limits(self) -> Limits:
        """Return the limits that keep the reserves on this replica and on a majority."""
        reserves, end = self.reserves, self.own.offset_end

        def cautious(limit: Limit) -> Limit:
            # Until the next measurement, assume that each new byte is owed again.
            return limit._replace(offset=min(limit.offset, end + (limit.offset - end + 1) // 2))

        def log_end(name: str, report: DiskReport | None) -> int:
            if report is None or report.preallocated_bytes is None:
                return 0 if name in self.full else UNLIMITED
            usable = 0 if name in self.full else max(0, report.free_bytes - reserves.for_log)
            return report.allocated_end + usable

        return Limits(
            optional=self._limit(reserves.wanted),
            new_data=cautious(self._limit(reserves.for_new_data, reserves.overhang_bytes)),
            copies=cautious(self._limit(reserves.for_copies)),
            owed_copies=self._limit(reserves.for_owed_copies),
            log=self._lowest(log_end),
            maintenance=self._limit(reserves.for_maintenance),
        )

    def usable_bytes(self) -> int:
        """Return the size to which the log can grow before the broker group is short of space."""
        lowest = self._lowest(lambda _, each: UNLIMITED if each is None else each.capacity_bytes)
        return lowest.offset - self.reserves.wanted

    def successors(self) -> list[str]:
        """Return the replicas that should lead instead of this one, the largest disk first.

        Leadership moves only to a clearly larger disk, so it cannot move back and forth.
        """
        if self._shortage(self.own_id, self.own) <= 0:
            return []
        larger = [
            (-report.capacity_bytes, name)
            for name, report in self.peers.items()
            if report is not None
            and report.free_bytes >= self.reserves.for_log
            and self._is_larger(report, self.own)
        ]
        return [name for _, name in sorted(larger)]

    def may_lead(self, name: str) -> bool:
        """Return whether a peer would remain the leader, and not look for a successor soon."""
        report = self.peers.get(name)
        if report is None or report.free_bytes < self.reserves.for_log:
            return False
        if self._shortage(name, report) <= -self.reserves.unit_bytes:
            return True
        others = (self.own, *self.peers.values())
        return not any(each is not None and self._is_larger(each, report) for each in others)

    def is_too_small(self, name: str, report: DiskReport) -> bool:
        """Return whether a standby's disk is short with a log for which this one has more room."""
        is_short = self._shortage(name, report) > self.reserves.overhang_bytes
        return is_short and self._is_larger(self.own, report)

    def early_deletion_vetoes(self) -> list[str]:
        """Return the voters that object to deleting messages before their retention ends."""
        reports = {self.own_id: self.own, **self.peers}
        return sorted(
            name for name, each in reports.items() if each and not each.allows_early_deletion
        )

    def bytes_short(self) -> int:
        """Return the number of bytes to free on all replicas, so that the group can keep writing.

        The leader's own disk counts as one among the others while another replica might lead.
        """
        return max(0, -self._lowest(self._surplus, needs_own=not self._may_leave()).offset)

    def bytes_to_delete(self) -> int:
        """Return the part of `bytes_short` for which messages may be deleted early.

        That is what a majority of all voters lacks, or a leader without a successor. Writes may
        depend on fewer short followers, because a voter is away or was removed. Messages go for
        those only if their disks are smaller than the majority's by at most the wanted free space,
        which covers every follower that kept up before. Otherwise sends are refused instead.

        Each voter has a veto, because the setting is local and a short leader hands over.
        """
        if self.unreported or self.early_deletion_vetoes():
            return 0
        reports = {self.own_id: self.own, **self.peers}
        surpluses = sorted(self._surplus(name, report) for name, report in reports.items())
        common = surpluses[self.majority - 1] if len(surpluses) >= self.majority else UNLIMITED
        if common + (short_bytes := self.bytes_short()) <= self.reserves.wanted:
            return short_bytes
        own = 0 if self._may_leave() else self._surplus(self.own_id, self.own)
        return max(0, -common, -own)

    def _may_leave(self) -> bool:
        return bool(self.successors()) or None in self.peers.values()

    def _surplus(self, name: str, report: DiskReport | None) -> int:
        if report is None:
            return -1 if name in self.full else UNLIMITED
        return -self._shortage(name, report)

    def _shortage(self, name: str, report: DiskReport) -> int:
        """Return what a replica lacks after the deletions that are already decided."""
        own = self.own
        shortage = self.reserves.wanted - report.free_bytes_at(own.retained_offset, own.offset_end)
        is_deleting = report.preallocated_bytes is not None and (
            report.released_bytes > 0 or report.retained_offset < own.retained_offset
        )
        # A replica with other settings may be full although it seems to have room.
        return max(shortage, 1) if name in self.full and not is_deleting else shortage

    def _is_larger(self, one: DiskReport, other: DiskReport) -> bool:
        margin_bytes = max(self.reserves.unit_bytes // 4, 1 << 20)
        return one.capacity_bytes > other.capacity_bytes + margin_bytes

    def _limit(self, reserved_bytes: int, overhang_bytes: int = 0) -> Limit:
        """Return the limit that keeps a reserve.

        A replica's overhang may use the part that is meant for it: `overhang_bytes`, and
        `move_overhang_bytes`. Otherwise a follower would refuse writes before the leader is short.
        """
        overhang_bytes += self.reserves.move_overhang_bytes

        def end(_name: str, report: DiskReport | None) -> int:
            if report is None or report.preallocated_bytes is None:
                return UNLIMITED
            # Segments may wait for a snapshot of their size until the replica itself is short.
            waiting_bytes = min(report.released_bytes, self.reserves.snapshot_bytes)
            waiting_bytes += min(report.overhang_bytes, overhang_bytes)
            return report.allocated_end + report.free_bytes + waiting_bytes - reserved_bytes

        return self._lowest(end)

    def _lowest(
        self, value_of: Callable[[str, DiskReport | None], int], *, needs_own: bool = True
    ) -> Limit:
        """Return the lowest value within the best majority, which may have to include this one."""
        reports = {self.own_id: self.own, **self.peers}
        values = {name: value_of(name, report) for name, report in reports.items()}
        lowest = sorted(values.values(), reverse=True)[: self.majority][-1]
        if needs_own and values[self.own_id] <= lowest:
            return Limit(values[self.own_id], (self.own_id,))
        return Limit(lowest, tuple(sorted(name for name in values if values[name] <= lowest)))
