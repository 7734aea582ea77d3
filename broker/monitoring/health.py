"""Whether this replica is of use to its group right now, for whoever starts and stops replicas."""

from __future__ import annotations

import asyncio
from typing import Protocol

from broker.context import BrokerContext

CATCH_UP_S = 1.0  # how long a question waits for the last entries
_POLL_S = 0.01


class LeaderQuestions(Protocol):
    """What is asked of the leader; `broker.cluster.peer_status.PeerQuestions` is one."""

    async def commit_index(self, replica_id: str) -> int | None:
        """Returns a leader's commit index; None if it does not respond or does not serve."""
        ...


class Health:
    """Says what keeps this replica from being counted on."""

    def __init__(self, context: BrokerContext, questions: LeaderQuestions) -> None:
        self._context = context
        self._questions = questions

    async def why_not_ready(self) -> str:
        """Returns why this replica should not be relied on yet; "" if it may be.

        It may if its group has a leader, it votes, and it has applied all that the leader had
        committed when this was asked. Whoever stops one replica after the other waits for that
        before the next one: then a majority always has everything.
        """
        context, raft = self._context, self._context.raft
        leader = raft.leader_id
        if leader is None:
            return "the group has no leader"
        if raft.is_serving:
            return ""
        member = context.member
        if member is None or not member.is_voter:
            return "does not vote yet: it is catching up"
        if leader == context.config.replica_id:
            return "leads, but does not serve at this moment"
        wanted = await self._questions.commit_index(leader)
        if wanted is None:
            address = context.address_of(leader)
            return f"the leader {leader} does not answer at {address}, or does not serve"
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_S
        while raft.applied_index < wanted:
            if loop.time() >= deadline:
                return f"{wanted - raft.applied_index} entries behind the leader {leader}"
            await asyncio.sleep(_POLL_S)
        return ""
