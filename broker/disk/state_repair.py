"""Background verification and repair of a replica's state, snapshot and indexes.

All are derived from the log, so a replica repairs them on its own:

* An index file is rebuilt from the log, while reads of it fail with a retryable error.
* A snapshot is taken again from the state, which is verified as it is copied.
* A damaged state stops the replica. The next start restores the snapshot and replays the log.

Reads find damage in what they use. The scrub finds the rest, before a second fault can leave a
file without the source from which it would be repaired.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from broker.disk.indexer import rebuild_file
from broker.disk.maintenance_thread import Maintenance
from broker.disk.stores import Stores
from broker.task_health import TaskHealth
from dledger.errors import DiskFailureError, DiskFullError
from store.state.checked_file import verify_immutable
from store.state.id_file import DamagedIdFileError
from store.state.id_index import key_ranges
from store.state.lmdb_env import UnusableStateError, store_errors

# Each scrub reads at most `STEP_BYTES` every `STEP_S`: 5 MiB/s.
STEP_BYTES: Final = 256 << 10
STEP_S: Final = 0.05
# After a pass, a scrub pauses for a multiple of the time that the pass took.
PAUSE_FACTOR: Final = 9
PAUSE_MIN_S: Final = 10.0
RETRY_S: Final = 1.0


class StateRepair:
    """The service that scrubs the files under `state/` and `snapshots/`, and replaces them."""

    def __init__(
        self,
        stores: Stores,
        maintenance: Maintenance,
        take_snapshot: Callable[[], Awaitable[object]],
        health: TaskHealth,
    ) -> None:
        self._stores = stores
        self._maintenance = maintenance
        self._take_snapshot = take_snapshot
        self._health = health
        self._is_index_damaged = asyncio.Event()
        stores.store.index.on_damaged = self._is_index_damaged.set

    async def run(self) -> None:
        """Scrub and repair forever.

        Raises:
            DiskFailureError: The state is damaged, and the replica must restart.
        """
        tasks = [
            asyncio.ensure_future(each)
            for each in (
                self._watch_state(),
                self._rebuild_index_files(),
                self._repeat("state-scrub", self.scrub_state),
                self._repeat("snapshot-scrub", self.scrub_snapshot, self._stores.snapshot_resent),
                self._repeat("index-scrub", self.scrub_index),
                self._repeat("id-index-scrub", self.scrub_ids),
            )
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _repeat(
        self, name: str, scrub: Callable[[], AsyncIterator[None]], due: asyncio.Event | None = None
    ) -> None:
        """Run a scrub after each pause, which the event `due` cuts short."""
        steps, due = 0, due or asyncio.Event()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(max(PAUSE_MIN_S, PAUSE_FACTOR * steps * STEP_S)):
                    await due.wait()
            due.clear()
            steps = 0
            with self._health.attempt(name):
                async for _ in scrub():
                    steps += 1
                    await asyncio.sleep(STEP_S)

    async def _watch_state(self) -> None:
        """Stop the replica also if the read that found damage did not pass its error on."""
        while True:
            await asyncio.sleep(RETRY_S)
            self._stores.store.check_intact()

    async def scrub_state(self) -> AsyncIterator[None]:
        """Verify the state, yielding after each step. Raises like `run`."""
        page = 0
        # On the event loop, because a commit between the read and the check would look like damage.
        while page := self._stores.store.verify(page, STEP_BYTES):
            yield
        self._stores.store.repair_mark()

    async def scrub_snapshot(self) -> AsyncIterator[None]:
        """Verify the snapshot, yielding after each step, and take a new one if it is lost."""
        stores, snapshots = self._stores, self._stores.snapshots
        if (info := snapshots.newest) is not None:
            steps = snapshots.check_in_steps(info, STEP_BYTES)
            while (is_intact := await self._maintenance.run(partial(next, steps))) is None:
                yield
            if not is_intact:
                async with stores.copying:
                    if snapshots.newest == info:
                        await self._maintenance.run(partial(snapshots.verify, info.applied_index))
        # Without a snapshot, only a complete log can rebuild the state.
        if snapshots.newest is None and stores.log.first_index > 1:
            await self._take_snapshot()

    async def scrub_index(self) -> AsyncIterator[None]:
        """Verify the index files, yielding after each step."""
        for file in self._stores.store.index.readers:
            page = 0
            while not file.is_damaged:
                try:
                    with store_errors(file.path):
                        step = partial(verify_immutable, file.path, page, STEP_BYTES)
                        page = await self._maintenance.run(step)
                except UnusableStateError as error:
                    if file in self._stores.store.index.readers:  # else it has expired
                        file.set_damaged(str(error))
                    break
                yield
                if not page:
                    break

    async def scrub_ids(self) -> AsyncIterator[None]:
        """Verify the files of the id index, yielding after each step."""
        ids = self._stores.store.ids
        for file in ids.files:
            for keys in key_ranges(file.id_count):
                if file not in ids.parts:
                    break
                try:
                    file.verify(*keys)
                except DamagedIdFileError as error:
                    ids.discard(error)
                yield

    async def _rebuild_index_files(self) -> None:
        while True:
            await self._is_index_damaged.wait()
            self._is_index_damaged.clear()
            if not await self.rebuild_index_files():
                await asyncio.sleep(RETRY_S)
                self._is_index_damaged.set()

    async def rebuild_index_files(self) -> bool:
        """Rebuild the index files that are known to be damaged. Return whether none is left."""
        log, store, index = self._stores.log, self._stores.store, self._stores.store.index
        with self._health.attempt("index-rebuild"):
            for file in [each for each in index.readers if each.is_damaged]:
                try:
                    await rebuild_file(log, index, file, self._maintenance, store.retained_offset)
                except (DiskFullError, DiskFailureError) as error:
                    # LMDB can report a full disk as an I/O error. A failed disk also stops the log.
                    self._health.record_failure("index-rebuild", error)
        return not any(each.is_damaged for each in index.readers)
