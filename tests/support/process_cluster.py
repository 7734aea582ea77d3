"""Helpers for tests that run a cluster as separate processes."""

from __future__ import annotations

from cli.cluster import LocalCluster
from cli.cluster.probe import cluster_addresses
from cli.cluster.status import ClusterStatus


def whole(status: ClusterStatus) -> bool:
    """Return whether there is a leader and all replicas respond with one applied index."""
    [group] = status.groups
    return group.leader is not None and (
        len({(replica.applied_index, replica.answers) for replica in group.replicas}) == 1
    )


def wait_leader(cluster: LocalCluster, timeout_s: float = 30) -> str:
    """Wait for a serving leader and return its id."""
    leader = cluster.wait(lambda status: status.is_serving, timeout_s).groups[0].leader
    assert leader is not None
    return leader


def registered(cluster: LocalCluster, group: str = "broker-a") -> dict[int, str]:
    """Return a broker group's addresses registered at the nameserver, by broker id."""
    return (cluster_addresses(cluster.nameserver, timeout_s=20) or {}).get(group, {})


def address_of(cluster: LocalCluster, replica_id: str) -> str:
    """Return the client address of a replica."""
    return next(place.address for _, place in cluster.layout.replicas() if place.id == replica_id)


def raft_address_of(cluster: LocalCluster, replica_id: str) -> str:
    """Return the Raft address of a replica."""
    return next(
        place.raft_address for _, place in cluster.layout.replicas() if place.id == replica_id
    )


def followers(cluster: LocalCluster, leader: str) -> list[str]:
    """Return the ids of all replicas except `leader`."""
    return [place.id for _, place in cluster.layout.replicas() if place.id != leader]
