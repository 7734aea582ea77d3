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
    deadline = loop.time() + within_s
    while True:
        value = condition()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        assert loop.time() < deadline, _missing(condition, what, within_s)
        await asyncio.sleep(0.005)


def wait_until(
    condition: Callable[[], Any],
    what: str | Callable[[], object] = "",
    within_s: float = DEADLINE_S,
) -> Any:
    """Block until a condition is truthy, and return its value."""
    deadline = time.monotonic() + within_s
    while not (value := condition()):
        assert time.monotonic() < deadline, _missing(condition, what, within_s)
        time.sleep(0.01)
    return value


def _missing(condition: object, what: str | Callable[[], object], within_s: float) -> str:
    return f"not within {within_s:g} s: {what() if callable(what) else what or condition}"
