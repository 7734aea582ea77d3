"""Keeping old log segments for followers that still need them. No I/O."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass

logger = logging.getLogger(__name__)


@dataclass
class _FollowerWait:
    """The progress of a follower that delays the deletion of segments.

    Attributes:
        moved: The time at which the follower last made progress.
        goal: The index that the follower must pass to end the wait.
        is_over: Whether the wait has been given up. The follower's next progress resumes it.
    """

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
            self.moved, self.is_over = now, False
            self.match_index = max(self.match_index, match)
            self.snapshot_bytes = max(self.snapshot_bytes, received)


class FollowerRetention:
    """Policy for keeping old segments for followers that still need them. No I/O.

    Segments are kept for a follower that makes progress, however slowly. If the log were truncated
    during a snapshot transfer or the following catch-up, the follower would need a new snapshot,
    and might never catch up. They are not kept for a follower that makes no progress for `wait_s`
    (a full or failed disk, a paused process, a lost connection), or if the broker group needs
    their space for sends. The follower then has to start over.
    """

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._waits: dict[str, _FollowerWait] = {}

    def needed_index(
        self,
        now: float,
        due: int | None,
        progress: Mapping[str, Mapping[str, int]],
        *,
        unaffordable: Collection[str] = (),
    ) -> int | None:
        """Return the oldest log index that must be retained for lagging followers, or None.

        Args:
            now: The monotonic time.
            due: The last index of the segments that may be deleted now, if any.
            progress: The result of `RaftNode.peer_progress`. A disconnected follower counts only
                if the wait for it began while it was connected. Otherwise it gets a snapshot if it
                returns too late.
            unaffordable: The followers for which there is no space to keep segments.
        """
        needed = [
            theirs["match_index"]
            for peer, theirs in progress.items()
            if (theirs["connected"] or peer in self._waits)
            and not self._is_over(peer, now, due, theirs, lacks_space=peer in unaffordable)
        ]
        for peer in self._waits.keys() - progress.keys():
            del self._waits[peer]
        return min(needed, default=None)

    def _is_over(
        self,
        peer: str,
        now: float,
        due: int | None,
        theirs: Mapping[str, int],
        *,
        lacks_space: bool,
    ) -> bool:
        """Return whether to stop keeping segments for a follower."""
        match = theirs["match_index"]
        wait = self._waits.get(peer)
        if wait is not None and match > wait.goal:
            wait = None
        if wait is None:
            self._waits.pop(peer, None)
            if due is None or match > due:
                return not theirs["connected"]
            wait = self._waits[peer] = _FollowerWait(now, due, match)
        wait.update(now, theirs)
        waited_s = now - wait.moved
        if not wait.is_over and (lacks_space or waited_s >= self._wait_s):
            wait.is_over = True
            logger.warning(
                "retention stops waiting for a lagging replica, which may need a snapshot "
                "to catch up: replica=%s match_index=%d waited_s=%.1f disk_nearly_full=%s",
                peer,
                match,
                waited_s,
                lacks_space,
            )
        return wait.is_over
