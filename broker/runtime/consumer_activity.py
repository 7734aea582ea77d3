"""Who took which messages, and when groups moved last: as this replica has seen it. Pure.

For people who ask why a message is not consumed. It is neither replicated nor stored, and bounded:
the oldest goes first. A new leader begins with nothing.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, NamedTuple, TypeVar

from broker.replicated.pop_table import RunKey

TAKEN_MAX: Final = 20_000
MOVES_MAX: Final = 100_000

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")


class QueueOf(NamedTuple):
    """A queue as a consumer group sees it."""

    group: str
    topic: str
    queue_id: int


class Activity:
    """One owner, the event loop. Cost: a dict's change for each pop that finds something."""

    def __init__(self, *, taken_max: int = TAKEN_MAX, moves_max: int = MOVES_MAX) -> None:
        self._taken_max, self._moves_max = taken_max, moves_max
        self._taken: dict[tuple[QueueOf, RunKey], str] = {}
        self._moves: dict[QueueOf, tuple[int, int]] = {}

    def popped(self, queue: QueueOf, run: RunKey, client_id: str) -> None:
        """Notes who was given messages of a queue."""
        _put(self._taken, (queue, run), client_id, self._taken_max)

    def holder(self, queue: QueueOf, run: RunKey) -> str:
        """Returns who was given messages of a queue, empty if that is not known."""
        return self._taken.get((queue, run), "")

    def committed(self, queue: QueueOf, offset: int, now_ms: int) -> None:
        """Notes the offset of a group; the same one again is no movement."""
        known = self._moves.get(queue)
        if known is None or known[0] != offset:
            # What it was before is not known at first: that is no movement either.
            _put(self._moves, queue, (offset, 0 if known is None else now_ms), self._moves_max)

    def moved_ms(self, queue: QueueOf) -> int:
        """Returns when a group moved in a queue last, 0 if nobody has seen it."""
        return self._moves.get(queue, (0, 0))[1]


def _put(table: dict[Key, Value], key: Key, value: Value, limit: int) -> None:
    table.pop(key, None)  # the newest is last
    if len(table) >= limit:
        del table[next(iter(table))]
    table[key] = value
