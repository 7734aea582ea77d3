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

from dledger.raft.interfaces import Identity
from dledger.raft.member_configuration import Configuration, Member


class _Advertised(NamedTuple):
    incarnation: int
    address: str
    raft_address: str


class PeerAddresses:
    """The advertised, locally configured and last reached addresses of the replicas."""

    def __init__(self, replica_id: str, incarnation: int, configured: Configuration) -> None:
        self._configured = {member.id: member.raft_address for member in configured.members}
        self._advertised: dict[str, _Advertised] = {}  # by replica ID
        self._reached: dict[str, str] = {}  # the address at which each replica was last reached
        self._up_to_date_configuration: Configuration | None = (
            None  # cache: no member of it has moved
        )
        me = configured.member(replica_id)
        if me is not None and me.address:
            self._advertised[replica_id] = _Advertised(incarnation, me.address, me.raft_address)

    def advertised(self, replica_id: str) -> tuple[str, str]:
        """Return a replica's advertised client and Raft addresses; empty strings if unknown."""
        found = self._advertised.get(replica_id)
        return ("", "") if found is None else found[1:]

    def record_advertised(self, peer: Identity, known: Container[str]) -> bool:
        """Record a peer's advertised addresses. Return whether they changed.

        Args:
            peer: An admitted peer.
            known: The replica IDs to keep. All others are forgotten.
        """
        if not peer.address:
            return False
        advertised = _Advertised(peer.incarnation, peer.address, peer.raft_address)
        if self._advertised.get(peer.replica_id) == advertised:
            return False
        self._advertised = {
            name: address for name, address in self._advertised.items() if name in known
        }
        self._reached = {name: at for name, at in self._reached.items() if name in known}
        self._advertised[peer.replica_id] = advertised
        self._up_to_date_configuration = None
        return True

    def reached(self, replica_id: str, raft_address: str) -> None:
        """Record the address at which a replica was reached."""
        if self._reached.get(replica_id) != raft_address:
            self._reached[replica_id] = raft_address
            self._up_to_date_configuration = None

    def others(self, member: Member) -> tuple[str, ...]:
        """Return the fallback Raft addresses of a member."""
        found = (self.advertised(member.id)[1], self._configured.get(member.id, ""))
        return tuple(dict.fromkeys(at for at in found if at not in ("", member.raft_address)))

    def moved(self, configuration: Configuration) -> Member | None:
        """Return a member that was reached at a new address, with its new addresses, or None."""
        if configuration is self._up_to_date_configuration:
            return None
        for member in configuration.members:
            advertised = self._advertised.get(member.id)
            if advertised is None or advertised.incarnation != member.incarnation:
                continue
            if self._reached.get(member.id) != advertised.raft_address:
                continue
            if (member.address, member.raft_address) != advertised[1:]:
                return replace(
                    member, address=advertised.address, raft_address=advertised.raft_address
                )
        self._up_to_date_configuration = configuration
        return None
