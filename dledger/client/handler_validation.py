"""Validation of application callbacks, and rate-limited logging of their failures.

Calling a coroutine function or a generator function does not run its body. A client that does not
await the result must not treat the message as processed, even if the function is wrapped in a
lambda, a `partial` or a callable object.
"""

from __future__ import annotations

import functools
import inspect
import logging
import time
import traceback
from collections.abc import Sequence
from typing import Any

from dledger.errors import HandlerTimeoutError, LocalProtocolError, MessageDecodeError
from dledger.jobs import Ending, printable_traceback
from dledger.message import ReceivedMessage, Rejection
from dledger.message.delivery_state import Phase

logger = logging.getLogger(__name__)

_TRACES = 10  # tracebacks logged per interval; further failures are only counted
_PAUSE_S = 1.0
_ASYNC = "it is an async function: use the asynchronous client"
_GENERATOR = "it contains `yield`, so calling it does not run its body"
_ORIGINS_MAX = 1000
_TRACE_EVERY = 8


def check_handler(handler: object, what: str, *, awaits: bool) -> None:
    """Refuse a callback whose body would not run when the client calls it.

    Args:
        handler: The application's callback.
        what: The callback's name in error messages.
        awaits: Whether the client awaits the callback's result.

    Raises:
        LocalProtocolError: The callback is unusable. It has not been called.
    """
    if not callable(handler):
        raise LocalProtocolError(f"{what} cannot be called: {handler!r}")
    called = unwrapped(handler)
    if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
        raise LocalProtocolError(f"{what} would never run: {_GENERATOR}")
    if not awaits and inspect.iscoroutinefunction(called):
        raise LocalProtocolError(f"{what} would never run: {_ASYNC}")


def is_async(callback: object) -> bool:
    """Return whether a callback is an `async def`, also one under `asynccontextmanager`."""
    called = unwrapped(callback)
    inner = getattr(called, "__wrapped__", called)
    return inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(inner)


def check_ran(result: object, what: str) -> None:
    """Check that a callback's return value is not an awaitable or an unstarted generator.

    Raises:
        LocalProtocolError: The callback's body did not run.
    """
    if result is None:
        return
    if inspect.iscoroutine(result):
        result.close()  # avoid a later "never awaited" warning
        raise LocalProtocolError(f"{what} did not run: {_ASYNC}")
    if inspect.isgenerator(result) and inspect.getgeneratorstate(result) == inspect.GEN_CREATED:
        raise LocalProtocolError(f"{what} did not run: {_GENERATOR}")
    if inspect.isasyncgen(result):
        raise LocalProtocolError(f"{what} did not run: {_GENERATOR}")
    if inspect.isawaitable(result):
        raise LocalProtocolError(f"{what} did not run: {_ASYNC}")


def failure_reason(error: BaseException) -> str:
    """Describe an exception, even if its `__str__` raises."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:
        return type(error).__name__


def mark_failed(message: ReceivedMessage) -> None:
    """Keep an inbox from committing the record of a message whose processing has failed."""
    if message.delivery_state is not None:
        message.delivery_state.has_failed = True


class FailureReports:
    """Describes a consumer's exceptions for the broker. Thread-safe.

    A traceback is slow to format, so only a sample of the exceptions from each line has one.
    """

    def __init__(self) -> None:
        self._counts: dict[object, int] = {}

    def rejection_for(self, error: BaseException) -> Rejection:
        """Return the rejection of a message whose handler has raised an exception."""
        origin: object = type(error)
        for frame, line in traceback.walk_tb(error.__traceback__):
            origin = type(error), frame.f_code.co_filename, line
        if len(self._counts) >= _ORIGINS_MAX:
            self._counts.clear()
        count = self._counts[origin] = self._counts.get(origin, -1) + 1
        text = "" if count % _TRACE_EVERY else "".join(traceback.format_exception(error))
        ending = Ending.TIMED_OUT if isinstance(error, HandlerTimeoutError) else Ending.FAILED
        return Rejection(
            reason=failure_reason(error),
            dead_letter=isinstance(error, MessageDecodeError),
            ending=ending,
            traceback=printable_traceback(text),
        )


class FailureLog:
    """Rate-limited log of handler exceptions. Suppressed exceptions are counted."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._left = _TRACES
        self._suppressed = 0
        self._due = 0.0

    def record(
        self, given: ReceivedMessage | Sequence[ReceivedMessage], error: BaseException
    ) -> None:
        """Mark a handler's message or batch as failed, and log the exception. Thread-safe."""
        for each in [given] if isinstance(given, ReceivedMessage) else given:
            mark_failed(each)
        message = given if isinstance(given, ReceivedMessage) else given[0]
        state = message.delivery_state
        if state is not None and state.phase is Phase.BLOCK_FAILED:
            return  # already logged
        now = time.monotonic()
        if now >= self._due:
            self._left = _TRACES
            self._due = now + _PAUSE_S
        if self._left <= 0:
            self._suppressed += 1
            return
        self._left -= 1
        silent, self._suppressed = self._suppressed, 0
        count = 1 if isinstance(given, ReceivedMessage) else len(given)
        text = "".join(traceback.format_exception(error))
        readable = text.encode(errors="backslashreplace").decode()
        logger.warning(
            "handler failed: group=%s topic=%s queue=%s offset=%s reconsume_times=%s%s%s%s",
            self._group,
            message.topic,
            message.queue_id,
            message.queue_offset,
            message.reconsume_times,
            f" batch_of={count}" if count > 1 else "",
            f" not_logged_before={silent}" if silent else "",
            "" if text == readable else f"\n{readable}",
            # A lone surrogate in the exception's text cannot be encoded for a log file.
            exc_info=error if text == readable else None,
        )


def unwrapped(handler: object) -> Any:
    """Return the function behind any `partial` or callable object."""
    while isinstance(handler, functools.partial):
        handler = handler.func
    if inspect.isroutine(handler) or inspect.isclass(handler):
        return handler
    return inspect.getattr_static(type(handler), "__call__", handler)
