"""Marking of the tasks that can wait for a damaged record, so that no replica stops for them.

The mark is on the task. A context variable would spread to the callbacks that the task schedules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_TASKS: Final[set[asyncio.Task[object] | None]] = set()


@contextmanager
def background_reads() -> Iterator[None]:
    """Make damage fail this task's reads with `RepairPendingError`, even if no peer has a copy."""
    if (task := asyncio.current_task()) in _TASKS:
        yield
        return
    _TASKS.add(task)
    try:
        yield
    finally:
        _TASKS.discard(task)


def is_background_read() -> bool:
    """Return whether the caller is within `background_reads`."""
    try:
        return asyncio.current_task() in _TASKS
    except RuntimeError:  # not on an event loop
        return False
