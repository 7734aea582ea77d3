"""Barriers that delay a response until the followers have applied a change.

Followers serve clients from their own state and normally apply slightly later than the leader. That
is harmless for messages, but a follower would deny a new user or admit a deleted one.

Durability does not depend on a barrier, so a barrier never fails. A follower that misses a deadline
is skipped until it has applied the missed index. A lagging follower, or an old release that does
not report its applied index, therefore delays only one change.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from dledger.raft.replication import Progress


@dataclass(slots=True)
class _Barrier:
    index: int
    deadline: float
    passed: asyncio.Future[None]


class ApplyBarriers:
    """A leader's waits for its followers to apply given log indexes, in log order."""

    def __init__(self) -> None:
        self._waiting: deque[_Barrier] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, index: int, deadline: float) -> asyncio.Future[None]:
        """Return a future that completes when the followers apply `index`, or at the deadline."""
        barrier = _Barrier(index, deadline, asyncio.get_running_loop().create_future())
        self._waiting.append(barrier)
        return barrier.passed

    def paused(self, seconds: float) -> None:
        """Extend the deadlines by `seconds`, during which the leader's process was stalled."""
        for barrier in self._waiting:
            barrier.deadline += seconds

    def release(self, followers: Sequence[Progress], now: float) -> None:
        """End each wait that has timed out or whose index all given followers have applied."""
        while self._waiting:
            first = self._waiting[0]
            behind = [each for each in followers if each.missed <= each.applied < first.index]
            if behind and now < first.deadline:
                return
            for follower in behind:
                follower.missed = first.index
            self._release_first()

    def release_all(self) -> None:
        """End all waits for followers, because this replica is no longer the leader."""
        while self._waiting:
            self._release_first()

    def _release_first(self) -> None:
        passed = self._waiting.popleft().passed
        if not passed.done():
            passed.set_result(None)
