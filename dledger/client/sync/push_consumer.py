"""The blocking push consumer."""

from __future__ import annotations

import sys
from collections.abc import Coroutine
from typing import Any, overload

from dledger.arguments import checked_methods
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.auto_ack import Unacked
from dledger.client.consumer.batch_collector import Batch, BatchCollector, OrderedBatchCollector
from dledger.client.consumer.delivery_queue import DeliveryQueue
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.handler_validation import check_handler
from dledger.client.sync.consumer import BlockingConsumer, CoroutineHandler, Handler, NeverRuns
from dledger.client.sync.pull_consumer import PullConsumer
from dledger.client.sync.wrappers import arguments_of, blocking, direct
from dledger.client.typed_handlers import ListHandler, with_list_decoding
from dledger.errors import ClientClosedError
from dledger.message import ReceivedMessage
from dledger.message.payload_types import Payload
from dledger.model import MessageQueue

__all__ = ["Handler", "PullConsumer", "PushConsumer"]

type BatchHandler[P: Payload = Any] = ListHandler[P, object]
type _AsyncBatchHandler[P: Payload] = ListHandler[P, Coroutine[Any, Any, object]]


@checked_methods
class PushConsumer(BlockingConsumer[AsyncPushConsumer, DeliveryQueue]):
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
        super().__init__(inner, inner.reader.deliveries, inner.config)

    @property
    def config(self) -> PushConsumerConfig:
        """The consumer's intervals and limits."""
        return self._inner.config

    def close(self) -> None:
        """Stop delivery, wait for running handlers, commit offsets and leave the consumer group.

        Handlers have `config.drain_timeout_s` to finish. Unacknowledged messages are redelivered,
        including the current message of an iterator. Further calls do nothing.

        The call returns immediately if it comes from a message handler, or from a signal handler
        that interrupted this consumer. The consumer then closes when `run` or the iteration ends.
        """
        super().close()

    def _disconnect(self) -> None:
        self._deliveries.exit_error = error = sys.exception()
        if isinstance(error, Exception):
            self._acknowledge(Unacked.on_consumer_error)
        self._inner.handlers_outside = len(self._handling)
        super()._disconnect()

    def interpreter_ends(self) -> None:
        """Commit the offsets at exit without waiting for handlers. Called automatically."""
        self._inner.handlers_outside = len(self._handling)
        self._call_if_open(self._deliveries.abort_drain)
        super().interpreter_ends()

    def poll(self, timeout_s: float | None) -> ReceivedMessage | None:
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
    def run[P: Payload](  # type: ignore[overload-overlap]
        self, handler: CoroutineHandler[P], *, concurrency: int = 1, threads: int | None = None
    ) -> NeverRuns: ...

    @overload
    def run[P: Payload](
        self, handler: Handler[P], *, concurrency: int = 1, threads: int | None = None
    ) -> None: ...

    def run[P: Payload](
        self, handler: Handler[P], *, concurrency: int = 1, threads: int | None = None
    ) -> NeverRuns | None:
        """Call `handler` for each message, blocking until `stop` or `close`.

        A message is acknowledged when the handler returns. If the handler raises or calls the
        message's `nack`, the message is sent back to the broker and redelivered later, while other
        messages continue. Exceptions are logged. If the handler returns a future, `run` waits for
        it and takes its outcome for the handler's.

        An exception that ends the program, such as `SystemExit`, propagates from any handler
        thread, and its message is redelivered. The other handlers then have
        `config.drain_timeout_s` to finish; a further Ctrl-C ends that wait.

        Args:
            handler: A function that takes a message or its decoded body. It runs in the calling
                thread if `concurrency` is 1.
            concurrency: The number of handler threads. Above 1, queue order is kept only if the
                consumer is `ordered`.
            threads: An older name for `concurrency`.

        Raises:
            LocalProtocolError: Calling the handler does not run its body, as with an `async`
                function. The message is not acknowledged.
            ConfigError: `concurrency` is less than 1.
            ClientClosedError: The consumer is closed or was not started.
        """
        self._run_handler(handler, concurrency if threads is None else threads)
        return None

    @overload
    def run_batches[P: Payload](  # type: ignore[overload-overlap]
        self,
        handler: _AsyncBatchHandler[P],
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> NeverRuns: ...

    @overload
    def run_batches[P: Payload](
        self,
        handler: BatchHandler[P],
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None: ...

    def run_batches[P: Payload](
        self,
        handler: BatchHandler[P],
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> NeverRuns | None:
        """Call `handler` with lists of messages, blocking until `stop` or `close`.

        When the handler returns, all messages are acknowledged except those whose `nack` was
        called. If it raises, the messages are redelivered immediately, each in a list of its own.
        In other respects this works like `run`. See `AsyncPushConsumer.run_batches` for the
        arguments and errors.
        """
        self._loop.check_running()
        check_handler(handler, "the handler", awaits=False)
        decoding = with_list_decoding(handler, is_manual=self._deliveries.is_manual)
        self.batches(count_max, wait_s)  # validates the arguments
        self._inner.reader.raise_prefetch_limit(count_max * (concurrency + 1))

        def work() -> None:
            batches = self.batches(count_max, wait_s)
            self._work(decoding, lambda: self._take_batch(batches), batches)

        self._run(work, concurrency)
        return None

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
        is_complete = self._acknowledge(lambda each: each.on_commit(self._deliveries.counts))
        self._loop.run(self._inner.reader.commit())
        return is_complete

    @property
    def assignment(self) -> list[MessageQueue]:
        """The queues currently assigned to this consumer, sorted."""
        return self._inner.assignment

    wait_assigned = blocking(AsyncPushConsumer.wait_assigned)
    # --- internals ----------------------------------------------------------------------------

    batches = direct(AsyncPushConsumer.batches)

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
