"""Tests that a nemesis cleans up when it cannot inject its fault."""

import signal

import pytest

from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.nemeses.processes import stop_all


class FakeCluster:
    """Cluster with some dead replicas that records which replicas are paused."""

    def __init__(self, dead: set[str]) -> None:
        self.dead = dead
        self.stopped: set[str] = set()

    def signal(self, replica: str, number: signal.Signals) -> int:
        if replica in self.dead:
            raise HarnessError(f"{replica} does not run")
        (self.stopped.add if number == signal.SIGSTOP else self.stopped.discard)(replica)
        return 7


def test_stop_all_pauses_every_replica() -> None:
    cluster = FakeCluster(set())
    assert stop_all(cluster, ["a", "b"]) == {"a": 7, "b": 7}
    assert cluster.stopped == {"a", "b"}


def test_stop_all_resumes_the_others_if_one_replica_is_dead() -> None:
    cluster = FakeCluster({"b"})
    with pytest.raises(HarnessError):
        stop_all(cluster, ["a", "b", "c"])
    assert not cluster.stopped
