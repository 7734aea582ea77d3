"""Changes that are not answered before the followers have applied them, too.

Followers answer clients from their own state, and normally apply a little later than the leader.
That does no harm to messages. But a new user would be refused there, and a deleted one let in.

Durability does not depend on this, so a barrier never fails. A follower that misses a deadline is
not waited for again until it has applied what it missed: one that is far behind, or of a release
that does not report what it has applied, delays one change and no more.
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
    """Who waits on a leader for its followers, in the order of the log."""

    def __init__(self) -> None:
        self._waiting: deque[_Barrier] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, index: int, deadline: float) -> asyncio.Future[None]:
        """Returns what is done when the followers have applied the index, or at the deadline."""
        barrier = _Barrier(index, deadline, asyncio.get_running_loop().create_future())
        self._waiting.append(barrier)
        return barrier.passed

    def paused(self, seconds: float) -> None:
        """Does not hold time against followers in which the leader did not run."""
        for barrier in self._waiting:
            barrier.deadline += seconds

    def release(self, followers: Sequence[Progress], now: float) -> None:
        """Lets go whoever need not wait for these followers any longer."""
        while self._waiting:
            first = self._waiting[0]
            behind = [each for each in followers if each.missed <= each.applied < first.index]
            if behind and now < first.deadline:
                return
            for follower in behind:
                follower.missed = first.index
            self._release_first()

    def release_all(self) -> None:
        """Lets everybody go: followers do not report to this replica any more."""
        while self._waiting:
            self._release_first()

    def _release_first(self) -> None:
        passed = self._waiting.popleft().passed
        if not passed.done():
            passed.set_result(None)
