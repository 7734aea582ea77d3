"""Graceful shutdown of the commands that produce or consume messages.

On SIGINT (Ctrl-C), SIGTERM (systemd, Docker) or SIGHUP (closed terminal), the command stops taking
messages, finishes those in flight and reports the outcome. A second signal exits immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any, NoReturn, Self

import typer

from dledger.runtime.platforms import HANGUP

_DEBOUNCE_S = 0.3  # a terminal and a wrapper process may both deliver the same signal


class ShutdownSignals:
    """A context manager that handles shutdown signals for the duration of a command.

    Attributes:
        number: The first signal received, or None.
    """

    def __init__(self, at_once: Callable[[], int] = lambda: 128 + signal.SIGINT) -> None:
        """Create the handler.

        Args:
            at_once: Called on a second signal to print the progress and return the exit code.
        """
        self.number: int | None = None
        self._at_once = at_once
        self._first_signal_at = 0.0
        self._before: dict[int, Any] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._event = asyncio.Event()

    def __enter__(self) -> Self:
        """Install the signal handlers. Leave SIGHUP alone if it is ignored, as under nohup."""
        for number in (signal.SIGINT, signal.SIGTERM, HANGUP):
            if number != HANGUP or signal.getsignal(number) != signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._handle_signal)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Restore the previous signal handlers."""
        for number, before in self._before.items():
            signal.signal(number, before)

    def event(self) -> asyncio.Event:
        """Return an event that is set on the first signal. Use it on one event loop only."""
        self._loop = asyncio.get_running_loop()
        if self.number is not None:
            self._event.set()
        return self._event

    def exit_by_signal(self) -> NoReturn:
        """Exit by re-raising the signal, or with code 128 + its number (SIGINT, Windows)."""
        number = self.number or signal.SIGINT
        if number != signal.SIGINT and sys.platform != "win32":
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)  # has no effect on PID 1 of a container
        raise typer.Exit(128 + number)

    def _handle_signal(self, number: int, _frame: FrameType | None) -> None:
        now = time.monotonic()
        if self.number is None:
            self.number, self._first_signal_at = number, now
            if self._loop is not None:
                with contextlib.suppress(RuntimeError):  # the event loop is already closed
                    self._loop.call_soon_threadsafe(self._event.set)
        elif now - self._first_signal_at >= _DEBOUNCE_S:
            os._exit(self._at_once())
