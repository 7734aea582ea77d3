"""The blocking push consumer and its handler threads."""

from __future__ import annotations

import asyncio
import functools
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from types import FrameType, TracebackType
from typing import Any, Never, TypeVar, overload

from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.auto_ack import MessageIterator, ThreadAcks, Unacked
from dledger.client.consumer.batch_collector import Batch, BatchCollector, OrderedBatchCollector
from dledger.client.consumer.delivery_queue import Delivery
from dledger.client.consumer.handler_runner import WorkSource, check_handled
from dledger.client.consumer.loop_exit import LoopExit, loop_site
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.handler_validation import check_handler
from dledger.client.sync.background_loop import BlockingClient
from dledger.client.sync.primitives import ActivityCounter
from dledger.client.sync.pull_consumer import PullConsumer
from dledger.client.sync.wrappers import arguments_of, blocking, direct
from dledger.errors import ClientClosedError, ConfigError
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue

_JOIN_POLL_S = 0.2  # how often to check for a failure while joining threads


class HandlerThreads:
    """A group of threads, including the caller's, that run the same function.

    Args:
        name: The prefix of the thread names.
        grace_s: How long to wait for the other threads after one has failed.
    """

    def __init__(self, name: str, grace_s: float) -> None:
        self._name = name
        self._grace_s = grace_s
        self.is_drain_aborted = False  # Ctrl-C interrupted the grace period

    def run(
        self, work: Callable[[], None], count: int, stop: Callable[[], None]
    ) -> BaseException | None:
        """Run `work` in `count` threads until all end; return the first exception, if any.

        Args:
            work: The function to run.
            count: The number of threads, including the caller's.
            stop: Makes all threads end after their current message. Called when one raises.

        Raises:
            ConfigError: `count` is less than 1.
        """
        if count < 1:
            raise ConfigError("concurrency", count, "must be at least 1")
        ends: list[BaseException] = []

        def work_on() -> None:
            try:
                work()
            except BaseException as error:
                ends.append(error)
                stop()

        threads = [
            threading.Thread(target=work_on, name=f"{self._name} {n}", daemon=True)
            for n in range(1, count)
        ]
        for thread in threads:
            thread.start()
        work_on()
        try:
            self._join(threads, ends)
        except KeyboardInterrupt:
            self.is_drain_aborted = bool(ends)
            stop()
            raise
        return ends[0] if ends else None

    def _join(self, threads: list[threading.Thread], ends: list[BaseException]) -> None:
        """Join the other threads; after a failure, wait only for the grace period."""
        for thread in threads:
            while thread.is_alive() and not ends:
                thread.join(_JOIN_POLL_S)
        deadline = time.monotonic() + self._grace_s
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))


__all__ = ["Handler", "PullConsumer", "PushConsumer"]

Handler = Callable[[ReceivedMessage], object]
BatchHandler = Callable[[list[ReceivedMessage]], object]
_AsyncHandler = Callable[[ReceivedMessage], Coroutine[Any, Any, object]]
_AsyncBatchHandler = Callable[[list[ReceivedMessage]], Coroutine[Any, Any, object]]
# The declared return type of `run` for an async handler, for which it actually raises. Type
# checkers then report an unused coroutine at the call.
_NeverRuns = Coroutine[Any, Any, Never]

_D = TypeVar("_D", Delivery, Batch)
_T = TypeVar("_T")


class PushConsumer(BlockingClient[AsyncPushConsumer]):
    """A blocking consumer that is assigned a share of its consumer group's queues.

    Use it as `with PushConsumer(...) as consumer`, or call `start` and `close`. There are three
    ways to receive messages:

    * `consumer.run(handler)` acknowledges a message when the handler returns.
    * `for message in consumer` acknowledges it when the loop requests the next one.
    * `consumer.poll(timeout_s)` acknowledges it when the same thread polls again.

    Several threads can iterate or poll at the same time; each message goes to one of them. See
    `AsyncPushConsumer` for the arguments and delivery guarantees.
    """

    @arguments_of(AsyncPushConsumer)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        inner = AsyncPushConsumer(*args, **kwargs)
        super().__init__(f"consumer {inner.group}", inner)
        self._deliveries = inner.reader.deliveries
        self._acks = ThreadAcks(self._deliveries)
        self._hooked = inner.hooked or None
        self._handling = ActivityCounter()
        self._closes_later = False
        self._workers = HandlerThreads(f"handler {inner.group}", inner.config.drain_timeout_s)

    @property
    def group(self) -> str:
        """The consumer group."""
        return self._inner.group

    @property
    def config(self) -> PushConsumerConfig:
        """The consumer's intervals and limits."""
        return self._inner.config

    def stop(self) -> None:
        """End iteration and `run` after the current message. You must still call `close`.

        Safe to call from any thread or from a handler.
        """
        self._deliveries.request_stop()
        if self._loop.is_running:
            self._loop.call_soon(self._inner.stop)

    def close(self) -> None:
        """Stop delivery, wait for running handlers, commit offsets and leave the consumer group.

        Handlers have `config.drain_timeout_s` to finish. Unacknowledged messages are redelivered,
        including the current message of an iterator. Further calls do nothing.

        The call returns immediately if it comes from a message handler, or from a signal handler
        that interrupted this consumer. The consumer then closes when `run` or the iteration ends.
        """
        if self._is_interrupted():
            self._closes_later = True
            self.stop()
            return
        self._close_now()

    def _close_now(self) -> None:
        interrupt: KeyboardInterrupt | None = None
        if self._loop.is_running and not self._loop.is_here:
            self.stop()
            try:
                if not self._workers.is_drain_aborted:
                    self._handling.wait_idle(self._inner.config.drain_timeout_s)
            except KeyboardInterrupt as error:  # skip the handlers, but still commit
                interrupt = error
            self._inner.handlers_outside = len(self._handling)
        super().close()
        if interrupt is not None:
            raise interrupt

    def interpreter_ends(self) -> None:
        """Commit the offsets at exit without waiting for handlers. Called automatically."""
        self._inner.handlers_outside = len(self._handling)
        if self._loop.is_running:
            self._loop.call_soon(self._deliveries.abort_drain)
        super().interpreter_ends()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the consumer.

        If the block raised no exception, first acknowledge the last message from `poll` or from a
        loop that ended with `break`.
        """
        if kind is None:
            self._acknowledge(Unacked.on_consumer_exit)
        self.close()

    def __iter__(self) -> Iterator[ReceivedMessage]:
        """Iterate over messages until `stop` or `close`; see `messages`."""
        return self.messages()

    def messages(self, *, idle_timeout_s: float | None = None) -> Iterator[ReceivedMessage]:
        """Return an iterator over incoming messages.

        A message is acknowledged when the iterator is asked for the next one. See
        `AsyncPushConsumer.messages` for the rules after `break` or an exception.

        Args:
            idle_timeout_s: End the iteration after this many seconds without a message. By default,
                only `stop` or `close` ends it.

        Raises:
            ClientClosedError: The consumer is closed or was not started.
        """
        self._loop.check_running()
        return _Messages(self, idle_timeout_s)

    def poll(self, timeout_s: float) -> ReceivedMessage | None:
        """Wait for the next message; return `None` on timeout or after `stop`.

        The call acknowledges this thread's previous message. To have that message redelivered, call
        its `nack` first. If the thread exits, its unacknowledged message is redelivered
        immediately.

        Raises:
            ClientClosedError: The consumer is closed or was not started.
        """
        self._loop.check_running()
        return self._poll(timeout_s)

    @overload
    def run(  # type: ignore[overload-overlap]
        self, handler: _AsyncHandler, *, concurrency: int = 1, threads: int | None = None
    ) -> _NeverRuns: ...

    @overload
    def run(
        self, handler: Handler, *, concurrency: int = 1, threads: int | None = None
    ) -> None: ...

    def run(
        self, handler: Handler, *, concurrency: int = 1, threads: int | None = None
    ) -> _NeverRuns | None:
        """Call `handler` for each message, blocking until `stop` or `close`.

        A message is acknowledged when the handler returns. If the handler raises or calls the
        message's `nack`, the message is sent back to the broker and redelivered later, while other
        messages continue. Exceptions are logged.

        An exception that ends the program, such as `SystemExit`, propagates from any handler
        thread, and its message is redelivered. The other handlers then have
        `config.drain_timeout_s` to finish; a further Ctrl-C ends that wait.

        Args:
            handler: A function that takes a message. It runs in the calling thread if `concurrency`
                is 1.
            concurrency: The number of handler threads. Above 1, queue order is kept only if the
                consumer is `ordered`.
            threads: An older name for `concurrency`.

        Raises:
            LocalProtocolError: Calling the handler does not run its body, as with an `async`
                function. The message is not acknowledged.
            ConfigError: `concurrency` is less than 1.
            ClientClosedError: The consumer is closed or was not started.
        """
        self._loop.check_running()
        check_handler(handler, "the handler", awaits=False)
        threads = concurrency if threads is None else threads
        take = functools.partial(self._take, None)
        self._run(lambda: self._work(handler, take, self._deliveries), threads)
        return None

    @overload
    def run_batches(  # type: ignore[overload-overlap]
        self,
        handler: _AsyncBatchHandler,
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> _NeverRuns: ...

    @overload
    def run_batches(
        self,
        handler: BatchHandler,
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None: ...

    def run_batches(
        self,
        handler: BatchHandler,
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> _NeverRuns | None:
        """Call `handler` with lists of messages, blocking until `stop` or `close`.

        When the handler returns, all messages are acknowledged except those whose `nack` was
        called. If it raises, the messages are redelivered immediately, each in a list of its own.
        In other respects this works like `run`. See `AsyncPushConsumer.run_batches` for the
        arguments and errors.
        """
        self._loop.check_running()
        check_handler(handler, "the handler", awaits=False)
        self.batches(count_max, wait_s)  # validates the arguments
        self._inner.reader.raise_prefetch_limit(count_max * (concurrency + 1))

        def work() -> None:
            batches = self.batches(count_max, wait_s)
            self._work(handler, lambda: self._take_batch(batches), batches)

        self._run(work, concurrency)
        return None

    def _run(self, work: Callable[[], None], threads: int) -> None:
        """Run `work` in `threads` threads, including this one, until all have returned."""
        error = self._workers.run(work, threads, self.stop)
        if self._closes_later:
            self.close()
        if error is not None:
            raise error

    ack = direct(AsyncPushConsumer.ack)
    nack = direct(AsyncPushConsumer.nack)
    ack_and_send = blocking(AsyncPushConsumer.ack_and_send)
    pause = direct(AsyncPushConsumer.pause)
    resume = direct(AsyncPushConsumer.resume)

    @property
    def is_paused(self) -> bool:
        """Whether delivery is paused."""
        return self._deliveries.is_paused

    def commit(self) -> bool:
        """Acknowledge this thread's messages and commit the offsets now.

        See `AsyncPushConsumer.commit` for the result, the errors and durability.
        """
        self._loop.check_running()
        is_complete = self._acknowledge(Unacked.on_commit)
        self._loop.run(self._inner.reader.commit())
        return is_complete

    @property
    def assignment(self) -> list[MessageQueue]:
        """The queues currently assigned to this consumer, sorted."""
        return self._inner.assignment

    wait_assigned = blocking(AsyncPushConsumer.wait_assigned)
    # --- internals ----------------------------------------------------------------------------

    batches = direct(AsyncPushConsumer.batches)

    def _is_interrupted(self) -> bool:
        """Return whether this thread is already inside a call that delivers messages.

        That is the case in a message handler, and in a signal handler, which can run at any
        instruction. Blocking there would deadlock. Inspecting the stack adds no cost to the
        delivery path.
        """
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            if frame.f_code in _BUSY:
                me = frame.f_locals.get("self")
                if me is self or getattr(me, "_consumer", None) is self:
                    return True
            frame = frame.f_back
        return False

    def _close_if_requested(self) -> None:
        if self._closes_later:
            self._close_now()

    def _acknowledge(self, event: Callable[[Unacked], _T]) -> _T:
        """Call `event` on this thread's unacknowledged messages.

        This is a separate method so that `_is_interrupted` can find it on the stack.
        """
        return event(self._acks.unacked)

    def _take(self, timeout_s: float | None) -> Delivery | None:
        """Take the next delivery in this thread, using the event loop only to wait."""
        deliveries = self._deliveries
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while (delivery := deliveries.take_nowait()) is None:
            left = None if deadline is None else max(0.0, deadline - time.monotonic())
            try:
                if deliveries.is_stopping or not self._loop.run(deliveries.wait_ready(left)):
                    return None
            except ClientClosedError:  # closed by another thread
                return None
        return delivery

    def _take_ready(self, timeout_s: float | None) -> Delivery | None:
        """Take the next delivery that passes the consumer's hooks."""
        while (delivery := self._take(timeout_s)) is not None:
            if self._hooked is None or self._hooked.before_delivery(delivery):
                break
        return delivery

    def _take_batch(self, batches: BatchCollector | OrderedBatchCollector) -> Batch | None:
        """Return the next batch once it is full or its wait is over; return `None` on stop."""
        try:
            while (batch := batches.take_nowait()) is None and not self._deliveries.is_stopping:
                self._loop.run(self._deliveries.wait_ready(batches.left_s))
        except ClientClosedError:  # closed by another thread
            return None
        finally:
            batches.requeue_pending()
        return batch

    def _poll(self, timeout_s: float | None) -> ReceivedMessage | None:
        unacked = self._acks.unacked
        unacked.on_next_request()
        delivery = self._take_ready(timeout_s)
        if delivery is None:
            self._close_if_requested()
            return None
        unacked.add_polled(delivery)
        return delivery.message

    def _work(
        self,
        handler: Callable[[Any], object],
        take: Callable[[], _D | None],
        source: WorkSource[_D],
    ) -> None:
        handling, hooked = self._handling, self._hooked
        while (delivery := take()) is not None:
            work = handling.begin()
            try:
                if hooked is None:
                    result = handler(delivery.message)
                else:
                    result = hooked.call(handler, delivery)
            except (Exception, asyncio.CancelledError) as error:  # threads are never cancelled
                self._inner.failures.record(delivery.message, error)
                source.fail(delivery, error)
            except BaseException:
                source.requeue(delivery)
                raise
            else:
                if result is not None:
                    check_handled(source, delivery, result)
                source.finish(delivery)
            finally:
                handling.end(work)


class _Messages(MessageIterator):
    """The iterator of `PushConsumer`."""

    def __init__(self, consumer: PushConsumer, idle_timeout_s: float | None) -> None:
        super().__init__()
        self._consumer = consumer
        self._idle_timeout_s = idle_timeout_s

    def __iter__(self) -> _Messages:
        """Return a new iterator that only the loop references.

        Its `__del__` therefore runs when the loop ends, and can detect how it ended.
        """
        self._end(LoopExit.BREAK)  # the loop continues where `next` stopped
        return _Messages(self._consumer, self._idle_timeout_s)

    def __next__(self) -> ReceivedMessage:
        if self._unacked is None:  # before the first message
            self._site = loop_site(sys._getframe(1))
        self._ack_current()
        unacked = self._consumer._acks.unacked
        unacked.on_next_request()
        delivery = self._consumer._take_ready(self._idle_timeout_s)
        if delivery is None:
            self._consumer._close_if_requested()
            raise StopIteration
        self._set_current(unacked, delivery)
        return delivery.message


# A thread with one of these functions on its stack is delivering a consumer's messages.
_BUSY = frozenset(
    method.__code__
    for method in (
        PushConsumer._work,
        PushConsumer._poll,
        PushConsumer._acknowledge,
        _Messages.__next__,
    )
)
