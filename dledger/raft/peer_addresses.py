"""Where the replicas of a group are, when that is not where the configuration says. Pure.

A machine comes back with another address, or all of them do. Three may know where a replica is: the
configuration in the log, the file that this replica was started with, and the replica itself, which
says it whenever it connects. The first one goes first, as it has worked. The others are tried where
nobody answers, and what a replica says of itself is written into the log by the leader once it has
been reached there: a name that only its own machine understands never gets that far.
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from msgspec.structs import replace

from dledger.raft.group_configuration import Configuration, Member
from dledger.raft.interfaces import Identity


class _Word(NamedTuple):
    incarnation: int
    address: str
    raft_address: str


class Places:
    """What is known of the replicas' addresses beside the configuration."""

    def __init__(self, replica_id: str, incarnation: int, told: Configuration) -> None:
        """Begins with what this replica was told at its start.

        Args:
            replica_id: This replica.
            incarnation: Which life of it.
            told: Where its own file says that the replicas are.
        """
        self._told = {member.id: member.raft_address for member in told.members}
        self._words: dict[str, _Word] = {}  # what each replica says of itself
        self._reached: dict[str, str] = {}  # where each one was reached last
        self._all_known_by: Configuration | None = None  # nobody is elsewhere than it says
        me = told.member(replica_id)
        if me is not None and me.address:
            self._words[replica_id] = _Word(incarnation, me.address, me.raft_address)

    def word(self, replica_id: str) -> tuple[str, str]:
        """Returns what a replica says of itself: for clients, for replicas; empty if nothing."""
        found = self._words.get(replica_id)
        return ("", "") if found is None else found[1:]

    def hear(self, peer: Identity, known: Container[str]) -> bool:
        """Takes a peer's word; True if it says something new.

        Args:
            peer: Who was admitted.
            known: The names to remember; others are forgotten.
        """
        if not peer.address:
            return False
        word = _Word(peer.incarnation, peer.address, peer.raft_address)
        if self._words.get(peer.replica_id) == word:
            return False
        self._words = {name: said for name, said in self._words.items() if name in known}
        self._reached = {name: at for name, at in self._reached.items() if name in known}
        self._words[peer.replica_id] = word
        self._all_known_by = None
        return True

    def reached(self, replica_id: str, raft_address: str) -> None:
        """Notes where a replica was reached."""
        if self._reached.get(replica_id) != raft_address:
            self._reached[replica_id] = raft_address
            self._all_known_by = None

    def others(self, member: Member) -> tuple[str, ...]:
        """Returns where a member may be if it is not where the configuration says."""
        found = (self.word(member.id)[1], self._told.get(member.id, ""))
        return tuple(dict.fromkeys(at for at in found if at not in ("", member.raft_address)))

    def moved(self, configuration: Configuration) -> Member | None:
        """Returns a member with the addresses at which it lives by now, None if all are known."""
        if configuration is self._all_known_by:
            return None
        for member in configuration.members:
            word = self._words.get(member.id)
            if word is None or word.incarnation != member.incarnation:
                continue
            if self._reached.get(member.id) != word.raft_address:
                continue
            if (member.address, member.raft_address) != word[1:]:
                return replace(member, address=word.address, raft_address=word.raft_address)
        self._all_known_by = configuration
        return None
