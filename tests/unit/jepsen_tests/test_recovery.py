"""When the harness takes a cluster for recovered."""

from __future__ import annotations

from cli.cluster.status import ClusterStatus, GroupStatus, ReplicaStatus
from jepsen_tests.hosts.recovery import Recovery


def group(name, *applied, has_leader=True):
    """The first replica leads and has applied all that is committed; None does not answer."""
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


def look(*groups):
    return ClusterStatus(nameservers=(), groups=groups)


def test_followers_that_trail_a_load_have_recovered():
    recovery = Recovery()
    assert not recovery.is_done(look(group("a", 100, 95, 85)))
    assert recovery.is_done(look(group("a", 130, 125, 115)))


def test_a_follower_that_stands_still_has_not():
    recovery = Recovery()
    for committed in (100, 130, 160):
        assert not recovery.is_done(look(group("a", committed, committed, 99)))


def test_what_was_committed_while_a_replica_or_the_leader_was_missing_is_wanted_too():
    recovery = Recovery()
    assert not recovery.is_done(look(group("a", 50, 50, 50, has_leader=False)))
    assert not recovery.is_done(look(group("a", 100, 100, None)))
    assert not recovery.is_done(look(group("a", 200, 200, 150)))
    assert recovery.is_done(look(group("a", 210, 205, 200)))


def test_every_group_has_to_catch_up_with_its_own_leader():
    recovery = Recovery()
    assert not recovery.is_done(look(group("a", 10, 9, 9), group("b", 500, 490, 490)))
    assert not recovery.is_done(look(group("a", 12, 11, 11), group("b", 505, 495, 495)))
    assert recovery.is_done(look(group("a", 14, 13, 13), group("b", 510, 500, 500)))
    assert not Recovery().is_done(look())
