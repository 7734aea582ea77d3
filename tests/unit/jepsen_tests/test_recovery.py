"""Tests for the harness's criteria for a recovered cluster."""

from __future__ import annotations

from cli.cluster.status import ClusterStatus, GroupStatus, ReplicaStatus
from jepsen_tests.hosts.recovery import Recovery


def group(name, *applied, has_leader=True):
    """Return a group status led by the first replica. None marks an unresponsive replica."""
    replicas = tuple(
        ReplicaStatus(
            id=f"{name}-{number}",
            role=None if index is None else "follower" if number else "leader",
            address="",
            raft_address="",
            pid=None,
            alive=True,
            commit_index=index,
            applied_index=index,
        )
        for number, index in enumerate(applied)
    )
    leader = replicas[0].id if has_leader else None
    return GroupStatus(name=name, term=1, leader=leader, replicas=replicas)


def cluster_status(*groups):
    return ClusterStatus(nameservers=(), groups=groups)


def test_followers_that_lag_slightly_under_load_have_recovered():
    recovery = Recovery()
    assert not recovery.is_done(cluster_status(group("a", 100, 95, 85)))
    assert recovery.is_done(cluster_status(group("a", 130, 125, 115)))


def test_a_stalled_follower_has_not_recovered():
    recovery = Recovery()
    for committed in (100, 130, 160):
        assert not recovery.is_done(cluster_status(group("a", committed, committed, 99)))


def test_the_target_index_is_set_only_once_all_replicas_are_up():
    recovery = Recovery()
    assert not recovery.is_done(cluster_status(group("a", 50, 50, 50, has_leader=False)))
    assert not recovery.is_done(cluster_status(group("a", 100, 100, None)))
    assert not recovery.is_done(cluster_status(group("a", 200, 200, 150)))
    assert recovery.is_done(cluster_status(group("a", 210, 205, 200)))


def test_every_group_has_to_catch_up_with_its_own_leader():
    recovery = Recovery()
    assert not recovery.is_done(cluster_status(group("a", 10, 9, 9), group("b", 500, 490, 490)))
    assert not recovery.is_done(cluster_status(group("a", 12, 11, 11), group("b", 505, 495, 495)))
    assert recovery.is_done(cluster_status(group("a", 14, 13, 13), group("b", 510, 500, 500)))
    assert not Recovery().is_done(cluster_status())
