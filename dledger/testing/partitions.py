"""Simulated network partitions between replicas.

A cut link drops messages in both directions without resetting the connection, so replicas notice
only through timeouts. Raft retransmits the dropped messages later. Dropping them inside the
transport requires no privileges and no proxy.

The transport also drops the pre-votes against a leader that is known to be running and reachable.
Its silence only means that its thread is slow, and a test should see only the faults it injects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from dledger.errors import InvalidParameterError
from dledger.raft.transport import TcpTransport


class Links:
    """The set of cut links between replicas. Thread-safe."""

    def __init__(self) -> None:
        # Replaced atomically, because the replicas' threads read it without a lock.
        self._cut: frozenset[frozenset[str]] = frozenset()

    def __repr__(self) -> str:
        return f"<Links cut={sorted(tuple(sorted(pair)) for pair in self._cut)}>"

    def is_cut(self, one: str, other: str) -> bool:
        """Return whether the link between two replicas is cut."""
        return bool(self._cut) and frozenset((one, other)) in self._cut

    def cut(self, islands: Iterable[Iterable[str]], replica_ids: Iterable[str]) -> None:
        """Partition the network into `islands`, replacing any earlier partition.

        Args:
            islands: Sets of replica ids that stay connected to each other.
            replica_ids: All replicas. Those in no island form one more island.

        Raises:
            InvalidParameterError: A replica is unknown or is in two islands. Nothing was changed.
        """
        self._cut = links_between(islands, replica_ids)

    def heal(self) -> None:
        """Restore all links."""
        self._cut = frozenset()


def links_between(
    islands: Iterable[Iterable[str]], replica_ids: Iterable[str]
) -> frozenset[frozenset[str]]:
    """Return the pairs of replicas that a partition into the sets in `islands` separates."""
    known = set(replica_ids)
    island_of: dict[str, int] = {}
    for number, island in enumerate(islands):
        for replica_id in island:
            if replica_id not in known:
                raise InvalidParameterError(f"the cluster has no replica {replica_id}")
            if replica_id in island_of:
                raise InvalidParameterError(
                    f"invalid network partition: replica {replica_id} is listed in two islands"
                )
            island_of[replica_id] = number
    return frozenset(
        frozenset((one, other))
        for one in known
        for other in known
        if island_of.get(one, -1) != island_of.get(other, -1)
    )


def transport_with(links: Links, serving_term: Callable[[str], int | None]) -> type[TcpTransport]:
    """Return a Raft transport class that drops messages on the cut links, and needless pre-votes.

    `serving_term` returns the term in which a running replica leads, or None.
    """

    class CuttableTransport(TcpTransport):
        """Transport that drops messages on cut links, both when sending and when receiving."""

        def send(self, peer_id: str, message: dict[str, Any]) -> bool:
            """Send a message, or drop it silently."""
            if links.is_cut(self.replica_id, peer_id):
                return True
            if message.get("type") == "pre_vote" and self._reaches_leader(message["term"] - 1):
                return True
            return super().send(peer_id, message)

        def _reaches_leader(self, term: int) -> bool:
            return any(
                serving_term(peer_id) == term and not links.is_cut(self.replica_id, peer_id)
                for peer_id in self._incoming
            )

        def deliver(self, peer_id: str, message: dict[str, Any]) -> None:
            """Deliver a message, unless the link was cut while the message was in flight."""
            if not links.is_cut(self.replica_id, peer_id):
                super().deliver(peer_id, message)

    return CuttableTransport
