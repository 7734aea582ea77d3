"""What a leader may conclude from its followers' answers: commits, read barriers, its own office.

Only voters count, and the leader counts itself.
"""

from __future__ import annotations

import logging

from dledger.raft.config import RaftConfig
from dledger.raft.progress import Progress
from dledger.raft.roster import Roster
from dledger.raft.upstream import FOLLOWER

logger = logging.getLogger(__name__)


class Quorum(Roster):
    """The part of the engine that counts majorities."""

    _config: RaftConfig
    _SyncObj__raftCommitIndex: int

    def _is_majority(self, others: int) -> bool:
        """Whether so many of the other voters decide, together with this one."""
        return bool((others + 1) * 2 > len(self._SyncObj__otherNodes) + 1)

    def can_commit(self) -> bool:
        """Whether a leader's next tick will find something to commit."""
        return self._committable() > self._SyncObj__raftCommitIndex

    def _commit(self) -> None:
        """Commits what a majority has confirmed."""
        self._SyncObj__raftCommitIndex = max(self._SyncObj__raftCommitIndex, self._committable())

    def _committable(self) -> int:
        """Returns up to where the log may be committed now; 0 if nothing is to be concluded.

        Never by counting confirmations of an earlier term's entry, which the next leader may still
        replace: such entries are committed with the first of this term, however many there are.
        """
        match = self._SyncObj__raftMatchIndex
        confirmed = [match[peer] for peer in self._SyncObj__otherNodes]
        if confirmed:
            confirmed.sort(reverse=True)
            index = int(confirmed[(len(confirmed) + 1) // 2 - 1])
        else:
            index = self._log.durable_index
        return index if index >= self._SyncObj__noopIDx else 0

    def _last_to_confirm(self) -> list[str]:
        """Returns the voters beyond a majority, of those that have confirmed most; see `spares`."""
        if any(progress.is_full for progress in self._progress.values()):
            return []
        voters = sorted(self.voter_ids(), key=lambda voter: -self._progress[voter].acked)
        return voters[(len(self._SyncObj__otherNodes) + 1) // 2 :]

    def round_confirmed(self, number: int) -> bool:
        """Whether a majority, this replica included, answered that broadcast or a later one."""
        answers = sum(self._progress[voter].round >= number for voter in self.voter_ids())
        return self._is_majority(answers)

    def reached_followers(self) -> list[Progress]:
        """Returns, on a leader, what it knows of the followers that are connected and answer."""
        heard = self._SyncObj__lastResponseTime
        since = self._time.now - self._config.election_timeout_max_ms / 1000
        return [
            self._progress[name]
            for name, peer in self._targets.items()
            if peer in self._SyncObj__connectedNodes and heard[peer] > since
        ]

    def full_replicas(self) -> list[str]:
        """Returns, on a leader, whose full disks keep the group from storing more; often nobody.

        What a leader accepts and no majority has room for stays in its log, uncommitted, and
        holds up all that follows, also what would make room.
        """
        if self._log.is_nearly_full:
            return [self._own_id()]
        full = [
            name
            for name, peer in self._targets.items()
            if self._progress[name].is_full and self._counts(peer)
        ]
        if not full:
            return full
        reached = self._SyncObj__connectedNodes
        others = self._SyncObj__otherNodes
        able = sum(peer in reached and peer.id not in full for peer in others)
        return [] if self._is_majority(able) else full

    def _check_quorum(self) -> None:
        """Gives the office up when no majority has answered for a while: another may lead."""
        heard = self._SyncObj__lastResponseTime
        deadline = self._time.now - self._config.check_quorum_ms / 1000
        if not self._is_majority(sum(heard[peer] > deadline for peer in self._SyncObj__otherNodes)):
            logger.info(
                "stepping down, no majority has answered for %d ms", self._config.check_quorum_ms
            )
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
