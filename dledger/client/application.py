"""Runs what a service consists of until it is told to end, and then brings it in order.

    app = AsyncApplication()
    producer = app.use(AsyncProducer("shop"))
    app.consume(AsyncPushConsumer("billing", subscriptions={"orders": "*"}), bill)
    asyncio.run(app.run())  # until SIGTERM or Ctrl-C

The order of the end is what programs get wrong: first no more messages, then the handlers under way
with all they need, then the offsets, and the producers, by which handlers send, at last.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, TypeVar

from dledger.client.consumer.push_consumer import AsyncBatchHandler, AsyncHandler, AsyncPushConsumer
from dledger.client.handler_validation import check_handler
from dledger.runtime.lifecycle import AsyncLifetime

logger = logging.getLogger(__name__)

C = TypeVar("C", bound=AsyncLifetime)
SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
MOMENT_S: Final = 1.0  # for handlers that have had their time, to leave


class AsyncApplication:
    """Consumers with their handlers, and the clients that these use. Runs once."""

    def __init__(self) -> None:
        self._used: list[AsyncLifetime] = []
        self._consumers: list[AsyncPushConsumer] = []
        self._works: list[Callable[[], Coroutine[Any, Any, None]]] = []
        self._runs: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()

    def __repr__(self) -> str:
        return f"<AsyncApplication {self._consumers} {self._used}>"

    def use(self, client: C) -> C:
        """Returns the client, which `run` starts before all consumers and closes after them."""
        self._used.append(client)
        return client

    def consume(
        self, consumer: AsyncPushConsumer, handler: AsyncHandler, *, concurrency: int = 1
    ) -> None:
        """Has a consumer, not started yet, hand its messages to a handler.

        Arguments and errors as `AsyncPushConsumer.run`.
        """
        check_handler(handler, "the handler", awaits=True)
        self._consumers.append(consumer)
        self._works.append(lambda: consumer.run(handler, concurrency=concurrency))

    def consume_batches(
        self,
        consumer: AsyncPushConsumer,
        handler: AsyncBatchHandler,
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None:
        """Has a consumer hand over lists of messages; see `AsyncPushConsumer.run_batches`."""
        check_handler(handler, "the handler", awaits=True)
        consumer.batches(count_max, wait_s)  # which checks them
        self._consumers.append(consumer)
        self._works.append(
            lambda: consumer.run_batches(
                handler, count_max=count_max, wait_s=wait_s, concurrency=concurrency
            )
        )

    def stop(self) -> None:
        """Has `run` end as after SIGTERM. Loop only."""
        self._stopping.set()

    async def run(self) -> None:
        """Starts everything and runs it until SIGTERM, Ctrl-C, `stop`, or the end of all handlers.

        Handlers under way then get `drain_timeout_s`; what is processed is committed, and what was
        sent has its result. A second Ctrl-C ends the waiting.

        Raises:
            BaseException: What ended a consumer: `SystemExit` of a handler, say. All others are
                brought in order first. So they are if something cannot start.
        """
        with self._signals():
            async with contextlib.AsyncExitStack() as ends:
                for client in self._used:
                    ends.push_async_callback(client.close)
                    await client.start()
                ends.push_async_callback(self._end_consumers)
                for consumer in self._consumers:
                    await consumer.start()
                self._runs = [
                    asyncio.create_task(work(), name=f"run {consumer.group}")
                    for consumer, work in zip(self._consumers, self._works, strict=True)
                ]
                await self._wait()
        for run in self._runs:
            if run.done() and not run.cancelled():
                run.result()

    async def _wait(self) -> None:
        """Waits for the reason to end."""
        stopping = asyncio.create_task(self._stopping.wait())
        left = set(self._runs)
        try:
            while not stopping.done() and (left or not self._runs):
                done, _ = await asyncio.wait({stopping, *left}, return_when=asyncio.FIRST_COMPLETED)
                if any(run.cancelled() or run.exception() for run in left & done):
                    return
                left -= done
        finally:
            stopping.cancel()

    async def _end_consumers(self) -> None:
        closing = [consumer.close() for consumer in self._consumers]
        results = await asyncio.gather(*closing, return_exceptions=True)
        if self._runs:
            _, late = await asyncio.wait(self._runs, timeout=MOMENT_S)
            for run in late:  # its handlers have had their time
                run.cancel()
            if late:
                await asyncio.wait(late, timeout=MOMENT_S)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        """Has signals end the application; other threads than the main one get none."""
        loop = asyncio.get_running_loop()
        me = asyncio.current_task()
        before = {number: signal.getsignal(number) for number in SIGNALS}
        is_interrupted = False

        def told(number: signal.Signals) -> None:
            nonlocal is_interrupted
            if number == signal.SIGINT and self._stopping.is_set() and me is not None:
                is_interrupted = True
                me.cancel()
            logger.info("application ends signal=%s", number.name)
            self._stopping.set()

        caught: list[signal.Signals] = []
        try:
            for number in SIGNALS:
                with contextlib.suppress(NotImplementedError, RuntimeError, ValueError):
                    loop.add_signal_handler(number, told, number)
                    caught.append(number)
            yield
        except asyncio.CancelledError:
            if is_interrupted:
                raise KeyboardInterrupt from None
            raise
        finally:
            for number in caught:
                loop.remove_signal_handler(number)
                signal.signal(number, before[number])
