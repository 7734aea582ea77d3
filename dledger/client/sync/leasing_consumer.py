"""The base of the blocking simple and lite consumers."""

from __future__ import annotations

from functools import partial
from types import TracebackType
from typing import Any, Self, overload

from dledger.arguments import checked_methods
from dledger.client.config import SimpleConsumerConfig
from dledger.client.consumer.auto_ack import Unacked
from dledger.client.consumer.delivery_source import Delivered
from dledger.client.consumer.leased_deliveries import LeasedDeliveries
from dledger.client.consumer.leasing_consumer import LeasingConsumer
from dledger.client.consumer.loop_bodies import TrackedIterator
from dledger.client.sync.consumer import (
    BlockingConsumer,
    BlockingMessages,
    CoroutineHandler,
    Handler,
    NeverRuns,
)
from dledger.message.payload_types import Payload
from dledger.runtime.daemon_thread import in_own_thread


def resolve_loops(consumer: BlockingLeasingConsumer[Any]) -> None:
    """Acknowledge or redeliver the messages that the calling thread's loops have left."""
    consumer._acknowledge(Unacked.on_next_request)


@checked_methods
class BlockingLeasingConsumer[C: LeasingConsumer](BlockingConsumer[C, LeasedDeliveries]):
    """A blocking consumer whose handlers get leased messages."""

    def __init__(self, inner: C) -> None:
        super().__init__(inner, inner.deliveries, inner.config)
        self._bodies = inner._bodies

    def close(self) -> None:
        """Stop delivery, wait for running handlers, and disconnect. Further calls do nothing.

        The call returns immediately if it comes from a message handler or from a signal handler
        that interrupted this consumer, during the body of a `for` loop, or while `run` waits for a
        future. The consumer then closes when `run` or the loop ends, and at the latest with its
        `with` block. See the asyncio consumer's `close` for the time limit and the effect on
        unacknowledged messages.
        """
        self.stop()
        if self._bodies.defer_close():
            close = partial(in_own_thread, self.close, "close consumer")
            self._call_if_open(partial(self._inner._limit_deferral, close))
        else:
            super().close()

    def __enter__(self) -> Self:
        """Start the consumer and return it."""
        self._bodies.is_in_with_block = True
        return super().__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the consumer. Without an exception, first acknowledge a message left by `break`."""
        self._deliveries.request_stop()
        self._bodies.abandon()
        super().__exit__(kind, error, trace)

    def interpreter_ends(self) -> None:
        """Close the consumer at exit without waiting for loops. Called automatically."""
        self._bodies.abandon()
        super().interpreter_ends()

    def _disconnect(self) -> None:
        self._bodies.abandon()  # a body that has begun meanwhile withdraws its message
        super()._disconnect()

    def _close_if_requested(self) -> None:
        if (self._closes_later or self._bodies.is_close_due) and not self._bodies.defer_close():
            self._close_now()

    def _iterator(self, idle_timeout_s: float | None) -> BlockingMessages:
        return _Messages(self, idle_timeout_s)

    @property
    def config(self) -> SimpleConsumerConfig:
        """The consumer's timeouts and limits."""
        return self._inner.config

    @overload
    def run[P: Payload](  # type: ignore[overload-overlap]
        self, handler: CoroutineHandler[P], *, concurrency: int = 1
    ) -> NeverRuns: ...

    @overload
    def run[P: Payload](self, handler: Handler[P], *, concurrency: int = 1) -> None: ...

    def run[P: Payload](self, handler: Handler[P], *, concurrency: int = 1) -> NeverRuns | None:
        """Call `handler` for each message, blocking until `stop` or `close`.

        See `AsyncSimpleConsumer.run` for leases, retries and errors. An exception that ends the
        program, such as `SystemExit`, propagates once the other handlers have finished.
        `config.drain_timeout_s` or a further Ctrl-C ends that wait.

        Args:
            handler: A function that takes a message or its decoded body. It runs in the calling
                thread if `concurrency` is 1.
            concurrency: The number of handler threads. Each lite topic stays in order.
        """
        resolve_loops(self)
        self._run_handler(handler, concurrency)
        return None


class _Messages(TrackedIterator, BlockingMessages):
    """The iterator of a blocking leasing consumer."""

    def __init__(
        self, consumer: BlockingLeasingConsumer[Any], idle_timeout_s: float | None
    ) -> None:
        super().__init__(consumer, idle_timeout_s)
        self._bodies, self._deliveries = consumer._bodies, consumer._deliveries

    def _set_current(self, unacked: Unacked, delivery: Delivered) -> None:
        super()._set_current(unacked, delivery)
        if self._deliveries.is_stopping:  # another thread's `close` saw no body
            self._current, self._is_withdrawn = None, True
            unacked.release(delivery)
            self._bodies.running.discard(id(self))

    def _caller(self) -> Unacked:
        return self._consumer._acks.unacked

    def _close(self) -> None:
        self._consumer.close()
