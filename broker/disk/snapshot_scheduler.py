"""Takes snapshots of the state, now and then and on request, in the maintenance thread."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from broker.disk.maintenance_thread import Maintenance
from broker.disk.stores import Stores
from dledger.errors import DiskFullError
from store.state.lmdb_env import CopyOvertakenError
from store.state.snapshots import SnapshotInfo

logger = logging.getLogger(__name__)

# After a reboot everything behind the newest snapshot is applied again before a leader serves:
# 200,000 small entries take some seconds of a processor. At most a twentieth of the time goes into
# copying.
REPLAY_ENTRIES_MAX = 200_000
LOOK_S = 5.0
_REST = 20
_SYNC_POLL_S = 0.05


class Snapshotter:
    """Makes snapshots; one at a time, further requests wait for their turn."""

    def __init__(self, stores: Stores, maintenance: Maintenance) -> None:
        self._stores = stores
        self._maintenance = maintenance
        self._turn = asyncio.Lock()
        self._is_checked = False
        self._took_s = 0.0  # the last copy

    async def run(self, interval_s: float) -> None:
        """Takes a snapshot now and then, if anything was applied since the last. For ever.

        Args:
            interval_s: At the latest after so long; earlier if much was applied, and the first one
                as soon as files of the log could go with it.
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
                logger.warning("snapshot failed: %s", error)

    async def _wait(self, interval_s: float) -> None:
        """Waits until the next snapshot is due."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        while (waited_s := loop.time() - began) < interval_s:
            newest = self._stores.snapshots.newest
            covered = 0 if newest is None else newest.applied_index
            applied = self._stores.store.applied_index
            is_long = applied - covered >= REPLAY_ENTRIES_MAX
            # While as much is yet to be applied, a copy would take time from that, and soon be old.
            is_behind = self._stores.log.last_index - applied >= REPLAY_ENTRIES_MAX
            if is_long and not is_behind and waited_s >= _REST * self._took_s:
                return
            if newest is None and self._is_file_applied():
                return  # on a full disk there may be no room for one, and so nothing could go
            await asyncio.sleep(min(interval_s - waited_s, LOOK_S))

    def _is_file_applied(self) -> bool:
        """Whether a sealed file of the log is applied whole."""
        oldest = next(iter(self._stores.log.segments()), None)
        return oldest is not None and oldest.last_index <= self._stores.store.applied_index

    async def covering(self, index: int) -> SnapshotInfo:
        """Returns an intact snapshot of a state after this entry; takes one if there is none.

        Raises: as `take`.
        """
        await self._check()
        newest = self._stores.snapshots.newest
        return newest if newest is not None and newest.applied_index > index else await self.take()

    async def _check(self) -> bool:
        """Reads the snapshot that was there at the start: nobody is to rely on a damaged one.

        Returns:
            Whether it was intact, or there was none.
        """
        snapshots = self._stores.snapshots
        async with self._turn, self._stores.copying:
            found = snapshots.newest
            if self._is_checked or found is None:
                return True
            self._is_checked = True
            return await self._maintenance.run(partial(snapshots.verify, found.applied_index))

    async def take(self) -> SnapshotInfo:
        """Takes a snapshot of what is applied now.

        Raises:
            DiskFullError: No room; the older snapshot stays.
            DiskFailureError: The disk failed.

        Durability: the snapshot, and the log up to its applied index, are synced on return.
        """
        async with self._turn:
            stores, loop = self._stores, asyncio.get_running_loop()
            async with stores.copying:
                began = loop.time()
                info = await self._copy()
                self._took_s = loop.time() - began
            # With flush "async" entries are applied before they are synced; a snapshot must never
            # know more than the log after a power cut.
            while not self._is_overtaken(info) and stores.log.synced_index < info.applied_index:
                stores.log.request_sync()
                await asyncio.sleep(_SYNC_POLL_S)
            async with stores.copying:
                newest = stores.snapshots.newest
                if newest is not None and self._is_overtaken(info):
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
            except CopyOvertakenError as error:
                logger.info("starting the snapshot again with more room: %s", error)

    def _is_overtaken(self, info: SnapshotInfo) -> bool:
        """Whether there is one of this state or a later one: received, most likely."""
        newest = self._stores.snapshots.newest
        return newest is not None and newest.applied_index >= info.applied_index
