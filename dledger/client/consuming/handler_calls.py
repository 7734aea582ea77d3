"""The part of the asynchronous push consumer that calls handlers."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from dledger.client.consuming.acks import AcknowledgedDeliveries
from dledger.client.consuming.batches import Batches
from dledger.client.consuming.deliveries import Deliveries
from dledger.client.consuming.group_reader import GroupReader
from dledger.client.consuming.handling import Handling
from dledger.client.consuming.ordered_batches import OrderedBatches
from dledger.client.handlers import check_handler
from dledger.errors import ConfigError
from dledger.lifetime import AsyncLifetime
from dledger.message import ReceivedMessage

AsyncHandler = Callable[[ReceivedMessage], Awaitable[object] | None]
AsyncBatchHandler = Callable[[list[ReceivedMessage]], Awaitable[object] | None]


class HandlerCalls(AsyncLifetime):
    """Hands messages to handlers, one by one or in lists."""

    group: str
    _reader: GroupReader
    _deliveries: Deliveries
    _handling: Handling
    _ordered: bool
    _closes_after_run: bool

    async def run(self, handler: AsyncHandler, *, concurrency: int = 1) -> None:
        """Hands every message to `handler` until `stop` or `close`.

        A message is processed when the handler returns. If it raises, or has called `nack`, the
        message goes back to the broker and comes again later; others go on meanwhile. So it does
        with a `CancelledError` of the handler's own making. What ends programs, such as
        `SystemExit`, ends this as well, and the message comes again. Exceptions are logged.

        Args:
            handler: Called with each message; what it returns is awaited if that is possible. A
                plain function must be quick: nothing else happens on the loop meanwhile.
            concurrency: Calls at a time; with more than one, the order of a queue is kept only if
                the consumer is `ordered`.

        Raises:
            LocalProtocolError: (definite) The handler would not do anything, or has not: it is a
                generator, say. No message counts as processed.

        Concurrency: after a cancellation the messages in hand come again; it may be called anew.
        """
        self._check_started()
        check_handler(handler, "the handler", awaits=True)
        await self._run(lambda: self._handling.work(handler, self._deliveries), concurrency)

    async def run_batches(
        self,
        handler: AsyncBatchHandler,
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None:
        """Hands messages to `handler` in lists, for bulk inserts, until `stop` or `close`.

        All of them are processed when the handler returns, but for those whose `nack` was called.
        If it raises, the messages are redelivered at once, each in a list of its own. Only a
        failure of such a list counts as a retry of its message. Otherwise as `run`.

        An `ordered` consumer hands over messages of one queue, as many as are there. After an
        exception or a `nack`, what is behind that message waits for it.

        Args:
            handler: Called with a list of messages.
            count_max: At most so many.
            wait_s: How long the first message of a batch waits for others.
            concurrency: Calls at a time.

        Raises:
            ConfigError: A limit makes no sense, or the consumer is `ordered` with `manual_ack`.
            LocalProtocolError: As `run`.
        """
        self._check_started()
        check_handler(handler, "the handler", awaits=True)
        self.batches(count_max, wait_s)  # which checks them
        self._reader.allow(count_max * (concurrency + 1))
        await self._run(
            lambda: self._handling.work(handler, self.batches(count_max, wait_s)), concurrency
        )

    def batches(self, count_max: int, wait_s: float) -> Batches | OrderedBatches:
        """Returns what gathers the batches of one worker. Errors as `run_batches`."""
        if not self._ordered:
            return Batches(self._deliveries, count_max, wait_s)
        if isinstance(self._deliveries, AcknowledgedDeliveries):
            raise ConfigError("manual_ack", True, "with `ordered` gives one message at a time")
        return OrderedBatches(self._deliveries, count_max, wait_s)

    async def _run(self, work: Callable[[], Coroutine[Any, Any, None]], concurrency: int) -> None:
        """Has some tasks call a handler, until there is no more to be done."""
        if concurrency < 1:
            raise ConfigError("concurrency", concurrency, "must be at least 1")
        async with asyncio.TaskGroup() as group:
            for number in range(concurrency):
                group.create_task(work(), name=f"handler {self.group} {number}")
        if self._closes_after_run:
            await self.close()
        if self._handling.misuse is not None:
            raise self._handling.misuse

    @abstractmethod
    def _check_started(self) -> None:
        """Refuses work that nobody would do."""
