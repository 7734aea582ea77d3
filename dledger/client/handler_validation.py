"""What a program hands to a client to be called: is it of the right kind, did it run, did it fail?

A function that is made by `async def`, or has a `yield` in it, does nothing when it is called: it
returns something that would do the work. Whoever does not wait for that must not take the work for
done, whatever hides it: a lambda, a `partial`, an object that can be called.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import time
import traceback
from collections.abc import Sequence

from dledger.errors import LocalProtocolError
from dledger.message import ReceivedMessage

logger = logging.getLogger(__name__)

_TRACES = 10  # tracebacks in so many seconds; of the rest only their number is told
_PAUSE_S = 1.0
_ASYNC = "it is an async function: give it to the asynchronous client"
_GENERATOR = "it has a `yield` in it, so that calling it does nothing"


def check_handler(handler: object, what: str, *, awaits: bool) -> None:
    """Refuses what would not run when it is called.

    Args:
        handler: What a program gave.
        what: Its name in the error.
        awaits: Whether the client waits for what it returns.

    Raises:
        LocalProtocolError: (definite) Nothing has been called.
    """
    if not callable(handler):
        raise LocalProtocolError(f"{what} cannot be called: {handler!r}")
    called = _unwrapped(handler)
    if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
        raise LocalProtocolError(f"{what} would never run: {_GENERATOR}")
    if not awaits and inspect.iscoroutinefunction(called):
        raise LocalProtocolError(f"{what} would never run: {_ASYNC}")


def check_ran(result: object, what: str) -> None:
    """Refuses what a call returned if it shows that nothing has run.

    Raises:
        LocalProtocolError: (definite) Nothing has run.
    """
    if result is None:
        return
    if inspect.iscoroutine(result):
        result.close()  # or Python warns later, elsewhere, that nobody waited for it
        raise LocalProtocolError(f"{what} did not run: {_ASYNC}")
    if inspect.isgenerator(result) and inspect.getgeneratorstate(result) == inspect.GEN_CREATED:
        raise LocalProtocolError(f"{what} did not run: {_GENERATOR}")
    if inspect.isasyncgen(result):
        raise LocalProtocolError(f"{what} did not run: {_GENERATOR}")
    if inspect.isawaitable(result) and not asyncio.isfuture(result):  # futures run by themselves
        raise LocalProtocolError(f"{what} did not run: {_ASYNC}")


class FailureLog:
    """Writes down the exceptions of handlers; of many in a short time, how many they were."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._left = _TRACES
        self._silent = 0
        self._due = 0.0

    def note(
        self, given: ReceivedMessage | Sequence[ReceivedMessage], error: BaseException
    ) -> None:
        """Takes the exception that a handler left a message, or a batch, with. Any thread."""
        message = given if isinstance(given, ReceivedMessage) else given[0]
        now = time.monotonic()
        if now >= self._due:
            self._left = _TRACES
            self._due = now + _PAUSE_S
        if self._left <= 0:
            self._silent += 1
            return
        self._left -= 1
        silent, self._silent = self._silent, 0
        count = 1 if isinstance(given, ReceivedMessage) else len(given)
        text = "".join(traceback.format_exception(error))
        readable = text.encode(errors="backslashreplace").decode()
        logger.error(
            "handler failed group=%s topic=%s queue=%s offset=%s reconsume_times=%s%s%s%s",
            self._group,
            message.topic,
            message.queue_id,
            message.queue_offset,
            message.reconsume_times,
            f" batch_of={count}" if count > 1 else "",
            f" not_logged_before={silent}" if silent else "",
            "" if text == readable else f"\n{readable}",
            # Half a character, which an exception may quote, is more than a log file can take.
            exc_info=error if text == readable else None,
        )


def _unwrapped(handler: object) -> object:
    """Returns the function that is called in the end."""
    while isinstance(handler, functools.partial):
        handler = handler.func
    if inspect.isroutine(handler) or inspect.isclass(handler):
        return handler
    return inspect.getattr_static(type(handler), "__call__", handler)
