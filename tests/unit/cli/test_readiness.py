"""`/ready` and `dledger replica wait` require a leader that serves."""

from types import SimpleNamespace

import pytest

from broker.cluster.peer_status import PeerStatusClient
from broker.monitoring.readiness import Health
from cli.cluster import probe, status
from cli.cluster.status import wait_registered
from cli.errors import CommandError
from dledger.codes import ResponseCode


@pytest.mark.parametrize("is_serving", [True, False])
async def test_a_follower_is_ready_only_while_its_leader_serves(monkeypatch, is_serving):
    async def ask(_self, _replica_id):
        return {"commitIndex": "0", "raftServing": str(is_serving).lower()}

    monkeypatch.setattr(PeerStatusClient, "_runtime_info", ask)
    context = SimpleNamespace(
        raft=SimpleNamespace(leader_id="a", is_serving=False, applied_index=5, leaderless_s=0),
        member=SimpleNamespace(is_voter=True),
        config=SimpleNamespace(replica_id="b", raft=SimpleNamespace(election_timeout_max_ms=600)),
        address_of=str,
    )
    reason = await Health(context, PeerStatusClient(None, str)).why_not_ready()
    assert (reason == "") is is_serving


def test_a_replica_that_loses_its_leader_while_it_catches_up_is_not_ready(monkeypatch):
    follower = {"raftMember": "voter", "raftLeader": "a", "raftLeaderAddress": "a"}
    tables = iter([follower, {**follower, "raftLeader": "", "appliedIndex": "7"}])
    leader = {"raftServing": "true", "commitIndex": "7"}
    monkeypatch.setattr(probe, "try_broker_runtime", lambda _: (next(tables), ""))
    monkeypatch.setattr(probe, "broker_runtime", lambda _: leader)
    clock = SimpleNamespace(monotonic=iter(range(9)).__next__, sleep=lambda _: None)
    monkeypatch.setattr(status, "time", clock)
    with pytest.raises(CommandError, match="no leader"):
        status.wait_ready([SimpleNamespace(id="b", address="b")], 2, lambda _: None)


@pytest.mark.parametrize(
    ("code", "responds"), [(ResponseCode.SYSTEM_BUSY, True), (ResponseCode.SYSTEM_ERROR, False)]
)
def test_a_nameserver_that_waits_for_its_users_is_alive(monkeypatch, code, responds):
    monkeypatch.setattr(probe, "call", lambda *_, **__: SimpleNamespace(code=code))
    assert probe.nameserver_responds("127.0.0.1:1") is responds


def test_a_restarted_nameserver_gets_time_to_learn_the_leader(monkeypatch):
    whole, partial = {"g": {0: "a", 1: "b"}}, {"g": {1: "b"}}
    restarted = [partial, None, partial, whole]
    monkeypatch.setattr("cli.cluster.probe.nameserver_responds", lambda name: name != "down")
    monkeypatch.setattr(
        "cli.cluster.probe.cluster_addresses",
        lambda name: restarted.pop(0) if name == "restarted" else whole,
    )
    assert not wait_registered(["old", "down", "restarted"], 0)
    assert wait_registered(["old", "down", "restarted"], 60) and not restarted


def test_the_only_nameserver_gets_time_to_learn_the_leader(monkeypatch):
    routes = [None, {}, {"g": {1: "b"}}, {"g": {0: "a", 1: "b"}}]
    monkeypatch.setattr("cli.cluster.probe.nameserver_responds", lambda _: True)
    monkeypatch.setattr("cli.cluster.probe.cluster_addresses", lambda _: routes.pop(0))
    assert wait_registered(["restarted"], 60, ["g"]) and not routes
