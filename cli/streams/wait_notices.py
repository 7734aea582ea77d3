"""Says why a command waits, once for each reason: silence would look like an empty topic."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from cli.output import note

QUIET_S: Final = 3.0  # an election is over by then
_LOOK_S: Final = 0.2


class Waiting:
    """Tells a person what keeps a command from going on."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._told = ""

    def look(self, reason: object) -> None:
        """Takes note of why the command waits at this moment; nothing, or "": it does not."""
        text = str(reason) if reason else ""
        if not text:
            self._since = None
            return
        now = time.monotonic()
        self._since = now if self._since is None else self._since
        if now - self._since >= QUIET_S and text != self._told:
            self._told = text
            note(f"waiting: {text}")


async def explain_pauses(hindrance: Callable[[], object]) -> None:
    """Looks again and again, for ever.

    Args:
        hindrance: Returns why the command waits at that moment, if it does.
    """
    waiting = Waiting()
    while True:
        await asyncio.sleep(_LOOK_S)
        waiting.look(hindrance())
