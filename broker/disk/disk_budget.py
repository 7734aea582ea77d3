"""Measurement of the broker group's disks, for the write gate, retention and leadership.

The rules are in `broker.append.disk_space`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

from broker.append.disk_space import UNLIMITED, DiskReport, GroupSpace, Reserves
from broker.append.kept_share import DELAYED, TRANSACTIONS, KeptShare
from broker.append.write_gate import LAST_BYTES
from broker.context import BrokerContext
from broker.disk.eviction import AMPLIFICATION_RESCUE
from broker.disk.id_indexer import merge_bytes_max
from broker.disk.stores import Stores
from dledger.errors import DiskFailureError
from store.filesystem import FileSystem

logger = logging.getLogger(__name__)

TRANSFER_TIMEOUT_S: Final = 1.0
ROOM_TIMEOUT_S: Final = 3.0  # followers look for segments to delete every second
_ROOM_POLL_S: Final = 0.1
_UNUSABLE_BYTES: Final = 2 * LAST_BYTES  # for moves: the end of the log, and a segment's margin
_DELIVERY_OVERHEAD_BYTES: Final = 128  # the index records of a delivered message


class DiskBudget:
    """The service that measures this replica's disk and, on the leader, those of the voters."""

    def __init__(
        self,
        context: BrokerContext,
        stores: Stores,
        fs: FileSystem,
        fetch_report: Callable[[str], Awaitable[DiskReport | None]],
    ) -> None:
        """`fetch_report` returns another replica's measurement, or None if it does not respond."""
        self._context = context
        self._stores = stores
        self._fs = fs
        self._fetch_report = fetch_report
        self._reports: dict[str, tuple[float, DiskReport]] = {}  # each with the time of its arrival
        self._absent_since: dict[str, float] = {}
        self._movable_bytes = 0  # an upper bound of the messages that may have to be moved
        self._was_full = False
        context.gate.measure = self._update_gate

    async def watch_disk(self) -> None:
        """Measure this replica's disk periodically. Runs forever, and raises like `measure`."""
        while True:
            self._update_gate()
            await asyncio.sleep(self._context.config.timing.disk_check_s)

    async def watch_group(self) -> None:
        """On the leader, poll the voters, and hand over to a larger disk if short. Runs forever."""
        context, raft = self._context, self._context.raft
        while True:
            committed = raft.commit_index
            await asyncio.sleep(context.config.timing.disk_check_s)
            with context.tasks.health.attempt("disk-space"):
                if raft.is_serving:
                    await self.poll_peers()
                    await self._hand_over(committed)
                else:
                    self._reports.clear()
                    self._absent_since.clear()

    async def poll_peers(self) -> None:
        """Fetch the measurements of the connected voters."""
        context = self._context
        peers = [name for name, is_connected in self._voters().items() if is_connected]
        reports = await asyncio.gather(*map(self._fetch_report, peers))
        now = context.clock.monotonic()
        oldest = now - context.config.timing.retention_wait_s
        self._reports = {name: each for name, each in self._reports.items() if each[0] >= oldest}
        for name, report in zip(peers, reports, strict=True):
            if report is not None:
                self._reports[name] = now, report

    async def may_lead(self, replica_id: str) -> bool:
        """Return whether another replica has enough space to remain the leader."""
        await self.poll_peers()
        return self.measure().may_lead(replica_id)

    async def short_replicas(self, replica_ids: Iterable[str]) -> list[str]:
        """Return those of some replicas whose disks are known to be too small for the log."""
        names = list(replica_ids)
        reports = zip(names, await asyncio.gather(*map(self._fetch_report, names)), strict=True)
        space = self.measure()
        return [name for name, report in reports if report and space.is_too_small(name, report)]

    async def has_room_to_move(self, size_bytes: int) -> bool:
        """Return whether messages can be moved. Wait briefly for followers that are deleting."""
        context = self._context
        deadline_s = context.clock.monotonic() + ROOM_TIMEOUT_S
        self.measure()
        # A follower calls its log full, which refuses all writes, a little before it is.
        while size_bytes + 2 * context.gate.acknowledgement_bytes > context.gate.move_room_bytes:
            await self.poll_peers()
            space = self.measure()
            is_deleting = any(
                each.released_bytes or each.retained_offset < space.own.retained_offset
                for each in space.peers.values()
                if each is not None
            )
            if not is_deleting or context.clock.monotonic() >= deadline_s:
                break
            await asyncio.sleep(_ROOM_POLL_S)
        return size_bytes <= context.gate.move_room_bytes

    def measure(self) -> GroupSpace:
        """Measure this replica's disk, update the write gate, and return what is known.

        Raises:
            DiskFailureError: The free space of the data directory cannot be read.
        """
        context, gate, own = self._context, self._context.gate, self._own_report()
        peers = self._peer_reports()
        space = GroupSpace(
            own_id=context.config.replica_id,
            own=own,
            peers=peers,
            majority=context.raft.configuration.majority,
            reserves=self._reserves([own, *peers.values()]),
            full=frozenset(context.raft.full_replicas),
            unreported=frozenset(peers.keys() - self._reports.keys() - self._absent_since.keys()),
        )
        gate.observe_disk(own.free_bytes)
        gate.report, gate.limits, gate.usable_bytes = own, space.limits(), space.usable_bytes()
        gate.early_deletion_vetoes = space.early_deletion_vetoes()
        self._stores.log.leave_free(space.reserves.snapshot_bytes)
        return space

    def is_short(self) -> bool:
        """Return whether this replica has less free space than it wants."""
        own = self._own_report()
        return own.free_bytes < self._reserves([own, *self._peer_reports().values()]).wanted

    def unaffordable_followers(self) -> set[str]:
        """Return the followers for which this leader has no space to keep old segments.

        None while the disks have space. Once the leader or a majority is short, those that report
        a full disk. All of them shortly before sends are refused, so that a minority stops nothing.
        """
        followers = set(self._context.raft.peer_progress())
        if not followers:
            return followers
        space = self.measure()
        own, reserves = space.own, space.reserves
        if own.free_bytes >= reserves.wanted and not space.bytes_short():
            return set()
        # Sends continue into this margin until the next pass has freed space.
        margin_bytes = max(reserves.unit_bytes, own.segment_bytes // 2)
        # The limit for new data is cautious: it lies halfway to the point of refusal.
        if 2 * (space.limits().new_data.offset - own.offset_end) <= margin_bytes:
            return followers
        return {
            name
            for name, report in space.peers.items()
            if report is not None
            and report.free_bytes + (report.preallocated_bytes or 0) < reserves.for_new_data
        }

    def reserve_for(self, kept_bytes: int, *, has_policies: bool) -> None:
        """Update the reserves. Followers do too, so that a new leader's sends leave them free.

        Args:
            kept_bytes: The size of the messages that cannot be deleted early.
            has_policies: Whether a topic has its own retention policy. Messages then do not expire
                in the order of the log, so a whole segment may have to be moved.
        """
        self._movable_bytes = UNLIMITED if has_policies else kept_bytes

    def limit_kept(self, kept_bytes: int, topics: Mapping[str, int]) -> None:
        """Tell the write gate the size of what cannot be deleted early, and each topic's part."""
        gate, half_bytes = self._context.gate, self._context.gate.owed_half_bytes
        delayed_bytes = self._stores.store.timers.log_bytes_before(self._stores.log.offset_end)
        holders = {**topics, DELAYED: delayed_bytes, TRANSACTIONS: half_bytes}
        kept = KeptShare(self.measure().usable_bytes(), kept_bytes + half_bytes, holders)
        if kept.is_full and not gate.kept.is_full:
            logger.warning(
                "unconsumed messages fill the disk; backlogs of delayed messages, transactions and "
                "topics that are kept until consumed cannot grow: kept_bytes=%d",
                kept_bytes,
            )
        gate.observe_kept(kept)

    def _update_gate(self) -> None:
        free_bytes = self.measure().own.free_bytes
        was_full, self._was_full = self._was_full, self._context.gate.is_disk_full
        if self._was_full and not was_full:
            logger.warning("disk nearly full, sends are refused: free_bytes=%d", free_bytes)
        elif was_full and not self._was_full:
            logger.info("disk has space again, sends are accepted: free_bytes=%d", free_bytes)

    async def _hand_over(self, committed: int) -> None:
        """Transfer leadership to a successor that has the entries up to `committed`, if any."""
        context, raft, space = self._context, self._context.raft, self.measure()
        progress = raft.peer_progress()
        for name in space.successors():
            theirs = progress.get(name)
            if theirs and theirs["match_index"] >= committed and not theirs.get("blocked"):
                logger.warning("this leader's disk is short, transferring leadership: to=%s", name)
                await raft.transfer_leadership(name, timeout_s=TRANSFER_TIMEOUT_S)
                return
        unknown = sorted(name for name, report in space.peers.items() if report is None)
        if unknown and self.is_short():
            context.tasks.health.record_failure(
                "disk-space",
                f"the leader's disk is short, and the free space of {', '.join(unknown)} is "
                "unknown: check that each replica runs and can be reached at its client address",
            )

    def _voters(self) -> dict[str, bool]:
        """Return whether each other voter is connected. Empty unless this is the leader."""
        raft = self._context.raft
        voters, progress = raft.configuration.voters, raft.peer_progress()
        return {name: bool(each["connected"]) for name, each in progress.items() if name in voters}

    def _peer_reports(self) -> dict[str, DiskReport | None]:
        """Return the voters that count. One that is away may be restarting, and counts a while."""
        context, voters = self._context, self._voters()
        now, wait_s = context.clock.monotonic(), context.config.timing.retention_wait_s
        absent = self._absent_since = {
            name: self._absent_since.get(name, now) for name in voters if not voters[name]
        }
        return {
            name: self._reports[name][1] if is_connected and name in self._reports else None
            for name, is_connected in voters.items()
            if is_connected or now - absent[name] < wait_s
        }

    def _own_report(self) -> DiskReport:
        log, retained = self._stores.log, self._stores.store.retained_offset
        ends = (segment.end for segment in log.segments() if segment.end <= retained)
        start = max(ends, default=log.offset_min)
        return DiskReport(
            free_bytes=self._free_bytes(),
            offset_end=log.offset_end,
            retained_offset=max(retained, log.offset_min),
            preallocated_bytes=log.preallocated_bytes,
            released_bytes=start - log.offset_min,
            overhang_bytes=max(0, retained - start),
            segment_bytes=max((each.end - each.base for each in log.segments()), default=0),
            allows_early_deletion=self._context.config.store.retention_free_bytes > 0,
        )

    def _free_bytes(self) -> int:
        """Return the free space. Unfinished snapshots and merges count: they use their reserves."""
        directory = self._context.config.data_directory
        try:
            free_bytes = self._fs.free_bytes(directory)
        except OSError as error:
            raise DiskFailureError(f"{directory}: {error}") from error
        if self._stores.copying.locked():
            with contextlib.suppress(OSError):
                free_bytes += self._stores.snapshots.prepared_file.stat().st_size
        return free_bytes + self._stores.store.ids.merge_bytes

    def _reserves(self, reports: Iterable[DiskReport | None]) -> Reserves:
        context, store = self._context, self._stores.store
        sizes = [each.segment_bytes for each in reports if each is not None]
        # A follower's segments end elsewhere, so it may keep one that the leader has emptied.
        segment_count = 2 if len(context.raft.configuration.voters) > 1 else 1
        move_bytes = min(self._movable_bytes, segment_count * max(sizes))
        move_overhang_bytes = max(0, move_bytes - max(sizes))
        if move_bytes:
            move_bytes += context.gate.acknowledgement_bytes + _UNUSABLE_BYTES
            # Leases and the like are never refused. They use this margin until they are reclaimed.
            move_bytes += 2 * context.gate.acknowledgement_bytes
            move_bytes += 2 * self._stores.log.size_bytes // AMPLIFICATION_RESCUE
        overhang_bytes = max(sizes) - move_overhang_bytes if segment_count > 1 else 0
        if context.raft.configuration.standbys:
            overhang_bytes = max(sizes)
        # An inline timer owes nothing more: its delivery frees its share of the snapshot reserve.
        delayed_bytes = store.timers.log_bytes_before(self._stores.log.offset_end)
        delayed_bytes += _DELIVERY_OVERHEAD_BYTES * store.timers.count()
        return Reserves(
            unit_bytes=context.config.store.disk_free_min_bytes,
            retention_free_bytes=context.config.store.retention_free_bytes,
            snapshot_bytes=store.snapshot_bytes(),
            inline_bytes=store.timers.inline_bytes(),
            merge_bytes=merge_bytes_max(store.ids),
            move_bytes=move_bytes,
            owed_bytes=delayed_bytes + context.gate.owed_half_bytes,
            overhang_bytes=overhang_bytes,
            move_overhang_bytes=move_overhang_bytes,
        )
