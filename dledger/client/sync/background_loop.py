"""An event loop on a background thread, and the base class of the blocking clients."""

from __future__ import annotations

import asyncio
import atexit
import contextlib

# `ssl` and `socket` import this codec at the first connection. If another thread forks meanwhile,
# the child inherits the held import lock and hangs in its own first connection.
import encodings.idna  # noqa: F401
import logging
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from dledger.client.sync.green_loop import green_loop
from dledger.client.sync.primitives import OneShotEvent
from dledger.errors import ClientClosedError, LocalProtocolError
from dledger.runtime import forks
from dledger.runtime.daemon_thread import DaemonThread, is_green
from dledger.runtime.lifecycle import THREAD_STATE, Lifetime

logger = logging.getLogger(__name__)

type Start[T] = Callable[[], asyncio.Future[T]]  # starts an operation on the loop
_ENDING_S = 5.0
_EXIT_JOIN_S = 2.0


class _Call:
    """An operation that runs on the event loop while another thread waits for it.

    Args:
        drop: Called if the operation never starts.
    """

    __slots__ = ("_done", "_drop", "_is_notified", "_start", "task")

    def __init__(self, start: Start[Any], drop: Callable[[], object] | None = None) -> None:
        self._start = start
        self._drop = drop
        self.task: asyncio.Future[Any] | None = None
        self._done = OneShotEvent()
        self._is_notified = False

    def begin(self) -> None:
        """Start the operation. Call on the event loop."""
        if self._is_notified:
            return
        try:
            self.task = self._start()
        except Exception as error:  # such as a TypeError; pass it to the calling thread
            self.task = asyncio.get_running_loop().create_future()
            self.task.set_exception(error)
        self.task.add_done_callback(self.end)

    def end(self, task: asyncio.Future[Any] | None = None) -> None:
        """Wake the waiting thread. Call on the event loop."""
        if task is not None and not task.cancelled():
            task.exception()  # mark it as retrieved, even if the thread is gone
        if not self._is_notified:
            self._is_notified = True
            self._done.open()

    def cancel(self) -> None:
        """Cancel the operation after its thread stopped waiting. Call on the event loop."""
        if self.task is not None:
            self.task.cancel()
        elif not self._is_notified:
            self._is_notified = True
            self.drop()

    def drop(self) -> None:
        """Clean up an operation that never started."""
        if self._drop is not None:
            self._drop()

    def wait(self) -> None:
        """Block until the operation ends."""
        self._done.wait()

    def result(self) -> Any:
        """Return the operation's result or raise its exception."""
        task = self.task
        if task is None or not task.done() or task.cancelled():
            raise ClientClosedError("the client was closed during the call", definite=task is None)
        try:
            return task.result()
        finally:
            del task, self  # avoid a reference cycle through the traceback


class BackgroundLoop:
    """An event loop that runs coroutines for other threads. It cannot be restarted.

    Args:
        name: The name of the thread.
        make: The loop factory. Defaults to uvloop if it is installed.
    """

    def __init__(
        self, name: str, make: Callable[[], asyncio.AbstractEventLoop] | None = None
    ) -> None:
        self._name = name
        self._make = make or _new_loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: DaemonThread | None = None
        self._lock = threading.RLock()  # reentrant: a signal handler may close during start
        self._calls: dict[_Call, None] = {}
        self._is_abandoned = False  # its start was interrupted
        self._closed_reason = (
            "the client is closed or was not started: use it inside its `with` block"
        )
        self.warns_of_blocking = False  # once, if a caller's own event loop has to wait
        self._start_error: BaseException | None = None

    @property
    def is_running(self) -> bool:
        """Whether the loop accepts work."""
        return self._loop is not None

    @property
    def is_here(self) -> bool:
        """Whether the caller is on the loop's thread."""
        return self._thread is not None and self._thread.is_here

    def check_running(self) -> None:
        """Raise `ClientClosedError` with the reason if the loop is not running."""
        if self._loop is None:
            raise ClientClosedError(self._closed_reason)

    def check_not_loop_thread(self) -> None:
        """Raise if the caller is on the loop's thread, where blocking would deadlock.

        Raises:
            LocalProtocolError: The caller, such as a logging handler, is on that thread.
        """
        if self.is_here:
            raise LocalProtocolError(
                "a synchronous client was called on its own event loop's thread, which would "
                "deadlock: call it from another thread"
            )

    def start(self) -> None:
        """Start the thread, or raise the error that prevents it. Further calls do nothing."""
        with self._lock:
            if self._thread is not None:
                return
            ready = OneShotEvent()
            thread = DaemonThread(lambda: self._main(ready), self._name)
            self._thread = thread
            try:
                thread.start()
                ready.wait()
            except BaseException:  # such as KeyboardInterrupt
                self._is_abandoned = True
                with contextlib.suppress(RuntimeError):  # it has ended, or has not begun
                    self.stop()
                raise
            if self._start_error is not None:
                self._thread, error, self._start_error = None, self._start_error, None
                raise error

    def stop(self) -> None:
        """Stop the loop after its current iteration and join it. Further calls do nothing."""
        with self._lock:
            loop, self._loop = self._loop, None
            if loop is None or self._thread is None:
                return
            loop.call_soon_threadsafe(loop.stop)
            if not self.is_here:
                self._thread.join()

    def stop_after(self, work: Coroutine[Any, Any, object]) -> None:
        """Stop the loop after `work` completes, without blocking. Call on the loop's thread."""
        loop, self._loop = self._loop, None
        if loop is None:
            work.close()
        else:
            last = loop.create_task(work)
            last.add_done_callback(lambda _: loop.stop())

    def stop_at_exit(self) -> None:
        """Stop the loop at interpreter exit, and join its thread with a timeout.

        A loop that keeps running can crash the process: uvloop calls into Python for a timer or a
        socket even after the interpreter has been finalized.
        """
        loop, self._loop = self._loop, None
        if loop is not None and self._thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            self._thread.join(_EXIT_JOIN_S)

    def forked(self) -> None:
        """Mark the loop as unusable in a forked child, which does not inherit the thread."""
        self._lock = threading.RLock()  # another thread may have held it
        if self._loop is not None:
            self._closed_reason = f"the client is not usable here: {forks.USED_AFTER_FORK}"
            # A green thread's tasks are collected at exit, and would be reported as pending.
            self._loop.set_exception_handler(lambda _loop, _context: None)
            self._loop = None

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. Call from any other thread.

        Raises:
            ClientClosedError: The loop is not running. Nothing took effect.
            LocalProtocolError: The caller is on the loop's thread and would deadlock. Nothing took
                effect.
        """
        loop = self._loop
        if loop is None:
            work.close()
            raise ClientClosedError(self._closed_reason)
        try:
            self.check_not_loop_thread()
        except LocalProtocolError:
            work.close()
            raise
        try:
            result: T = self._wait(loop, _Call(lambda: loop.create_task(work), work.close))
        except KeyboardInterrupt as interrupt:
            raise interrupt.with_traceback(None) from None  # hide the frames of the wait
        return result

    def run_future[T](self, start: Start[T], flush: Callable[[], object]) -> T:
        """Call `start` on the loop and return the result of the future that it returns.

        This takes fewer loop iterations than `run`, and raises the same errors.

        Args:
            start: Starts the operation.
            flush: Called after `start`, unless another thread's operation is about to start. Sends
                from several threads are thus batched, while a single thread's send leaves
                immediately.
        """
        loop = self._loop
        if loop is None:
            raise ClientClosedError(self._closed_reason)
        self.check_not_loop_thread()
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
        """Schedule `call` on the loop and block until it ends."""
        # A green thread yields to the loop, on which eventlet's asyncio hub runs it.
        if self.warns_of_blocking and asyncio._get_running_loop() is not None and not is_green():
            self.warns_of_blocking = False
            logger.warning(
                "a blocking client was called on an event loop, whose tasks all wait for the call; "
                "use the Async client or asyncio.to_thread(): client=%r",
                self._name,
            )
        self._calls[call] = None
        try:
            loop.call_soon_threadsafe(self._begin, call, flush)
            call.wait()
        except BaseException as error:
            self._cancel(loop, call)
            if isinstance(error, RuntimeError) and loop.is_closed():
                raise ClientClosedError(self._closed_reason) from None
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
    def _cancel(loop: asyncio.AbstractEventLoop, call: _Call) -> None:
        """Cancel a call whose thread has stopped waiting."""
        try:
            loop.call_soon_threadsafe(call.cancel)
        except RuntimeError:  # the loop has been closed
            call.drop()

    def call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Schedule a callback on the loop. Thread-safe.

        Raises:
            ClientClosedError: The loop is not running. Nothing took effect.
        """
        loop = self._loop
        if loop is None:
            raise ClientClosedError(self._closed_reason)
        pending = [callback]
        try:
            loop.call_soon_threadsafe(_run_pending, pending, args)
        except RuntimeError:  # a signal handler or another thread has closed the loop
            raise ClientClosedError(self._closed_reason) from None
        if self._loop is None and _claim(pending) is not None:  # a stopping loop may never run it
            raise ClientClosedError(self._closed_reason)

    def _main(self, ready: OneShotEvent) -> None:
        THREAD_STATE.ends_tasks_last = True
        try:
            loop = green_loop() if is_green() else self._make()
        except BaseException as error:  # such as too many open files
            self._start_error = error
            ready.open()
            return
        self._loop = loop
        loop.call_soon(ready.open)
        if self._is_abandoned:
            self._loop = None
            loop.stop()
        try:
            loop.run_forever()
        except BaseException as error:  # such as `sys.exit` in a hook
            self._loop, self._closed_reason = None, f"the client's thread ended with {error!r}"
            logger.exception("the client's thread ended: name=%s", self._name)
        try:
            loop.run_until_complete(loop.shutdown_asyncgens())  # lets an unclosed client clean up
            _end_tasks(loop)
        finally:
            loop.close()
            for call in list(self._calls):  # scheduled too late to start
                call.end()


def _claim[T](pending: list[T]) -> T | None:
    """Remove and return a list's only item atomically, unless another thread has done so."""
    try:
        return pending.pop()
    except IndexError:
        return None


def _run_pending(pending: list[Callable[..., object]], args: tuple[object, ...]) -> None:
    if (callback := _claim(pending)) is not None:
        callback(*args)


def _end_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the remaining tasks, after giving already cancelled ones time to clean up."""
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
    except ImportError, RuntimeError:  # it cannot be imported after the main thread has ended
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


class AsyncClient(Protocol):
    """The lifecycle methods of an asyncio client."""

    async def start(self) -> None:
        """Start the client."""
        ...

    async def close(self) -> None:
        """Finish the operations in flight and disconnect."""
        ...


class BlockingClient[C: AsyncClient](Lifetime):
    """Base class of the blocking clients: an asyncio client on its own background loop."""

    _exit_timeout_s = 3.0  # for closing at interpreter exit

    def __init__(self, name: str, inner: C, *, factory: Callable[[], C] | None = None) -> None:
        """Wrap an asyncio client without starting it.

        Args:
            name: The name of the background thread.
            inner: The asyncio client.
            factory: Creates a new asyncio client in a forked child, where it starts on first use.
                Without a factory, using the client in a child raises `ClientClosedError`.
        """
        self._name = name
        self._loop = BackgroundLoop(name)
        self._inner = inner
        self._factory = factory
        self._locks: dict[int, threading.RLock] = {}  # by process id
        self._is_closed = False

    @property
    def _changing(self) -> threading.RLock:
        """The lock that guards restarting and closing the client.

        It is reentrant, because a signal handler may close the client. Each process creates its own
        lock on first use, because gevent may patch locks only after a fork.
        """
        return self._locks.setdefault(os.getpid(), threading.RLock())

    def __repr__(self) -> str:
        text = repr(self._inner)
        if text.startswith("<Async"):
            return text.replace("Async", "", 1)
        return f"<{type(self).__name__} {'open' if self._loop.is_running else 'closed'}>"

    def start(self) -> None:
        """Start the background thread and the client. The brokers need not be running yet.

        The errors are those of the asyncio client's `start`.
        """
        _started.add(self)
        forks.register_fork_handler(self)
        forks.at_child_exit(_child_ends)
        self._loop.start()
        try:
            self._loop.run(self._inner.start())
        except BaseException:
            self._loop.stop()
            raise
        self._loop.warns_of_blocking = True

    def close(self) -> None:
        """Close the client and stop its background thread. Further calls do nothing.

        See the asyncio client's `close` for the effect on unfinished work.
        """
        if self._loop.is_here:  # called by a finalizer, which can run on any thread
            self._loop.stop_after(self._inner.close())
            return
        with self._changing:  # a concurrent `close` waits for the first
            if self._is_closed:
                return
            self._is_closed, self._loop.warns_of_blocking = True, False
            if not self._loop.is_running:
                self._loop = BackgroundLoop(self._name)
                return
            try:
                self._loop.run(self._inner.close())
            finally:
                self._loop.stop()

    def __del__(self) -> None:
        """Close a client that was dropped while it runs, or its thread would keep it running."""
        if hasattr(self, "_loop") and self._loop.is_running:
            _started.add(self)  # in case the interpreter exits first
            with contextlib.suppress(ClientClosedError):
                self._loop.call_soon(self._close_dropped)  # a finalizer must not block

    def _close_dropped(self) -> None:
        text = "closing a client that was dropped without close(); use a `with` block: client=%r"
        logger.warning(text, self._name)
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting, which closes it too
            DaemonThread(self.close, f"close {self._name}").start()

    def _owning[T](self, part: T) -> T:
        """Return an object that uses this client's loop, and now keeps the client from closing."""
        vars(part)["_owner"] = self
        return part

    def forked(self) -> None:
        """Reset the client in a forked child. Called automatically."""
        was_running = self._loop.is_running
        self._loop.forked()
        if was_running and self._factory is not None:
            self._inner = self._factory()
            self._loop = _LazyLoop(self._name, self._wake)

    def interpreter_ends(self) -> None:
        """Close the client at interpreter exit, with a timeout. Called automatically.

        Later calls, such as those from finalizers, fail instead of waiting for a dead thread.
        """

        async def close() -> None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._exit_timeout_s):
                    await self._inner.close()

        if self._loop.is_running:
            with contextlib.suppress(ClientClosedError):
                self._loop.run(close())
        self._loop.stop_at_exit()

    def _process_ends(self) -> None:
        """Finish pending work as a child of `multiprocessing` ends.

        The client stays open, because other threads of the child may still use it.
        """

    def _wake(self) -> BackgroundLoop:
        with self._changing:
            if isinstance(self._loop, _LazyLoop):
                forks.at_child_exit(_child_ends)
                loop = BackgroundLoop(self._name)
                loop.start()
                loop.run(self._inner.start())
                loop.warns_of_blocking = True
                self._loop = loop  # publish last: other threads use it immediately
            return self._loop


class _LazyLoop(BackgroundLoop):
    """A placeholder loop in a forked child, which restarts the client on first use."""

    def __init__(self, name: str, wake: Callable[[], BackgroundLoop]) -> None:
        super().__init__(name)
        self._wake = wake

    def start(self) -> None:
        """Start the client."""
        self._wake()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Start the client and run a coroutine on its loop."""
        return self._wake().run(work)

    def run_future[T](self, start: Start[T], flush: Callable[[], object]) -> T:
        """Start the client and run an operation on its loop."""
        return self._wake().run_future(start, flush)

    def call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Start the client and schedule a callback on its loop."""
        self._wake().call_soon(callback, *args)


_started: weakref.WeakSet[BlockingClient[Any]] = weakref.WeakSet()


def _interpreter_ends() -> None:
    for client in list(_started):
        client.interpreter_ends()


def _child_ends() -> None:
    for client in list(_started):
        client._process_ends()


atexit.register(_interpreter_ends)
