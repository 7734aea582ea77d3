"""Leadership transfer, which lets a planned shutdown avoid an election timeout.

The leader accepts no proposals during a transfer. Once all proposals are committed and a follower
has acknowledged the whole log, the leader sends it `timeout_now`. The leader steps down only when
it sees the resulting higher term, so a lost message costs only the wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

from dledger.errors import CommitTimeoutError, TransferFailedError


class TransferEngine(Protocol):
    """The Raft engine methods that a leadership transfer uses."""

    @property
    def current_term(self) -> int:
        """The current term."""
        ...

    def raft_leader_id(self) -> str | None:
        """Return the ID of the known leader, or None."""
        ...

    def is_caught_up(self, peer_id: str) -> bool:
        """Return whether a connected follower has acknowledged the whole log."""
        ...

    def send_timeout_now(self, peer_id: str) -> bool:
        """Tell a follower to start an election now."""
        ...


class LeadershipTransfer:
    """A leadership transfer in progress.

    `result` resolves to the new leader's ID, or to None if the new leader is unknown.
    """

    def __init__(self, candidates: Sequence[str], term: int, deadline: float) -> None:
        self.result: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        self._candidates = candidates
        self._term = term
        self._deadline = deadline
        self._target: str | None = None

    def advance(self, engine: TransferEngine, own_id: str, now: float, *, is_settled: bool) -> bool:
        """Take the next step. Return True once the transfer has succeeded or failed.

        Args:
            engine: This replica's engine.
            own_id: This replica's ID.
            now: The monotonic time.
            is_settled: Whether all proposals are committed and completed.
        """
        leader = engine.raft_leader_id()
        if engine.current_term > self._term and (leader is not None or now >= self._deadline):
            if leader == own_id:
                self._fail(
                    TransferFailedError(
                        "leadership transfer failed: this replica was elected again"
                    )
                )
            elif not self.result.done():
                self.result.set_result(leader)
            return True
        if now >= self._deadline:
            if self._target is None:
                text = (
                    "leadership transfer failed: no follower caught up in time; the "
                    "leader is unchanged"
                )
                self._fail(TransferFailedError(text))
            else:
                text = (
                    f"leadership transfer timed out: {self._target} has not become leader "
                    "yet, but still may"
                )
                self._fail(CommitTimeoutError(text))
            return True
        if is_settled and self._target is None:
            for candidate in self._candidates:
                if engine.is_caught_up(candidate) and engine.send_timeout_now(candidate):
                    self._target = candidate
                    break
        return False

    def abandon(self) -> None:
        """Fail the leadership transfer because this replica is stopping."""
        self._fail(TransferFailedError("leadership transfer failed: the replica stopped"))
        if not self.result.cancelled():
            self.result.exception()  # a stopping process may no longer run the result's callbacks

    def _fail(self, error: Exception) -> None:
        if not self.result.done():
            self.result.set_exception(error)
