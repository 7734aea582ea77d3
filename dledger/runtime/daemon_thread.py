"""The threads that clients start, also where gevent or eventlet has replaced `threading`.

There they are green, the loop's too (`dledger/client/sync/green_loop.py`). Only what is started
outside gevent's main thread, in its pool say, is a thread of the operating system all the same:
nothing runs the hub there for long, so a green one would never get its turn.
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from importlib import import_module
from typing import Any, TypeVar

T = TypeVar("T")
_LOOK_S = 0.002


def has_gevent() -> bool:
    """Whether gevent has replaced the threads of this process."""
    gevent = sys.modules.get("gevent.monkey")
    return gevent is not None and bool(gevent.is_module_patched("threading"))


def has_eventlet() -> bool:
    """Whether eventlet has replaced the threads of this process."""
    eventlet = sys.modules.get("eventlet.patcher")
    return eventlet is not None and bool(eventlet.is_monkey_patched("thread"))


def is_outside_hub() -> bool:
    """Whether gevent has replaced the threads, and this is not the system's thread of its hub."""
    if not has_gevent():
        return False
    here = sys.modules["gevent.monkey"].get_original("_thread", "get_ident")()
    return bool(here != import_module("gevent.hub").MAIN_THREAD_IDENT)


def is_green() -> bool:
    """Whether threads that are started here are green."""
    return has_eventlet() or (has_gevent() and not is_outside_hub())


def for_this_thread(module: str, name: str) -> Any:
    """Returns a function of the standard library: outside gevent's hub, not its replacement."""
    if is_outside_hub():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(import_module(module), name)


async def in_thread(work: Callable[[], T], name: str) -> T:
    """Does what `asyncio.to_thread` does, whose threads would be green outside gevent's hub."""
    if not is_outside_hub():
        return await asyncio.to_thread(work)
    context, outcome = contextvars.copy_context(), Future[T]()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(context.run(work))
        except BaseException as error:
            outcome.set_exception(error)

    DaemonThread(run, name).start()
    return await asyncio.wrap_future(outcome)


class DaemonThread:
    """A thread that does not hold up the end of the process."""

    def __init__(self, target: Callable[[], None], name: str) -> None:
        """Starts nothing."""
        self._identify: Callable[[], int] = threading.get_native_id
        self._target = target
        self._name = name
        self._runs = False
        self._number = 0
        self._thread: threading.Thread | None = None

    @property
    def is_here(self) -> bool:
        """Whether this is the thread that asks."""
        return self._identify() == self._number

    def is_alive(self) -> bool:
        """Whether it runs."""
        return self._runs

    def start(self) -> None:
        """Starts it, once."""
        self._runs = True
        if is_green():
            self._identify = threading.get_ident
        if is_outside_hub():
            for_this_thread("_thread", "start_new_thread")(self._run_and_end_hub, ())
        else:
            self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            self._thread.start()

    def join(self, timeout_s: float | None = None) -> None:
        """Waits until it has ended."""
        if self._thread is not None and not is_outside_hub():
            self._thread.join(timeout_s)
            return
        began = time.monotonic()
        while self._runs and (timeout_s is None or time.monotonic() - began < timeout_s):
            time.sleep(_LOOK_S)  # others go on

    def _run(self) -> None:
        self._number = self._identify()
        try:
            self._target()
        finally:
            self._number = 0  # the system gives it to others
            self._runs = False

    def _run_and_end_hub(self) -> None:
        """Whatever waits here makes gevent open a hub, whose descriptors would stay open."""
        try:
            self._run()
        finally:
            import_module("gevent").get_hub().destroy(destroy_loop=True)
