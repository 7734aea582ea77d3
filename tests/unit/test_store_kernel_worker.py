"""Syncing by the kernel: what is reported, when, and what happens where it cannot."""

import asyncio
import errno
import os
import threading

import pytest

from dledger.errors import DiskFailureError
from store.log import kernel_sync, kernel_worker
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.kernel_sync import KernelSync
from store.log.kernel_worker import KernelSyncWorker
from store.log.sync_worker import ThreadSyncWorker
from tests.support.waiting import until

DEADLINE_S = 60.0


def interface(file):
    try:
        return KernelSync(file)
    except OSError as error:
        pytest.skip(f"this system cannot sync in the background: {error}")


class HeldKernel:
    """Syncs when it is told to; the descriptor is a real one."""

    def __init__(self):
        self.descriptor = os.eventfd(0, os.EFD_NONBLOCK)
        self.begun, self.over = [], []

    def begin(self, file, number):
        self.begun.append((file, number))

    def end(self, error=0):
        self.over += [(number, error) for _, number in self.begun]
        self.begun.clear()
        os.eventfd_write(self.descriptor, 1)

    def ended(self):
        os.eventfd_read(self.descriptor)
        over, self.over = self.over, []
        return over

    def wait(self):
        self.end()
        return self.ended()

    def close(self):
        os.close(self.descriptor)


class Work:
    def __init__(self, file=None):
        self.single_file, self.steps = file, []

    def run(self):
        self.steps.append(threading.current_thread().name)

    def finish(self, seconds):
        assert seconds >= 0
        self.steps.append("finished")


class Source:
    def __init__(self, mark=None):
        self.waiting, self.done, self.mark, self.marks = [], [], mark, 0
        self.changed = asyncio.Event()

    def take_work(self):
        return self.waiting.pop(0) if self.waiting else None

    def work_done(self, work, error):
        self.done.append((work, error))
        self.changed.set()

    def take_mark(self):
        mark, self.mark = self.mark, None
        self.marks += mark is not None
        self.changed.set()
        return mark

    async def until(self, condition):
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


@pytest.fixture
def file(tmp_path):
    descriptor = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    os.write(descriptor, b"x" * 10_000)
    yield descriptor
    os.close(descriptor)


def test_the_kernel_syncs_files_and_a_thread_does_the_rest(file):
    async def scenario():
        source, worker = Source(mark=file), KernelSyncWorker(interface(file))
        worker.start(source)
        works = [Work(file), Work(), Work(file)]
        for count, work in enumerate(works, 1):
            source.waiting.append(work)
            worker.wake()
            await source.until(lambda count=count: len(source.done) == count)
        assert source.done == [(work, None) for work in works]
        assert [work.steps for work in works] == [["finished"], ["log-sync"], ["finished"]]
        await source.until(lambda: source.marks)
        worker.stop()
        worker.stop()

    asyncio.run(scenario())


def test_draining_waits_and_the_report_comes_later(file):
    async def scenario():
        source, worker = Source(), KernelSyncWorker(interface(file))
        worker.start(source)
        for work in (Work(file), Work()):
            source.waiting.append(work)
            worker.wake()
            reported = len(source.done)
            assert worker.drain() is None
            assert work.steps and len(source.done) == reported
            await source.until(lambda reported=reported: len(source.done) == reported + 1)
        worker.stop()

    asyncio.run(scenario())


def test_after_an_error_nothing_is_tried_again(file):
    async def scenario():
        kernel, source = HeldKernel(), Source()
        worker = KernelSyncWorker(kernel)
        worker.start(source)
        failing, other = Work(file), Work(file)
        source.waiting = [failing, other]
        worker.wake()
        worker.wake()
        kernel.end(errno.EIO)
        await source.until(lambda: source.done)
        [(work, error)] = source.done
        assert work is failing and isinstance(error, DiskFailureError) and not work.steps
        worker.wake()
        assert source.waiting == [other] and not kernel.begun
        assert worker.drain() is error
        worker.stop()

    asyncio.run(scenario())


def test_an_entry_is_durable_when_the_kernel_says_so(tmp_path):
    async def scenario():
        kernel, told = HeldKernel(), asyncio.Event()
        log = CommitLog.open(tmp_path, sync_worker=KernelSyncWorker(kernel))
        log.subscribe_durable(lambda _index: told.set())
        log.append(1, 1, b"first")
        log.sync()  # with the name of the new file
        await told.wait()
        told.clear()
        log.append(2, 1, b"second")
        log.request_sync()
        log.append(3, 1, b"third")
        log.request_sync()
        await asyncio.sleep(0)
        assert log.durable_index == 1 and len(kernel.begun) == 1
        for durable in (2, 3):
            kernel.end()
            async with asyncio.timeout(DEADLINE_S):
                await told.wait()
            told.clear()
            assert log.durable_index == durable
        log.close()

    asyncio.run(scenario())


def test_where_the_kernel_cannot_a_thread_syncs(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_sync.platform, "machine", lambda: "abacus")
    log = CommitLog.open(tmp_path / "a")
    assert isinstance(log._group._worker, ThreadSyncWorker)
    log.close()
    monkeypatch.undo()
    log = CommitLog.open(tmp_path / "b", StoreConfig(flush="async"))
    assert isinstance(log._group._worker, ThreadSyncWorker)
    log.close()


async def test_stopping_finishes_what_is_under_way_and_leaves_nothing_open(file):
    kernel, source, work = HeldKernel(), Source(), Work(file)
    worker = KernelSyncWorker(kernel)
    worker.start(source)
    source.waiting.append(work)
    worker.wake()
    worker.stop()
    assert work.steps == ["finished"]
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(kernel.descriptor)


async def test_the_mark_is_synced_once_and_then_an_idle_log_rests(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_worker, "SYNC_INTERVAL_S", 0.01)
    kernel = HeldKernel()
    worker = KernelSyncWorker(kernel)
    log = CommitLog.open(tmp_path, sync_worker=worker)
    log.append(1, 1, b"first")
    log.sync()
    syncs = log.statistics().sync_count
    log.append(2, 1, b"second")
    log.request_sync()
    await until(lambda: len(kernel.begun) == 2, "the entry, and the first one's mark")
    mark = kernel.begun[-1]
    await asyncio.sleep(0.05)  # a slow sync: looks at the mark find nothing new
    assert len(kernel.begun) == 2
    kernel.end()
    await until(lambda: log.durable_index == 2)
    assert log.statistics().sync_count == syncs + 1
    await until(lambda: worker._mark_timer is None, "no more looks at the mark")
    assert kernel.begun == [mark]
    log.close()
