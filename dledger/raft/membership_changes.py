"""Membership changes on the leader: adding, removing, promoting and readdressing replicas.

The leader promotes caught-up learners and records new addresses automatically. In a planned switch
it then demotes the former voters one by one, and hands over before it is the last. Each step
follows from the configuration, so any later leader continues. It proposes a change only if:

* It has committed an entry in its own term. Otherwise two leaders could build on configurations
  whose majorities do not overlap.
* The previous change is committed.
* A majority of the resulting configuration is connected. For a removal, it must also have stored
  the committed entries.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol

from dledger.clock import Clock
from dledger.errors import ChangeRefusedError, DLedgerError, InvalidParameterError, NotLeaderError
from dledger.raft.config import RaftConfig
from dledger.raft.interfaces import ProposalCallback
from dledger.raft.member_configuration import ADDRESS_BYTES_MAX, Configuration, Member

logger = logging.getLogger(__name__)

# Delay before an automatic change is retried.
_PAUSE_S = 0.5
# How long a removal waits for the remaining voters to store the committed entries.
_CATCH_UP_S = 2.0
_POLL_S = 0.02
# Delay before the leadership transfer of a switch is retried. An attempt pauses sends.
_TRANSFER_PAUSE_S = 5.0


class ChangingEngine(Protocol):
    """The Raft engine methods that membership changes use."""

    def configuration(self) -> Configuration:
        """Return the configuration in effect."""
        ...

    def is_settled(self) -> bool:
        """Return whether the current configuration is committed."""
        ...

    def moved_member(self) -> Member | None:
        """Return a member that was reached at a new address, or None."""
        ...

    def connected_voters(self, configuration: Configuration) -> int:
        """Return the number of connected voters in a configuration, including this replica."""
        ...

    def unreachable_voters(self, configuration: Configuration) -> list[str]:
        """Return the IDs of the disconnected voters in a configuration."""
        ...

    def able_followers(self) -> set[str]:
        """Return the followers that respond, and can store and apply entries."""
        ...

    def confirmed_index(self, peer_id: str) -> int:
        """Return the highest index that a peer has acknowledged."""
        ...

    def last_index(self) -> int:
        """Return the index of the last log entry."""
        ...


class ChangingNode(Protocol):
    """The Raft node methods that membership changes use."""

    replica_id: str

    @property
    def is_serving(self) -> bool: ...  # noqa: D102 - as RaftNode
    @property
    def term(self) -> int: ...  # noqa: D102
    @property
    def commit_index(self) -> int: ...  # noqa: D102
    @property
    def leader_id(self) -> str | None: ...  # noqa: D102
    @property
    def committed_configuration(self) -> Configuration: ...  # noqa: D102

    async def read_barrier(self) -> None:
        """Wait until a majority has confirmed this replica's leadership."""
        ...

    def propose_configuration(
        self, configuration: Configuration, callback: ProposalCallback
    ) -> None:
        """Propose a configuration and report the outcome to the callback."""
        ...

    async def transfer_leadership(self, target: str | None = None) -> str | None:
        """Transfer leadership and return the new leader's ID, if known."""
        ...

    def begin_transfer(self, candidates: Sequence[str]) -> asyncio.Future[str | None]:
        """Start a leadership transfer to the first of some voters that catches up."""
        ...


class _Round:
    """One round of a learner's catch-up.

    The round ends when the learner has all entries that the leader had at its start.
    """

    def __init__(self, target: int, began: float) -> None:
        self.target = target
        self.began = began


class MembershipChanges:
    """The leader's coordinator of single-member configuration changes."""

    def __init__(
        self,
        node: ChangingNode,
        engine: ChangingEngine,
        config: RaftConfig,
        clock: Clock,
        submit: Callable[[Callable[[ProposalCallback], None]], Awaitable[object]],
    ) -> None:
        """Create the coordinator.

        Args:
            node: Proposes the changes.
            engine: Provides the configuration and replication progress.
            config: A learner is caught up when a round takes less than the election timeout.
            clock: Times the catch-up rounds.
            submit: Turns a callback-style proposal into an awaitable.
        """
        self._node = node
        self._engine = engine
        self._round_s = config.election_timeout_min_ms / 1000
        self._clock = clock
        self._submit = submit
        self._rounds: dict[tuple[str, int], _Round] = {}
        self._caught_up_at: dict[str, float] = {}  # when each follower last ended a quick round
        self._pause_until = 0.0

    async def add(
        self, replica_id: str, address: str, raft_address: str, *, is_standby: bool = False
    ) -> Configuration:
        """Add a learner. It is promoted automatically once it has caught up.

        Args:
            replica_id: A name that no member has.
            address: The address for clients.
            raft_address: The address for other replicas.
            is_standby: Add a standby, which is never promoted automatically.

        Returns:
            The committed configuration, which contains the new replica's incarnation.

        Raises:
            NotLeaderError: This replica is not a leader that accepts requests.
            ChangeRefusedError: The change is invalid or not possible now. Nothing has changed.
            InvalidParameterError: The name or an address is empty or too long.
            LeadershipLostError, CommitTimeoutError: The outcome is unknown.
        """
        for text in (replica_id, address, raft_address):
            if not text or len(text) > ADDRESS_BYTES_MAX:
                raise InvalidParameterError(
                    f"invalid replica name or address {text!r}: expected 1 to "
                    f"{ADDRESS_BYTES_MAX} characters"
                )
        self._check_possible()
        changed = self._engine.configuration().with_learner(
            replica_id, address, raft_address, is_standby=is_standby
        )
        return await self._propose(changed, f"adding {replica_id}")

    async def replace(self, member: Member, incarnation: int) -> Configuration:
        """Give another member a new incarnation without a vote. Return and raise as `add` does.

        Args:
            member: The member, with its current addresses.
            incarnation: The one to replace. If the member has another, the change is refused.
        """
        others = await self._viable_without(member.id)
        current = self._engine.configuration().member(member.id)
        if current is None or current.incarnation != incarnation:
            raise ChangeRefusedError(f"incarnation {incarnation} of {member.id} is not a member")
        changed = others.with_learner(
            member.id, member.address, member.raft_address, is_standby=member.is_standby
        )
        return await self._propose(changed, f"replacing {member.id}")

    async def switch(self, active: Collection[str]) -> Configuration:
        """Begin a planned switch, after which only some members vote. The others become standbys.

        Idempotent. A later call replaces a switch in progress. Return and raise as `add` does.
        """
        self._check_possible()
        current = self._engine.configuration()
        changed = current.with_active(active)
        if changed.members == current.members:
            return current
        unable = sorted({*active} - self._able())
        if 2 * len(unable) >= len({*active}):
            raise ChangeRefusedError(
                f"cannot switch: a majority of {', '.join(sorted(active))} must be available, but "
                f"{', '.join(unable)} cannot be reached by the leader, or has a full disk"
            )
        return await self._propose(changed, f"switching to {', '.join(sorted(active))}")

    async def remove(self, replica_id: str) -> Configuration:
        """Remove a replica permanently. It can return only as a new incarnation.

        A leader that is asked to remove itself transfers leadership and raises NotLeaderError, so
        that the caller retries on the new leader. Otherwise return and raise as `add` does.
        """
        changed = await self._viable_without(replica_id)
        if replica_id == self._node.replica_id:
            leader = await self._node.transfer_leadership()
            raise NotLeaderError(leader, self._node.term)
        return await self._propose(changed, f"removing {replica_id}")

    async def _viable_without(self, replica_id: str) -> Configuration:
        """Return the configuration without a replica, once a majority of it has caught up.

        A voter whose disk is full or hangs stays connected. A configuration that needs it could
        commit nothing, not even the next change.
        """
        index, deadline = self._node.commit_index, self._clock.monotonic() + _CATCH_UP_S
        while True:
            self._check_possible()
            changed = self._engine.configuration().without(replica_id)
            self._check_reachable(changed, f"without {replica_id}")
            down = self._engine.unreachable_voters(changed)
            others = (name for name in changed.voters if name not in (self._node.replica_id, *down))
            behind = [name for name in others if self._engine.confirmed_index(name) < index]
            if len(changed.voters) - len(down) - len(behind) >= changed.majority:
                return changed
            if self._clock.monotonic() >= deadline:
                raise ChangeRefusedError(
                    f"the broker group would lose its majority: without {replica_id} it needs "
                    f"{', '.join(behind)} to catch up first; check for a full or hung disk"
                )
            await asyncio.sleep(_POLL_S)

    async def outcome(self) -> tuple[Configuration, bool]:
        """Return the committed configuration, and whether no change is pending.

        Callers must not act on an uncommitted change: the next leader may not have it and may reuse
        its incarnation number. A read barrier ensures that the result does not come from a deposed
        leader.

        Raises:
            NotLeaderError: This replica is not a leader that accepts requests, or lost leadership.
            DiskFullError: Committed entries cannot be applied because the disk is full.
        """
        await self._node.read_barrier()
        return self._node.committed_configuration, self._engine.is_settled()

    def advance(self) -> None:
        """Promote a caught-up learner, record a new address or continue a switch, if due.

        Called on every tick.
        """
        if not self._node.is_serving:
            self._rounds.clear()
            self._caught_up_at.clear()
            return
        configuration = self._engine.configuration()
        moved = self._engine.moved_member()
        if moved is not None and self._clock.monotonic() >= self._pause_until:
            description = (
                f"{moved.id} has moved to {moved.address}, {moved.raft_address} for replicas"
            )
            self._change(configuration.with_changed(moved), description)
            return
        if not (configuration.learners or configuration.leaving_voters):
            self._rounds.clear()
            self._caught_up_at.clear()
            return
        now = self._clock.monotonic()
        for learner in configuration.learners:
            if self._has_caught_up(configuration, learner, now) and now >= self._pause_until:
                self._change(configuration.with_promoted(learner), f"{learner} is a voter")
                return
        if configuration.leaving_voters:
            self._advance_switch(configuration, now)

    def _advance_switch(self, configuration: Configuration, now: float) -> None:
        """Demote a voter or hand over, if the voters that stay keep up and can do without it."""
        own, able = self._node.replica_id, self._able()
        staying = [
            name for name in configuration.voters if name not in configuration.leaving_voters
        ]
        for name in staying:
            if name == own or self._has_caught_up(configuration, name, now):
                self._caught_up_at[name] = now
        ready = [
            name
            for name in staying
            if name in able and now - self._caught_up_at.get(name, float("-inf")) < self._round_s
        ]
        if (
            now < self._pause_until
            or not self._engine.is_settled()
            or not able.isdisjoint(configuration.learners)
            or 2 * len(ready) <= len(staying) + len(configuration.learners)
        ):
            return
        if others := [name for name in configuration.leaving_voters if name != own]:
            name = min(others, key=able.__contains__)  # an absent voter first: it adds no vote
            self._change(configuration.with_demoted(name), f"{name} is a standby")
        else:
            self._pause_until = now + _TRANSFER_PAUSE_S
            self._node.begin_transfer(ready).add_done_callback(self._transfer_ended)

    def _transfer_ended(self, result: asyncio.Future[str | None]) -> None:
        if (error := result.exception()) is not None:
            logger.warning("cannot transfer leadership for a switch, will retry: reason=%s", error)
        else:
            self._pause_until = 0.0  # a switch back may make this replica the leader again

    def _able(self) -> set[str]:
        return {self._node.replica_id, *self._engine.able_followers()}

    def _has_caught_up(self, configuration: Configuration, learner: str, now: float) -> bool:
        member = configuration.member(learner)
        key = (learner, 0 if member is None else member.incarnation)
        round_ = self._rounds.get(key)
        if round_ is None:
            round_ = self._rounds[key] = _Round(self._engine.last_index(), now)
        if self._engine.confirmed_index(learner) < round_.target:
            return False
        self._rounds[key] = _Round(self._engine.last_index(), now)
        return now - round_.began < self._round_s

    def _change(self, changed: Configuration, description: str) -> None:
        self._pause_until = self._clock.monotonic() + _PAUSE_S

        def done(_result: object, error: DLedgerError | None) -> None:
            if error is None:
                logger.info('the broker group\'s membership has changed: change="%s"', description)

        try:
            self._check_possible()
            self._check_reachable(changed, f"as {description}")
            self._node.propose_configuration(changed, done)
        except DLedgerError as error:
            logger.info(
                'cannot change the broker group\'s membership yet, will retry: change="%s" '
                "reason=%s",
                description,
                error,
            )

    def _check_possible(self) -> None:
        if not self._node.is_serving:
            raise NotLeaderError(self._node.leader_id, self._node.term)
        if not self._engine.is_settled():
            raise ChangeRefusedError(
                "another membership change of the broker group is in progress; try again"
            )

    def _check_reachable(self, changed: Configuration, description: str) -> None:
        """Refuse a configuration in which no majority is currently connected."""
        reached = self._engine.connected_voters(changed)
        if reached < changed.majority:
            raise ChangeRefusedError(
                f"the broker group would lose its majority: {description} it needs "
                f"{changed.majority} of {len(changed.voters)} voters, and {reached} "
                "can be reached"
            )

    async def _propose(self, changed: Configuration, description: str) -> Configuration:
        logger.info('changing the broker group\'s membership: change="%s"', description)

        def propose(callback: ProposalCallback) -> None:
            nonlocal changed
            self._node.propose_configuration(changed, callback)
            changed = self._engine.configuration()  # now with its index and term

        await self._submit(propose)
        return changed
