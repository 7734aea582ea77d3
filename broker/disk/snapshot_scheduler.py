"""Periodic and on-demand snapshots of the state, taken on the maintenance thread."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial

from broker.disk.maintenance_thread import Maintenance
from broker.disk.stores import Stores
from broker.replicated.command_types import CommandType
from broker.replicated.feature_levels import OLDEST_SERVED
from broker.task_health import TaskHealth
from dledger.errors import RepairPendingError
from store.state.lmdb_env import CopyAbortedError
from store.state.snapshots import SnapshotInfo
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

# After a reboot, all entries after the newest snapshot are replayed before a leader serves, and
# 200,000 small entries take a few seconds of CPU time.
REPLAY_ENTRIES_MAX = 200_000
# A larger state is copied periodically only after the log has grown by as much. The cost of
# snapshots per message is then bounded.
SMALL_STATE_BYTES = 16 << 20
TINY_STATE_BYTES = 1 << 20  # costs little more than the syncs
POLL_S = 1.0
_RETRY_S = 10.0
_SYNC_POLL_S = 0.05
_IDLE_COMMANDS = (CommandType.TIME_SEEN, CommandType.DIGEST)
_IDLE_ENTRIES_PER_POLL = 100


def is_worth_a_snapshot(store: StateStore, log_bytes: int) -> bool:
    """Return whether being able to delete this much of the log pays for a copy of the state."""
    return store.snapshot_bytes() <= max(TINY_STATE_BYTES, log_bytes)


class Snapshotter:
    """The service that takes snapshots, one at a time."""

    def __init__(self, stores: Stores, maintenance: Maintenance) -> None:
        self._stores = stores
        self._maintenance = maintenance
        self._lock = asyncio.Lock()
        self._is_checked = False
        self._offset_end = stores.log.offset_end  # at the last snapshot, or at startup
        self._idle_index = 0  # the entries from the snapshot up to here only advance the clock

    async def run(self, interval_s: float, health: TaskHealth) -> None:
        """Take snapshots forever: every `interval_s` seconds, unless the broker is idle.

        A snapshot is taken sooner after many entries, and when it allows the oldest segment to be
        deleted and is worth it, because it may no longer fit once the disk is full.
        """
        loop = asyncio.get_running_loop()
        is_due = not await self._check()
        while True:
            began = loop.time()
            while not is_due:
                await asyncio.sleep(min(interval_s, POLL_S))
                with contextlib.suppress(RepairPendingError):
                    is_due = self._is_due(is_time=loop.time() - began >= interval_s)
            is_due = False
            with health.attempt("snapshots"):
                await self.take()
                continue
            await asyncio.sleep(min(interval_s, _RETRY_S))

    def _is_due(self, *, is_time: bool) -> bool:
        log, store, snapshots = self._stores.log, self._stores.store, self._stores.snapshots
        newest, applied = snapshots.newest, store.applied_index
        covered = 0 if newest is None else newest.applied_index
        if applied <= covered:
            return False
        if covered + 1 < log.first_index:  # a repair has removed entries that a replay would need
            return True
        if store.level < OLDEST_SERVED:
            return False  # the old release may start again, and could not read a new snapshot
        oldest, grown_bytes = log.oldest_segment(), log.offset_end - self._offset_end
        frees_oldest = oldest is not None and covered <= oldest.last_index < applied
        if snapshots.has_old_format or (
            frees_oldest and (newest is None or is_worth_a_snapshot(store, grown_bytes))
        ):
            return True
        if newest is not None and newest.size_bytes > max(SMALL_STATE_BYTES, grown_bytes):
            return False
        if applied - covered >= REPLAY_ENTRIES_MAX:
            # During a long replay, a snapshot would slow the replay and soon be out of date.
            return is_time or log.last_index - applied < REPLAY_ENTRIES_MAX
        return is_time and not self._is_idle_since(covered)

    def _is_idle_since(self, covered: int) -> bool:
        """Check some more entries after a snapshot; return whether all only advance the clock."""
        self._idle_index = max(self._idle_index, covered)
        count = min(self._stores.store.applied_index - self._idle_index, _IDLE_ENTRIES_PER_POLL)
        if count > 0:
            entries = self._stores.log.read_entries(self._idle_index + 1, count, 1 << 16)
            if not entries or any(entry.body[0] not in _IDLE_COMMANDS for entry in entries):
                return False
            self._idle_index += len(entries)
        return True

    async def covering(self, index: int) -> SnapshotInfo:
        """Return an intact snapshot beyond `index`, taking one if necessary.

        Errors are as in `take`.
        """
        await self._check()
        newest = self._stores.snapshots.newest
        return newest if newest is not None and newest.applied_index > index else await self.take()

    async def _check(self) -> bool:
        """Verify the snapshot found at startup once, before retention relies on it.

        Returns:
            False if this call found the snapshot corrupt.
        """
        snapshots = self._stores.snapshots
        async with self._lock, self._stores.copying:
            found = snapshots.newest
            if self._is_checked or found is None:
                return True
            self._is_checked = True
            return await self._maintenance.run(partial(snapshots.verify, found.applied_index))

    async def take(self) -> SnapshotInfo:
        """Take a snapshot of the applied state.

        Raises:
            DiskFullError: The disk is full. The previous snapshot is kept.
            DiskFailureError: The disk failed.

        Durability: the snapshot, and the log up to its applied index, are synced on return.
        """
        async with self._lock:
            stores = self._stores
            async with stores.copying:
                info = await self._copy()
                self._offset_end = stores.log.offset_end
            # With flush = "async", entries are applied before they are synced. Wait for the sync,
            # or a power failure could leave the snapshot ahead of the log.
            while not self._is_superseded(info) and stores.log.synced_index < info.applied_index:
                stores.log.request_sync()
                await asyncio.sleep(_SYNC_POLL_S)
            async with stores.copying:
                newest = stores.snapshots.newest
                # A snapshot from the leader may have been installed while the lock was released.
                # Never replace it with an older one, from which the log no longer continues.
                if newest is not None and self._is_superseded(info):
                    return newest
                await self._maintenance.run(partial(stores.snapshots.commit, info))
            logger.info(
                "snapshot taken: applied_index=%d size_bytes=%d",
                info.applied_index,
                info.size_bytes,
            )
            return info

    async def _copy(self) -> SnapshotInfo:
        stores = self._stores
        while True:
            try:
                with stores.store.copying() as copy_to:
                    work = partial(stores.snapshots.prepare, copy_to)
                    return await self._maintenance.run(work, stores.store.release_pages)
            except CopyAbortedError as error:
                logger.info(
                    "copying the broker's state for a snapshot was aborted, starting "
                    "again: reason=%s",
                    error,
                )

    def _is_superseded(self, info: SnapshotInfo) -> bool:
        """Return whether an equal or newer snapshot exists, usually one from the leader."""
        newest = self._stores.snapshots.newest
        return newest is not None and newest.applied_index >= info.applied_index
