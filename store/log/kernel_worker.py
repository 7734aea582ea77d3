"""The sync worker of a log on a real disk, where the kernel syncs in the background."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable

from dledger.errors import DLedgerError
from store.log.kernel_sync import KernelSync
from store.log.mark_file import SYNC_INTERVAL_S
from store.log.sync_worker import LoopSyncWorker, SyncSource, SyncWork, attempt, run_work

_LOG, _MARK = 1, 2  # what the kernel is asked to sync


class KernelSyncWorker(LoopSyncWorker):
    """Has the kernel sync what is one file. Other work, which is rare, gets a thread of its own.

    Concurrency: the loop only.
    """

    def __init__(self, kernel: KernelSync) -> None:
        self._kernel = kernel
        self._source: SyncSource | None = None
        self._work: SyncWork | None = None  # under way,
        self._thread: _Worker | None = None  # in this thread, or else in the kernel
        self._begun_s = 0.0
        self._wanted = False  # there may be more
        self._error: DLedgerError | None = None
        self._is_attached = False
        self._mark_timer: asyncio.TimerHandle | None = None

    def start(self, source: SyncSource) -> None:
        """Binds the source."""
        self._source = source

    def wake(self, delay_s: float = 0.0) -> None:
        """Says that there is work. It begins now, or after what is under way."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        if not self._is_attached:
            self._is_attached = True
            self._loop.add_reader(self._kernel.descriptor, self._kernel_ended)
        self._wanted = True
        if self._work is None:
            self._begin(self._loop)

    def drain(self) -> DLedgerError | None:
        """Blocks until no work is under way; returns the error of the work that failed."""
        while self._work is not None and self._loop is not None:
            if self._thread is not None:
                self._thread.join()
                error = self._thread.error
            else:
                ended = dict(self._kernel.wait())
                if _LOG not in ended:
                    continue
                error = self._finish(self._work, ended[_LOG])
            self._loop.call_soon(self._report, self._over(error), error)
        return self._error

    def stop(self) -> None:
        """Finishes what is under way and ends. May be called twice."""
        if self._source is None:
            return
        self.drain()
        self._source = None
        if self._mark_timer is not None:
            self._mark_timer.cancel()
        if self._is_attached and self._loop is not None:
            with contextlib.suppress(RuntimeError):  # it is closed
                self._loop.remove_reader(self._kernel.descriptor)
        self._kernel.close()

    def _begin(self, loop: asyncio.AbstractEventLoop) -> None:
        self._wanted = False
        if self._source is None or self._error is not None:
            return  # after an error, what the disk holds is unknown: nothing may be tried again
        work = self._source.take_work()
        if work is None:
            return
        self._work, self._begun_s = work, loop.time()
        if self._mark_timer is None:
            self._mark_timer = loop.call_later(SYNC_INTERVAL_S, self._sync_mark)
        file = work.single_file
        if file is not None:
            try:
                self._kernel.begin(file, _LOG)
                return
            except OSError:  # the kernel has no room for more
                pass
        self._thread = _Worker(work, loop, self._thread_ended)
        self._thread.start()

    def _kernel_ended(self) -> None:
        error = dict(self._kernel.ended()).get(_LOG)
        if error is not None and self._work is not None:
            failure = self._finish(self._work, error)
            self._report(self._over(failure), failure)

    def _thread_ended(self, thread: _Worker) -> None:
        if self._thread is thread:  # `drain` was not faster
            self._report(self._over(thread.error), thread.error)

    def _finish(self, work: SyncWork, error: int) -> DLedgerError | None:
        """Does what is left of a work whose file was synced; returns how it failed."""
        took_s = 0.0 if self._loop is None else self._loop.time() - self._begun_s

        def finish() -> None:
            if error:
                raise OSError(error, os.strerror(error))
            work.finish(took_s)

        return attempt(finish)

    def _over(self, error: DLedgerError | None) -> SyncWork | None:
        work, self._work, self._thread = self._work, None, None
        self._error = error
        return work

    def _report(self, work: SyncWork | None, error: DLedgerError | None) -> None:
        """Begins what has gathered meanwhile, and then tells of what has ended."""
        if self._wanted and self._work is None and self._loop is not None:
            self._begin(self._loop)
        if self._source is not None and work is not None:
            self._source.work_done(work, error)

    def _sync_mark(self) -> None:
        """Again and again, until there was nothing to sync and no work is under way."""
        self._mark_timer = None
        file = None if self._source is None else self._source.take_mark()
        if file is not None:
            with contextlib.suppress(OSError):
                self._kernel.begin(file, _MARK)
        if self._loop is not None and (file is not None or self._work is not None):
            self._mark_timer = self._loop.call_later(SYNC_INTERVAL_S, self._sync_mark)


class _Worker(threading.Thread):
    """Does one work, and calls back on the loop."""

    def __init__(
        self, work: SyncWork, loop: asyncio.AbstractEventLoop, ended: Callable[[_Worker], None]
    ) -> None:
        super().__init__(name="log-sync", daemon=True)
        self.error: DLedgerError | None = None
        self._work, self._loop, self._ended = work, loop, ended

    def run(self) -> None:
        """Does it."""
        self.error = run_work(self._work)
        with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
            self._loop.call_soon_threadsafe(self._ended, self)
