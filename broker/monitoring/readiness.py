"""The readiness check of a replica, for orchestrators and rolling restarts."""

from __future__ import annotations

import asyncio
from typing import Protocol

from broker.context import BrokerContext

CATCH_UP_S = 1.0  # how long a check waits for the replica to apply the latest entries
_POLL_S = 0.01
_NO_LEADER = "the group has no leader"


class CommitIndexSource(Protocol):
    """Source of the leader's commit index, such as `cluster.peer_status.PeerStatusClient`."""

    async def commit_index(self, replica_id: str) -> int | None:
        """Return the commit index of the given replica, which is expected to be the leader.

        Return None if it does not respond, is not the leader, or has not yet applied an entry of
        its own term.
        """
        ...


class Health:
    """The readiness check of this replica."""

    def __init__(self, context: BrokerContext, peers: CommitIndexSource) -> None:
        self._context = context
        self._peers = peers

    async def why_not_ready(self) -> str:
        """Return the reason why this replica is not ready, or "" if it is ready.

        A replica is ready if its broker group has a leader, it is a voter or a standby, and it has
        applied every entry that was committed when the check began. A rolling restart that waits
        for readiness before stopping the next replica always leaves a majority with all entries.
        """
        context, raft = self._context, self._context.raft
        leader = raft.leader_id
        if leader is None:
            return _NO_LEADER
        if raft.is_serving:
            return ""
        member = context.member
        if member is None or not (member.is_voter or member.is_standby):
            return "not a voter yet: still catching up"
        if leader == context.config.replica_id:
            return "is the leader, but is not serving at the moment"
        wanted = await self._peers.commit_index(leader)
        if wanted is None:
            # A follower keeps its leader's ID until the term changes, which needs a majority.
            if raft.leaderless_s * 1000 > context.config.raft.election_timeout_max_ms:
                return _NO_LEADER
            address = context.address_of(leader)
            return f"the leader {leader} does not respond at {address}, or is not serving"
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_S
        while raft.applied_index < wanted:
            if loop.time() >= deadline:
                return f"{wanted - raft.applied_index} entries behind the leader {leader}"
            await asyncio.sleep(_POLL_S)
        return ""
