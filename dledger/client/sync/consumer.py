"""The base of the blocking consumers that offer handlers and iteration."""

from __future__ import annotations

import asyncio
import functools
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any, Final, Never, Protocol

from dledger.arguments import checked_methods
from dledger.client.config import PushConsumerConfig, SimpleConsumerConfig
from dledger.client.consumer.auto_ack import MessageIterator, ThreadAcks, Unacked
from dledger.client.consumer.delivery_source import (
    Delivered,
    DeliverySource,
    Work,
    WorkSource,
    interrupt,
)
from dledger.client.consumer.handler_results import waited
from dledger.client.consumer.handler_runner import HookRunner
from dledger.client.consumer.loop_exit import LoopExit, loop_site
from dledger.client.consumer.time_limits import ThreadTimeLimit, refuse_time_limit
from dledger.client.handler_validation import FailureLog, check_handler, check_ran
from dledger.client.hooks import AsyncHookError
from dledger.client.sync.background_loop import AsyncClient, BlockingClient
from dledger.client.sync.handler_threads import HandlerThreads
from dledger.client.sync.primitives import ActivityCounter
from dledger.client.typed_handlers import MessageHandler, with_decoding
from dledger.errors import ClientClosedError, LocalProtocolError
from dledger.message import ReceivedMessage
from dledger.message.payload_types import Payload
from dledger.message.read_tracking import watch

_STEP_S: Final = 0.1

type Handler[P: Payload = Any] = MessageHandler[P, object]
type CoroutineHandler[P: Payload] = MessageHandler[P, Coroutine[Any, Any, object]]
# The declared return type of `run` for an async handler, for which it actually raises. Type
# checkers then report an unused coroutine at the call.
NeverRuns = Coroutine[Any, Any, Never]


class _AsyncConsumer(AsyncClient, Protocol):
    group: str
    failures: FailureLog
    hooked: HookRunner

    def stop(self) -> None: ...


@checked_methods
class BlockingConsumer[C: _AsyncConsumer, S: DeliverySource](BlockingClient[C]):
    """Delivery of an asyncio consumer's messages to the application's threads."""

    def __init__(
        self, inner: C, deliveries: S, config: SimpleConsumerConfig | PushConsumerConfig
    ) -> None:
        super().__init__(f"consumer {inner.group}", inner)
        self._deliveries = deliveries
        self._drain_timeout_s = drain_timeout_s = config.drain_timeout_s
        limit_s = config.handler_timeout_s
        self._time_limit = ThreadTimeLimit(limit_s) if limit_s else None
        self._acks = ThreadAcks(deliveries)
        self._hooked = inner.hooked or None
        self._handling = ActivityCounter()
        self._future_waits = ActivityCounter()
        self._closes_later = False
        self._is_exiting = False  # its `with` block has ended
        self._workers = HandlerThreads(f"handler {inner.group}", drain_timeout_s, self._time_limit)

    @property
    def group(self) -> str:
        """The consumer group."""
        return self._inner.group

    def stop(self) -> None:
        """End iteration and `run` after the current message. You must still call `close`.

        Safe to call from any thread or from a handler.
        """
        self._deliveries.request_stop()
        self._call_if_open(self._inner.stop)

    def _call_if_open(self, callback: Callable[[], object]) -> None:
        if self._loop.is_running:
            with suppress(ClientClosedError):  # closed by another thread
                self._loop.call_soon(callback)

    def close(self) -> None:
        """Stop delivery, wait for running handlers, and disconnect. Further calls do nothing.

        The call returns immediately if it comes from a message handler, or from a signal handler
        that interrupted this consumer. The consumer then closes when `run` or the iteration ends.
        See the asyncio consumer's `close` for the effect on unacknowledged messages.
        """
        if self._is_interrupted():
            self._closes_later = True
            self.stop()
            return
        self._close_now()

    def _defers_to_run(self) -> bool:
        """Leave closing to `run` if it waits for a future, whose job may be the caller."""
        if self._is_exiting:
            return False
        while self._handling and not self._future_waits:
            self._handling.wait_idle(_STEP_S)
        if self._future_waits:
            self._closes_later = True
        return bool(self._future_waits)  # a `run` that has just ended may have missed the flag

    def _close_now(self) -> None:
        ctrl_c: KeyboardInterrupt | None = None
        if self._loop.is_running and not self._loop.is_here:
            self.stop()
            self._deliveries.settlements.begin_close()
            try:
                if not self._workers.is_drain_aborted:
                    if self._drain_timeout_s is None and self._defers_to_run():
                        return
                    self._handling.wait_idle(self._drain_timeout_s)
            except KeyboardInterrupt as error:  # skip the handlers, but still close
                ctrl_c = error
            if ctrl_c is not None or self._workers.is_drain_aborted:
                self._deliveries.settlements.abort_wait()
        self._disconnect()
        if ctrl_c is not None:
            raise ctrl_c

    def _disconnect(self) -> None:
        super().close()

    def interpreter_ends(self) -> None:
        """Close the consumer at exit without waiting for blocks. Called automatically."""
        self._deliveries.settlements.abort_wait()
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
        self._is_exiting = True
        if kind is None:
            self._acknowledge(Unacked.on_consumer_exit)
        self.close()

    def __iter__(self) -> Iterator[ReceivedMessage]:
        """Iterate over messages until `stop` or `close`; see `messages`."""
        return self.messages()

    def messages(self, *, idle_timeout_s: float | None = None) -> Iterator[ReceivedMessage]:
        """Return an iterator over incoming messages.

        A message is acknowledged when the iterator is asked for the next one. See the asyncio
        consumer's `messages` for the rules after `break` or an exception.

        Args:
            idle_timeout_s: End the iteration after this many seconds without a message. By default,
                only `stop` or `close` ends it.

        Raises:
            ClientClosedError: The consumer is closed or was not started.
        """
        self._loop.check_running()
        refuse_time_limit(self._time_limit.limit_s if self._time_limit else None)
        return self._iterator(idle_timeout_s)

    def _iterator(self, idle_timeout_s: float | None) -> BlockingMessages:
        return BlockingMessages(self, idle_timeout_s)

    def _run_handler(self, handler: Handler, threads: int) -> None:
        self._loop.check_running()
        check_handler(handler, "the handler", awaits=False)
        decoding = with_decoding(handler, is_manual=self._deliveries.is_manual)
        take = functools.partial(self._take, None)
        self._run(lambda: self._work(decoding, take, self._deliveries), threads)

    def _run(self, work: Callable[[], None], threads: int) -> None:
        """Run `work` in `threads` threads, including this one, until all have returned."""
        error = self._workers.run(work, threads, self.stop)
        if self._closes_later:
            self.close()
        if error is not None:
            raise error
        self._deliveries.settlements.check()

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

    def _acknowledge[T](self, event: Callable[[Unacked], T]) -> T:
        """Call `event` on this thread's unacknowledged messages.

        This is a separate method so that `_is_interrupted` can find it on the stack.
        """
        return event(self._acks.unacked)

    def _take(self, timeout_s: float | None) -> Delivered | None:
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

    def _take_ready(self, timeout_s: float | None) -> Delivered | None:
        """Take the next delivery that passes the consumer's hooks."""
        while (delivery := self._take(timeout_s)) is not None:
            if self._hooked is None or self._hooked.before_delivery(delivery):
                return delivery
        self._deliveries.settlements.check()
        return None

    def _poll(self, timeout_s: float | None) -> ReceivedMessage | None:
        if self._time_limit is not None:
            refuse_time_limit(self._time_limit.limit_s)
        unacked = self._acks.unacked
        unacked.on_next_request()
        delivery = self._take_ready(timeout_s)
        if delivery is None:
            self._close_if_requested()
            return None
        unacked.add_polled(delivery)
        return watch(delivery.message)

    def _waited(self, result: object) -> object:
        """Wait for a future that a handler has returned."""
        if result is None:
            return None
        wait = self._future_waits.begin()
        try:
            return waited(result, is_manual=self._deliveries.is_manual)
        finally:
            self._future_waits.end(wait)

    def _fail[W: Work](self, source: WorkSource[W], work: W, error: BaseException) -> None:
        self._inner.failures.record(work.message, error)
        source.fail(work, error)

    def _time_out[W: Work](
        self, source: WorkSource[W], work: W, token: object, error: Exception
    ) -> None:
        self._fail(source, work, error)
        self._handling.end(token)  # `close` does not wait for it

    def _work[W: Work](
        self,
        handler: Callable[[Any], object],
        take: Callable[[], W | None],
        source: WorkSource[W],
    ) -> None:
        handling, hooked, limit = self._handling, self._hooked, self._time_limit
        while (delivery := take()) is not None:
            work, is_in_time = handling.begin(), True
            if limit is not None:
                limit.begin(functools.partial(self._time_out, source, delivery, work))
            try:
                if hooked is None:
                    result = handler(delivery.message)
                    result = result if result is None else self._waited(result)
                else:
                    result = hooked.call(lambda given: self._waited(handler(given)), delivery)
            except BaseException as error:
                is_in_time = limit is None or limit.end()
                # Threads are never cancelled, so a `CancelledError` is the handler's own.
                is_failure = isinstance(error, Exception | asyncio.CancelledError)
                if not is_failure or isinstance(error, AsyncHookError):
                    if is_in_time:
                        interrupt(self._deliveries, source, delivery, error)
                    raise
                if not is_in_time:
                    return  # another thread has taken this one's place
                self._fail(source, delivery, error)
            else:
                if not (is_in_time := limit is None or limit.end()):
                    return
                if result is not None:
                    try:
                        check_ran(result, "the handler")
                    except LocalProtocolError as error:
                        interrupt(self._deliveries, source, delivery, error)
                        raise
                source.finish(delivery)
            finally:
                if is_in_time:
                    handling.end(work)


class BlockingMessages(MessageIterator):
    """The iterator of a blocking consumer."""

    _is_withdrawn = False  # `_set_current` has given the message back

    def __init__(self, consumer: BlockingConsumer[Any, Any], idle_timeout_s: float | None) -> None:
        super().__init__()
        self._consumer = consumer
        self._idle_timeout_s = idle_timeout_s

    def __iter__(self) -> BlockingMessages:
        """Return a new iterator that only the loop references.

        Its `__del__` therefore runs when the loop ends, and can detect how it ended.
        """
        self._end(LoopExit.BREAK)  # the loop continues where `next` stopped
        return self._consumer._iterator(self._idle_timeout_s)

    def __next__(self) -> ReceivedMessage:
        if self._unacked is None:  # before the first message
            self._site = loop_site(sys._getframe(1))
        self._ack_current()
        unacked = self._consumer._acks.unacked
        unacked.on_next_request()
        delivery = self._consumer._take_ready(self._idle_timeout_s)
        while delivery is None and self._consumer._deliveries.settlements.holds_up_delivery():
            delivery = self._consumer._take_ready(self._idle_timeout_s)
        if delivery is not None:
            self._set_current(unacked, delivery)
        if delivery is None or self._is_withdrawn:
            self._consumer._close_if_requested()
            raise StopIteration
        return watch(delivery.message)


# A thread with one of these functions on its stack is delivering a consumer's messages.
_BUSY = frozenset(
    method.__code__
    for method in (
        BlockingConsumer._work,
        BlockingConsumer._poll,
        BlockingConsumer._acknowledge,
        BlockingMessages.__next__,
    )
)
