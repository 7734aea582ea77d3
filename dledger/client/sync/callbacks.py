"""Calls back who waits for a message's result, in a thread that may wait for the client itself."""

from __future__ import annotations

import concurrent.futures
import functools
import logging
import threading
from collections.abc import Callable

from dledger.client.results import SendResult
from dledger.client.sync.threads import Gate, Line
from dledger.daemon_thread import DaemonThread, has_gevent

logger = logging.getLogger(__name__)

_MOMENT_S = 0.05
_Call = Callable[[], object] | None  # None ends the thread


class Callbacks:
    """Makes calls one after the other, in a thread of its own that begins with the first one."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls = Line[_Call]()
        self._thread: DaemonThread | None = None
        self._lock = threading.RLock()  # a signal's handler may stop what is being stopped

    def call(self, function: Callable[[], object]) -> None:
        """Has a function called soon. Any thread."""
        with self._lock:
            if self._thread is None:
                self._thread = DaemonThread(self._run, self._name)
                self._thread.start()
        self._calls.put(function)

    def wait(self, timeout_s: float | None = None) -> None:
        """Waits until all calls so far have been made; not within one of them."""
        if self._thread is not None and not self._thread.is_here:
            done = Gate()
            self._calls.put(done.open)
            done.wait(timeout_s)

    def stop(self) -> None:
        """Makes the calls that are left and ends the thread; within one of them, soon after."""
        with self._lock:
            thread, self._thread = self._thread, None
        if thread is not None:
            self._calls.put(None)
            if not thread.is_here:
                thread.join()

    def _run(self) -> None:
        while (function := self._calls.take()) is not None:
            try:
                function()
            except Exception:
                logger.exception("exception calling callback %r", function)


class SendFuture(concurrent.futures.Future[SendResult]):
    """The result of a message to come.

    Callbacks are called in the producer's thread for them, in order, not in the one that brings
    the results: so they may send, and wait for what they send.
    """

    callbacks: Callbacks

    def result(self, timeout: float | None = None) -> SendResult:
        """Returns the result, waiting for it; raises the error if there is one."""
        return super().result(self._wait_green(timeout))

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Returns the error, waiting for it; None if there is a result."""
        return super().exception(self._wait_green(timeout))

    def _wait_green(self, timeout_s: float | None) -> float | None:
        """Waits as gevent's threads must, if there are any. Returns what is left to wait."""
        if self.done() or not has_gevent():
            return timeout_s
        gate = Gate()
        super().add_done_callback(lambda _: gate.open())
        gate.wait(timeout_s)
        return 0.0

    def settle(self, result: SendResult | None, error: BaseException | None) -> None:
        """Takes the outcome. Called by the producer's loop, which must not wait for anybody.

        Whoever looks at a future locks it for a moment. If a signal interrupts that moment, and its
        handler closes the producer, that moment does not end before we have: then another thread
        waits for it.
        """
        lock = self._condition  # type: ignore[attr-defined]
        if lock.acquire(timeout=_MOMENT_S):
            try:
                self._settle(result, error)
            finally:
                lock.release()
        else:
            DaemonThread(functools.partial(self._settle, result, error), "late result").start()

    def _settle(self, result: SendResult | None, error: BaseException | None) -> None:
        if error is not None:
            self.set_exception(error)
        elif result is not None:
            self.set_result(result)

    def add_done_callback(
        self, fn: Callable[[concurrent.futures.Future[SendResult]], object]
    ) -> None:
        """Has a function called with this future when it is done; at once if it is."""
        if self.done():
            super().add_done_callback(fn)
        else:
            super().add_done_callback(lambda done: self.callbacks.call(functools.partial(fn, done)))
