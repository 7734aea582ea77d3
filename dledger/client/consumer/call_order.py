"""The order of the `ack_and_send` calls for the messages of one ordered queue. No I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Collection


class CallOrder:
    """Keeps the outputs of a message from passing those of an earlier one. Not thread-safe.

    Attributes:
        turn: Held by the call that is sending. Calls get it in the order in which they started.
    """

    def __init__(self, unfinished: Collection[int]) -> None:
        """`unfinished` is a live view of the queue's unfinished offsets."""
        self.turn = asyncio.Lock()
        self._unfinished = unfinished
        self._called: set[int] = set()

    def add(self, offset: int) -> None:
        """Record a call. It holds back those for later messages until its message is finished."""
        self._called = {each for each in (*self._called, offset) if each in self._unfinished}

    def blocker(self, offset: int) -> int | None:
        """Return the first earlier offset whose call has not succeeded, if there is one."""
        earlier = (each for each in self._called if each < offset and each in self._unfinished)
        return min(earlier, default=None)
