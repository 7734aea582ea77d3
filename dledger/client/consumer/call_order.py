"""The order of the `ack_and_send` calls for the messages of one ordered queue. No I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence


class CallOrder:
    """Keeps the outputs of a message from passing those of an earlier one. Not thread-safe.

    A failed call also holds back late calls of its own batch while it is being redelivered. It does
    not hold back those of a later batch, in which its message may need no outputs.

    Attributes:
        turn: Held by the call that is sending. Calls get it in the order in which they started.
    """

    def __init__(self, unfinished: Collection[int]) -> None:
        """`unfinished` is a live view of the queue's unfinished offsets."""
        self.turn = asyncio.Lock()
        self._unfinished = unfinished
        self._called: dict[
            int, Sequence[object]
        ] = {}  # by offset: `_batch` at the time of the call
        self._batch: Sequence[object] = ()

    def begin_batch(self, messages: Sequence[object]) -> None:
        """Record the message objects that the application is about to get. Thread-safe."""
        self._batch = messages

    def add(self, offset: int) -> None:
        """Record a call. It holds back those for later messages until its message is finished."""
        called = {**self._called, offset: self._batch}
        self._called = {each: batch for each, batch in called.items() if each in self._unfinished}

    def blocker(self, offset: int, message: object) -> int | None:
        """Return the first earlier offset whose call has not succeeded, if there is one."""
        latest = self._batch
        is_latest = any(each is message for each in latest)
        earlier = (
            each
            for each, batch in self._called.items()
            if each < offset and each in self._unfinished and (batch is latest or not is_latest)
        )
        return min(earlier, default=None)
