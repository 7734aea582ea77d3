"""Periodic and on-demand snapshots of the state, taken on the maintenance thread."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from broker.disk.maintenance_thread import Maintenance
from broker.disk.stores import Stores
from dledger.errors import DiskFullError
from store.state.lmdb_env import CopyAbortedError
from store.state.snapshots import SnapshotInfo

logger = logging.getLogger(__name__)

# After a reboot, all entries after the newest snapshot are replayed before a leader serves, and
# 200,000 small entries take a few seconds of CPU time. Snapshots triggered by this limit take at
# most a twentieth of the time.
REPLAY_ENTRIES_MAX = 200_000
POLL_S = 5.0
_REST = 20
_SYNC_POLL_S = 0.05


class Snapshotter:
    """The service that takes snapshots, one at a time."""

    def __init__(self, stores: Stores, maintenance: Maintenance) -> None:
        self._stores = stores
        self._maintenance = maintenance
        self._lock = asyncio.Lock()
        self._is_checked = False
        self._took_s = 0.0  # duration of the last copy

    async def run(self, interval_s: float) -> None:
        """Take snapshots forever, skipping them while nothing new is applied.

        `interval_s` is the longest interval. A snapshot is taken sooner after many entries. The
        first is taken as soon as it would allow a segment to be deleted.
        """
        is_due = not await self._check()
        while True:
            if not is_due:
                await self._wait(interval_s)
            is_due = False
            newest = self._stores.snapshots.newest
            applied = self._stores.store.applied_index
            if newest is not None and newest.applied_index == applied:
                continue
            try:
                await self.take()
            except DiskFullError as error:
                logger.warning("cannot take a snapshot of the broker's state: reason=%s", error)

    async def _wait(self, interval_s: float) -> None:
        """Wait until the next snapshot is due."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        while (waited_s := loop.time() - began) < interval_s:
            newest = self._stores.snapshots.newest
            covered = 0 if newest is None else newest.applied_index
            applied = self._stores.store.applied_index
            is_long = applied - covered >= REPLAY_ENTRIES_MAX
            # During a long replay, a snapshot would slow the replay and soon be out of date.
            is_behind = self._stores.log.last_index - applied >= REPLAY_ENTRIES_MAX
            if is_long and not is_behind and waited_s >= _REST * self._took_s:
                return
            if newest is None and self._is_file_applied():
                return  # deleting needs a snapshot, which may not fit once the disk is full
            await asyncio.sleep(min(interval_s - waited_s, POLL_S))

    def _is_file_applied(self) -> bool:
        """Return whether the oldest sealed segment is completely applied."""
        oldest = next(iter(self._stores.log.segments()), None)
        return oldest is not None and oldest.last_index <= self._stores.store.applied_index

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
            stores, loop = self._stores, asyncio.get_running_loop()
            async with stores.copying:
                began = loop.time()
                info = await self._copy()
                self._took_s = loop.time() - began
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
