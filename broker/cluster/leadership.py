"""Leadership transfer to the preferred replica and before a shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

from broker.interfaces import RaftView
from dledger.clock import Clock
from dledger.errors import DLedgerError

logger = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
TRANSFER_TIMEOUT_S = 0.5


class PreferredLeader:
    """Policy for returning leadership to the preferred replica. No I/O.

    The replica must stay connected and caught up for `stable_s`; otherwise a flapping replica would
    cause a transfer each time it returns. It counts as caught up if it has the entries that were
    committed at the previous check. A stricter test would never pass under load, when a follower
    always lacks the newest entries.
    """

    def __init__(self, replica_id: str, stable_s: float) -> None:
        self._replica_id = replica_id
        self._stable_s = stable_s
        self._stable_since: float | None = None
        self._committed_before: int | None = None

    def observe(
        self, now: float, *, commit_index: int, progress: dict[str, dict[str, int]]
    ) -> bool:
        """Record the followers' progress and return whether to transfer leadership now.

        Args:
            now: The monotonic time.
            commit_index: The leader's commit index.
            progress: The result of `RaftNode.peer_progress`; empty on a follower.
        """
        theirs = progress.get(self._replica_id)
        wanted, self._committed_before = self._committed_before, commit_index
        if wanted is None:
            wanted = commit_index
        if theirs is None or not theirs["connected"] or theirs["match_index"] < wanted:
            self._stable_since = None
            return False
        if self._stable_since is None:
            self._stable_since = now
        if now - self._stable_since < self._stable_s:
            return False
        self._stable_since = None  # if the transfer fails, wait another `stable_s`
        return True


async def prefer_leader(
    raft: RaftView,
    replica_id: str,
    clock: Clock,
    stable_s: float,
    has_space: Callable[[str], Awaitable[bool]],
) -> None:
    """Transfer leadership to the preferred replica whenever it is ready. Runs forever."""
    preferred = PreferredLeader(replica_id, stable_s)
    while True:
        await asyncio.sleep(min(CHECK_INTERVAL_S, stable_s))
        member = raft.configuration.member(replica_id)
        may_lead = member is not None and not member.is_standby
        progress = raft.peer_progress() if raft.is_serving and may_lead else {}
        if not preferred.observe(
            clock.monotonic(), commit_index=raft.commit_index, progress=progress
        ):
            continue
        # A replica with a full disk would give up leadership immediately.
        if await has_space(replica_id) and raft.is_serving:
            try:
                await raft.transfer_leadership(replica_id)
            except DLedgerError as error:
                logger.info(
                    "cannot transfer leadership to the preferred leader: target=%s reason=%s",
                    replica_id,
                    error,
                )


async def transfer_before_stop(raft: RaftView, timeout_s: float = TRANSFER_TIMEOUT_S) -> None:
    """Transfer leadership before a planned stop, if a follower is ready in time."""
    if raft.is_serving and raft.peer_progress():
        # The outer timeout bounds the shutdown even if the transfer never completes.
        with contextlib.suppress(DLedgerError, TimeoutError):
            async with asyncio.timeout(2 * timeout_s):
                await raft.transfer_leadership(timeout_s=timeout_s)
