"""Supervision of a broker's background tasks, and waiting for callbacks in them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Generator
from typing import Any, cast

from broker.task_health import TaskHealth

logger = logging.getLogger(__name__)

# Work that may be interrupted at each `yield`, and then returns a result.
type Steps[T] = Generator[None, None, T]


def finish[T](steps: Steps[T]) -> T:
    """Run steps without interruption, and return their result."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return cast("T", stop.value)


async def await_callback[T](start: Callable[[Callable[[T], None]], object]) -> T:
    """Call `start` with a callback, and return the first value that the callback receives.

    Cancellation ends only the wait. The operation continues.
    """
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    start(lambda value: None if future.done() else future.set_result(value))
    return await future


class Tasks:
    """A set of named tasks that are cancelled when the broker stops.

    A failed task stops the process. Tasks handle expected errors themselves, so an escaping
    exception is a bug. A broker that had lost its registration loop, for example, would only appear
    healthy.

    Attributes:
        health: Where the tasks report the expected errors that they retry.
    """

    def __init__(
        self, on_fatal: Callable[[BaseException], None], health: TaskHealth | None = None
    ) -> None:
        self.health = health or TaskHealth()
        self._on_fatal = on_fatal
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(
        self, coroutine: Coroutine[Any, Any, None], name: str, *, is_eager: bool = False
    ) -> asyncio.Task[None]:
        """Start a task on the running event loop. An eager one takes its first step at once."""
        task = asyncio.get_running_loop().create_task(coroutine, name=name, eager_start=is_eager)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    async def close(self) -> None:
        """Cancel all tasks and wait for them to finish."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def __len__(self) -> int:
        return len(self._tasks)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            logger.error(
                "internal error in a background task of the broker: name=%s",
                task.get_name(),
                exc_info=error,
            )
            self._on_fatal(error)
