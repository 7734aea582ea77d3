"""Keeping old log segments for followers that still need them. No I/O."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass

logger = logging.getLogger(__name__)


@dataclass
class _FollowerWait:
    """The progress of a follower that delays the deletion of segments.

    Attributes:
        begun: The time at which the wait started.
        moved: The time at which the follower last made progress.
        goal: The index that the follower must pass to end the wait.
    """

    begun: float
    moved: float
    goal: int
    match_index: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    is_over: bool = False

    def update(self, now: float, theirs: Mapping[str, int]) -> None:
        """Record `now` as the time of the follower's last progress, if it has advanced.

        Resent chunks of the same snapshot are not progress. A newer snapshot is measured from zero,
        because it may be smaller than the part of an older one that was received.
        """
        match = theirs["match_index"]
        snapshot = theirs.get("snapshot_index", 0)
        received = theirs.get("snapshot_bytes", 0)
        if snapshot and snapshot != self.snapshot_index:
            self.snapshot_index, self.snapshot_bytes = snapshot, 0
        if match > self.match_index or received > self.snapshot_bytes:
            self.moved = now
            self.match_index = max(self.match_index, match)
            self.snapshot_bytes = max(self.snapshot_bytes, received)


class FollowerRetention:
    """Policy for keeping old segments for followers that still need them. No I/O.

    Segments are kept for a follower that makes progress, however slowly. If the log were truncated
    during a snapshot transfer or the following catch-up, the follower would need a new snapshot,
    and might never catch up. They are not kept for a follower that makes no progress for `wait_s`
    (a full or failed disk, a paused process, a lost connection). If this replica is low on space,
    the follower gets only `wait_s` per segment, and otherwise has to start over.
    """

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._waits: dict[str, _FollowerWait] = {}

    def needed_index(
        self,
        now: float,
        oldest: int | None,
        progress: Mapping[str, Mapping[str, int]],
        *,
        is_short: bool = False,
    ) -> int | None:
        """Return the oldest log index that must be retained for lagging followers, or None.

        Args:
            now: The monotonic time.
            oldest: The last index of the oldest segment, if that is to be deleted.
            progress: The result of `RaftNode.peer_progress`. A disconnected follower counts only
                if the wait for it began while it was connected. Otherwise it gets a snapshot if it
                returns too late.
            is_short: Whether this replica is low on disk space.
        """
        needed = [
            theirs["match_index"]
            for peer, theirs in progress.items()
            if (theirs["connected"] or peer in self._waits)
            and not self._is_over(peer, now, oldest, theirs, is_short=is_short)
        ]
        for peer in self._waits.keys() - progress.keys():
            del self._waits[peer]
        return min(needed, default=None)

    def _is_over(
        self,
        peer: str,
        now: float,
        oldest: int | None,
        theirs: Mapping[str, int],
        *,
        is_short: bool,
    ) -> bool:
        """Return whether to stop keeping segments for a follower."""
        match = theirs["match_index"]
        wait = self._waits.get(peer)
        if wait is not None and match > wait.goal:
            wait = None
        if wait is None:
            self._waits.pop(peer, None)
            if oldest is None or match > oldest:
                return not theirs["connected"]
            wait = self._waits[peer] = _FollowerWait(now, now, oldest, match)
        wait.update(now, theirs)
        waited_s = now - (wait.begun if is_short else wait.moved)
        is_over = waited_s >= self._wait_s
        if is_over and not wait.is_over:
            logger.warning(
                "retention stops waiting for a lagging replica, which may need a snapshot "
                "to catch up: replica=%s match_index=%d waited_s=%.1f disk_nearly_full=%s",
                peer,
                match,
                waited_s,
                is_short,
            )
        wait.is_over = is_over
        return is_over
