"""Teardown of a run's resources on normal exit, exception or signal."""

from __future__ import annotations

import atexit
import contextlib
import logging
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Self

from dledger.errors import DLedgerError

logger = logging.getLogger(__name__)


class RunStoppedError(DLedgerError):
    """The run was stopped by a signal."""

    definite = True


class CleanUp:
    """A stack of cleanup steps, each run once, in reverse order of registration.

    As a context manager it also runs at interpreter exit, and converts SIGTERM, SIGINT and SIGHUP
    into `RunStoppedError` in the main thread so that all steps run in order.
    """

    def __init__(self) -> None:
        self._steps: list[tuple[str, Callable[[], object]]] = []
        self._lock = threading.Lock()
        self._old: dict[int, object] = {}

    def add(self, name: str, step: Callable[[], object]) -> None:
        """Register a step; `name` is logged if the step fails."""
        with self._lock:
            self._steps.append((name, step))

    def run(self) -> list[str]:
        """Run all steps, continuing after failures, and return the error messages."""
        failures: list[str] = []
        while True:
            with self._lock:
                if not self._steps:
                    return failures
                name, step = self._steps.pop()
            try:
                step()
            except (DLedgerError, OSError) as error:
                failures.append(f"{name}: {error}")
                logger.warning("clean-up step failed name=%s error=%s", name, error)

    def __enter__(self) -> Self:
        """Install the exit and signal handlers."""
        atexit.register(self.run)
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                self._old[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *exc: object) -> None:
        """Run all steps and restore the previous signal handlers."""
        self.run()
        atexit.unregister(self.run)
        for number, handler in self._old.items():
            with contextlib.suppress(ValueError):
                signal.signal(number, handler)  # type: ignore[arg-type]

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        # A second signal must not interrupt the cleanup.
        for known in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(known, signal.SIG_IGN)
        raise RunStoppedError(f"stopped by {signal.Signals(number).name}")
