"""The blocking application."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any

from dledger.client.application.base import (
    EXIT_GRACE_S,
    ApplicationBase,
    ConsumerRun,
    Registration,
    check_offers_batches,
)
from dledger.client.handler_validation import check_handler
from dledger.client.sync.admin import Admin
from dledger.client.sync.background_loop import BlockingClient
from dledger.client.sync.consumer import Handler
from dledger.client.sync.lite_consumer import LiteConsumer
from dledger.client.sync.primitives import OneShotEvent, join_thread
from dledger.client.sync.producer import Producer
from dledger.client.sync.push_consumer import BatchHandler, PushConsumer
from dledger.client.sync.simple_consumer import SimpleConsumer
from dledger.client.sync.wrappers import arguments_of
from dledger.message.payload_types import Payload
from dledger.runtime.daemon_thread import in_own_thread, join
from dledger.runtime.lifecycle import Lifetime
from dledger.runtime.stop_signals import stop_signals
lazy from dledger.django_connections import renewing_connections

logger = logging.getLogger(__name__)

Consumer = PushConsumer | SimpleConsumer | LiteConsumer
_running: set[Application] = set()  # or the clients of one that is dropped would close


class Application(ApplicationBase, Lifetime):
    """Handlers, schedules and blocking clients that start and shut down together.

    Handlers run in threads. Call `run` in a process of its own, or give `lifespan` to a web server.
    `with` works too. An application can start again after it has closed, unless you have registered
    clients with it.
    """

    _awaits = False

    @arguments_of(ApplicationBase)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._own: dict[int, dict[object, Any]] = {}  # by process id
        self._consumers: list[Consumer] = []
        self._ends = contextlib.ExitStack()
        self._waiters: deque[OneShotEvent] = deque()

    @property
    def producer(self) -> Producer:
        """A producer that starts on first use. It closes with the application or the process."""
        return self._own_client(Producer)

    @property
    def admin(self) -> Admin:
        """An admin client that starts and closes like `producer`."""
        return self._own_client(Admin)

    def use[C: Lifetime](self, client: C) -> C:
        """Register and return a client, which starts before the consumers and closes after them."""
        self._used.append(self._register_client(client))
        return client

    def consume[P: Payload](
        self, consumer: Consumer, handler: Handler[P], *, concurrency: int = 1
    ) -> None:
        """Register a consumer that has not been started, with a handler to run in threads.

        It can be a push, simple or lite consumer. See its `run` for the arguments and errors.
        """
        self._register_client(consumer)
        check_handler(handler, "the handler", awaits=False)
        self._added.append(
            ConsumerRun(consumer, lambda: consumer.run(handler, concurrency=concurrency))
        )

    def consume_batches[P: Payload](
        self,
        consumer: PushConsumer,
        handler: BatchHandler[P],
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None:
        """Register a consumer with a handler of message lists. See `PushConsumer.run_batches`."""
        check_offers_batches(self._register_client(consumer))
        check_handler(handler, "the handler", awaits=False)
        consumer.batches(count_max, wait_s)  # validates the arguments
        options: dict[str, Any] = {"count_max": count_max, "wait_s": wait_s}
        run = functools.partial(consumer.run_batches, handler, concurrency=concurrency, **options)
        self._added.append(ConsumerRun(consumer, run))

    def start(self) -> None:
        """Start all clients, handlers and schedules, and return. See `AsyncApplication.start`."""
        self._check_not_running()
        self._is_running, self._errors = True, []
        threads: list[threading.Thread] = []
        _running.add(self)
        self._ends.callback(_running.discard, self)
        try:
            services = [BlockingClient("application", each) for each in self._background_clients()]
            for client in [*self._used, *services]:
                self._ends.callback(client.close)
                client.start()
            works = [*self._added, *map(self._work_of, self._handlers.values())]
            self._consumers = [work.consumer for work in works]
            self._ends.callback(self._end_consumers, threads)
            for consumer in self._consumers:
                consumer.start()
            left = deque(works)
            threads += [_thread(f"run {it.consumer.group}", self._work, it, left) for it in works]
        except BaseException:
            self.close()
            raise

    def stop(self) -> None:
        """Stop receiving, and make `run` shut down as on SIGTERM.

        Safe to call from any thread, a message handler or a signal handler.
        """
        self._is_stopping = True
        for consumer in self._consumers:
            consumer.stop()
        self._wake()

    def close(self) -> None:
        """Wait for running handlers, then close all clients. See `AsyncApplication.close`."""
        try:
            self._ends.close()
        finally:
            self._is_running = self._is_stopping = False
            for client in self._own.pop(os.getpid(), {}).values():
                client.close()
        errors, self._errors = self._errors, []
        if errors:
            raise errors[0]

    @contextlib.asynccontextmanager
    async def lifespan(self, _web_app: object = None, /) -> AsyncIterator[None]:
        """Run the application inside a web server. See `AsyncApplication.lifespan`."""
        await in_own_thread(self.start, "start application")
        try:
            yield
        finally:
            await in_own_thread(self.close, "close application")

    def run(self) -> None:
        """Start, block until shutdown, and close. See `AsyncApplication.run`.

        Signals are handled only if this runs in the main thread.
        """

        def on_signal(number: signal.Signals) -> None:
            if number == signal.SIGINT and self._is_stopping:
                raise KeyboardInterrupt
            self.stop()

        self._check_not_running()
        waiter = OneShotEvent()
        self._waiters = deque([waiter])
        with stop_signals(on_signal), self:
            if not self._is_stopping:
                waiter.wait()
            self._is_stopping = True
            logger.info("application stopping")

    def _wake(self) -> None:
        """Make `run` shut down, if it is running."""
        with contextlib.suppress(IndexError):
            self._waiters.pop().open()

    def _own_client[C: Lifetime](self, kind: Callable[..., C]) -> C:
        clients = self._own.setdefault(os.getpid(), {})
        if (found := clients.get(kind)) is None:
            client = kind(**self._connection)
            client.start()
            if (found := clients.setdefault(kind, client)) is not client:  # another thread's
                client.close()
        return found  # type: ignore[no-any-return]

    def _work_of(self, found: Registration) -> ConsumerRun[Consumer]:
        kind = LiteConsumer if found.is_lite else SimpleConsumer
        consumer, handler = kind(**found.arguments, **self._connection), found.handler
        if "django.db" in sys.modules:
            handler = renewing_connections(handler)
        return ConsumerRun(consumer, lambda: consumer.run(handler, concurrency=found.concurrency))

    def _work(self, work: ConsumerRun[Consumer], left: deque[ConsumerRun[Consumer]]) -> None:
        try:
            work.run()
        except BaseException as error:
            self._errors.append(error)
            if self._waiters:
                self.stop()
            elif not self._is_stopping:  # nothing else would notice it
                logger.exception("a consumer has failed: group=%s", work.consumer.group)
                self._close_consumer(work.consumer)
        left.pop()
        if not left:
            self._wake()

    def _close_consumer(self, consumer: Consumer) -> None:
        try:
            consumer.close()
        except BaseException as error:
            self._errors.append(error)

    def _end_consumers(self, threads: list[threading.Thread]) -> None:
        """Close the consumers in parallel, since each waits for its own handlers."""
        closing = [
            _thread(f"close {each.group}", self._close_consumer, each) for each in self._consumers
        ]
        for thread in closing:
            join_thread(thread)
        for thread in threads:
            join(thread, EXIT_GRACE_S)


def _thread(name: str, target: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name=name, daemon=True)
    thread.start()
    return thread
