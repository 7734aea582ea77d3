"""The blocking producer, its futures and the thread that runs their callbacks."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import datetime
import functools
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from dledger.client.config import ProducerConfig
from dledger.client.producer.accumulator import Target
from dledger.client.producer.encoding import delayed, prioritized, snapshot
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.client.sync.background_loop import BlockingClient
from dledger.client.sync.primitives import BlockingQueue, OneShotEvent, Semaphore
from dledger.client.sync.wrappers import arguments_of, blocking, direct
from dledger.errors import ClientClosedError
from dledger.message import Message
from dledger.runtime.daemon_thread import DaemonThread, has_gevent
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

_MOMENT_S = 0.05
_Call = Callable[[], object] | None  # None ends the thread


class CallbackThread:
    """A thread, started on first use, that runs callbacks in order."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls = BlockingQueue[_Call]()
        self._thread: DaemonThread | None = None
        self._lock = threading.RLock()  # reentrant: a signal handler may call `stop`

    def call(self, function: Callable[[], object]) -> None:
        """Queue a callback. Thread-safe."""
        with self._lock:
            if self._thread is None:
                thread = DaemonThread(self._run, self._name)
                thread.start()
                self._thread = thread
        self._calls.put(function)

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the queued callbacks to run. Return immediately if called by a callback."""
        if (thread := self._thread) is None or thread.is_here:
            return
        done = OneShotEvent()
        self._calls.put(done.open)
        if self._thread is thread:
            done.wait(timeout_s)
        else:  # it was stopped meanwhile, and may end before it gets to `done`
            thread.join(timeout_s)

    def stop(self) -> None:
        """Run the remaining callbacks and end the thread; wait unless called by a callback."""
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
            except BaseException:  # even `sys.exit` must not end the later callbacks
                logger.exception("exception calling callback of a send: callback=%r", function)


class UnreadError:
    """The error of a send, which is logged unless the application reads it."""

    def __init__(self, topic: str, error: BaseException) -> None:
        self._facts: tuple[str, str] | None = topic, repr(error)

    def dismiss(self) -> None:
        """Do not log the error."""
        self._facts = None

    def report(self) -> None:
        """Log the error, at most once."""
        facts, self._facts = self._facts, None
        if facts is not None:
            logger.error("send failed, and its future was not read: topic=%s error=%s", *facts)

    __del__ = report


class SendFuture(concurrent.futures.Future[SendResult]):
    """The future that `Producer.submit` returns for the result of a send.

    Callbacks run in order on the producer's callback thread, not on its event loop. They may
    therefore send messages and wait for the results.
    """

    callbacks: CallbackThread
    unread: UnreadError | None = None

    def result(self, timeout: float | None = None) -> SendResult:
        """Wait for the send to complete, and return its result or raise its error."""
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the send to complete, and return its error or `None`."""
        error = super().exception(self._wait(timeout))
        if self.unread is not None:
            self.unread.dismiss()
        return error

    def _wait(self, timeout_s: float | None) -> float | None:
        """Wait here if the base class would block gevent, or Ctrl-C on Windows.

        Returns:
            The timeout that remains for the caller.
        """
        if self.done() or not (has_gevent() or sys.platform == "win32"):
            return timeout_s
        waiter = OneShotEvent()
        super().add_done_callback(lambda _: waiter.open())
        waiter.wait(timeout_s)
        return 0.0

    def settle(self, result: SendResult | None, error: BaseException | None) -> None:
        """Set the outcome. Called on the producer's event loop, which must never block for long.

        A thread that inspects a future holds its lock briefly. If a signal handler interrupts that
        thread and closes the producer, the lock stays held until the loop has ended. A helper
        thread then sets the outcome instead.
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
        """Call `fn` with this future when it completes, or immediately if it already has."""
        if self.done():
            super().add_done_callback(fn)
        else:
            super().add_done_callback(lambda done: self.callbacks.call(functools.partial(fn, done)))


class Producer(BlockingClient[AsyncProducer]):
    """A blocking producer. See `AsyncProducer` for the arguments and delivery guarantees.

    Use it as `with Producer("group") as producer`, or call `start` and `close`. Several threads can
    share a producer, and their messages are batched together. A producer that was started before a
    fork restarts in each child on first use.
    """

    @arguments_of(AsyncProducer)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        make = functools.partial(AsyncProducer, *args, **kwargs)
        inner = make()
        super().__init__(f"producer {inner.group}", inner, factory=make)
        self._begin()

    def _begin(self) -> None:
        self._permits = Semaphore(self._inner.config.in_flight_max)
        self._callbacks = CallbackThread(f"callbacks of {self._name}")
        self._unread: weakref.WeakSet[UnreadError] = weakref.WeakSet()

    @property
    def group(self) -> str:
        """The producer group."""
        return self._inner.group

    @property
    def config(self) -> ProducerConfig:
        """The producer's timeouts and limits."""
        return self._inner.config

    def close(self) -> None:
        """Wait for the results of all accepted messages, then disconnect.

        On return, the callbacks of all futures from `submit` have run. Further calls do nothing.
        """
        try:
            super().close()
        finally:
            self._callbacks.stop()
            self._report_unread()

    def forked(self) -> None:
        """Reset the producer in a forked child. Called automatically."""
        super().forked()
        for unread in self._unread:  # the parent reports them
            unread.dismiss()
        self._begin()

    def interpreter_ends(self) -> None:
        """Wait up to `send_timeout_s` for messages in flight at exit. Called automatically."""
        self._exit_timeout_s = self._inner.config.send_timeout_s
        super().interpreter_ends()
        self._process_ends()

    def _process_ends(self) -> None:
        """Wait for the messages in flight, and log those that fail or remain."""
        timeout_s = self.config.send_timeout_s

        async def wait_idle() -> None:
            await asyncio.wait_for(self._inner.wait_idle(), timeout_s)

        if self._loop.is_running:
            with contextlib.suppress(ClientClosedError, TimeoutError):
                self._loop.run(wait_idle())
        self._callbacks.wait(timeout_s)
        self._report_unread()
        load = self._inner.statistics()
        if left := load.in_flight + load.waiting:
            text = (
                "the process ends with messages in flight, which may be lost: messages=%d group=%s"
            )
            logger.warning(text, left, self.group)

    def send(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
    ) -> SendResult:
        """Send a message and block until it is committed.

        See `AsyncProducer.send` for the arguments, the result and the errors.
        """
        self._loop.check_not_loop_thread()
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        send = functools.partial(
            self._inner.send, message, queue=queue, shard_key=shard_key, dedup_id=dedup_id
        )
        if not self._permits.take_nowait():
            self._permits.take()
        try:
            return self._loop.run_future(send, self._inner.flush)
        finally:
            self._permits.release()

    def submit(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
    ) -> concurrent.futures.Future[SendResult]:
        """Send a message and return a future for its result.

        The call blocks only while `config.in_flight_max` messages are in flight. Messages from one
        thread to one queue are stored in the order of the calls. See `AsyncProducer.send` for the
        arguments and for the errors that the future can raise, as for an invalid message. An error
        that you have not read is logged when the future is discarded or the producer closes.

        The future cannot be cancelled. Its callbacks run in order on a dedicated thread and may
        send messages.

        Raises:
            ClientClosedError: The producer is closed or was not started. Nothing took effect.
            InvalidParameterError, MessageRejectedError: `delay`, `deliver_at` or `priority` is
                invalid. Nothing took effect.
        """
        future = SendFuture()
        future.callbacks = self._callbacks
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        message = snapshot(message)  # it is encoded after this call returns
        future.set_running_or_notify_cancel()  # a send cannot be cancelled
        if not self._permits.take_nowait():
            self._loop.check_not_loop_thread()
            self._permits.take()
        try:
            self._loop.call_soon(self._send, future, message, queue, shard_key, dedup_id)
        except BaseException:
            self._permits.release()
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
        """Send a message without waiting for a response. See `AsyncProducer.send_oneway`."""
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        self._loop.run(self._inner.send_oneway(message, queue=queue, shard_key=shard_key))

    request = blocking(AsyncProducer.request)
    reply = blocking(AsyncProducer.reply)
    recall = blocking(AsyncProducer.recall)

    def wait_idle(self) -> None:
        """Wait until every message sent so far has a result and its callbacks have run."""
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
        dedup_id: str | None,
    ) -> None:
        try:
            inner = self._inner.send(message, queue=queue, shard_key=shard_key, dedup_id=dedup_id)
        except BaseException as error:  # such as a TypeError; pass it to the calling thread
            self._permits.release()
            self._fail(future, message, error)
            return

        def settle(done: asyncio.Future[SendResult]) -> None:
            self._permits.release()
            if (error := done.exception()) is None:
                future.settle(done.result(), None)
            else:
                self._fail(future, message, error)

        inner.add_done_callback(settle)

    def _fail(self, future: SendFuture, message: Message, error: BaseException) -> None:
        future.unread = UnreadError(message.topic, error)
        self._unread.add(future.unread)
        future.settle(None, error)

    def _report_unread(self) -> None:
        for unread in self._unread.copy():
            unread.report()
