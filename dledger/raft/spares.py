"""Followers that a commit does not need get new entries a little later, together. Pure.

A majority of three is the leader and one follower. Sent to the other one as well, each entry costs
the leader a message and an answer more, and that follower a sync, for nothing that anybody waits
for. So as long as commits are quick, the followers that were last to confirm are *spare*: they get
entries once in `spare_delay_ms`, with every heartbeat, and when `HELD_BYTES_MAX` have gathered.
When a commit takes longer than `spare_patience_ms`, nobody is spare until one is quick again.

Nor is anybody while a follower's disk is nearly full. The leader must learn in time that the others
are, too: an entry that no majority has room for holds up the one that would make room.

This only decides when entries are sent, as a slower network would. What counts as committed is in
`quorum`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from dledger.raft.config import RaftConfig

HELD_BYTES_MAX: Final = 64 * 1024  # of more, the bytes are the cost and not the messages


class Spares:
    """Who is spare in one term of a leader, and up to where they get the log."""

    def __init__(self, config: RaftConfig, last_to_confirm: Callable[[], Collection[str]]) -> None:
        """Begins with none; `last_to_confirm` names the voters that a majority can do without."""
        self._delay_s = config.spare_delay_ms / 1000
        self._patience_s = config.spare_patience_ms / 1000
        self._last_to_confirm = last_to_confirm
        self._names: Collection[str] = ()
        self._released = 0  # they get the entries up to here
        self._release_at = 0.0
        self._held_bytes = 0
        self._uncommitted: deque[tuple[int, float]] = deque()  # index, and when it is late

    def limit(self, peer_id: str, last_index: int) -> int:
        """Returns up to which index of the log a follower is sent entries now."""
        return self._released if peer_id in self._names else last_index

    def proposed(self, index: int, size_bytes: int, now: float) -> None:
        """Notes a new entry, before it is sent."""
        self._uncommitted.append((index, now + self._patience_s))
        self._held_bytes += size_bytes
        if now >= self._release_at or self._held_bytes >= HELD_BYTES_MAX or not self._names:
            self.release(index, now)

    def release(self, last_index: int, now: float) -> None:
        """Lets everybody have the whole log."""
        self._released = last_index
        self._release_at = now + self._delay_s
        self._held_bytes = 0

    def dismiss(self) -> None:
        """Has nobody be spare until they are chosen again."""
        self._names = ()

    def deadline(self) -> float:
        """Returns when `review` must be called at the latest."""
        return self._uncommitted[0][1] if self._names and self._uncommitted else float("inf")

    def review(self, commit_index: int, now: float) -> bool:
        """Takes note of commits, and of one that is late; returns whether others are spare now."""
        uncommitted, names = self._uncommitted, self._names
        if not uncommitted:
            return False
        index, late_at = uncommitted[0]
        if now >= late_at or not self._delay_s:
            self._names = ()
        elif index <= min(commit_index, self._released):  # all had the same chance
            self._names = self._last_to_confirm()
        while uncommitted and uncommitted[0][0] <= commit_index:
            uncommitted.popleft()
        return self._names != names
