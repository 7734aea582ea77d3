"""Admission control for writes, and leadership transfer when the disk is full.

A follower with a full disk rejects the leader's entries, which are resent until they fit
(`dledger/raft/engine.py`). Entries that it has no space to apply wait in its log. The broker group
accepts writes while a majority has space. Otherwise, or when the leader's own disk is nearly full,
`WriteGate` rejects writes. A leader that is low on space transfers leadership to a replica that has
enough. Reads continue, and the oldest messages are deleted early (`broker/disk/retention.py`).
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
    """The check of leadership, free disk space and replication backlog before each write.

    A rejected write has no effect, because nothing was proposed. Free space is polled about once a
    second. The log itself rejects entries that do not fit; this check only reserves space for the
    state, the vote file and the process's log output.

    Attributes:
        reserved_bytes: Additional space that compaction needs. Set by retention.
        is_disk_short: Whether messages that are kept until consumed take so much of the disk that
            their topics must accept no more. Set by retention.
    """

    def __init__(self, raft: RaftView, *, disk_free_min_bytes: int, pending_bytes_max: int) -> None:
        self._raft = raft
        self._disk_free_min_bytes = disk_free_min_bytes
        self._pending_bytes_max = pending_bytes_max
        self._disk_error: str | None = None
        self.free_bytes = 2 * disk_free_min_bytes  # assume enough until the first poll
        self.reserved_bytes = 0
        self.is_disk_short = False

    @property
    def is_disk_full(self) -> bool:
        """Whether writes are rejected for lack of disk space."""
        raft = self._raft
        return self._disk_error is not None or raft.is_log_full or bool(raft.full_replicas)

    @property
    def has_space_to_lead(self) -> bool:
        """Whether the log can grow and at least twice `disk_free_min_bytes` is free on disk."""
        return self.free_bytes >= 2 * self._disk_free_min_bytes and not self._raft.is_log_full

    def check(self) -> None:
        """Raise an error if a write must be rejected.

        Raises:
            NotLeaderError: This replica is not the leader, or has not yet applied an entry of its
                own term.
            DiskFullError: Too little disk space is free.
            FlowControlError: Too many bytes are waiting to be replicated.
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
                f"[OVERLOAD] limits.pending_bytes_max = {self._pending_bytes_max} is "
                f"reached: {raft.pending_bytes} bytes are waiting to be replicated"
            )

    def observe_disk(self, free_bytes: int) -> None:
        """Record the free space of the data directory's file system."""
        self.free_bytes = free_bytes
        minimum = self._disk_free_min_bytes
        if self.reserved_bytes:
            # A new segment must leave twice the minimum, even if it is for moved messages.
            minimum = 2 * minimum + self.reserved_bytes
        if free_bytes < minimum:
            if self._disk_error is None:
                logger.warning(
                    "disk nearly full, writes are refused: free_bytes=%d disk_free_min_bytes=%d",
                    free_bytes,
                    minimum,
                )
            self._disk_error = (
                f"disk full: {free_bytes} bytes are free, but {minimum} must remain "
                "(store.disk_free_min_bytes); writes are refused until there is space"
            )
        elif self._disk_error is not None:
            logger.info("disk has space again, writes are accepted: free_bytes=%d", free_bytes)
            self._disk_error = None


async def transfer_leadership_when_full(
    raft: RaftView,
    may_lead: Callable[[], bool],
    has_disk_space: Callable[[str], Awaitable[bool]],
    interval_s: float,
) -> None:
    """Transfer leadership whenever this replica leads with too little space. Runs forever.

    If no follower has space, this replica remains the leader.

    Args:
        raft: This replica's Raft node.
        may_lead: Returns whether this replica has enough space to lead.
        has_disk_space: Asks another replica whether it has enough space.
        interval_s: The time between checks.
    """
    while True:
        await asyncio.sleep(interval_s)
        if raft.is_serving and not may_lead():
            await _transfer_leadership(raft, has_disk_space)


async def _transfer_leadership(
    raft: RaftView, has_disk_space: Callable[[str], Awaitable[bool]]
) -> None:
    progress = raft.peer_progress()
    connected = [peer for peer, theirs in progress.items() if theirs["connected"]]
    # Try the most up-to-date follower first, because it can take over soonest.
    for peer in sorted(connected, key=lambda peer: -progress[peer]["match_index"]):
        if not await has_disk_space(peer) or not raft.is_serving:
            continue
        logger.warning("this leader's disk is full, transferring leadership: target=%s", peer)
        try:
            await raft.transfer_leadership(peer, timeout_s=TRANSFER_S)
        except DLedgerError as error:
            logger.info(
                "cannot transfer leadership away from this replica, whose disk is full: "
                "target=%s reason=%s",
                peer,
                error,
            )
        else:
            return
