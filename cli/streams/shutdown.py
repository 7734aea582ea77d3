"""How a command that takes messages ends when it is asked to.

Ctrl-C, SIGTERM (systemd, docker) and SIGHUP (a terminal that goes) mean the same: it takes nothing
more, finishes what it has taken, and says what became of it. Asked again, it goes at once.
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

_ONCE_S = 0.3  # a terminal, and who passes its signals on, ask twice in the same moment


class Ending:
    """Hears signals while it is entered, from the command's start to its last word.

    Attributes:
        number: The signal that came first; None as long as none has come.
    """

    def __init__(self, at_once: Callable[[], int] = lambda: 128 + signal.SIGINT) -> None:
        """Hears nothing yet.

        Args:
            at_once: Called when asked again; says what is known and returns the exit code.
        """
        self.number: int | None = None
        self._at_once = at_once
        self._asked_at = 0.0
        self._before: dict[int, Any] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._event = asyncio.Event()

    def __enter__(self) -> Self:
        """Begins to hear. Whoever starts a program with SIGHUP ignored wants it to stay so."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._hear)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the signals as they were."""
        for number, before in self._before.items():
            signal.signal(number, before)

    def event(self) -> asyncio.Event:
        """Returns what is set once the command is asked to end. For one loop."""
        self._loop = asyncio.get_running_loop()
        if self.number is not None:
            self._event.set()
        return self._event

    def leave(self) -> NoReturn:
        """Ends the process as what sent the signal expects it: by that signal, or with 128 + it."""
        number = self.number or signal.SIGINT
        if number != signal.SIGINT:
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)  # does nothing to the first process of a container
        raise typer.Exit(128 + number)

    def _hear(self, number: int, _frame: FrameType | None) -> None:
        now = time.monotonic()
        if self.number is None:
            self.number, self._asked_at = number, now
            if self._loop is not None:
                with contextlib.suppress(RuntimeError):  # it has ended
                    self._loop.call_soon_threadsafe(self._event.set)
        elif now - self._asked_at >= _ONCE_S:
            os._exit(self._at_once())
