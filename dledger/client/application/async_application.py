"""The asyncio application."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from dledger.client.admin.client import AsyncAdmin
from dledger.client.application.base import (
    EXIT_GRACE_S,
    ApplicationBase,
    ConsumerRun,
    Registration,
    check_offers_batches,
)
from dledger.client.consumer.handler_results import awaited
from dledger.client.consumer.handler_runner import AsyncHandler
from dledger.client.consumer.lite_consumer import AsyncLiteConsumer
from dledger.client.consumer.push_consumer import AsyncBatchHandler, AsyncPushConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.handler_validation import check_handler
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.wrappers import arguments_of
from dledger.errors import LocalProtocolError
from dledger.message import ReceivedMessage
from dledger.message.payload_types import Payload
from dledger.runtime.daemon_thread import in_own_thread
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.runtime.stop_signals import stop_signals
lazy from dledger.django_connections import closing_connections, with_own_connections

logger = logging.getLogger(__name__)

AsyncConsumer = AsyncPushConsumer | AsyncSimpleConsumer | AsyncLiteConsumer


class AsyncApplication(ApplicationBase, AsyncLifetime):
    """Handlers, schedules and asyncio clients that start and shut down together.

    Call `run` in a process of its own, or give `lifespan` to a web server. `async with` works too.
    An application can start again after it has closed, unless you have registered clients with it.
    """

    _awaits = True

    @arguments_of(ApplicationBase)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._own: dict[asyncio.AbstractEventLoop, dict[object, Any]] = {}
        self._runs: dict[asyncio.Task[None], AsyncConsumer] = {}
        self._ends = contextlib.AsyncExitStack()
        self._stopping = asyncio.Event()

    @property
    def producer(self) -> AsyncProducer:
        """A producer that starts on first use. It closes with the application or the event loop."""
        return self._own_client(AsyncProducer)

    @property
    def admin(self) -> AsyncAdmin:
        """An admin client that starts and closes like `producer`."""
        return self._own_client(AsyncAdmin)

    def use[C: AsyncLifetime](self, client: C) -> C:
        """Register a client and return it. It starts before the consumers and closes after them."""
        self._used.append(self._register_client(client))
        return client

    def consume[P: Payload](
        self, consumer: AsyncConsumer, handler: AsyncHandler[P], *, concurrency: int = 1
    ) -> None:
        """Register a consumer that has not been started, with a handler for its messages.

        It can be a push, simple or lite consumer. See its `run` for the arguments and errors.
        """
        self._register_client(consumer)
        check_handler(handler, "the handler", awaits=True)
        self._added.append(
            ConsumerRun(consumer, lambda: consumer.run(handler, concurrency=concurrency))
        )

    def consume_batches[P: Payload](
        self,
        consumer: AsyncPushConsumer,
        handler: AsyncBatchHandler[P],
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None:
        """Register a consumer with a batch handler. See `AsyncPushConsumer.run_batches`."""
        check_offers_batches(self._register_client(consumer))
        check_handler(handler, "the handler", awaits=True)
        consumer.batches(count_max, wait_s)  # validates the arguments
        options: dict[str, Any] = {"count_max": count_max, "wait_s": wait_s}
        run = functools.partial(consumer.run_batches, handler, concurrency=concurrency, **options)
        self._added.append(ConsumerRun(consumer, run))

    async def start(self) -> None:
        """Start all clients, handlers and schedules. The brokers need not be running yet.

        Raises:
            DLedgerError: A client could not start. The others have been closed.
        """
        self._check_not_running()
        self._is_running, self._errors, self._runs = True, [], {}
        try:
            for client in [*self._used, *self._background_clients()]:
                self._ends.push_async_callback(client.close)
                await client.start()
            works = [*self._added, *map(self._work_of, self._handlers.values())]
            self._ends.push_async_callback(self._end_consumers, [it.consumer for it in works])
            for work in works:
                await work.consumer.start()
        except BaseException:
            await self.close()
            raise
        for work in works:
            task = asyncio.create_task(self._work(work), name=f"run {work.consumer.group}")
            self._runs[task] = work.consumer

    def stop(self) -> None:
        """Stop receiving, and make `run` shut down as on SIGTERM. Call on the event loop."""
        self._is_stopping = True
        self._stopping.set()
        for consumer in self._runs.values():
            consumer.stop()

    async def close(self) -> None:
        """Wait for running handlers, within their `drain_timeout_s`, then close all clients.

        Raises:
            BaseException: The exception that has stopped a consumer, such as `SystemExit`.
        """
        try:
            await self._ends.aclose()
        finally:
            self._is_running = self._is_stopping = False
            self._stopping = asyncio.Event()
            for client in self._own.pop(asyncio.get_running_loop(), {}).values():
                await client.close()
        errors, self._errors = self._errors, []
        if errors:
            raise errors[0]

    @contextlib.asynccontextmanager
    async def lifespan(self, _web_app: object = None, /) -> AsyncIterator[None]:
        """Run the application inside a web server, as in `FastAPI(lifespan=app.lifespan)`.

        It handles no signals. If a consumer fails, the error is logged and the others continue.
        """
        async with self:
            yield

    async def run(self) -> None:
        """Start, run until SIGTERM, Ctrl-C, `stop` or the end of all consumers, and close.

        A second Ctrl-C ends the wait for handlers. Signal handlers that were installed before are
        called after the shutdown. A consumer's failure shuts the application down. The errors are
        those of `start` and `close`.

        A process that a handler forks ends on SIGTERM, so signal only the main process, as
        systemd's `KillMode=mixed` does.
        """
        loop, me = asyncio.get_running_loop(), asyncio.current_task()
        is_interrupted = False

        def on_signal(number: signal.Signals) -> None:
            nonlocal is_interrupted
            if not self._is_running:
                return
            if number == signal.SIGINT and self._is_stopping and me is not None:
                is_interrupted = True
                me.cancel()
            logger.info("application stopping on a signal: signal=%s", number.name)
            self.stop()

        try:
            with stop_signals(lambda number: loop.call_soon_threadsafe(on_signal, number)):
                async with self:
                    await self._wait()
        except asyncio.CancelledError:
            if is_interrupted:
                raise KeyboardInterrupt from None
            raise

    def _own_client[C: AsyncLifetime](self, kind: Callable[..., C]) -> C:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise LocalProtocolError(
                "the clients of an AsyncApplication need a running event loop: use them in an "
                "`async def` function, or use Application"
            ) from None
        if loop not in self._own:
            for closed in [each for each in list(self._own) if each.is_closed()]:
                self._own.pop(closed, None)
        clients = self._own.setdefault(loop, {})
        if kind not in clients:
            client = kind(**self._connection)
            # `start` opens no connection, so it completes without suspending.
            asyncio.Task(client.start(), loop=loop, eager_start=True).result()
            clients[kind] = client
        return clients[kind]  # type: ignore[no-any-return]

    def _work_of(self, found: Registration) -> ConsumerRun[AsyncConsumer]:
        kind = AsyncLiteConsumer if found.is_lite else AsyncSimpleConsumer
        consumer, handler = kind(**found.arguments, **self._connection), found.handler
        if "django.db" in sys.modules:
            handler = (with_own_connections if found.is_async else closing_connections)(handler)
        handler = handler if found.is_async else _in_thread(handler)
        return ConsumerRun(consumer, lambda: consumer.run(handler, concurrency=found.concurrency))

    async def _work(self, work: ConsumerRun[AsyncConsumer]) -> None:
        try:
            await work.run()
        except (SystemExit, KeyboardInterrupt) as error:  # it would stop the loop during shutdown
            self._errors.append(error)
            self.stop()
        except Exception as error:
            self._errors.append(error)
            logger.exception("a consumer has failed: group=%s", work.consumer.group)
            await work.consumer.close()  # so that other members get its queues

    async def _wait(self) -> None:
        """Wait until a stop is requested, a consumer fails, or all consumers finish."""
        stopping = asyncio.create_task(self._stopping.wait())
        left = set(self._runs)
        try:
            while not stopping.done() and not self._errors and (left or not self._runs):
                done, _ = await asyncio.wait({stopping, *left}, return_when=asyncio.FIRST_COMPLETED)
                if any(run.cancelled() for run in left & done):
                    return
                left -= done
        finally:
            stopping.cancel()

    async def _end_consumers(self, consumers: list[AsyncConsumer]) -> None:
        closing = [consumer.close() for consumer in consumers]
        results = await asyncio.gather(*closing, return_exceptions=True)
        if self._runs:
            _, late = await asyncio.wait(self._runs, timeout=EXIT_GRACE_S)
            for run in late:  # the drain timeout has expired
                run.cancel()
            if late:
                await asyncio.wait(late, timeout=EXIT_GRACE_S)
        self._errors += [each for each in results if isinstance(each, BaseException)]


def _in_thread(
    handler: Callable[[ReceivedMessage], object],
) -> Callable[[ReceivedMessage], Awaitable[object]]:
    """A pool would fill up with the threads of handlers that are beyond their time limit."""

    async def call(message: ReceivedMessage) -> object:
        return await awaited(await in_own_thread(lambda: handler(message), "handler"))

    return call
