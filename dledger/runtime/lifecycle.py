"""Context manager base classes, and helpers for task and event loop shutdown."""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import Any, Final, Self


class Lifetime(ABC):
    """Base class whose `with` block calls `start` and `close`."""

    @abstractmethod
    def start(self) -> None:
        """Start the object."""

    @abstractmethod
    def close(self) -> None:
        """Release all resources."""

    def __enter__(self) -> Self:
        """Start the object and return it."""
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the object."""
        self.close()


class AsyncLifetime(ABC):
    """Base class whose `async with` block calls `start` and `close`."""

    @abstractmethod
    async def start(self) -> None:
        """Start the object."""

    @abstractmethod
    async def close(self) -> None:
        """Release all resources."""

    async def __aenter__(self) -> Self:
        """Start the object and return it."""
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the object."""
        await self.close()


class _ThreadState(threading.local):
    """Per-thread state.

    Attributes:
        ends_tasks_last: Whether this thread runs a client's own loop, which closes the client
            before it cancels tasks.
    """

    ends_tasks_last = False


THREAD_STATE: Final = _ThreadState()


def start_task[T](work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Start a task that is hidden from `asyncio.all_tasks`. The caller must end it.

    Hiding the task keeps `asyncio.run` from cancelling it on exit, together with the application's
    tasks. Those tasks close their clients when cancelled, and a closing client still needs its
    background tasks.
    """
    task = asyncio.get_running_loop().create_task(work, name=name)
    if not THREAD_STATE.ends_tasks_last:
        asyncio._unregister_task(task)
    return task


def shielded[T](work: asyncio.Task[T]) -> asyncio.Future[T]:
    """Shield a task from the caller's cancellation. The task's owner handles its errors.

    Unlike `asyncio.shield`, this does not log them.
    """
    if work.done():
        return work
    waiting: asyncio.Future[T] = work.get_loop().create_future()

    def finish(_work: asyncio.Task[T]) -> None:
        if work.cancelled():
            waiting.cancel()
            return
        error = work.exception()
        if waiting.cancelled():
            return
        if error is None:
            waiting.set_result(work.result())
        else:
            waiting.set_exception(error)

    work.add_done_callback(finish)
    waiting.add_done_callback(lambda _waiting: work.remove_done_callback(finish))
    return waiting


class LoopEnd:
    """A cleanup hook that runs when the event loop shuts down, unless `disarm` is called first.

    asyncio finalizes asynchronous generators after it has cancelled all tasks. A suspended
    generator therefore serves as a shutdown hook.
    """

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        self._work: Callable[[], Awaitable[object]] | None = work
        self._generator: AsyncGenerator[None] | None = None

    async def watch(self) -> None:
        """Register the hook with the running loop."""
        self._generator = self._wait()
        await anext(self._generator)

    async def disarm(self) -> None:
        """Remove the hook without running the cleanup."""
        self._work = None
        generator, self._generator = self._generator, None
        if generator is not None:
            await generator.aclose()

    def forked(self) -> None:
        """Remove the hook in a forked child, whose copy of the loop would never finalize it."""
        with suppress(StopIteration):
            self.disarm().send(None)  # without a cleanup, it ends at once

    async def _wait(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            self._generator = None
            if self._work is not None:
                await self._work()
