"""Handling of SIGTERM and SIGINT that passes them on to a host, such as a web server."""

from __future__ import annotations

import asyncio
import inspect
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from types import FrameType
from typing import Any, Final

from dledger.runtime.child_signals import terminable_children

_SIGNALS: Final[tuple[int, ...]] = (signal.SIGTERM, signal.SIGINT)


@contextmanager
def stop_signals(on_signal: Callable[[signal.Signals], object]) -> Iterator[None]:
    """Call `on_signal` for each signal during the block, and the earlier handlers after it.

    Those may end the process, which must not cut a shutdown short. Outside the main thread, this
    has no effect.
    """
    before: dict[int, Any] = {}
    received: dict[int, FrameType | None] = {}

    def handle(number: int, frame: FrameType | None) -> None:
        received[number] = frame
        on_signal(signal.Signals(number))

    try:
        for number in _SIGNALS:
            before[number] = signal.signal(number, handle)
    except ValueError:  # not the main thread; `threading` cannot tell under eventlet
        pass
    try:
        with terminable_children() if before else nullcontext():
            yield
    finally:
        for number, handler in before.items():
            if _unwrapped(signal.getsignal(number)) is handle:  # else a host has come later
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
        for number, frame in received.items():
            if not _is_default(before[number]):
                before[number](number, frame)


def _is_default(handler: object) -> bool:
    """Return whether a handler is that of the system, of Python or of `asyncio.run`."""
    handler = _unwrapped(handler)
    owner = getattr(getattr(handler, "func", None), "__self__", None)
    is_python = handler is signal.default_int_handler or isinstance(owner, asyncio.Runner)
    return is_python or not callable(handler)


def _unwrapped(handler: object) -> object:
    return inspect.unwrap(handler) if callable(handler) else handler
