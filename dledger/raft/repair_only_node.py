"""A replica whose log is damaged or superseded: it connects to its peers only for repairs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from dledger.errors import DLedgerError, PeerRefusedError, ReplicaSupersededError, ReplicationError
from dledger.group_origin import GroupOrigin, LogPosition
from dledger.raft.interfaces import Identity, LogStorage, RaftTransport
from dledger.raft.member_configuration import Configuration
from dledger.raft.membership import Membership
from dledger.raft.messages import REPAIR_TYPES


class _MembersOnly:
    """The part of `LogStorage` that `Membership` uses. Changes stay in memory."""

    first_index = 1 << 63  # as if compacted, so that no configuration is looked up in the log
    last_term = 1  # unknown, but the log is not empty

    def __init__(self, members: bytes) -> None:
        self.members = members

    def save_members(self, content: bytes) -> None:
        self.members = content


class RepairOnlyNode:
    """A `RepairLink` that admits peers like a `RaftNode`, but never votes or acknowledges.

    Attributes:
        on_repair_message: See `RepairLink`.
        refusal: A peer's report that this replica was removed, replaced or superseded, or None.
    """

    def __init__(
        self,
        *,
        replica_id: str,
        members: bytes,
        bootstrap: Configuration,
        configured: Configuration,
        transport: RaftTransport,
        level: int,
    ) -> None:
        """Create a node from the stored membership. See `RaftNode` for the other arguments."""
        self.on_repair_message: Callable[[str, dict[str, Any]], None] | None = None
        self.refusal: DLedgerError | None = None
        self._transport = transport
        self._level = level
        storage = cast("LogStorage", _MembersOnly(members))
        self._membership = Membership(
            storage, replica_id, bootstrap, directory_id="", configured=configured
        )

    async def start(self) -> None:
        """Start the transport."""
        await self._transport.start(self, self._membership.endpoints())

    async def stop(self) -> None:
        """Close all connections."""
        await self._transport.stop()

    def has_stored(self, configuration: Configuration) -> bool:
        """Return whether this replica has stored a configuration of the leader's log."""
        current = self._membership.current
        return configuration.index <= self._membership.committed.index or (
            (configuration.index, configuration.term) == (current.index, current.term)
        )

    # --- RepairLink -------------------------------------------------------------------------

    def peer_ids(self) -> list[str]:
        """Return the IDs of the other replicas."""
        return list(self._membership.peers())

    def peer_level(self, peer_id: str) -> int | None:
        """Return the feature level that a connected peer supports, or None."""
        return self._transport.peer_level(peer_id)

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Send a message. Return False if it was dropped."""
        return self._transport.send(peer_id, message)

    # --- TransportReceiver ------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        """This replica's identity."""
        return self._membership.identity._replace(level=self._level)

    def admit(self, peer: Identity) -> None:
        """Check whether a peer may connect. See `Membership.admit`."""
        if self._membership.admit(peer):
            self._transport.set_peers(self._membership.endpoints())

    def on_reached(self, replica_id: str, raft_address: str) -> None:
        """Record the address at which a replica was reached."""
        self._membership.reached(replica_id, raft_address)

    def on_origin(self, origin: GroupOrigin) -> None:
        """Give up after a missed forced switch. Without its log, a replica cannot follow one."""
        if self._membership.has_missed_switch(origin):
            self.refusal = ReplicaSupersededError("this replica has missed a forced switch")

    def on_refused(self, peer_id: str, error: DLedgerError) -> None:
        """Record a final refusal by a peer."""
        if not isinstance(error, PeerRefusedError):
            self.refusal = error

    def on_message(self, peer_id: str, message: dict[str, Any]) -> None:
        """Pass on a repair message, and drop any other."""
        if message["type"] in REPAIR_TYPES and self.on_repair_message is not None:
            self.on_repair_message(peer_id, message)

    def on_peer_up(self, peer_id: str) -> None:
        """Do nothing: requests are repeated until a peer responds."""

    def on_peer_down(self, peer_id: str, *, reset: bool) -> None:
        """Do nothing: requests are repeated until a peer responds."""


class SupersededNode(RepairOnlyNode):
    """A `RepairOnlyNode` that connects to the generation which has superseded its log.

    Build it from `without_supersession`, and call `on_origin` before `start`.
    """

    _is_started = False

    async def start(self) -> None:
        """Start the transport."""
        await super().start()
        self._is_started = True

    @property
    def identity(self) -> Identity:
        """This replica's identity."""
        return super().identity._replace(is_superseded=True)

    def admit(self, peer: Identity) -> None:
        """Check whether a peer may connect, but never tell it to stop.

        The stored members may include changes that the forced switch has dropped.
        """
        try:
            super().admit(peer)
        except ReplicationError as error:
            raise PeerRefusedError(f"{self.identity.replica_id} has yet to rejoin") from error

    def on_origin(self, origin: GroupOrigin) -> None:
        """Enter a later generation, in memory only, as a replica with an empty log would.

        That closes all connections: it may have kept entries that the previous one has replaced.
        """
        if self._membership.follow(origin, LogPosition(0, 0, 0)) and self._is_started:
            self._transport.set_peers({})
            self._transport.set_peers(self._membership.endpoints())
