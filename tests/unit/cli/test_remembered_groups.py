"""Tests of the status of broker groups whose replicas have all unregistered."""

from cli.cluster import probe
from cli.cluster.status import ClusterStatus, NameserverStatus, with_remembered


def test_a_busy_nameserver_hides_no_broker_group(monkeypatch):
    remembered = {"busy:1": set(), "free:1": {"broker-b"}}
    monkeypatch.setattr(probe, "remembered_groups", remembered.get)
    servers = tuple(NameserverStatus(address=each, alive=True) for each in remembered)
    status = with_remembered(ClusterStatus(nameservers=servers, groups=()))
    assert [group.name for group in status.groups] == ["broker-b"]
