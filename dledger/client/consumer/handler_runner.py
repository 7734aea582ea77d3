"""Invocation of a consumer's handlers and hooks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar, copy_context
from time import monotonic
from types import CoroutineType
from typing import Any

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.blocking_watch import BlockingWatch
from dledger.client.consumer.delivery_source import (
    Delivered,
    DeliverySource,
    Work,
    WorkSource,
    interrupt,
)
from dledger.client.consumer.handler_results import awaited, completed
from dledger.client.consumer.time_limits import limited
from dledger.client.handler_validation import FailureLog, check_ran
from dledger.client.hooks import AsyncHookError, HandleHook, Incoming, around, handle_hooks
from dledger.client.typed_handlers import MessageHandler
from dledger.errors import ConfigError, LocalProtocolError
from dledger.message.payload_types import Payload

type AsyncHandler[P: Payload = Any] = MessageHandler[P, Awaitable[object] | None]
_WORK: ContextVar[Work | None] = ContextVar("work of the handler call", default=None)


class HookRunner:
    """The hooks of one consumer, run around its handlers and before messages are returned."""

    def __init__(
        self,
        hooks: Sequence[HandleHook],
        deliveries: DeliverySource,
        failures: FailureLog,
        session: ClientSession,
        group: str,
    ) -> None:
        self._hooks = handle_hooks(hooks)
        self._deliveries = deliveries
        self._failures = failures
        self._session = session
        self._group = group

    def __bool__(self) -> bool:
        """Return whether any hooks are registered."""
        return bool(self._hooks)

    def call(self, handler: Callable[[Any], object], work: Work) -> object:
        """Call a synchronous handler inside the hooks."""
        with around(self._hooks, self._incoming(work, has_handler=True)):
            return handler(work.message)
        return None  # a hook suppressed the exception

    async def await_call(self, handler: Callable[[Any], object], work: Work) -> object:
        """Call a handler inside the hooks, and await its result if it is awaitable."""
        with around(self._hooks, self._incoming(work, has_handler=True)):
            return await awaited(handler(work.message), is_manual=self._deliveries.is_manual)
        return None

    def before_delivery(self, delivery: Delivered) -> bool:
        """Run the hooks for a message that an iterator or `poll` is about to return.

        If a hook raises, fail the delivery and return `False`.
        """
        try:
            with around(self._hooks, self._incoming(delivery, has_handler=False)):
                return True
        except BaseException as error:
            if not _is_failure(error):
                interrupt(self._deliveries, self._deliveries, delivery, error)
                raise
            self._failures.record(delivery.message, error)
            self._deliveries.fail(delivery, error)
        return False

    def _incoming(self, work: Work, *, has_handler: bool) -> Incoming:
        given = work.message
        return Incoming(
            messages=[*given] if isinstance(given, list) else [given],
            group=self._group,
            client_id=self._session.client_id,
            has_handler=has_handler,
        )


class HandlerRunner:
    """The handler calls of an asyncio consumer, tracked by task. Not thread-safe."""

    def __init__(
        self,
        deliveries: DeliverySource,
        failures: FailureLog,
        hooked: HookRunner,
        timeout_s: float | None,
    ) -> None:
        self._timeout_s = timeout_s
        self._deliveries = deliveries
        self._failures = failures
        self._hooked = hooked if hooked else None
        self._running: dict[asyncio.Task[object] | None, Work] = {}
        self._idle: asyncio.Event | None = None  # while something waits for it

    @property
    def in_handler(self) -> bool:
        """Whether the current task is running a handler."""
        return asyncio.current_task() in self._running

    @property
    def below_handler(self) -> bool:
        """Whether the current task belongs to a handler call that is still running."""
        return any(each is _WORK.get() for each in self._running.values())

    @property
    def is_idle(self) -> bool:
        """Whether no handler is running."""
        return not self._running

    async def wait_idle(self) -> None:
        """Wait until no handler is running."""
        if self._running:
            self._idle = self._idle or asyncio.Event()
            await self._idle.wait()

    async def run(
        self,
        handler: Callable[[Any], object],
        source: Callable[[], WorkSource[Any]],
        concurrency: int,
        group: str,
    ) -> None:
        """Call `handler` with the items of `concurrency` sources until the consumer stops.

        Each call has its own task and its own copy of the caller's context variables.
        """
        if concurrency < 1:
            raise ConfigError("concurrency", concurrency, "must be at least 1")
        handler = limited(handler, self._timeout_s, is_manual=self._deliveries.is_manual)
        watch = BlockingWatch(handler, group)
        caller, loop = asyncio.current_task(), asyncio.get_running_loop()
        earlier = caller.cancelling() if caller else 0

        def is_cancelled() -> bool:
            return caller is None or caller.cancelling() > earlier

        async def call(source: WorkSource[Any], name: str) -> None:
            """Call `handler` with the next item of `source`, then start the task for another."""
            if not (delivery := source.take_nowait() or await source.take()):
                return
            me, ending = asyncio.current_task(loop), None
            running[me] = delivery
            _WORK.set(delivery)
            handle = handler if monotonic() < watch.due_s else watch
            try:
                if hooked is not None:
                    result = await hooked.await_call(handle, delivery)
                elif isinstance(result := handle(delivery.message), CoroutineType):
                    result = await result
                    result = None if result is None else await completed(result, is_manual=manual)
                elif result is not None:
                    result = await awaited(result, is_manual=manual)
            except BaseException as error:
                ending = self._fail(delivery, error, source, is_cancelled=is_cancelled())
            else:
                if result is None:  # the common case
                    source.finish(delivery)
                else:
                    self._finish(delivery, result, source)
            finally:
                del running[me]
                if self._idle is not None and not running:
                    self._idle.set()
                    self._idle = None
            if ending is not None:
                # Outside `except`, which would hide the exception that has ended the event loop.
                interrupt(self._deliveries, source, delivery, ending)
                raise ending
            if not (me and me.cancelling() and is_cancelled()):  # a handler can hide the error
                tasks.create_task(call(source, name), name=name, context=context.copy())

        context, running, hooked = copy_context(), self._running, self._hooked
        manual = self._deliveries.is_manual
        async with asyncio.TaskGroup() as tasks:
            for name in (f"handler {group} {number}" for number in range(concurrency)):
                tasks.create_task(call(source(), name), name=name, context=context.copy())

    def _fail[W: Work](
        self, delivery: W, error: BaseException, source: WorkSource[W], *, is_cancelled: bool
    ) -> BaseException | None:
        """Handle a handler's exception, or return it if it ends the delivery of messages."""
        if isinstance(error, AsyncHookError):
            self._refuse(delivery, error, source)
        elif _is_failure(error) or (isinstance(error, asyncio.CancelledError) and not is_cancelled):
            self._failures.record(delivery.message, error)
            source.fail(delivery, error)
        else:
            return error
        return None

    def _finish[W: Work](self, delivery: W, result: object, source: WorkSource[W]) -> None:
        """Acknowledge a delivery, or stop the consumer if the handler's body did not run."""
        try:
            check_ran(result, "the handler")
        except LocalProtocolError as error:
            self._refuse(delivery, error, source)
        else:
            source.finish(delivery)

    def _refuse[W: Work](
        self, delivery: W, error: LocalProtocolError, source: WorkSource[W]
    ) -> None:
        interrupt(self._deliveries, source, delivery, error)
        self._deliveries.settlements.stop(error)


def _is_failure(error: BaseException) -> bool:
    """Return whether a handler's exception fails only its message and lets the task go on."""
    return isinstance(error, Exception) and not isinstance(error, AsyncHookError)
