"""Detection of handlers that block their event loop, by timing a sample of their calls."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Coroutine, Generator
from time import monotonic
from types import CoroutineType, coroutine
from typing import Any, Final

logger = logging.getLogger(__name__)

_SAMPLE_INTERVAL_S: Final = 0.01
_SLOW_STEP_S: Final = 0.1  # as in asyncio's debug mode
_REPORTED_S: Final = 0.5  # of slow steps in total; a single one may be a garbage collection
_WARNING_INTERVAL_S: Final = 600.0


class BlockingWatch:
    """A handler's wrapper that warns if the handler runs long without yielding to the loop.

    Attributes:
        due_s: The time of `time.monotonic` from which the next call should be timed.
    """

    def __init__(self, handler: Callable[[Any], object], group: str) -> None:
        self.due_s = self._quiet_until_s = -math.inf
        self._handler = handler
        self._group = group
        self._blocked_s = 0.0

    def __call__(self, given: object) -> object:
        """Call the handler. If it returns a coroutine, time each step of that too."""
        self.due_s = monotonic() + _SAMPLE_INTERVAL_S
        result = self._timed(self._handler, given)
        return self._await_steps(result) if isinstance(result, CoroutineType) else result

    async def _await_steps(self, work: Coroutine[Any, Any, object]) -> object:
        return await self._steps(work)

    @coroutine
    def _steps(self, work: Coroutine[Any, Any, object]) -> Generator[Any, Any, object]:
        resume: Callable[[Any], object] = work.send
        value = None
        while True:
            try:
                awaited = self._timed(resume, value)
            except StopIteration as end:
                return end.value
            try:
                resume, value = work.send, (yield awaited)
            except BaseException as error:
                resume, value = work.throw, error

    def _timed(self, step: Callable[[Any], object], value: object) -> object:
        began_s = monotonic()
        try:
            return step(value)
        finally:
            if (took_s := monotonic() - began_s) >= _SLOW_STEP_S and began_s >= self._quiet_until_s:
                self._blocked_s += took_s
                if self._blocked_s >= _REPORTED_S:
                    self._blocked_s, self._quiet_until_s = 0.0, began_s + _WARNING_INTERVAL_S
                    logger.warning(
                        "a handler blocks the event loop, which delays all other tasks and the "
                        "client's heartbeats; await asyncio.to_thread() for blocking work, or use "
                        "a blocking consumer: group=%s blocked_s=%.1f",
                        *(self._group, took_s),
                    )
