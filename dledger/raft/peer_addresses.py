"""Tracking of replicas whose addresses differ from the Raft configuration. No I/O.

Any or all machines may come back with new addresses. There are three sources for a replica's
address: the configuration in the log, the local settings, and the address that the replica
advertises when it connects. The configuration is tried first and the others are fallbacks.

The leader writes an advertised address to the log only after the replica has been reached there. A
name that resolves only on the replica's own machine is therefore never replicated.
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
    """The advertised, locally configured and last reached addresses of the replicas."""

    def __init__(self, replica_id: str, incarnation: int, told: Configuration) -> None:
        self._told = {member.id: member.raft_address for member in told.members}
        self._words: dict[str, _Word] = {}  # by replica ID
        self._reached: dict[str, str] = {}  # the address at which each replica was last reached
        self._all_known_by: Configuration | None = None  # cache: no member of it has moved
        me = told.member(replica_id)
        if me is not None and me.address:
            self._words[replica_id] = _Word(incarnation, me.address, me.raft_address)

    def word(self, replica_id: str) -> tuple[str, str]:
        """Return a replica's advertised client and Raft addresses; empty strings if unknown."""
        found = self._words.get(replica_id)
        return ("", "") if found is None else found[1:]

    def hear(self, peer: Identity, known: Container[str]) -> bool:
        """Record a peer's advertised addresses. Return whether they changed.

        Args:
            peer: An admitted peer.
            known: The replica IDs to keep. All others are forgotten.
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
        """Record the address at which a replica was reached."""
        if self._reached.get(replica_id) != raft_address:
            self._reached[replica_id] = raft_address
            self._all_known_by = None

    def others(self, member: Member) -> tuple[str, ...]:
        """Return the fallback Raft addresses of a member."""
        found = (self.word(member.id)[1], self._told.get(member.id, ""))
        return tuple(dict.fromkeys(at for at in found if at not in ("", member.raft_address)))

    def moved(self, configuration: Configuration) -> Member | None:
        """Return a member that has moved, with its new addresses, or None."""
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
