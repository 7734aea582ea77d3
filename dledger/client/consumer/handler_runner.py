"""The handlers of an asynchronous consumer: called with what was read, each in its turn."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.batches import Batch
from dledger.client.consumer.delivery_queue import Deliveries, Delivery
from dledger.client.handler_validation import FailureLog, check_ran
from dledger.client.hooks import EVERYWHERE, HandleHook, Incoming, around
from dledger.errors import LocalProtocolError

_D = TypeVar("_D", Delivery, Batch)


class Source(Protocol[_D]):
    """Where a handler's work comes from: `Deliveries`, or `Batches` of them."""

    def take_nowait(self) -> _D | None:
        """Takes the next, if it is there."""

    async def take(self) -> _D | None:
        """Takes the next, waiting for it; None if no more are handed out."""

    def finish(self, delivery: _D, /) -> None:
        """Ends one: it is processed."""

    def fail(self, delivery: _D, error: BaseException, /) -> None:
        """Ends one: processing failed."""

    def give_back(self, delivery: _D, /) -> None:
        """Ends one that nobody has touched."""


def check_handled(source: Source[_D], delivery: _D, result: object) -> None:
    """Refuses what says that a handler has not run; the delivery was not touched then.

    Raises:
        LocalProtocolError: (definite) The result is a coroutine that nobody awaits, say.
    """
    try:
        check_ran(result, "the handler")
    except LocalProtocolError:
        source.give_back(delivery)
        raise


class Hooked:
    """The hooks of one consumer, around its handlers and what it hands out without one."""

    def __init__(
        self,
        hooks: Sequence[HandleHook],
        deliveries: Deliveries,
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
        """Whether there are any."""
        return bool(self._hooks)

    def call(self, handler: Callable[[Any], object], work: Delivery | Batch) -> object:
        """Calls a plain handler within the hooks."""
        with around(self._hooks, self._incoming(work, has_handler=True)):
            return handler(work.message)
        return None  # a hook has taken the exception for its own

    async def await_call(self, handler: Callable[[Any], object], work: Delivery | Batch) -> object:
        """Calls a handler within the hooks, and waits for what it returns if that is possible."""
        with around(self._hooks, self._incoming(work, has_handler=True)):
            result = handler(work.message)
            return await result if inspect.isawaitable(result) else result
        return None

    def hand_over(self, delivery: Delivery) -> bool:
        """Runs the hooks for a message that is about to be given to the program.

        `False` if one has failed: so has the message then, as in a handler.
        """
        try:
            with around(self._hooks, self._incoming(delivery, has_handler=False)):
                return True
        except Exception as error:
            self._failures.note(delivery.message, error)
            self._deliveries.fail(delivery, error)
        except BaseException:
            self._deliveries.give_back(delivery)
            raise
        return False

    def _incoming(self, work: Delivery | Batch, *, has_handler: bool) -> Incoming:
        deliveries = [work] if isinstance(work, Delivery) else work.deliveries
        for delivery in deliveries:
            delivery.keep_body()
        return Incoming(
            messages=[delivery.message for delivery in deliveries],
            group=self._group,
            client_id=self._session.client_id,
            has_handler=has_handler,
        )


class Handling:
    """Calls handlers, and knows in which tasks they run. One loop."""

    def __init__(self, deliveries: Deliveries, failures: FailureLog, hooked: Hooked) -> None:
        self._deliveries = deliveries
        self._failures = failures
        self._hooked = hooked
        self._at_work: set[asyncio.Task[object] | None] = set()
        self._idle = asyncio.Event()
        self._idle.set()
        self.misuse: LocalProtocolError | None = None  # why a handler did not run, if it did not

    @property
    def is_here(self) -> bool:
        """Whether it is a handler that asks."""
        return asyncio.current_task() in self._at_work

    @property
    def is_idle(self) -> bool:
        """Whether no handler runs."""
        return not self._at_work

    async def wait_idle(self) -> None:
        """Waits until no handler runs."""
        await self._idle.wait()

    async def work(self, handler: Callable[[Any], object], source: Source[_D]) -> None:
        """Calls a handler with one delivery after the other until no more are handed out."""
        me = asyncio.current_task()
        at_work, hooked = self._at_work, self._hooked if self._hooked else None
        while delivery := source.take_nowait() or await source.take():
            at_work.add(me)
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
                    source.give_back(delivery)
                    raise
                self._failures.note(delivery.message, error)
                source.fail(delivery, error)
            else:
                if result is None:  # nearly always
                    source.finish(delivery)
                else:
                    self._finish(delivery, result, source)
            finally:
                at_work.discard(me)
                if not at_work:
                    self._idle.set()

    def _finish(self, delivery: _D, result: object, source: Source[_D]) -> None:
        """Ends a delivery whose handler has returned, unless that shows that it did not run."""
        try:
            check_ran(result, "the handler")
        except LocalProtocolError as error:
            self.misuse = error
            source.give_back(delivery)
            self._deliveries.stop()
        else:
            source.finish(delivery)


def _is_failure(error: BaseException, task: asyncio.Task[object] | None) -> bool:
    """Whether a handler's exception is about its message, not about the end of all."""
    if isinstance(error, asyncio.CancelledError):
        return task is not None and not task.cancelling()
    return isinstance(error, Exception)
