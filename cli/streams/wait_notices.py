"""Notices that explain why a command is waiting, so that it is not taken for an empty topic."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from cli.output import print_notice

QUIET_S: Final = 3.0  # longer than an election
_POLL_S: Final = 0.2


class WaitReporter:
    """A reporter that prints why a command is waiting, once the wait exceeds `QUIET_S`."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._reported = ""

    def update(self, reason: object) -> None:
        """Record the current reason for waiting, or None or "" if there is none."""
        text = str(reason) if reason else ""
        if not text:
            self._since = None
            return
        now = time.monotonic()
        self._since = now if self._since is None else self._since
        if now - self._since >= QUIET_S and text != self._reported:
            self._reported = text
            print_notice(f"waiting: {text}")


async def report_waits(get_reason: Callable[[], object]) -> None:
    """Poll for the reason the command is blocked and report it, until cancelled.

    Args:
        get_reason: Returns the current reason, or a false value if there is none.
    """
    waiting = WaitReporter()
    while True:
        await asyncio.sleep(_POLL_S)
        waiting.update(get_reason())
