"""The synchronous front of the push consumer. See `sync`.

The threads in which a synchronous consumer calls a handler.
"""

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
from dledger.client.consumer.batches import Batch, Batches, OrderedBatches
from dledger.client.consumer.delivery_queue import Delivery
from dledger.client.consumer.handler_runner import Source, check_handled
from dledger.client.consumer.loop_exit import LoopExit, loop_site
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.handler_validation import check_handler
from dledger.client.sync.background_loop import SyncFront
from dledger.client.sync.primitives import Busy
from dledger.client.sync.pull_consumer import PullConsumer
from dledger.client.sync.wrappers import arguments_of, blocking, direct
from dledger.errors import ClientClosedError, ConfigError
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue

_LOOK_S = 0.2  # for whether a program that waits for its handlers is to end


class Workers:
    """Some threads, that of the caller among them, which work until there is no more to do."""

    def __init__(self, name: str, patience_s: float) -> None:
        """Starts nothing.

        Args:
            name: Of the threads, before their number.
            patience_s: How long the others may take to end once one has failed.
        """
        self._name = name
        self._patience_s = patience_s
        self.is_hurried = False  # Ctrl-C came while they were waited for

    def run(
        self, work: Callable[[], None], count: int, stop: Callable[[], None]
    ) -> BaseException | None:
        """Returns when all have ended, with what was raised first.

        Args:
            work: What each of them does.
            count: How many there are.
            stop: Has all of them end after what they have in hand.

        Raises:
            ConfigError: The count makes no sense.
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
            self.is_hurried = bool(ends)
            stop()
            raise
        return ends[0] if ends else None

    def _join(self, threads: list[threading.Thread], ends: list[BaseException]) -> None:
        """Waits for the other threads; not for long once the program is to end."""
        for thread in threads:
            while thread.is_alive() and not ends:
                thread.join(_LOOK_S)
        deadline = time.monotonic() + self._patience_s
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))


__all__ = ["Handler", "PullConsumer", "PushConsumer"]

Handler = Callable[[ReceivedMessage], object]
BatchHandler = Callable[[list[ReceivedMessage]], object]
_AsyncHandler = Callable[[ReceivedMessage], Coroutine[Any, Any, object]]
_AsyncBatchHandler = Callable[[list[ReceivedMessage]], Coroutine[Any, Any, object]]
# What `run` returns for one: it never does, but raises. Type checkers say at the call that a
# coroutine is dropped there, which is what would happen.
_NeverRuns = Coroutine[Any, Any, Never]

_D = TypeVar("_D", Delivery, Batch)


class PushConsumer(SyncFront[AsyncPushConsumer]):
    """Delivers a consumer group's messages to a program without an event loop.

    Three forms: `for message in consumer`, `consumer.run(handler)`, `consumer.poll(timeout_s)`.
    Guarantees and arguments as `AsyncPushConsumer`. Several threads may iterate at the same time;
    each message goes to one of them.
    """

    @arguments_of(AsyncPushConsumer)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        inner = AsyncPushConsumer(*args, **kwargs)
        super().__init__(f"consumer {inner.group}", inner)
        self._deliveries = inner.reader.deliveries
        self._acks = ThreadAcks(self._deliveries)
        self._hooked = inner.hooked or None
        self._handling = Busy()
        self._closes_later = False
        self._workers = Workers(f"handler {inner.group}", inner.config.drain_timeout_s)

    @property
    def group(self) -> str:
        """The consumer group."""
        return self._inner.group

    @property
    def config(self) -> PushConsumerConfig:
        """Intervals and limits."""
        return self._inner.config

    def stop(self) -> None:
        """Ends iteration and `run` after the message in hand. Any thread, or a handler."""
        self._deliveries.request_stop()
        if self._loop.is_running:
            self._loop.call_soon(self._inner.stop)

    def close(self) -> None:
        """Leaves the group: stops delivery, waits for handlers, commits what is processed.

        A message in the hands of an iteration counts as unfinished. Twice does nothing. Called by
        a handler of messages, or by that of a signal that interrupts this consumer at work, it
        returns at once: `run` closes the consumer when the handlers have returned, or an iteration
        when it ends.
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
                if not self._workers.is_hurried:
                    self._handling.wait_idle(self._inner.config.drain_timeout_s)
            except KeyboardInterrupt as error:  # for the handlers' ears: what is done is committed
                interrupt = error
            self._inner.handlers_outside = len(self._handling)
        super().close()
        if interrupt is not None:
            raise interrupt

    def interpreter_ends(self) -> None:
        """Commits what is finished; handlers that still run do not end any more."""
        self._inner.handlers_outside = len(self._handling)
        if self._loop.is_running:
            self._loop.call_soon(self._deliveries.hurry)
        super().interpreter_ends()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Closes; without an exception, a message left by `break` or `poll` is acknowledged."""
        if kind is None:
            self._acknowledge(Unacked.on_consumer_exit)
        self.close()

    def __iter__(self) -> Iterator[ReceivedMessage]:
        """Iterates until `stop` or `close`; see `messages`."""
        return self.messages()

    def messages(self, *, idle_timeout_s: float | None = None) -> Iterator[ReceivedMessage]:
        """Iterates over messages as they come; see `AsyncPushConsumer.messages`.

        Raises:
            ClientClosedError: Not started.
        """
        self._loop.check_running()
        return _Messages(self, idle_timeout_s)

    def poll(self, timeout_s: float) -> ReceivedMessage | None:
        """Returns the next message or, after the timeout, `None`.

        The message that this thread got before counts as processed; call its `nack` first if it
        could not be. A thread that ends with a message in hand gives it back.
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
        """Hands every message to `handler` until `stop` or `close`; blocks meanwhile.

        A message is processed when the handler returns. If it raises, or has called `nack`, the
        message goes back to the broker and comes again later; others go on meanwhile. What ends
        programs, such as `SystemExit`, ends this as well, in whichever thread it was raised; its
        message comes again. Other handlers then get `drain_timeout_s`, and no time after another
        Ctrl-C. Exceptions are logged.

        Args:
            handler: Called with each message, in the calling thread if `concurrency` is 1.
            concurrency: Calls at a time, each in a thread; with more than one, the order of a queue
                is kept only if the consumer is `ordered`.
            threads: The same.

        Raises:
            LocalProtocolError: (definite) The handler would not do anything, or has not: it is an
                `async` function, say. No message counts as processed.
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
        """Hands messages to `handler` in lists, for bulk inserts; blocks meanwhile.

        All of them are processed when the handler returns, but for those whose `nack` was called.
        If it raises, all come again later, then one by one. Otherwise as `run`; arguments and
        errors as `AsyncPushConsumer.run_batches`.
        """
        self._loop.check_running()
        check_handler(handler, "the handler", awaits=False)
        self.batches(count_max, wait_s)  # which checks them
        self._inner.reader.allow(count_max * (concurrency + 1))

        def work() -> None:
            batches = self.batches(count_max, wait_s)
            self._work(handler, lambda: self._take_batch(batches), batches)

        self._run(work, concurrency)
        return None

    def _run(self, work: Callable[[], None], threads: int) -> None:
        """Has some threads, this one among them, call a handler until there is no more to do."""
        error = self._workers.run(work, threads, self.stop)
        if self._closes_later:
            self.close()
        if error is not None:
            raise error

    ack = direct(AsyncPushConsumer.ack)
    nack = direct(AsyncPushConsumer.nack)
    pause = direct(AsyncPushConsumer.pause)
    resume = direct(AsyncPushConsumer.resume)

    @property
    def is_paused(self) -> bool:
        """Whether it was paused and not resumed."""
        return self._deliveries.is_paused

    def commit(self) -> None:
        """Commits what is processed, and with it what this thread has in hand."""
        self._loop.check_running()
        self._acknowledge(Unacked.on_commit)
        self._loop.run(self._inner.reader.commit())

    @property
    def assignment(self) -> list[MessageQueue]:
        """The queues this member holds now, sorted."""
        return self._inner.assignment

    wait_assigned = blocking(AsyncPushConsumer.wait_assigned)
    # --- inside -------------------------------------------------------------------------------

    batches = direct(AsyncPushConsumer.batches)

    def _is_interrupted(self) -> bool:
        """Whether the caller interrupts, in this thread, what this consumer is doing there.

        That is so in a handler, also in one of a signal, which may come at any instruction. To wait
        would then mean to wait for oneself. The stack shows it, at no cost to what is interrupted.
        """
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            if frame.f_code in _BUSY:
                me = frame.f_locals.get("self")
                if me is self or getattr(me, "_consumer", None) is self:
                    return True
            frame = frame.f_back
        return False

    def _nothing_came(self) -> None:
        if self._closes_later:
            self._close_now()

    def _acknowledge(self, event: Callable[[Unacked], None]) -> None:
        """Apply an event to this thread's messages, in a frame that `_is_interrupted` detects."""
        event(self._acks.unacked)

    def _take(self, timeout_s: float | None) -> Delivery | None:
        """Takes the next message in this thread; only for waiting it needs the loop's."""
        deliveries = self._deliveries
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while (delivery := deliveries.take_nowait()) is None:
            left = None if deadline is None else max(0.0, deadline - time.monotonic())
            try:
                if deliveries.is_stopping or not self._loop.run(deliveries.wait_ready(left)):
                    return None
            except ClientClosedError:  # by another thread
                return None
        return delivery

    def _take_ready(self, timeout_s: float | None) -> Delivery | None:
        """Takes the next message that is ready for the program."""
        while (delivery := self._take(timeout_s)) is not None:
            if self._hooked is None or self._hooked.hand_over(delivery):
                break
        return delivery

    def _take_batch(self, batches: Batches | OrderedBatches) -> Batch | None:
        """Takes a batch, waiting until one is due; `None` when stopping."""
        try:
            while (batch := batches.take_nowait()) is None and not self._deliveries.is_stopping:
                self._loop.run(self._deliveries.wait_ready(batches.left_s))
        except ClientClosedError:  # by another thread
            return None
        finally:
            batches.give_up()
        return batch

    def _poll(self, timeout_s: float | None) -> ReceivedMessage | None:
        unacked = self._acks.unacked
        unacked.on_next_request()
        delivery = self._take_ready(timeout_s)
        if delivery is None:
            self._nothing_came()
            return None
        unacked.add_polled(delivery)
        return delivery.message

    def _work(
        self,
        handler: Callable[[Any], object],
        take: Callable[[], _D | None],
        source: Source[_D],
    ) -> None:
        handling, hooked = self._handling, self._hooked
        while (delivery := take()) is not None:
            work = handling.begin()
            try:
                if hooked is None:
                    result = handler(delivery.message)
                else:
                    result = hooked.call(handler, delivery)
            except (Exception, asyncio.CancelledError) as error:  # nobody cancels threads
                self._inner.failures.note(delivery.message, error)
                source.fail(delivery, error)
            except BaseException:
                source.give_back(delivery)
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
        """Return a new iterator, which only the loop references and releases when it ends."""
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
            self._consumer._nothing_came()
            raise StopIteration
        self._set_current(unacked, delivery)
        return delivery.message


# Whoever is found in one of these is at work on a consumer's messages.
_BUSY = frozenset(
    method.__code__
    for method in (
        PushConsumer._work,
        PushConsumer._poll,
        PushConsumer._acknowledge,
        _Messages.__next__,
    )
)
