"""Invocation of a push consumer's handlers and hooks."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.batch_collector import Batch
from dledger.client.consumer.delivery_queue import Delivery, DeliveryQueue
from dledger.client.handler_validation import FailureLog, check_ran
from dledger.client.hooks import EVERYWHERE, HandleHook, Incoming, around
from dledger.errors import LocalProtocolError

_D = TypeVar("_D", Delivery, Batch)


class WorkSource(Protocol[_D]):
    """A source of work for a handler: a `DeliveryQueue` or a batch collector."""

    def take_nowait(self) -> _D | None:
        """Return the next item, or `None` if there is none."""

    async def take(self) -> _D | None:
        """Wait for the next item; return `None` when the consumer stops."""

    def finish(self, delivery: _D, /) -> None:
        """Acknowledge an item."""

    def fail(self, delivery: _D, error: BaseException, /) -> None:
        """Fail an item, so that it is redelivered later."""

    def requeue(self, delivery: _D, /) -> None:
        """Return an unprocessed item for immediate redelivery."""


def check_handled(source: WorkSource[_D], delivery: _D, result: object) -> None:
    """Requeue the delivery and raise if `result` shows that the handler's body did not run.

    Raises:
        LocalProtocolError: The result is, for example, an unawaited coroutine.
    """
    try:
        check_ran(result, "the handler")
    except LocalProtocolError:
        source.requeue(delivery)
        raise


class HookRunner:
    """The hooks of one consumer, run around its handlers and before messages are returned."""

    def __init__(
        self,
        hooks: Sequence[HandleHook],
        deliveries: DeliveryQueue,
        failures: FailureLog,
        session: ClientSession,
        group: str,
    ) -> None:
        self._hooks = (*EVERYWHERE.handle, *hooks)
        self._deliveries = deliveries
        self._failures = failures
        self._session = session
        self._group = group

    def __bool__(self) -> bool:
        """Return whether any hooks are registered."""
        return bool(self._hooks)

    def call(self, handler: Callable[[Any], object], work: Delivery | Batch) -> object:
        """Call a synchronous handler inside the hooks."""
        with around(self._hooks, self._incoming(work, has_handler=True)):
            return handler(work.message)
        return None  # a hook suppressed the exception

    async def await_call(self, handler: Callable[[Any], object], work: Delivery | Batch) -> object:
        """Call a handler inside the hooks, and await its result if it is awaitable."""
        with around(self._hooks, self._incoming(work, has_handler=True)):
            result = handler(work.message)
            return await result if inspect.isawaitable(result) else result
        return None

    def before_delivery(self, delivery: Delivery) -> bool:
        """Run the hooks for a message that an iterator or `poll` is about to return.

        If a hook raises, fail the delivery and return `False`.
        """
        try:
            with around(self._hooks, self._incoming(delivery, has_handler=False)):
                return True
        except Exception as error:
            self._failures.record(delivery.message, error)
            self._deliveries.fail(delivery, error)
        except BaseException:
            self._deliveries.requeue(delivery)
            raise
        return False

    def _incoming(self, work: Delivery | Batch, *, has_handler: bool) -> Incoming:
        deliveries = [work] if isinstance(work, Delivery) else work.deliveries
        return Incoming(
            messages=[delivery.message for delivery in deliveries],
            group=self._group,
            client_id=self._session.client_id,
            has_handler=has_handler,
        )


class HandlerRunner:
    """The handler calls of an asyncio consumer, tracked by task. Not thread-safe."""

    def __init__(self, deliveries: DeliveryQueue, failures: FailureLog, hooked: HookRunner) -> None:
        self._deliveries = deliveries
        self._failures = failures
        self._hooked = hooked
        self._running: set[asyncio.Task[object] | None] = set()
        self._idle = asyncio.Event()
        self._idle.set()
        self.misuse: LocalProtocolError | None = None  # set if a handler's body did not run

    @property
    def in_handler(self) -> bool:
        """Whether the current task is running a handler."""
        return asyncio.current_task() in self._running

    @property
    def is_idle(self) -> bool:
        """Whether no handler is running."""
        return not self._running

    async def wait_idle(self) -> None:
        """Wait until no handler is running."""
        await self._idle.wait()

    async def work(self, handler: Callable[[Any], object], source: WorkSource[_D]) -> None:
        """Call `handler` with each item of `source` until the consumer stops."""
        me = asyncio.current_task()
        running, hooked = self._running, self._hooked if self._hooked else None
        while delivery := source.take_nowait() or await source.take():
            running.add(me)
            self._idle.clear()
            try:
                if hooked is None:
                    result: object = handler(delivery.message)
                else:
                    result = hooked.await_call(handler, delivery)
                if result is not None and inspect.isawaitable(result):
                    result = await result
            except BaseException as error:
                if not _is_failure(error, me):
                    source.requeue(delivery)
                    raise
                self._failures.record(delivery.message, error)
                source.fail(delivery, error)
            else:
                if result is None:  # the common case
                    source.finish(delivery)
                else:
                    self._finish(delivery, result, source)
            finally:
                running.discard(me)
                if not running:
                    self._idle.set()

    def _finish(self, delivery: _D, result: object, source: WorkSource[_D]) -> None:
        """Acknowledge a delivery, or stop the consumer if the handler's body did not run."""
        try:
            check_ran(result, "the handler")
        except LocalProtocolError as error:
            self.misuse = error
            source.requeue(delivery)
            self._deliveries.stop()
        else:
            source.finish(delivery)


def _is_failure(error: BaseException, task: asyncio.Task[object] | None) -> bool:
    """Return whether a handler's exception fails only its message and lets the task go on."""
    if isinstance(error, asyncio.CancelledError):
        return task is not None and not task.cancelling()
    return isinstance(error, Exception)
