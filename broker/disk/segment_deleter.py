"""Deletion of the log segments that the leader has released. Runs on every replica."""

from __future__ import annotations

import logging

from broker.context import BrokerContext
from broker.disk.disk_budget import DiskBudget
from broker.disk.follower_retention import FollowerRetention
from broker.disk.maintenance_thread import Maintenance
from broker.disk.snapshot_scheduler import Snapshotter, is_worth_a_snapshot
from broker.disk.stores import Stores
from dledger.errors import DiskFailureError, DiskFullError

logger = logging.getLogger(__name__)


class SegmentDeleter:
    """The service that deletes a segment once no snapshot, unapplied entry or follower needs it."""

    def __init__(
        self,
        context: BrokerContext,
        stores: Stores,
        snapshotter: Snapshotter,
        maintenance: Maintenance,
        budget: DiskBudget,
    ) -> None:
        self._context = context
        self._stores = stores
        self._snapshotter = snapshotter
        self._maintenance = maintenance
        self._budget = budget
        self._followers = FollowerRetention(context.config.timing.retention_wait_s)

    def needed_index(self, target: int) -> int:
        """Return the oldest index that must be kept for applying and for followers.

        A follower is timed if it needs any segment up to the physical offset `target`, not only the
        oldest: deleting the earlier ones alone may free nothing, so that it is never reached.
        """
        applied_index = self._stores.store.applied_index
        indexes = (each.last_index for each in self._stores.log.segments() if each.end <= target)
        needed = self._followers.needed_index(
            self._context.clock.monotonic(),
            max((index for index in indexes if index < applied_index), default=None),
            self._context.raft.peer_progress(),
            unaffordable=self._budget.unaffordable_followers(),
        )
        return applied_index if needed is None else min(needed, applied_index)

    async def delete_released(self) -> None:
        """Delete the segments that the leader has released and that nothing needs any more.

        Segments that need a new snapshot wait until they are worth it, the disk is short, or the
        log is damaged.

        Raises:
            DiskFullError: There is no space for the snapshot that must precede the deletion.
            DiskFailureError: The disk failed.
        """
        stores = self._stores
        limit, oldest = stores.store.retained_offset, stores.log.oldest_segment()
        if oldest is None or oldest.end > limit:
            return
        released = [facts for facts in stores.log.segments() if facts.end <= limit]
        newest = stores.snapshots.newest
        covered = 0 if newest is None else newest.applied_index
        freed_bytes = sum(each.end - each.base for each in released if each.last_index >= covered)
        is_due = is_worth_a_snapshot(stores.store, freed_bytes) or self._budget.is_short()
        # The peers may have deleted a released record, so that it cannot be repaired.
        is_due = is_due or self._context.counters.log_damaged > 0
        if not is_due and released[0].last_index >= covered:
            return
        try:
            # After a crash, the state is rebuilt from the newest snapshot and the log after it. A
            # segment may therefore be deleted only when a durable snapshot covers it.
            newest = await self._snapshotter.covering(released[-1].last_index if is_due else 0)
        except DiskFullError as error:
            # Deleting the segments that the existing snapshot covers frees space for the next.
            if stores.snapshots.newest is None:
                raise
            logger.warning(
                "retention cannot take a snapshot, so it deletes only the log segments that the "
                "previous snapshot covers: reason=%s",
                error,
            )
            newest = stores.snapshots.newest
        index_max = min(newest.applied_index, self.needed_index(limit))
        removal = stores.log.detach_old_segments(limit, index_max)
        if removal is None:
            return
        try:
            await self._maintenance.run(removal.run)
        except OSError as error:
            raise DiskFailureError(f"cannot remove old log segments: {error}") from error
        self._budget.measure()
