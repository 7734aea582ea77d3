"""Objects that are started and closed: `with` and `async with` do both."""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from types import TracebackType
from typing import Any, Final, Self, TypeVar

T = TypeVar("T")


class Lifetime(ABC):
    """Started by `with`, closed at its end."""

    @abstractmethod
    def start(self) -> None:
        """Makes the object ready."""

    @abstractmethod
    def close(self) -> None:
        """Lets go of everything it holds."""

    def __enter__(self) -> Self:
        """Starts."""
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Closes."""
        self.close()


class AsyncLifetime(ABC):
    """Started by `async with`, closed at its end."""

    @abstractmethod
    async def start(self) -> None:
        """Makes the object ready."""

    @abstractmethod
    async def close(self) -> None:
        """Lets go of everything it holds."""

    async def __aenter__(self) -> Self:
        """Starts."""
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Closes."""
        await self.close()


class _Here(threading.local):
    """What is so in this thread.

    Attributes:
        ends_tasks_last: Its loop is a client's own, which lets the client end before its tasks.
    """

    ends_tasks_last = False


HERE: Final = _Here()


def start_task(work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Starts a task that only its owner ends.

    When a program ends, `asyncio.run` cancels all tasks it finds, at once. Those of the program
    then close their clients, and these need tasks of their own to bring in order what they have
    taken: so these are not to be found. Whoever starts one ends it.
    """
    task = asyncio.get_running_loop().create_task(work, name=name)
    if not HERE.ends_tasks_last:
        asyncio._unregister_task(task)
    return task


def shielded(work: asyncio.Task[T]) -> asyncio.Future[T]:
    """Awaits a task that goes on when the caller is cancelled, and whose owner knows of its errors.

    It is `asyncio.shield` as before Python 3.14, which logs such a task's later errors.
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
    """Has some work done before the running loop ends, should it end before that was called off.

    asyncio ends asynchronous generators in an orderly way after it has cancelled all tasks: so one
    that waits for its end hears of that of the loop.
    """

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        """Waits for nothing yet."""
        self._work: Callable[[], Awaitable[object]] | None = work
        self._generator: AsyncGenerator[None, None] | None = None

    async def watch(self) -> None:
        """Begins to wait."""
        self._generator = self._wait()
        await anext(self._generator)

    async def call_off(self) -> None:
        """Waits no more."""
        self._work = None
        generator, self._generator = self._generator, None
        if generator is not None:
            await generator.aclose()

    async def _wait(self) -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            self._generator = None
            if self._work is not None:
                await self._work()
