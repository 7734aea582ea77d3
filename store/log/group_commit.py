"""Group commit: what has been written but not synced, and how far the log is durable.

A replica confirms an entry, and the leader counts its own copy, once it is durable here.

The thread that makes the log durable: group commit.

Whatever has been written while one sync runs is covered by the next. The worker knows nothing of
the log: it takes work from a `SyncSource`, runs it where it may block, and reports on the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from dledger.clock import Clock
from dledger.errors import DiskFailureError, DLedgerError, StoreError
from store.filesystem import FileSystem
from store.log.durable_mark import SYNC_INTERVAL_S, DurableMark
from store.log.segment import Segment

logger = logging.getLogger(__name__)


class SyncWork(Protocol):
    """Something to do that may block on the disk."""

    def run(self) -> None:
        """Does it; raises `OSError` or a `DLedgerError` if it failed."""
        ...


class SyncSource(Protocol):
    """Where work comes from and results go."""

    def take_work(self) -> SyncWork | None:
        """Returns all that has gathered, or None. Called on the worker's thread."""
        ...

    def work_done(self, work: SyncWork, error: DLedgerError | None) -> None:
        """Takes the result. Called on the loop."""
        ...

    def idle(self) -> None:
        """Called on the worker's thread once nothing was to do for a moment; must not raise."""
        ...


class SyncWorker(Protocol):
    """Runs the work of one source."""

    def start(self, source: SyncSource) -> None:
        """Binds the source; called once."""
        ...

    def wake(self, delay_s: float = 0.0) -> None:
        """Says that there is work; it is to be taken within `delay_s` at the latest."""
        ...

    def post(self, callback: Callable[[], None]) -> None:
        """Calls back soon on the loop, never from within this call."""
        ...

    def drain(self) -> DLedgerError | None:
        """Blocks until no work is running. Results are reported later all the same.

        Returns:
            The error of the work that failed, if one has.
        """
        ...

    def stop(self) -> None:
        """Finishes what is running and ends. Nothing is reported afterwards."""
        ...


def run_work(work: SyncWork) -> DLedgerError | None:
    """Run `work` and return its error, if any. An `OSError` becomes a `DiskFailureError`."""
    try:
        work.run()
    except OSError as error:
        return DiskFailureError(f"sync of the log failed: {error}; the replica must stop")
    except DLedgerError as error:
        return error
    return None


class ThreadSyncWorker:
    """Syncs in a thread and reports to the event loop that was running at the first `wake`."""

    def __init__(self, *, idle_after_s: float = 0.2) -> None:
        self._idle_after_s = idle_after_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._condition = threading.Condition()
        self._source: SyncSource | None = None
        self._thread: threading.Thread | None = None
        self._wanted = False  # there may be work
        self._urgent = False  # and it must not wait for the delay
        self._delay_s = 0.0
        self._running = False  # work is being done right now
        self._delaying = False  # the thread waits for the delay to pass
        self._stopping = False
        self._error: DLedgerError | None = None

    def start(self, source: SyncSource) -> None:
        """Binds the source; the thread starts with the first `wake`."""
        self._source = source

    def wake(self, delay_s: float = 0.0) -> None:
        """Says that there is work. Call it on the loop."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        if self._thread is None and not self._stopping:
            self._thread = threading.Thread(target=self._run, name="log-sync", daemon=True)
            self._thread.start()
        with self._condition:
            self._wanted = True
            self._delay_s = delay_s
            self._urgent = self._urgent or delay_s <= 0
            if not self._running and (self._urgent or not self._delaying):
                self._condition.notify_all()

    def post(self, callback: Callable[[], None]) -> None:
        """Calls back soon on the loop; at once where there is no loop (tools, tests)."""
        if self._loop is None:
            with contextlib.suppress(RuntimeError):
                self._loop = asyncio.get_running_loop()
        if self._loop is None:
            callback()
        else:
            self._loop.call_soon(callback)

    def drain(self) -> DLedgerError | None:
        """Blocks until no work is running; returns the error of the work that failed."""
        with self._condition:
            while self._running:
                self._condition.wait()
            return self._error

    def stop(self) -> None:
        """Finishes what is running and joins the thread."""
        with self._condition:
            self._stopping = True
            self._condition.notify_all()
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def _run(self) -> None:
        source = self._source
        if source is None:
            return
        while self._wait_for_work(source):
            work = source.take_work()
            error = None if work is None else run_work(work)
            with self._condition:
                self._running = False
                self._error = error
                self._condition.notify_all()
            if work is not None:
                self._report(source, work, error)
            if error is not None:
                return  # what the disk holds is unknown now; nothing may be tried again

    def _wait_for_work(self, source: SyncSource) -> bool:
        """Returns True with `_running` set when there is work, False to end."""
        idle_told = False
        while True:
            with self._condition:
                if not self._wanted and not self._stopping:
                    self._condition.wait(None if idle_told else self._idle_after_s)
                elif self._wanted and not self._urgent and not self._stopping:
                    self._delaying = True
                    self._condition.wait_for(self._is_pressed, self._delay_s)
                    self._delaying = False
                    self._urgent = True
                if self._stopping:
                    return False
                if self._wanted and self._urgent:
                    self._wanted = self._urgent = False
                    self._running = True
                    return True
                if self._wanted or idle_told:
                    continue
                self._running = True  # `idle` touches the disk, so `drain` must wait for it
            idle_told = True
            source.idle()
            with self._condition:
                self._running = False
                self._condition.notify_all()

    def _is_pressed(self) -> bool:
        return self._urgent or self._stopping

    def _report(self, source: SyncSource, work: SyncWork, error: DLedgerError | None) -> None:
        loop = self._loop
        if loop is not None and not self._stopping:
            # The loop may be closed before us when a program ends; then nobody waits any more.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(source.work_done, work, error)


class ManualSyncWorker:
    """Does nothing by itself: a test or a simulation decides when the disk makes progress."""

    def __init__(self) -> None:
        self._source: SyncSource | None = None
        self._posted: deque[Callable[[], None]] = deque()

    def start(self, source: SyncSource) -> None:
        """Binds the source."""
        self._source = source

    def wake(self, delay_s: float = 0.0) -> None:
        """Does nothing; work waits for `run_pending`."""

    def post(self, callback: Callable[[], None]) -> None:
        """Keeps the callback for `run_pending`."""
        self._posted.append(callback)

    def run_pending(self) -> None:
        """Runs all work that has gathered and delivers all results, on the caller's thread."""
        self.run_posted()
        source = self._source
        while source is not None and (work := source.take_work()) is not None:
            source.work_done(work, run_work(work))
        self.run_posted()

    def run_posted(self) -> None:
        """Delivers what was posted; the disk makes no progress."""
        while self._posted:
            self._posted.popleft()()

    def run_idle(self) -> None:
        """Does what a worker does after a while without work."""
        if self._source is not None:
            self._source.idle()

    def drain(self) -> DLedgerError | None:
        """Returns at once: no work is ever under way."""
        return None

    def stop(self) -> None:
        """Forgets what was not delivered."""
        self._source = None
        self._posted.clear()


class InlineSyncWorker(ManualSyncWorker):
    """Syncs within `wake`: `durable_index` has risen when `request_sync` returns."""

    def wake(self, delay_s: float = 0.0) -> None:
        """Runs the work and delivers its result at once."""
        self.run_pending()

    def post(self, callback: Callable[[], None]) -> None:
        """Calls back at once."""
        callback()


class Seal:
    """A segment that takes no more records and is to be closed for good.

    The file belongs to the seal from the moment it is made.
    """

    def __init__(self, fs: FileSystem, segment: Segment, file: int) -> None:
        self.segment = segment
        self.file = file
        self.length = segment.length
        self.is_indexed = False
        self._fs = fs

    def run(self) -> None:
        """Cuts the allocated rest off, syncs, saves the index. Durable on return."""
        self._fs.truncate(self.file, self.length)
        self._fs.sync(self.file)
        self.is_indexed = self.segment.save_index()
        self.abandon()

    def abandon(self) -> None:
        """Closes the file."""
        with contextlib.suppress(OSError):
            self._fs.close(self.file)

    def finish(self) -> None:
        """Frees the memory that the index file replaces, unless the segment was reopened."""
        segment = self.segment
        if self.is_indexed and segment.file is None and segment.length == self.length:
            segment.drop_positions()


class SyncBatch:
    """Everything that one sync makes durable, in an order that any crash may interrupt."""

    def __init__(self, group: GroupCommit) -> None:
        self.seals: list[Seal] = []
        self.is_directory_dirty = False
        self.file: int | None = None  # of the segment open for appending
        self.index = 0
        self.offset = 0
        self.epoch = 0
        self._group = group

    def run(self) -> None:
        """Syncs sealed segments, then names, then the open segment, then raises the mark."""
        for seal in self.seals:
            seal.run()
        self._group.run_sync(self)


class GroupCommit:
    """Collects what must be synced, hands it to the worker, announces what became durable.

    `durable_index` is what may be acknowledged: with flush "async" that is what was written, and
    `synced_index` follows. Both never rise above what the log holds: truncation starts a new epoch,
    and results of an older one no longer count.

    Concurrency: everything belongs to the loop, except `take_work`, `idle` and `run_sync`, which
    the worker calls on its thread.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: Path,
        mark: DurableMark,
        worker: SyncWorker,
        clock: Clock,
        *,
        async_delay_s: float | None,
    ) -> None:
        """`async_delay_s` None means flush mode "sync"."""
        self.durable_index = 0
        self.synced_index = 0
        self.synced_offset = 0
        self.failure: StoreError | None = None
        self.sync_count = 0
        self.sync_seconds = 0.0
        self._fs = fs
        self._directory = directory
        self._mark = mark
        self._worker = worker
        self._clock = clock
        self._async_delay_s = async_delay_s
        self._epoch = 0
        self._lock = threading.Lock()  # guards the next two, for a few instructions only
        self._gathering = SyncBatch(self)
        self._is_requested = False
        self._mark_synced_at = clock.monotonic()
        self._on_durable: list[Callable[[int], None]] = []
        self._on_failure: list[Callable[[StoreError], None]] = []
        self._announced_index = 0
        self._is_announcing = False
        worker.start(self)

    def begin(self, index: int, offset: int) -> None:
        """Takes note of what an opened log holds, all of it synced."""
        self.durable_index = self.synced_index = self._announced_index = index
        self.synced_offset = offset

    # --- loop -----------------------------------------------------------------------------------

    def subscribe_durable(self, callback: Callable[[int], None]) -> None:
        """Calls back on the loop with the new `durable_index` whenever it has risen."""
        self._on_durable.append(callback)

    def subscribe_failure(self, callback: Callable[[StoreError], None]) -> None:
        """Calls back once, when a write or sync has failed."""
        self._on_failure.append(callback)

    def add_seal(self, seal: Seal) -> None:
        """Queues a full segment; it is sealed with the next sync."""
        with self._lock:
            if self._gathering.file == seal.file:
                self._gathering.file = None  # the seal syncs it, and then closes it
            self._gathering.seals.append(seal)

    def note_names_changed(self) -> None:
        """Says that the next sync must make names in the directory durable."""
        with self._lock:
            self._gathering.is_directory_dirty = True

    def request(self, index: int, offset: int, file: int | None) -> None:
        """Asks for a sync of everything up to this index and offset."""
        if self.failure is not None or index == self.synced_index:
            return
        self._gather(index, offset, file)
        if self._async_delay_s is None:
            self._worker.wake()
            return
        self._worker.wake(self._async_delay_s)
        if index > self.durable_index:
            self.durable_index = index
            self._announce_soon()

    def settle(self, index: int, offset: int, file: int | None) -> None:
        """Syncs everything up to this index, here and now.

        Raises:
            StoreError: A sync failed, here or on the worker.

        Durability: everything up to `index` is synced on return.
        """
        self._gather(index, offset, file)
        batch = self.take_work()  # None if the worker was faster
        error = self._worker.drain()
        if error is None and batch is not None and self.failure is None:
            error = run_work(batch)
        if error is not None:
            self.fail(_as_failure(error))
        if self.failure is not None:
            raise self.failure
        if isinstance(batch, SyncBatch):
            for seal in batch.seals:
                seal.finish()
        self._note_synced(index, offset)
        self._announce_soon()

    def restart(self, index: int, offset: int) -> None:
        """Takes note that the log now ends here, and is synced to here, after a truncation."""
        self._epoch += 1
        self.synced_index, self.synced_offset = index, offset
        self.durable_index = index
        self._announced_index = min(self._announced_index, index)
        self._announce_soon()

    def fail(self, error: StoreError) -> None:
        """Marks the log as failed for good and tells all subscribers, once."""
        if self.failure is not None:
            return
        self.failure = error
        # Not critical: the one line before the process stops is written by who stops it.
        logger.error("log failed error=%s", error)
        for callback in self._on_failure:
            callback(error)

    def close(self) -> None:
        """Stops the worker. What was not settled before is not synced."""
        self._worker.stop()
        batch = self.take_work()
        if isinstance(batch, SyncBatch):
            for seal in batch.seals:
                seal.abandon()
        self._on_durable.clear()
        self._on_failure.clear()

    def work_done(self, work: SyncWork, error: DLedgerError | None) -> None:
        """Takes the result of a batch."""
        if error is not None:
            self.fail(_as_failure(error))
            return
        if not isinstance(work, SyncBatch):
            return
        for seal in work.seals:
            seal.finish()
        if work.epoch == self._epoch:
            self._note_synced(work.index, work.offset)
            self._announce()

    def _gather(self, index: int, offset: int, file: int | None) -> None:
        with self._lock:
            batch = self._gathering
            batch.index, batch.offset, batch.file = index, offset, file
            batch.epoch = self._epoch
            self._is_requested = True

    def _note_synced(self, index: int, offset: int) -> None:
        if index > self.synced_index:
            self.synced_index, self.synced_offset = index, offset
        self.durable_index = max(self.durable_index, index)

    def _announce_soon(self) -> None:
        # Never from within `request_sync` or `truncate_from`: their callers are in the middle of
        # something, and all that is written in one turn of the loop is announced at once.
        if not self._is_announcing and self.durable_index > self._announced_index:
            self._is_announcing = True
            self._worker.post(self._announce)

    def _announce(self) -> None:
        self._is_announcing = False
        index = self.durable_index
        if index <= self._announced_index or self.failure is not None:
            return
        self._announced_index = index
        for callback in self._on_durable:
            callback(index)

    # --- the worker's thread --------------------------------------------------------------------

    def take_work(self) -> SyncWork | None:
        """Returns what has gathered since the last call, or None if nothing was asked for."""
        with self._lock:
            if not self._is_requested:
                return None
            batch, self._gathering = self._gathering, SyncBatch(self)
            self._is_requested = False
            return batch

    def run_sync(self, batch: SyncBatch) -> None:
        """Does the second half of `SyncBatch.run`."""
        started = self._clock.monotonic()
        if batch.is_directory_dirty or batch.seals:
            self._fs.sync_directory(self._directory)
        if batch.file is not None:
            self._fs.sync(batch.file)
        ended = self._clock.monotonic()
        self._mark.raise_to(batch.offset)
        self.sync_count += 1
        self.sync_seconds += ended - started
        if batch.seals or ended - self._mark_synced_at >= SYNC_INTERVAL_S:
            self._mark.sync()
            self._mark_synced_at = ended

    def idle(self) -> None:
        """Makes the mark durable when the log has come to rest."""
        if not self._mark.is_dirty:
            return
        # A mark that could not be synced claims too little at worst, so this is not fatal.
        with contextlib.suppress(OSError):
            self._mark.sync()
            self._mark_synced_at = self._clock.monotonic()


def _as_failure(error: DLedgerError) -> StoreError:
    return error if isinstance(error, StoreError) else DiskFailureError(str(error))
