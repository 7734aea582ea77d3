"""The synchronous front of the producer. See `sync`.

Calls back who waits for a message's result, in a thread that may wait for the client itself.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import datetime
import functools
import logging
import threading
from collections.abc import Callable
from typing import Any

from dledger.client.config import ProducerConfig
from dledger.client.producer.accumulator import Target
from dledger.client.producer.encoding import delayed, prioritized
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.client.sync.background_loop import SyncFront
from dledger.client.sync.primitives import Gate, Line, Room
from dledger.client.sync.wrappers import arguments_of, blocking, direct
from dledger.message import Message
from dledger.runtime.daemon_thread import DaemonThread, has_gevent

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


class Producer(SyncFront[AsyncProducer]):
    """Sends messages from a program without an event loop.

    Use as `with Producer("group") as producer`, or call `start` and `close`. Several threads may
    share one: their messages are batched together. One that was started before the process forked
    starts anew in each child that uses it.
    """

    @arguments_of(AsyncProducer)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        make = functools.partial(AsyncProducer, *args, **kwargs)
        inner = make()
        super().__init__(f"producer {inner.group}", inner, again=make)
        self._begin()

    def _begin(self) -> None:
        self._room = Room(self._inner.config.in_flight_max)
        self._callbacks = Callbacks(f"callbacks of {self._name}")

    @property
    def group(self) -> str:
        """The producer group."""
        return self._inner.group

    @property
    def config(self) -> ProducerConfig:
        """Timeouts and limits."""
        return self._inner.config

    def close(self) -> None:
        """Waits until every message accepted has its result, then disconnects.

        What `submit` was asked to call back has been called by then. Twice does nothing.
        """
        try:
            super().close()
        finally:
            self._callbacks.stop()

    def forked(self) -> None:
        """Prepares the producer for its use in a child that was forked."""
        super().forked()
        self._begin()

    def interpreter_ends(self) -> None:
        """Gives the messages under way the time they have: nobody closed the producer."""
        self._patience_s = self._inner.config.send_timeout_s
        super().interpreter_ends()
        self._callbacks.wait(self._patience_s)

    def send(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
    ) -> SendResult:
        """Sends one message and returns when it is committed. See `AsyncProducer.send`."""
        self._loop.check_elsewhere()
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        send = functools.partial(self._inner.send, message, queue=queue, shard_key=shard_key)
        if not self._room.take_nowait():
            self._room.take()
        try:
            return self._loop.run_future(send, self._inner.flush)
        finally:
            self._room.give_back()

    def submit(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
    ) -> concurrent.futures.Future[SendResult]:
        """Sends one message and returns at once; its result comes in the future.

        Blocks while `in_flight_max` messages are under way. Messages of one thread for one queue
        are stored in the order of the calls. Errors as `AsyncProducer.send`, through the future.
        Its callbacks are called one after the other, in a thread for them: they may send.

        Raises:
            ClientClosedError: (definite) Closed or not started.
            InvalidParameterError, MessageRejectedError: (definite) Badly formed.
        """
        future = SendFuture()
        future.callbacks = self._callbacks
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        future.set_running_or_notify_cancel()  # it cannot be called back, so not cancelled either
        if not self._room.take_nowait():
            self._loop.check_elsewhere()
            self._room.take()
        try:
            self._loop.call_soon(self._send, future, message, queue, shard_key)
        except BaseException:
            self._room.give_back()
            raise
        return future

    send_batch = blocking(AsyncProducer.send_batch)

    def send_oneway(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
    ) -> None:
        """Sends one message and does not ask what became of it."""
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        self._loop.run(self._inner.send_oneway(message, queue=queue, shard_key=shard_key))

    request = blocking(AsyncProducer.request)
    reply = blocking(AsyncProducer.reply)
    recall = blocking(AsyncProducer.recall)

    def wait_idle(self) -> None:
        """Waits until every message sent so far has its result, and callbacks were called."""
        self._loop.run(self._inner.wait_idle())
        self._callbacks.wait()

    queues = blocking(AsyncProducer.queues)
    statistics = direct(AsyncProducer.statistics)

    def _send(
        self,
        future: SendFuture,
        message: Message,
        queue: Target,
        shard_key: str | None,
    ) -> None:
        try:
            inner = self._inner.send(message, queue=queue, shard_key=shard_key)
        except Exception as error:  # a wrong type, say; the caller is in another thread
            self._room.give_back()
            future.settle(None, error)
            return

        def settle(done: asyncio.Future[SendResult]) -> None:
            self._room.give_back()
            error = done.exception()
            future.settle(None if error is not None else done.result(), error)

        inner.add_done_callback(settle)
