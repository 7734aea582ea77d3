"""Applying committed entries, in turns that leave the loop its time for everything else.

After a reboot there may be millions of them, and nobody is served before the leader has applied
its own. Replicas that share its machine (`dledger up`, a test) would take the processors from it,
so they let it go ahead.

Some proposals are answered as soon as they are committed (`RaftNode.propose`). If nobody waits for
their effects, the leader applies several of them together, as its followers do: a transaction of
the state costs far more than a small entry in it.
"""

from __future__ import annotations

from typing import Final

from dledger.errors import invariant
from dledger.raft.catch_up import CatchUp
from dledger.raft.config import RaftConfig
from dledger.raft.upstream import FOLLOWER

TURN_S: Final = 0.025  # a third of a heartbeat
# So many in any case: on a busy machine a turn is long whatever it does.
COUNT_LEAST: Final = 512
# A leader that is so far behind does not serve yet.
UNAPPLIED_MANY: Final = 10_000
_PAUSE_PER_TURN: Final = 3


class Stride:
    """How many entries one turn applies: as many as fit into its time."""

    def __init__(self, count_max: int) -> None:
        self.count = self._count_min = min(COUNT_LEAST, count_max)
        self._count_max = count_max

    def took(self, count: int, seconds: float) -> None:
        """Takes note of how long the last turn was."""
        if seconds > TURN_S:
            self.count = max(self._count_min, int(count * TURN_S / seconds))
        elif count == self.count and seconds < TURN_S / 2:
            self.count = min(2 * count, self._count_max)


class Applying(CatchUp):
    """The part of the engine that hands committed entries to the state machine."""

    _config: RaftConfig
    _stride: Stride
    _apply_at: float  # not before
    _apply_by: float  # what was put off on a leader: not later
    _is_applying: bool
    _leader_unapplied: int  # entries that the leader has yet to apply, as it said last
    _awaited: int  # followers apply up to here at once, and say so; see `apply_barriers`
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int

    def unapplied(self) -> int:
        """Returns how many committed entries are yet to be applied here."""
        return int(self._SyncObj__raftCommitIndex - self._SyncObj__raftLastApplied)

    def _apply_soon(self) -> None:
        """Has a follower apply what is committed.

        The leader, and producers, wait for what this replica syncs and confirms, and rarely for
        what it applies: so that is done a little later, together with what comes meanwhile.
        """
        if self._awaited > self._SyncObj__raftLastApplied:
            self._host.wake()
        else:
            self._host.wake_within(self._config.apply_delay_ms / 1000)

    def apply_up_to(self, index: int) -> None:
        """Applies what was put off, now; not if this is called by a callback of applying."""
        while self._SyncObj__raftLastApplied < index and not self._is_applying:
            before = self._SyncObj__raftLastApplied
            self._apply(may_wait=False)
            if self._SyncObj__raftLastApplied == before:
                return  # the disk is full

    def _apply(self, *, may_wait: bool = True) -> None:
        applied = self._SyncObj__raftLastApplied
        # Never ahead of the own disk: after a power cut the state machine must not know entries
        # that the log lost.
        ready = min(self._SyncObj__raftCommitIndex, self._log.durable_index)
        if ready <= applied:
            return
        self._is_applying = True
        try:
            if may_wait and self._host.answer_early(applied, ready):
                now = self._time.now
                self._apply_by = min(self._apply_by, now + self._config.apply_delay_ms / 1000)
                if now < self._apply_by:
                    return
            self._apply_by = float("inf")
            self._apply_turn(applied, ready)
        finally:
            self._is_applying = False

    def _apply_turn(self, applied: int, ready: int) -> None:
        began = self._clock.monotonic()
        if began < self._apply_at and self._lets_leader_go_ahead():
            self._host.wake_within(self._apply_at - began)
            return
        count = min(ready - applied, self._stride.count)
        entries = self._log.read_entries(applied + 1, count, self._config.apply_bytes_max)
        invariant(entries, "a committed entry is not in the log", index=applied + 1)
        if not self._host.apply(entries):
            return
        self._SyncObj__raftLastApplied = entries[-1].index
        ended = self._clock.monotonic()
        self._stride.took(len(entries), ended - began)
        self._apply_at = ended + _PAUSE_PER_TURN * (ended - began)
        if applied < self._awaited <= entries[-1].index:
            self._confirm()
        if entries[-1].index < ready:
            self._host.wake()

    def _confirm(self) -> None:
        raise NotImplementedError

    def _lets_leader_go_ahead(self) -> bool:
        """Whether a leader on this machine has so much to apply that it does not serve yet."""
        leader = self._SyncObj__raftLeader
        if self._leader_unapplied < UNAPPLIED_MANY or leader is None:
            return False
        members = self._membership.current
        me, other = members.member(self._own_id()), members.member(leader.id)
        return (
            self._SyncObj__raftState == FOLLOWER
            and me is not None
            and other is not None
            and _host_of(me.raft_address) == _host_of(other.raft_address)
        )


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]
