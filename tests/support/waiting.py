"""Helpers that wait for a condition instead of sleeping for a fixed time."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

# Only failing tests wait this long. It tolerates machine stalls of several seconds.
DEADLINE_S = 60.0


async def until(
    condition: Callable[[], Any],
    what: str | Callable[[], object] = "",
    within_s: float = DEADLINE_S,
) -> Any:
    """Wait until a sync or async condition is truthy, and return its value."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    while True:
        value = condition()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        assert loop.time() < began + within_s, _missing(condition, what, within_s)
        await asyncio.sleep(_pause_s(loop.time() - began))


def wait_until(
    condition: Callable[[], Any],
    what: str | Callable[[], object] = "",
    within_s: float = DEADLINE_S,
) -> Any:
    """Block until a condition is truthy, and return its value."""
    began = time.monotonic()
    while not (value := condition()):
        assert time.monotonic() < began + within_s, _missing(condition, what, within_s)
        time.sleep(_pause_s(time.monotonic() - began))
    return value


def _pause_s(waited_s: float) -> float:
    """Poll less often in a long wait, because many conditions send requests."""
    return min(0.05, max(0.005, waited_s / 50))


def _missing(condition: object, what: str | Callable[[], object], within_s: float) -> str:
    return f"not within {within_s:g} s: {what() if callable(what) else what or condition}"
