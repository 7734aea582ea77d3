"""Recent consumer activity on this replica, for diagnosing unconsumed messages. No I/O.

It records which consumer popped which messages and when each committed offset last changed. The
data is neither replicated nor stored, so a new leader starts empty. The tables are bounded and
evict their oldest entries.
"""

from __future__ import annotations

from collections.abc import Container, Hashable
from typing import Final, NamedTuple, TypeVar

from broker.replicated.pop_table import RunKey

POPS_MAX: Final = 20_000
MOVES_MAX: Final = 100_000

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")


class GroupQueue(NamedTuple):
    """A queue of a topic, as consumed by one consumer group."""

    group: str
    topic: str
    queue_id: int


class Activity:
    """Bounded record of pops and offset changes. Call on the event loop.

    Cost: one dict update per non-empty pop.
    """

    def __init__(self, *, pops_max: int = POPS_MAX, moves_max: int = MOVES_MAX) -> None:
        self._pops_max, self._moves_max = pops_max, moves_max
        self._pops: dict[tuple[GroupQueue, RunKey], str] = {}
        self._moves: dict[GroupQueue, tuple[int, int]] = {}

    def popped(self, queue: GroupQueue, run: RunKey, client_id: str) -> None:
        """Record which consumer received a run (the messages of one pop from one queue)."""
        _put(self._pops, (queue, run), client_id, self._pops_max)

    def holder(self, queue: GroupQueue, run: RunKey) -> str:
        """Return the consumer that received the messages of a pop, or "" if it is unknown."""
        return self._pops.get((queue, run), "")

    def committed(self, queue: GroupQueue, offset: int, now_ms: int) -> None:
        """Record a committed offset, and the time if the offset changed."""
        known = self._moves.get(queue)
        if known is None or known[0] != offset:
            # The first offset seen is not a change, because the previous one is unknown.
            _put(self._moves, queue, (offset, 0 if known is None else now_ms), self._moves_max)

    def moved_ms(self, queue: GroupQueue) -> int:
        """Return when a consumer group's offset in a queue last changed, or 0 if not seen."""
        return self._moves.get(queue, (0, 0))[1]

    def forget(self, topics: Container[str], groups: Container[str]) -> None:
        """Drop the records of deleted topics and consumer groups."""
        for pop in [pop for pop in self._pops if pop[0].topic in topics or pop[0].group in groups]:
            del self._pops[pop]
        for queue in [key for key in self._moves if key.topic in topics or key.group in groups]:
            del self._moves[queue]


def _put(table: dict[Key, Value], key: Key, value: Value, limit: int) -> None:
    table.pop(key, None)  # reinsert, so that the newest is last
    if len(table) >= limit:
        del table[next(iter(table))]
    table[key] = value
