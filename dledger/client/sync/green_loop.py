"""An event loop in a green thread of gevent or eventlet.

Their locks, among them those of logging, lose a waiter when two threads of the system take them.
So there a client has no such thread: its loop waits in the hub, like all others.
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

_SIGACTION_BYTES = 512  # more than `struct sigaction` has anywhere


def green_loop() -> asyncio.AbstractEventLoop:
    """Returns a loop for the green thread that asks; the others do not notice that it runs."""
    _watch_switches()
    aside = _aside[import_module("greenlet").getcurrent()] = _Aside()
    aside.swap()
    return asyncio.SelectorEventLoop(_Selector())


class _Selector(selectors.BaseSelector):
    """Lets other green threads run while it waits."""

    def __init__(self) -> None:
        self._inner: Any
        if has_eventlet():
            self._inner = selectors.SelectSelector()
            self._inner._select = import_module("eventlet.green.select").select
        else:
            self._inner = import_module("gevent.selectors").GeventSelector()
        self._pid = os.getpid()

    def register(self, fileobj: Any, events: int, data: Any = None) -> Any:
        """Watches a socket."""
        return self._inner.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> Any:
        """Watches it no more."""
        return self._inner.unregister(fileobj)

    def get_map(self) -> Any:
        """Returns what is watched."""
        return self._inner.get_map()

    def close(self) -> None:
        """Watches nothing any more."""
        self._inner.close()

    def select(self, timeout: float | None = None) -> Any:
        """Waits for sockets; for ever in a child, which inherits green threads and connections."""
        ready = self._inner.select(timeout)
        while os.getpid() != self._pid:
            self.close()
            import_module("eventlet.hubs" if has_eventlet() else "gevent").get_hub().switch()
        for number in (signal.SIGINT, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and not isinstance(handler, _Elsewhere):
                with contextlib.suppress(ValueError):  # not the main thread: no handler runs here
                    _replace_handler(number, _Elsewhere(handler))
        return ready


def _replace_handler(number: int, handler: _Elsewhere) -> None:
    """Replaces Python's handler alone: the system may call another, such as one of gevent's."""
    ctypes = import_module("ctypes")
    sigaction, action = ctypes.CDLL(None).sigaction, ctypes.create_string_buffer(_SIGACTION_BYTES)
    sigaction(number, None, action)
    signal.signal(number, handler)
    sigaction(number, action, None)


class _Elsewhere:
    """A signal's handler that never runs in a loop: what it raises would tear the client's work."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_switching = any(at.f_globals is globals() for at, _ in traceback.walk_stack(frame))
        if is_switching or import_module("greenlet").getcurrent() in _aside:
            spawn = (
                import_module("eventlet").spawn_n
                if has_eventlet()
                else import_module("gevent").spawn
            )
            spawn(self._handler, number, frame)
        else:
            self._handler(number, frame)


class _Aside:
    """What asyncio keeps for each thread of the system, while it is not that of who runs."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None
        self._hooks = sys.get_asyncgen_hooks()

    def swap(self) -> None:
        """Exchanges it for what is in place."""
        loop, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        task = None if loop is None else asyncio.current_task(loop)
        if loop is not None and task is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._hooks)
        if self._loop is not None and self._task is not None:
            asyncio._enter_task(self._loop, self._task)
        self._loop, self._task, self._hooks = loop, task, hooks


_aside: weakref.WeakKeyDictionary[object, _Aside] = weakref.WeakKeyDictionary()


@functools.cache
def _watch_switches() -> None:
    """Swaps at every switch from or to a loop's green thread: a log line may cause one, too."""

    def switched(event: str, threads: tuple[object, object]) -> None:
        for thread in threads:
            if (aside := _aside.get(thread)) is not None:
                aside.swap()
        if earlier is not None:
            earlier(event, threads)

    earlier = import_module("greenlet").settrace(switched)
