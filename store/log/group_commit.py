"""Group commit: batches log writes into syncs and tracks the durable index.

A follower confirms an entry, and the leader counts its own copy, only once `durable_index` has
reached the entry. At most one sync runs at a time. The next sync covers all writes made meanwhile.

`GroupCommit` decides which files to sync and in which order. A `SyncWorker` knows nothing about the
log: it takes work from a `SyncSource`, runs it where blocking is allowed, and reports the result on
the event loop.

Syncing with Linux AIO instead of a thread would make single sends faster. But a killed process that
uses AIO closes its sockets later, which would delay every failover.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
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
    """A unit of work that may block on the disk."""

    def run(self) -> None:
        """Run the work. Raise `OSError` or `DLedgerError` on failure."""
        ...


class SyncSource(Protocol):
    """The supplier of a `SyncWorker`'s disk work and the receiver of its results."""

    def take_work(self) -> SyncWork | None:
        """Remove and return the pending work, or None. Called on the worker's thread."""
        ...

    def work_done(self, work: SyncWork, error: DLedgerError | None) -> None:
        """Handle the result of `work`. Called on the event loop."""
        ...

    def idle(self) -> None:
        """Do background work after a quiet period. Called on the worker; must not raise."""
        ...


class SyncWorker(Protocol):
    """An executor that runs the blocking disk syncs requested by one `SyncSource`."""

    def start(self, source: SyncSource) -> None:
        """Set the `SyncSource` from which this worker takes its work. Called once."""
        ...

    def wake(self, delay_s: float = 0.0) -> None:
        """Signal that work is pending and should start within `delay_s`."""
        ...

    def post(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the event loop, never calling it synchronously."""
        ...

    def drain(self) -> DLedgerError | None:
        """Block until no work is running. Results are still reported asynchronously.

        Returns:
            The error of the failed work, if any.
        """
        ...

    def stop(self) -> None:
        """Wait for the running work and stop. No results are reported afterwards."""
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
    """A worker thread that reports to the event loop on which `wake` was first called."""

    def __init__(self, *, idle_after_s: float = 0.2) -> None:
        self._idle_after_s = idle_after_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._condition = threading.Condition()
        self._source: SyncSource | None = None
        self._thread: threading.Thread | None = None
        self._wanted = False  # work may be pending
        self._urgent = False  # the pending work must skip the delay
        self._delay_s = 0.0
        self._running = False  # the thread is accessing the disk
        self._delaying = False  # the thread is waiting out the delay
        self._stopping = False
        self._error: DLedgerError | None = None

    def start(self, source: SyncSource) -> None:
        """Set the `SyncSource` that supplies the work. The thread starts at the first `wake`."""
        self._source = source

    def wake(self, delay_s: float = 0.0) -> None:
        """Signal that work is pending. Call on the event loop."""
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
        """Schedule `callback` on the event loop, or call it now if there is no loop."""
        if self._loop is None:
            with contextlib.suppress(RuntimeError):
                self._loop = asyncio.get_running_loop()
        if self._loop is None:
            callback()
        else:
            self._loop.call_soon(callback)

    def drain(self) -> DLedgerError | None:
        """Block until no work is running. Return the error of the failed work, if any."""
        with self._condition:
            while self._running:
                self._condition.wait()
            return self._error

    def stop(self) -> None:
        """Wait for the running work and join the thread."""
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
                # Never retry a failed sync. Linux marks the unwritten pages as clean, so a second
                # sync would succeed although the data is not on disk.
                return

    def _wait_for_work(self, source: SyncSource) -> bool:
        """Wait for work. Return True with `_running` set, or False if the worker must stop."""
        idle_reported = False
        while True:
            with self._condition:
                if not self._wanted and not self._stopping:
                    self._condition.wait(None if idle_reported else self._idle_after_s)
                elif self._wanted and not self._urgent and not self._stopping:
                    self._delaying = True
                    self._condition.wait_for(self._should_skip_delay, self._delay_s)
                    self._delaying = False
                    self._urgent = True
                if self._stopping:
                    return False
                if self._wanted and self._urgent:
                    self._wanted = self._urgent = False
                    self._running = True
                    return True
                if self._wanted or idle_reported:
                    continue
                self._running = True  # `idle` touches the disk, so `drain` must wait for it
            idle_reported = True
            source.idle()
            with self._condition:
                self._running = False
                self._condition.notify_all()

    def _should_skip_delay(self) -> bool:
        return self._urgent or self._stopping

    def _report(self, source: SyncSource, work: SyncWork, error: DLedgerError | None) -> None:
        loop = self._loop
        if loop is not None and not self._stopping:
            # At exit, the loop may already be closed. The result is then no longer needed.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(source.work_done, work, error)


class Seal:
    """The work that remains when a segment is full: trim, sync, index and close its file.

    Owns the segment's file descriptor.
    """

    def __init__(self, fs: FileSystem, segment: Segment, file: int) -> None:
        self.segment = segment
        self.file = file
        self.length = segment.length
        self.is_indexed = False
        self._fs = fs

    def run(self) -> None:
        """Trim the unused allocation, sync the segment, write its index and close the file."""
        self._fs.truncate(self.file, self.length)
        self._fs.sync(self.file)
        self.is_indexed = self.segment.save_index()
        self.abandon()

    def abandon(self) -> None:
        """Close the file."""
        with contextlib.suppress(OSError):
            self._fs.close(self.file)

    def finish(self) -> None:
        """Free the in-memory index if it was saved and the segment has not been reopened."""
        segment = self.segment
        if self.is_indexed and segment.file is None and segment.length == self.length:
            segment.drop_positions()


class SyncBatch:
    """The work of one sync, ordered so that a crash at any step is recoverable."""

    def __init__(self, group: GroupCommit) -> None:
        self.seals: list[Seal] = []
        self.is_directory_dirty = False
        self.file: int | None = None  # the active segment's descriptor
        self.index = 0
        self.offset = 0
        self.epoch = 0
        self._group = group

    def run(self) -> None:
        """Sync the full segments, the directory and the active segment, in that order.

        Then record the synced offset in the durable mark file.
        """
        # Invariant: a segment is sealed before the mark passes its end. Recovery relies on this to
        # skip the segments below the mark.
        for seal in self.seals:
            seal.run()
        self._group.run_sync(self)


class GroupCommit:
    """The coordinator that batches sync requests and notifies subscribers of progress.

    `durable_index` is the highest index that may be acknowledged. With flush="sync" it equals
    `synced_index`. With flush="async" it covers all requested writes, and `synced_index` lags.

    Invariant: neither index exceeds the log's last index. Each truncation starts a new epoch, and
    results from an older epoch are ignored.

    Concurrency: the worker's thread calls `take_work`, `idle` and `run_sync`. Call all other
    methods on the event loop.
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
        """Start the worker. `async_delay_s` is the flush interval, or None for flush="sync"."""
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
        self._strict_index = 0  # the last entry that is durable only once it is synced
        self._epoch = 0
        self._lock = threading.Lock()  # guards the next two fields; never held during I/O
        self._pending_batch = SyncBatch(self)
        self._is_requested = False
        self._mark_synced_at = clock.monotonic()
        self._on_durable: list[Callable[[int], None]] = []
        self._on_failure: list[Callable[[StoreError], None]] = []
        self._announced_index = 0
        self._is_announcing = False
        worker.start(self)

    def begin(self, index: int, offset: int) -> None:
        """Initialize the indexes from a recovered, fully synced log."""
        self.durable_index = self.synced_index = self._announced_index = index
        self.synced_offset = offset

    # --- event loop -----------------------------------------------------------------------------

    def subscribe_durable(self, callback: Callable[[int], None]) -> None:
        """Register a callback that runs on the event loop when `durable_index` advances."""
        self._on_durable.append(callback)

    def subscribe_failure(self, callback: Callable[[StoreError], None]) -> None:
        """Register a callback that runs once if a write or sync fails."""
        self._on_failure.append(callback)

    def add_seal(self, seal: Seal) -> None:
        """Queue a full segment to be trimmed, synced and closed by the next sync."""
        with self._lock:
            if self._pending_batch.file == seal.file:
                self._pending_batch.file = None  # the seal syncs and closes this descriptor
            self._pending_batch.seals.append(seal)

    def mark_directory_dirty(self) -> None:
        """Make the next sync include the directory."""
        with self._lock:
            self._pending_batch.is_directory_dirty = True

    def require_sync(self, index: int) -> None:
        """Act as with flush="sync" until the entry at `index` is synced."""
        self._strict_index = index

    def request(self, index: int, offset: int, file: int | None) -> None:
        """Schedule a sync of the log up to `index` and `offset`."""
        if self.failure is not None or index == self.synced_index:
            return
        self._extend_batch(index, offset, file)
        if self._async_delay_s is None or self.synced_index < self._strict_index:
            self._worker.wake()
            return
        self._worker.wake(self._async_delay_s)
        # flush="async": confirm before the sync. A power loss can drop these entries.
        if index > self.durable_index:
            self.durable_index = index
            self._announce_soon()

    def sync_now(self, index: int, offset: int, file: int | None) -> None:
        """Sync the log up to `index` and block until done.

        Raises:
            StoreError: A sync failed, on this thread or on the worker.
        """
        self._extend_batch(index, offset, file)
        batch = self.take_work()  # None if the worker has already taken it
        # Wait for the worker's batch first: it may contain earlier seals, and the mark must not
        # pass them. If that batch failed, do not sync again, because a retry could falsely succeed.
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
        self._record_synced(index, offset)
        self._announce_soon()

    def restart(self, index: int, offset: int) -> None:
        """Reset the indexes after the log was truncated or replaced, and synced to its end.

        The results of earlier syncs are ignored from now on.
        """
        self._epoch += 1
        self._strict_index = 0
        self.synced_index, self.synced_offset = index, offset
        self.durable_index = index
        self._announced_index = min(self._announced_index, index)
        self._announce_soon()

    def fail(self, error: StoreError) -> None:
        """Mark the log as permanently failed and notify the subscribers. Idempotent."""
        if self.failure is not None:
            return
        self.failure = error
        # Not CRITICAL: the subscriber that stops the process logs at that level.
        logger.error("the commit log has failed and accepts no more writes: reason=%s", error)
        for callback in self._on_failure:
            callback(error)

    def close(self) -> None:
        """Stop the worker and discard pending work without syncing it."""
        self._worker.stop()
        batch = self.take_work()
        if isinstance(batch, SyncBatch):
            for seal in batch.seals:
                seal.abandon()
        self._on_durable.clear()
        self._on_failure.clear()

    def work_done(self, work: SyncWork, error: DLedgerError | None) -> None:
        """Handle a finished sync: advance the indexes, or fail the log on an error."""
        if error is not None:
            self.fail(_as_failure(error))
            return
        if not isinstance(work, SyncBatch):
            return
        for seal in work.seals:
            seal.finish()
        # Ignore a result from before a truncation. Example: a sync up to index 10 completes, the
        # log is truncated to 7, new entries 8 to 10 are appended, and only then is the result
        # delivered. Counting it would confirm new entries that are not synced.
        if work.epoch == self._epoch:
            self._record_synced(work.index, work.offset)
            self._announce()

    def _extend_batch(self, index: int, offset: int, file: int | None) -> None:
        with self._lock:
            batch = self._pending_batch
            batch.index, batch.offset, batch.file = index, offset, file
            batch.epoch = self._epoch
            self._is_requested = True

    def _record_synced(self, index: int, offset: int) -> None:
        if index > self.synced_index:
            self.synced_index, self.synced_offset = index, offset
        self.durable_index = max(self.durable_index, index)

    def _announce_soon(self) -> None:
        # Defer the callbacks: the callers of `request_sync` and `truncate_from` are not reentrant.
        # This also merges all writes of one loop iteration into a single notification.
        if not self._is_announcing and self.durable_index > self._announced_index:
            self._is_announcing = True
            self._worker.post(self._announce)

    def _announce(self) -> None:
        self._is_announcing = False
        index = self.durable_index
        # After a failure, the content of the disk is unknown, so confirm no further entries.
        if index <= self._announced_index or self.failure is not None:
            return
        self._announced_index = index
        for callback in self._on_durable:
            callback(index)

    # --- worker thread --------------------------------------------------------------------------

    def take_work(self) -> SyncWork | None:
        """Remove and return the pending batch, or None if no sync was requested."""
        with self._lock:
            if not self._is_requested:
                return None
            batch, self._pending_batch = self._pending_batch, SyncBatch(self)
            self._is_requested = False
            return batch

    def run_sync(self, batch: SyncBatch) -> None:
        """Sync the directory and the active segment, then record the synced offset."""
        started = self._clock.monotonic()
        # Records in a new segment are durable only once its directory entry is.
        if batch.is_directory_dirty or batch.seals:
            self._fs.sync_directory(self._directory)
        if batch.file is not None:
            self._fs.sync(batch.file)
        ended = self._clock.monotonic()
        # Raise the mark only after the data is synced. If the mark reached the disk first, a power
        # loss would make a harmless torn tail look like corruption.
        self._mark.raise_to(batch.offset)
        self.sync_count += 1
        self.sync_seconds += ended - started
        # Syncing the mark with every batch would double the number of syncs. A lagging mark loses
        # no records, because recovery keeps the valid records above it.
        if batch.seals or ended - self._mark_synced_at >= SYNC_INTERVAL_S:
            self._mark.sync()
            self._mark_synced_at = ended

    def idle(self) -> None:
        """Sync the file that records the log's synced offset, once writes have paused."""
        if not self._mark.is_dirty:
            return
        # A failure is not fatal: an unsynced mark can only be too low.
        with contextlib.suppress(OSError):
            self._mark.sync()
            self._mark_synced_at = self._clock.monotonic()


def _as_failure(error: DLedgerError) -> StoreError:
    return error if isinstance(error, StoreError) else DiskFailureError(str(error))
