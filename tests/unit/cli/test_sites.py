"""Tests of plans with sites, their health checks, and what commands derive from them."""

from __future__ import annotations

import json
import tomllib
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from broker.cluster.plan import ClusterPlan
from broker.cluster.raft_setup import describe
from cli.cluster.layout import ReplicaLayout
from cli.cluster.membership import joins_as_standby
from cli.cluster.plan_host import describe_leader
from cli.cluster.roles import Roles
from cli.cluster.status import ReplicaStatus, group_status
from cli.diagnosis.checks import Observation, diagnose, majority_risks
from cli.diagnosis.sites import site_findings
from cli.operations.site_switch import describe_force
from dledger.config import build_config, render_toml
from dledger.findings import Kind, Level
from dledger.group_origin import GroupOrigin, LogPosition
from dledger.remoting.bodies.sites import ReplicaState
from tests.support.commands import run_command
from tests.support.one_replica import group_of

TWO_SITES = "--site east=e1,e2,e3 --site west=w1,w2,w3 --standby-site west"


def content_of(options: str) -> dict:
    done = run_command("cluster", "init", "--output", "-", *options.split())
    return tomllib.loads(done.stdout.decode())


def test_a_plan_spreads_voters_and_nameservers_over_the_sites() -> None:
    sites = "--site a=a1,a2 --site b=b1,b2 --site c=c1,c2 --site far=f1,f2 --standby-site far"
    plan = build_config(ClusterPlan, content_of(sites))
    assert plan.advice() == []
    assert Counter(each.site for each in plan.nameservers) == {"a": 1, "b": 1, "c": 1, "far": 2}
    assert [(each.host, each.standby) for each in plan.replicas()] == [
        *((f"{site}{number}", site == "f") for number in (1, 2) for site in "abcf")
    ]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("", "give either"),
        ("--hosts a --site east=b", "give either"),
        ("--site a,b,c", "expected NAME=HOST"),
        ("--site e/w=a", "letters"),
        ("--site east=a --site west=a", "twice"),
        ("--site east=a --standby-site west", "is unknown"),
        ("--site east=a --standby-site east", "at least one site"),
        ("--site east=a --standbys 1", "requires --standby-site"),
        (f"{TWO_SITES} --standbys 5", "number of hosts in west"),
        (f"{TWO_SITES} --nameserver-hosts e1", "needs a nameserver"),
        (f"{TWO_SITES} --nameserver-hosts x", "host of a --site"),
        ("--site e=a,b,c,d,e --site w=f,g,h,i,j --standby-site w --replicas 5", "at most 9"),
    ],
)
def test_init_refuses_invalid_sites(options: str, text: str) -> None:
    done = run_command("cluster", "init", "--output", "-", *options.split(), code=2)
    assert text in done.stderr.decode()


def test_advice_and_switch_name_what_a_site_lacks(tmp_path: Path) -> None:
    def refusal(content: dict, site: str) -> str:
        (path := tmp_path / "plan.toml").write_text(render_toml(content))
        return run_command("site", "switch", site, "--cluster", path, code=2).stderr.decode()

    assert "has no sites" in refusal(content_of("--hosts a,b,c"), "west")
    content = content_of(f"{TWO_SITES} --broker-groups 2")
    assert "its sites are east, west" in refusal(content, "north")
    del content["groups"][0]["replicas"][5:], content["groups"][1]["replicas"][3:]
    del content["nameservers"][3:], content["nameservers"][0]["site"]
    assert "broker-b has no replica in west" in refusal(content, "west")
    assert [text.split(",")[0] for text in build_config(ClusterPlan, content).advice()] == [
        "broker-a in west has 2 replicas",
        "`site` is not set for nameserver-0",
        "west has no replica of broker-b",
        "west has no nameserver",
    ]


def observed(voters: str, standbys: str = "", lag_s: float = 0.2, **more: str) -> list[Observation]:
    """Return a broker group whose replicas' IDs begin with their sites. The first one leads."""
    leader, lag = voters.split()[0], {"is_connected": True, "size_bytes": 10, "seconds": lag_s}
    table = {
        "raftVoters": ";".join(voters.split()),
        "raftStandbys": ";".join(standbys.split()),
        "standbyLags": json.dumps(dict.fromkeys(standbys.split(), lag)),
        "raftLeader": leader,
        "commitIndex": "50000",
        **more,
    }
    return [
        Observation(
            group="g",
            address=name,
            site=name[0],
            table={
                **table,
                "replicaId": name,
                "raftServing": str(name == leader).lower(),
                "appliedIndex": "1" if name in standbys else "50000",
            },
        )
        for name in f"{voters} {standbys}".split()
    ]


@pytest.mark.parametrize(
    ("voters", "standbys", "nameservers", "text"),
    [
        ("a1 b1 c1", "", "ab", "survives the loss of a by itself"),
        ("a1 a2 b1", "", "ab", "survives the loss of a after a forced switch of g"),
        ("a1 a2 a3", "b1", "ab", "survives the loss of a after a forced switch of g"),
        ("a1 a2 a3", "b1", "", "forced switch of g, if another site has a nameserver"),
        ("a1 a2 a3", "", "ab", "does not survive the loss of a: no replica of g is"),
        ("a1 b1 c1", "", "a", "does not survive the loss of a: no nameserver is"),
    ],
)
def test_the_loss_of_a_site(voters: str, standbys: str, nameservers: str, text: str) -> None:
    found = site_findings(observed(voters, standbys), {n: n for n in nameservers}, [*nameservers])
    assert text in next(each.text for each in found if each.kind == Kind.SITES)


def test_a_standby_that_copies_the_log_survives_no_loss() -> None:
    found = [
        each.text for each in site_findings(observed("a1", "b1", raftLogUsable="false"), {}, [])
    ]
    assert "g: standby b1 has yet to copy the leader's log" in found
    assert any("does not survive the loss of a" in text for text in found)


def test_standbys_count_neither_as_voters_nor_as_followers() -> None:
    members = observed("a1 a2 a3", "b1 b2 b3")
    found = diagnose({"n": {"g": {0: "a1", 2: "a2", 3: "a3"}}}, members, {})
    levels = {each.kind: each.level for each in found}
    assert {levels[kind] for kind in (Kind.QUORUM, Kind.ROUTE, Kind.LAG)} == {Level.GOOD}
    silent = [Observation(group="g", address=each.name, table=None) for each in members]
    assert not list(majority_risks(members[:3] + silent[3:]))
    assert list(majority_risks([*members[:2], silent[2], *members[3:]]))


def test_lag_a_switch_and_a_former_leader_are_reported() -> None:
    def warnings(members: list[Observation]) -> str:
        return "\n".join(each.text for each in site_findings(members, {}, []) if each.advice)

    assert warnings(observed("a1", "b1")) == ""
    assert warnings(observed("a1", "b1", 90)) == "g: standby b1 is behind by 1 min 30 s, 10 B"
    assert "a switch is in progress" in warnings(observed("a1 b1", raftLeavingVoters="a1"))
    former = observed("a1", "b1", raftTerm="9")[0]
    current = observed("b1", "a1", raftTerm="2", raftSwitchedMs="5")[0]
    assert "a1 has missed a forced switch" in warnings([former, current])


def test_a_follower_that_has_missed_a_forced_switch_may_need_a_rebuild() -> None:
    late = observed("a1", "b1 b2", raftSwitchedMs="0")[2]
    leader = observed("b1", "a1", raftSwitchedMs="5")[0]
    silent = Observation(group="g", address="a1", table=None)
    found = site_findings([leader, late, silent], {}, [])
    [finding] = [each for each in found if "missed a forced switch" in each.text]
    assert finding.level is Level.WARNING
    assert finding.text.startswith("g: b2 ")
    assert "dledger replica rebuild" in finding.text


def status_of(name: str, role: str | None = "follower", **more: object) -> ReplicaStatus:
    fields = {"address": name, "raft_address": name, "pid": None, "alive": role is not None}
    return ReplicaStatus(id=name, role=role, **fields, **more)


def test_a_forced_switch_outranks_a_higher_term() -> None:
    former = status_of("a", serving=True, term=9)
    current = status_of("b", serving=True, term=2, roles=Roles(switched_ms=5, standbys=("a",)))
    group = group_status("g", [former, current])
    assert (group.leader, group.term, group.replica("a").is_standby) == ("b", 2, True)


@pytest.mark.parametrize(
    ("term", "text"), [(0, "all its replicas and standbys must"), (7, "2 of its 3 voters")]
)
def test_only_the_first_election_needs_the_standbys(term: int, text: str) -> None:
    running = status_of("a", term=term, roles=Roles(standbys=("s",)))
    found = describe_leader(group_status("g", [running, *(status_of(n, None) for n in "bcs")]))
    assert text in found
    assert ("s (s)" in found) == (term == 0)


def test_a_joining_replica_takes_the_current_role_of_its_site() -> None:
    planned = [
        ReplicaLayout(id=name, address="", raft_address="", site=name[0], standby=name[0] != "e")
        for name in ("e1", "e2", "w1", "w2", "x1")
    ]
    switched = describe(group_of("e1", "w1").with_active(["w1"], voters=["w1"]))
    roles = {each.id: joins_as_standby(each.id, switched, planned) for each in planned}
    assert roles == {"e1": True, "e2": True, "w1": False, "w2": False, "x1": True}


@pytest.mark.parametrize("voter", ["e1", "w1"])
def test_a_site_without_members_gets_no_vote_after_a_switch(voter: str) -> None:
    planned = [
        ReplicaLayout(id=name, address="", raft_address="", site=name[0], standby=name == "w1")
        for name in ("e1", "n1", "w1")
    ]
    current = describe(group_of("e1", "w1").with_active([voter], voters=[voter]))
    assert joins_as_standby("n1", current, planned) == (voter == "w1")


def state_of(name: str, *, is_serving: bool, leaderless_s: float) -> ReplicaState:
    """Return the state of the voter e1 or its standby w1."""
    return ReplicaState(
        broker_name="g",
        replica_id=name,
        configuration=describe(group_of("e1").with_learner("w1", "w:1", "w:2", is_standby=True)),
        origin=GroupOrigin(),
        position=LogPosition(1, 5, 5),
        is_serving=is_serving,
        leader_address="e:1",
        leaderless_s=leaderless_s,
    )


def test_force_warns_that_it_does_not_fence_a_silent_site_if_there_is_a_leader() -> None:
    leader = state_of("e1", is_serving=True, leaderless_s=0.0)
    _, warning = describe_force("g", ["e1"], {"e1": leader})
    assert "no response from w1" in warning and "--supersede" in warning
    [line] = describe_force("g", ["e1"], {"e1": leader}, supersede=True)
    assert "keep the whole log of its leader" in line
    standby = msgspec.structs.replace(leader, replica_id="w1", is_serving=False)
    [line] = describe_force("g", ["e1"], {"e1": leader, "w1": standby})
    assert "has a leader" in line


@pytest.mark.parametrize("last_leader", ["", "e:1"])
def test_force_warns_of_a_former_leader_and_of_a_minority(last_leader: str) -> None:
    standby = ReplicaState(
        broker_name="g",
        replica_id="w1",
        configuration=describe(group_of("e1")),
        origin=GroupOrigin(),
        position=LogPosition(1, 5, 5),
        is_serving=False,
        leader_address=last_leader,
        leaderless_s=9.0,
        has_bases=True,
    )
    old = msgspec.structs.replace(standby, has_bases=False)
    assert "below feature level 5" in [*describe_force("g", ["w1"], {"w1": old})][1]
    leader = msgspec.structs.replace(standby, replica_id="e1", is_serving=True)
    lines = list(describe_force("g", ["w1", "w2", "w3"], {"w1": standby, "e1": leader}))
    assert lines[0] == "g will continue from the log of w1; voters: w1"
    assert "e1 still responds as the leader" in lines[1]
    assert "only 1 of the 3 replicas" in lines[2]
    dated = msgspec.structs.replace(standby, last_time_ms=1_800_000_000_000)
    assert [*describe_force("g", ["w1"], {"w1": dated})][1].startswith(
        "g will lose everything after 2027-01-1"
    )
    empty = msgspec.structs.replace(standby, position=LogPosition(0, 1, 1))
    [line] = describe_force("g", ["w1"], {"w1": empty})
    assert "cannot switch" in line
    short = {name: msgspec.structs.replace(standby, replica_id=name) for name in ("w1", "w2", "w3")}
    for name, is_warned in (("w1", False), ("w2", True)):
        short[name] = msgspec.structs.replace(short[name], deletes_early=True)
        assert ("--allow-early-deletion" in str([*describe_force("g", short, short)])) == is_warned


@pytest.mark.parametrize("leaderless_s", [0.1, 9.0])
def test_force_warns_of_a_leader_that_only_the_standbys_reach(leaderless_s: float) -> None:
    standby = state_of("w1", is_serving=False, leaderless_s=leaderless_s)
    text = " ".join(describe_force("g", ["w1"], {"w1": standby}))
    assert ("block its Raft port" in text) == (leaderless_s < 1)


def test_the_advice_for_a_lost_site_is_the_forced_switch() -> None:
    silent = Observation(group="g", address="a1", table=None)
    found = site_findings([silent, observed("a1", "b1")[1]], {}, [])
    [finding] = [each for each in found if each.check == "switch"]
    assert finding.advice is not None
    assert finding.advice.page.endswith("#force-a-switch")
