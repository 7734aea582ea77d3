"""Tests for the blocking clients' synchronization primitives, including interrupted waits."""

import asyncio
import sys
import threading
import time

import pytest

from dledger.client.sync.background_loop import BackgroundLoop
from dledger.client.sync.primitives import ActivityCounter, BlockingQueue, OneShotEvent, Semaphore
from dledger.client.sync.producer import CallbackThread
from dledger.errors import ClientClosedError
from dledger.runtime.daemon_thread import DaemonThread
from tests.support.waiting import wait_until


def test_the_semaphore_limits_concurrency_and_wakes_all_waiters():
    room = Semaphore(3)
    inside = most = 0
    counting = threading.Lock()

    def work():
        nonlocal inside, most
        for _ in range(200):
            room.take()
            with counting:
                inside += 1
                most = max(most, inside)
            time.sleep(0)
            with counting:
                inside -= 1
            room.release()

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    assert most <= 3
    assert [room.take_nowait() for _ in range(4)] == [True, True, True, False]


def test_an_interrupted_acquire_does_not_leak_a_permit(monkeypatch):
    room = Semaphore(1)
    room.take()

    def interrupted(self, timeout_s=None):
        room.release()  # released at the moment of the interrupt
        raise KeyboardInterrupt

    monkeypatch.setattr(OneShotEvent, "wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        room.take()
    assert room.take_nowait()


def test_wait_idle_returns_when_all_work_has_ended():
    busy = ActivityCounter()
    busy.wait_idle(0)
    first, second = busy.begin(), busy.begin()
    busy.wait_idle(0.01)
    assert len(busy) == 2
    waiter = threading.Thread(target=busy.wait_idle, args=(60,))
    waiter.start()
    busy.end(first)
    busy.end(second)
    waiter.join(30)
    assert not waiter.is_alive()


def test_a_daemon_thread_reports_whether_it_is_current_and_alive():
    seen = []
    thread = DaemonThread(lambda: seen.append((thread.is_here, thread.is_alive())), "mine")
    assert not thread.is_alive()
    thread.start()
    thread.join()
    assert (seen, thread.is_here, thread.is_alive()) == ([(True, True)], False, False)


def test_an_interrupted_put_does_not_block_a_put_from_the_signal_handler(monkeypatch):
    line, taken = BlockingQueue(), []
    taker = threading.Thread(target=lambda: taken.extend(iter(line.take, None)), daemon=True)
    taker.start()
    with monkeypatch.context() as patch:
        patch.setattr(line, "_wake_one", lambda: None)
        line.put("interrupted")
    line.put(None)
    taker.join(60)
    assert (taken, taker.is_alive()) == (["interrupted"], False)


@pytest.mark.parametrize("has_loop", [False, True])
def test_an_interrupted_start_leaves_no_thread(monkeypatch, has_loop):
    interrupted = threading.Event()

    def make():
        assert has_loop or interrupted.wait(60)
        return asyncio.new_event_loop()

    def interrupt(_event):
        wait_until(lambda: loop.is_running == has_loop)
        raise KeyboardInterrupt

    loop = BackgroundLoop("interrupted start", make)
    monkeypatch.setattr(OneShotEvent, "wait", interrupt)
    with pytest.raises(KeyboardInterrupt):
        loop.start()
    interrupted.set()
    wait_until(lambda: all(each.name != "interrupted start" for each in threading.enumerate()))
    assert not loop.is_running


@pytest.mark.parametrize("moment", ["before", "while-closing", "after"])
def test_a_callback_that_races_with_stop_either_runs_or_is_refused(moment):
    class Interrupted(asyncio.SelectorEventLoop):
        def call_soon_threadsafe(self, callback, *args):
            if callback == self.stop:
                return super().call_soon_threadsafe(callback)
            if moment == "before":
                loop.stop()
            if moment != "while-closing":  # `close` discards the scheduled callbacks
                super().call_soon_threadsafe(callback, *args)
            return loop.stop()

    loop, outcomes = BackgroundLoop("stopping", Interrupted), []
    loop.start()
    try:
        loop.call_soon(outcomes.append, "ran")
    except ClientClosedError:
        outcomes.append("refused")
    assert outcomes == ["ran" if moment == "after" else "refused"]


def test_start_raises_if_the_thread_cannot_create_its_loop():
    def no_loop():
        raise OSError("too many open files")

    loop = BackgroundLoop("test", no_loop)
    for _ in range(2):
        with pytest.raises(OSError, match="too many open files"):
            loop.start()
    loop.stop()


def test_calls_name_the_cause_after_the_loop_thread_has_died():
    loop = BackgroundLoop("test")
    loop.start()
    loop.call_soon(sys.exit, 3)
    wait_until(lambda: not loop.is_running)
    with pytest.raises(ClientClosedError, match=r"ended with SystemExit\(3\)"):
        loop.run(asyncio.sleep(0))
    loop.stop()


def test_callbacks_continue_after_one_has_called_exit():
    thread, calls = CallbackThread("test"), []
    thread.call(sys.exit)
    thread.call(lambda: calls.append("later"))
    thread.wait(30)
    thread.stop()
    assert calls == ["later"]
