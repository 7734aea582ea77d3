"""What a full disk does: whether a replica accepts writes, and who leads then.

A follower without room does not store the leader's entries and says so in its answer; they are sent
again until it can (`dledger/raft/engine.py`). Those that it cannot apply for want of space wait in
its log. As long as a majority has room, the group takes writes. Otherwise, or when the leader's own
disk is nearly full, the leader refuses them (`WriteGate`) and lets a replica with room lead. Reads
go on, and the oldest messages are deleted early (`broker/disk/retention.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from broker.interfaces import RaftView
from dledger.errors import DiskFullError, DLedgerError, FlowControlError, NotLeaderError

logger = logging.getLogger(__name__)

TRANSFER_S = 1.0


class WriteGate:
    """Checks leadership, free disk space and the amount of work under way.

    A refusal here is definite: nothing was proposed. Space is looked at about once a second, not
    per write; the log itself refuses what does not fit, so that the look is only there to leave
    room for what follows a write (the state, votes, the process's own log).
    """

    def __init__(self, raft: RaftView, *, disk_free_min_bytes: int, pending_bytes_max: int) -> None:
        self._raft = raft
        self._disk_free_min_bytes = disk_free_min_bytes
        self._pending_bytes_max = pending_bytes_max
        self._disk_error: str | None = None
        self.free_bytes = 2 * disk_free_min_bytes  # as last looked at; enough before that

    @property
    def is_disk_full(self) -> bool:
        """Whether writes are refused for want of space."""
        raft = self._raft
        return self._disk_error is not None or raft.is_log_full or bool(raft.full_replicas)

    @property
    def has_room_to_lead(self) -> bool:
        """Whether there is room in the log, and twice the minimum for everything else."""
        return self.free_bytes >= 2 * self._disk_free_min_bytes and not self._raft.is_log_full

    def check(self) -> None:
        """Raises if a write must be refused.

        Raises:
            NotLeaderError: This replica does not serve as leader.
            DiskFullError: Too little space is left. Reads go on.
            FlowControlError: Too many bytes are on their way to a majority.
        """
        raft = self._raft
        if not raft.is_serving:
            raise NotLeaderError(raft.leader_id, raft.term)
        if self._disk_error is not None:
            raise DiskFullError(self._disk_error)
        if full := raft.full_replicas:
            raise DiskFullError(
                f"disk full: the log has no room for more at {', '.join(full)}; "
                "writes are refused until there is space"
            )
        if raft.pending_bytes >= self._pending_bytes_max:
            raise FlowControlError(
                f"[OVERLOAD] limits.pending_bytes_max = {self._pending_bytes_max} is reached: "
                f"{raft.pending_bytes} bytes wait for a majority"
            )

    def observe_disk(self, free_bytes: int) -> None:
        """Takes note of the free space of the data directory's file system."""
        self.free_bytes = free_bytes
        if free_bytes < self._disk_free_min_bytes:
            if self._disk_error is None:
                logger.warning(
                    "disk nearly full, writes are refused: free_bytes=%d disk_free_min_bytes=%d",
                    free_bytes,
                    self._disk_free_min_bytes,
                )
            self._disk_error = (
                f"disk full: {free_bytes} bytes are free, store.disk_free_min_bytes = "
                f"{self._disk_free_min_bytes} must remain; writes are refused until there is space"
            )
        elif self._disk_error is not None:
            logger.info("disk has space again, writes are accepted: free_bytes=%d", free_bytes)
            self._disk_error = None


async def leave_full_disk(
    raft: RaftView,
    may_lead: Callable[[], bool],
    has_room: Callable[[str], Awaitable[bool]],
    interval_s: float,
) -> None:
    """Looks for a better leader whenever this one lacks room. Runs for ever.

    If nobody has room it stays as it is: writes are refused, definitely, and reads go on.

    Args:
        raft: Of this replica.
        may_lead: Whether this replica has room for what a leader must write.
        has_room: Asks a replica.
        interval_s: Between two looks.
    """
    while True:
        await asyncio.sleep(interval_s)
        if raft.is_serving and not may_lead():
            await _hand_over(raft, has_room)


async def _hand_over(raft: RaftView, has_room: Callable[[str], Awaitable[bool]]) -> None:
    progress = raft.peer_progress()
    connected = [peer for peer, theirs in progress.items() if theirs["connected"]]
    # The one that has most of the log is ready first.
    for peer in sorted(connected, key=lambda peer: -progress[peer]["match_index"]):
        if not await has_room(peer) or not raft.is_serving:
            continue
        logger.warning("the disk is full: handing the leadership to %s", peer)
        try:
            await raft.transfer_leadership(peer, timeout_s=TRANSFER_S)
        except DLedgerError as error:
            logger.info("leadership not handed over: wanted=%s reason=%s", peer, error)
        else:
            return
