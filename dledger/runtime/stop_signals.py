"""Handling of SIGTERM and SIGINT that keeps the handlers of a host, such as a web server."""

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
    """Call `on_signal` for each signal, and then the handler that was installed before the block.

    An exception from that handler is raised after the block, so it cannot cut a shutdown short.
    Outside the main thread, this has no effect.
    """
    before: dict[int, Any] = {}
    errors: list[BaseException] = []

    def handle(number: int, frame: FrameType | None) -> None:
        on_signal(signal.Signals(number))
        if not _is_default(handler := before.get(number)):
            try:
                handler(number, frame)  # type: ignore[misc]
            except BaseException as error:
                errors.append(error)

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
    if errors:
        raise errors[0]


def _is_default(handler: object) -> bool:
    """Return whether a handler is that of the system, of Python or of `asyncio.run`."""
    handler = _unwrapped(handler)
    owner = getattr(getattr(handler, "func", None), "__self__", None)
    is_python = handler is signal.default_int_handler or isinstance(owner, asyncio.Runner)
    return is_python or not callable(handler)


def _unwrapped(handler: object) -> object:
    return inspect.unwrap(handler) if callable(handler) else handler
