"""One thread that runs an event loop, for programs that have none."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Generic, Protocol, TypeVar

from dledger.client.sync.green_loop import green_loop
from dledger.client.sync.primitives import Gate
from dledger.errors import ClientClosedError, LocalProtocolError
from dledger.runtime import forks
from dledger.runtime.daemon_thread import DaemonThread, is_green
from dledger.runtime.lifecycle import HERE, Lifetime

T = TypeVar("T")
Start = Callable[[], asyncio.Future[T]]  # begins some work on the loop
_ENDING_S = 5.0


class _Call:
    """Work that a thread waits for while the loop does it."""

    __slots__ = ("_drop", "_gate", "_is_told", "_start", "task")

    def __init__(self, start: Start[Any], drop: Callable[[], object] | None = None) -> None:
        """Does nothing yet; `drop` is called if the work never begins."""
        self._start = start
        self._drop = drop
        self.task: asyncio.Future[Any] | None = None
        self._gate = Gate()
        self._is_told = False

    def begin(self) -> None:
        """Begins the work. Loop only."""
        if self._is_told:
            return
        try:
            self.task = self._start()
        except Exception as error:  # a wrong type, say; the caller is in another thread
            self.task = asyncio.get_running_loop().create_future()
            self.task.set_exception(error)
        self.task.add_done_callback(self.end)

    def end(self, task: asyncio.Future[Any] | None = None) -> None:
        """Lets the thread go on. Loop only."""
        if task is not None and not task.cancelled():
            task.exception()  # seen, also if the thread has gone
        if not self._is_told:
            self._is_told = True
            self._gate.open()

    def cancel(self) -> None:
        """Ends the work: the thread does not wait any more. Loop only."""
        if self.task is not None:
            self.task.cancel()
        elif not self._is_told:
            self._is_told = True
            self.drop()

    def drop(self) -> None:
        """Lets go of work that never began."""
        if self._drop is not None:
            self._drop()

    def wait(self) -> None:
        """Waits for the end of the work."""
        self._gate.wait()

    def result(self) -> Any:
        """Returns what the work returned, or raises what it raised."""
        task = self.task
        if task is None or not task.done() or task.cancelled():
            raise ClientClosedError("the client was closed meanwhile", definite=task is None)
        try:
            return task.result()
        finally:
            del task, self  # an exception that holds what holds it would live for long


class BackgroundLoop:
    """Runs coroutines for other threads. Started and stopped once."""

    def __init__(
        self, name: str, make: Callable[[], asyncio.AbstractEventLoop] | None = None
    ) -> None:
        """Starts nothing; `make` returns the loop, the quickest there is by default."""
        self._name = name
        self._make = make or _new_loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: DaemonThread | None = None
        self._lock = threading.RLock()  # a signal's handler may close what is being started
        self._calls: dict[_Call, None] = {}
        self._absence = "the client is closed or was not started"

    @property
    def is_running(self) -> bool:
        """Whether coroutines can be run."""
        return self._loop is not None

    @property
    def is_here(self) -> bool:
        """Whether this is its own thread."""
        return self._thread is not None and self._thread.is_here

    def check_running(self) -> None:
        """Raises `ClientClosedError`, which says why, unless coroutines can be run."""
        if self._loop is None:
            raise ClientClosedError(self._absence)

    def check_elsewhere(self) -> None:
        """Refuses to wait on its own thread, where that would never end.

        Raises:
            LocalProtocolError: (definite) This is that thread: a logging handler runs there, say.
        """
        if self.is_here:
            raise LocalProtocolError("a synchronous client was called on its own loop's thread")

    def start(self) -> None:
        """Starts the thread. A second call does nothing."""
        with self._lock:
            if self._thread is not None:
                return
            ready = Gate()
            thread = DaemonThread(lambda: self._main(ready), self._name)
            self._thread = thread
            thread.start()
            ready.wait()

    def stop(self) -> None:
        """Ends the thread after what it is doing now. A second call does nothing."""
        with self._lock:
            loop, self._loop = self._loop, None
            if loop is None or self._thread is None:
                return
            loop.call_soon_threadsafe(loop.stop)
            if not self.is_here:
                self._thread.join()

    def stop_after(self, work: Coroutine[Any, Any, object]) -> None:
        """Ends the thread once some work is done. On that thread itself, which cannot wait."""
        loop, self._loop = self._loop, None
        if loop is None:
            work.close()
        else:
            last = loop.create_task(work)
            last.add_done_callback(lambda _: loop.stop())

    def abandon(self) -> None:
        """Takes no more work and waits for nothing: its thread is gone, or about to go."""
        self._loop = None

    def forked(self) -> None:
        """Notes, in a child that was forked, that the thread has stayed with the parent."""
        self._lock = threading.RLock()  # another thread may have held it
        if self._loop is not None:
            self._absence = f"the client is not usable here: {forks.LEFT_BEHIND}"
            self.abandon()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine on the loop and returns its result. Any thread but the loop's own.

        Raises:
            ClientClosedError: (definite) Not running.
            LocalProtocolError: (definite) Called on the loop itself, where waiting would never end.
        """
        loop = self._loop
        if loop is None:
            work.close()
            raise ClientClosedError(self._absence)
        try:
            self.check_elsewhere()
        except LocalProtocolError:
            work.close()
            raise
        try:
            result: T = self._wait(loop, _Call(lambda: loop.create_task(work), work.close))
        except KeyboardInterrupt as interrupt:
            raise interrupt.with_traceback(None) from None  # nobody wants to see where we waited
        return result

    def run_future(self, start: Start[T], flush: Callable[[], object]) -> T:
        """Calls a function on the loop, and returns the result of the future that it returns.

        That takes fewer turns of the loop than a coroutine does.

        Args:
            start: Begins some work.
            flush: Is called then, unless work of other threads is about to begin as well: so what
                several threads begin at the same time leaves together, and what one does at once.

        Raises:
            As `run`.
        """
        loop = self._loop
        if loop is None:
            raise ClientClosedError(self._absence)
        self.check_elsewhere()
        try:
            result: T = self._wait(loop, _Call(start), flush)
        except KeyboardInterrupt as interrupt:
            raise interrupt.with_traceback(None) from None
        return result

    def _wait(
        self,
        loop: asyncio.AbstractEventLoop,
        call: _Call,
        flush: Callable[[], object] | None = None,
    ) -> Any:
        """Has some work begun and waits for its end."""
        self._calls[call] = None
        try:
            loop.call_soon_threadsafe(self._begin, call, flush)
            call.wait()
        except BaseException as error:
            self._give_up(loop, call)
            if isinstance(error, RuntimeError) and loop.is_closed():
                raise ClientClosedError(self._absence) from None
            raise
        finally:
            self._calls.pop(call, None)
        try:
            return call.result()
        finally:
            del call

    def _begin(self, call: _Call, flush: Callable[[], object] | None) -> None:
        call.begin()
        if flush is not None and all(other.task is not None for other in list(self._calls)):
            flush()

    @staticmethod
    def _give_up(loop: asyncio.AbstractEventLoop, call: _Call) -> None:
        """Ends work that nobody waits for any more."""
        try:
            loop.call_soon_threadsafe(call.cancel)
        except RuntimeError:  # the loop has been closed
            call.drop()

    def call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Has a function called on the loop.

        Raises:
            ClientClosedError: (definite) Not running.
        """
        loop = self._loop
        if loop is None:
            raise ClientClosedError(self._absence)
        loop.call_soon_threadsafe(callback, *args)

    def _main(self, ready: Gate) -> None:
        HERE.ends_tasks_last = True
        loop = green_loop() if is_green() else self._make()
        self._loop = loop
        loop.call_soon(ready.open)
        try:
            loop.run_forever()
        finally:
            loop.run_until_complete(loop.shutdown_asyncgens())  # a client that is not closed yet
            _end_tasks(loop)
            loop.close()
            for call in list(self._calls):  # came too late to be begun
                call.end()


def _end_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Cancels what is left; tasks that are cancelled already may first bring things in order."""
    tasks = asyncio.all_tasks(loop)
    ending = {task for task in tasks if task.cancelling()}
    if ending:
        loop.run_until_complete(asyncio.wait(ending, timeout=_ENDING_S))
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))


def _new_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


class AsyncClient(Protocol):
    """What every asynchronous client has."""

    async def start(self) -> None:
        """Makes the client ready."""
        ...

    async def close(self) -> None:
        """Ends what is under way and disconnects."""
        ...


C = TypeVar("C", bound=AsyncClient)


class SyncFront(Lifetime, Generic[C]):
    """The life of a synchronous client: its asynchronous twin on a background loop of its own."""

    _patience_s = 3.0  # for one that is open when the interpreter ends

    def __init__(self, name: str, inner: C, *, again: Callable[[], C] | None = None) -> None:
        """Connects to nothing.

        Args:
            name: Of the thread.
            inner: The twin, not started.
            again: Makes another one, for a child that this process forks: there the client starts
                anew when it is used. Without it, its use there is an error.
        """
        self._name = name
        self._loop = BackgroundLoop(name)
        self._inner = inner
        self._again = again
        self._locks: dict[int, threading.RLock] = {}  # by process
        self._is_closed = False

    @property
    def _changing(self) -> threading.RLock:
        """Is held while it starts anew or closes; a signal's handler may close, too.

        A child makes its own when it needs it: gevent may replace locks only after the fork.
        """
        return self._locks.setdefault(os.getpid(), threading.RLock())

    def __repr__(self) -> str:
        text = repr(self._inner)
        if text.startswith("<Async"):
            return text.replace("Async", "", 1)
        return f"<{type(self).__name__} {'open' if self._loop.is_running else 'closed'}>"

    def start(self) -> None:
        """Makes the client ready. Needs no broker to be up yet."""
        _started.add(self)
        forks.tell_in_child(self)
        self._loop.start()
        try:
            self._loop.run(self._inner.start())
        except BaseException:
            self._loop.stop()
            raise

    def close(self) -> None:
        """Closes the twin, see there, and ends the thread. Twice does nothing."""
        if self._loop.is_here:  # as a finalizer, which runs on any thread
            self._loop.stop_after(self._inner.close())
            return
        with self._changing:  # another thread that closes waits for the first one
            if self._is_closed:
                return
            self._is_closed = True
            if not self._loop.is_running:
                self._loop = BackgroundLoop(self._name)
                return
            try:
                self._loop.run(self._inner.close())
            finally:
                self._loop.stop()

    def forked(self) -> None:
        """Prepares the client for its use in a child that was forked."""
        was_running = self._loop.is_running
        self._loop.forked()
        if was_running and self._again is not None:
            self._inner = self._again()
            self._loop = _Asleep(self._name, self._wake)

    def interpreter_ends(self) -> None:
        """Closes what nobody has closed, but does not wait for long.

        Whoever still calls then, a finalizer say, does not wait for a thread that runs no more.
        """

        async def close() -> None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._patience_s):
                    await self._inner.close()

        if self._loop.is_running:
            with contextlib.suppress(ClientClosedError):
                self._loop.run(close())
        self._loop.abandon()

    def _wake(self) -> BackgroundLoop:
        with self._changing:
            if isinstance(self._loop, _Asleep):
                loop = BackgroundLoop(self._name)
                loop.start()
                loop.run(self._inner.start())
                self._loop = loop  # only now: other threads use it at once
            return self._loop


class _Asleep(BackgroundLoop):
    """Stands for the loop of a client that was started before a fork, until the child uses it."""

    def __init__(self, name: str, wake: Callable[[], BackgroundLoop]) -> None:
        super().__init__(name)
        self._wake = wake

    def start(self) -> None:
        """Starts the client."""
        self._wake()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine on the client's loop."""
        return self._wake().run(work)

    def run_future(self, start: Start[T], flush: Callable[[], object]) -> T:
        """Begins some work on the client's loop and waits for it."""
        return self._wake().run_future(start, flush)

    def call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Has a function called on the client's loop."""
        self._wake().call_soon(callback, *args)


_started: weakref.WeakSet[SyncFront[Any]] = weakref.WeakSet()


def _interpreter_ends() -> None:
    for front in list(_started):
        front.interpreter_ends()


atexit.register(_interpreter_ends)
