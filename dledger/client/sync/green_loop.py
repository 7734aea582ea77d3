"""An asyncio event loop that runs in a gevent or eventlet green thread.

The patched locks of those libraries, including the locks of `logging`, can lose a waiter when two
OS threads use them. A client therefore starts no OS thread there. Its loop waits in the library's
scheduler (the hub) like any other green thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import selectors
import signal
import sys
import traceback
import weakref
from collections.abc import Callable
from importlib import import_module
from types import FrameType
from typing import Any

from dledger.runtime.daemon_thread import has_eventlet

_SIGACTION_BYTES = 512  # larger than `struct sigaction` on any platform


def green_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop for the current green thread, hidden from other green threads."""
    _watch_switches()
    state = _saved_states[import_module("greenlet").getcurrent()] = _AsyncioState()
    state.swap()
    return asyncio.SelectorEventLoop(_Selector())


class _Selector(selectors.BaseSelector):
    """A selector that yields to other green threads while it waits."""

    def __init__(self) -> None:
        self._inner: Any
        if has_eventlet():
            self._inner = selectors.SelectSelector()
            self._inner._select = import_module("eventlet.green.select").select
        else:
            self._inner = import_module("gevent.selectors").GeventSelector()
        self._pid = os.getpid()

    def register(self, fileobj: Any, events: int, data: Any = None) -> Any:
        """Register a file object."""
        return self._inner.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> Any:
        """Unregister a file object."""
        return self._inner.unregister(fileobj)

    def get_map(self) -> Any:
        """Return the mapping of registered file objects, which is empty after `close`."""
        return self._inner.get_map() or {}

    def close(self) -> None:
        """Close the selector."""
        self._inner.close()

    def select(self, timeout: float | None = None) -> Any:
        """Wait for I/O. In a forked child, block forever: the sockets belong to the parent."""
        ready = self._inner.select(timeout)
        while os.getpid() != self._pid:
            self.close()
            import_module("eventlet.hubs" if has_eventlet() else "gevent").get_hub().switch()
        for number in (signal.SIGINT, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and not isinstance(handler, _DeferredHandler):
                # not the main thread, so no handler runs here
                with contextlib.suppress(ValueError):
                    _replace_handler(number, _DeferredHandler(handler))
        return ready


def _replace_handler(number: int, handler: _DeferredHandler) -> None:
    """Replace the Python signal handler but keep the OS-level one, which may be gevent's."""
    ctypes = import_module("ctypes")
    sigaction, action = ctypes.CDLL(None).sigaction, ctypes.create_string_buffer(_SIGACTION_BYTES)
    sigaction(number, None, action)
    signal.signal(number, handler)
    sigaction(number, action, None)


class _DeferredHandler:
    """A signal handler wrapper that defers the call until no client event loop is running.

    An exception from the handler would otherwise corrupt that loop.
    """

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = self.__wrapped__ = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_switching = any(at.f_globals is globals() for at, _ in traceback.walk_stack(frame))
        if is_switching or import_module("greenlet").getcurrent() in _saved_states:
            spawn = (
                import_module("eventlet").spawn_n
                if has_eventlet()
                else import_module("gevent").spawn
            )
            spawn(self._handler, number, frame)
        else:
            self._handler(number, frame)


class _AsyncioState:
    """The per-OS-thread state of asyncio, saved while its green thread is not running."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None
        self._hooks = sys.get_asyncgen_hooks()

    def swap(self) -> None:
        """Exchange the saved asyncio state with that of the current OS thread."""
        loop, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        task = None if loop is None else asyncio.current_task(loop)
        if loop is not None and task is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._hooks)
        if self._loop is not None and self._task is not None:
            asyncio._enter_task(self._loop, self._task)
        self._loop, self._task, self._hooks = loop, task, hooks


_saved_states: weakref.WeakKeyDictionary[object, _AsyncioState] = weakref.WeakKeyDictionary()


@functools.cache
def _watch_switches() -> None:
    """Swap asyncio's thread state at every switch to or from a client loop's green thread.

    A switch can happen almost anywhere, even in a logging call.
    """

    def switched(event: str, threads: tuple[object, object]) -> None:
        for thread in threads:
            if (state := _saved_states.get(thread)) is not None:
                state.swap()
        if earlier is not None:
            earlier(event, threads)

    earlier = import_module("greenlet").settrace(switched)
