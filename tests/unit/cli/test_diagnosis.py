"""Tests of the `dledger doctor` checks, using synthetic replica responses."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import typer

from cli.commands import doctor
from cli.diagnosis.checks import Observation, diagnose, prevents_restart
from cli.diagnosis.cluster_status import ClusterStatus
from dledger.findings import Level, worst

NS = "ns:1"


def replica(number, *, silent=False, leader=False, group="broker-a", **table):
    values = {
        "replicaId": f"{group}-{number}",
        "raftServing": str(leader).lower(),
        "raftTerm": "3",
        "commitIndex": "1000",
        "appliedIndex": "1000",
        "wallClockMs": "1700000000000",
        "programVersion": "0.1.0",
        "commitLogDiskRatio": "0.01",
        "diskFull": "false",
        **{name: str(value) for name, value in table.items()},
    }
    return Observation(
        group=group,
        address=f"h:{number}",
        table=None if silent else values,
        sampled_ms=1_700_000_000_000,
        round_trip_ms=2,
    )


def healthy():
    return [replica(0, leader=True), replica(1), replica(2)]


def routes(leader=0, numbers=(0, 1, 2)):
    others = [f"h:{n}" for n in numbers if n != leader]
    return {NS: {"broker-a": {0: f"h:{leader}", **dict(enumerate(others, 1))}}}


def bad(replicas, known=None, differences=None):
    findings = diagnose(known or routes(), replicas, differences or {})
    return {(f.check, f.level): f.text for f in findings if f.level > Level.GOOD}


def test_a_healthy_cluster_passes_all_checks():
    findings = diagnose(routes(), healthy(), {})
    assert worst(findings) is Level.GOOD
    wanted = {
        "nameserver",
        "quorum",
        "leader",
        "lag",
        "disk",
        "route",
        "clocks",
        "versions",
        "level",
    }
    assert {f.check for f in findings} == wanted | {"subscriptions"}


def test_one_replica_down_is_a_problem_with_three_a_warning_with_five():
    found = bad([replica(0, leader=True), replica(1), replica(2, silent=True)])
    assert "2 of 3 replicas answer, silent: h:2" in found["quorum", Level.PROBLEM]
    five = [replica(0, leader=True), *(replica(n) for n in (1, 2, 3)), replica(4, silent=True)]
    assert ("quorum", Level.WARNING) in bad(five, routes(numbers=range(4)))


def test_learners_do_not_count_toward_the_quorum():
    members = "broker-a-0=h:0;broker-a-1=h:1;broker-a-2=h:2;broker-a-3=h:3"
    leader = replica(0, leader=True, raftMembers=members, raftLearners="broker-a-3")
    all_voters = [leader, replica(1), replica(2)]
    known = routes(numbers=range(4))
    assert ("quorum", Level.PROBLEM) not in bad([*all_voters, replica(3)], known)
    text = bad([*all_voters, replica(3, silent=True)], known)["quorum", Level.WARNING]
    assert "3 of 3 replicas answer, 1 more are catching up" in text
    assert "silent: h:3" in text
    # Three of four replicas respond, but only two of the three voters.
    found = bad([leader, replica(1), replica(2, silent=True), replica(3)], known)
    assert "2 of 3 replicas answer" in found["quorum", Level.PROBLEM]


def test_a_missing_leader_is_a_problem():
    found = bad([replica(n) for n in range(3)])
    assert "no replica serves" in found["leader", Level.PROBLEM]


def test_the_leader_with_the_higher_term_takes_precedence():
    both = [replica(0, leader=True, raftTerm=2), replica(1, leader=True), replica(2)]
    assert "names h:0 as the leader, it is h:1" in bad(both)["route", Level.PROBLEM]
    assert ("route", Level.PROBLEM) not in bad(both, routes(leader=1))


def test_an_unregistered_follower_is_a_warning():
    found = bad(healthy(), routes(numbers=(0, 1)))
    assert "does not know broker-a-2" in found["route", Level.WARNING]


def test_an_unreachable_nameserver_is_a_problem():
    found = bad(healthy(), {**routes(), "ns:2": None})
    assert found == {("nameserver", Level.PROBLEM): "ns:2 does not answer"}


def test_a_lagging_replica_is_a_warning():
    late = [replica(0, leader=True, commitIndex=50_000), replica(1, appliedIndex=49_999)]
    found = bad([*late, replica(2, appliedIndex=7)])
    assert "broker-a-2 is 49993 entries behind" in found["lag", Level.WARNING]


def test_early_deletions_are_reported_even_after_a_failover():
    found = bad([replica(0, leader=True), replica(1, deletedEarlyLastHour="true"), replica(2)])
    assert "broker-a: messages were deleted early" in found["disk", Level.WARNING]


def test_full_and_nearly_full_disks_are_reported():
    found = bad([replica(0, leader=True), replica(1, diskFull="true"), replica(2)])
    assert "the disk of broker-a-1 is full; the other replicas" in found["disk", Level.PROBLEM]
    leader = replica(0, leader=True, diskFull="true", diskFullAt="broker-a-1;broker-a-2")
    found = bad([leader, replica(1), replica(2)])
    assert (
        "the disk of broker-a-1 and broker-a-2 is full; writes fail" in found["disk", Level.PROBLEM]
    )
    found = bad([replica(0, leader=True, commitLogDiskRatio=0.9), replica(1), replica(2)])
    assert "the disk of broker-a-0 is 90% full" in found["disk", Level.WARNING]


def test_clock_skew_is_a_warning():
    found = bad([replica(0, leader=True), replica(1, wallClockMs=1_700_000_002_000), replica(2)])
    assert "clocks are 2000 ms apart" in found["clocks", Level.WARNING]
    assert "broker-a-1" in found["clocks", Level.WARNING]


def test_mixed_versions_are_a_warning():
    found = bad([replica(0, leader=True), replica(1, programVersion="0.2.0"), replica(2)])
    assert "0.1.0: broker-a-0, broker-a-2; 0.2.0: broker-a-1" in found["versions", Level.WARNING]


def test_expiring_certificates_are_a_warning():
    good = [replica(0, leader=True, certificateDaysLeft=90), replica(1, certificateDaysLeft="")]
    assert bad([*good, replica(2)]) == {}
    found = bad([*good, replica(2, certificateDaysLeft=20)])
    assert "broker-a-2: 20 days" in found["certificates", Level.WARNING]


def test_the_feature_level_is_reported_during_and_after_an_upgrade():
    def level(replicas):
        [text] = [f.text for f in diagnose(routes(), replicas, {}) if f.check == "level"]
        return text

    new = {"programLevel": 1, "groupLevel": 0}
    mixed = [replica(0, leader=True), replica(1, **new), replica(2, **new)]
    assert "at feature level 0 of 1 until all its replicas run the new version" in level(mixed)
    done = [replica(n, leader=not n, programLevel=1, groupLevel=1) for n in range(3)]
    assert level(done) == "broker-a: at feature level 1"


def test_subscriptions_that_differ_show_one_member_of_each_kind():
    members = {"c1": {"t": "a"}, "c2": {"t": "b"}, "c3": {"t": "a"}}
    found = bad(healthy(), differences={"g": members})
    assert found["subscriptions", Level.PROBLEM].endswith(
        "different subscriptions: c1: t a; c2: t b"
    )


def test_a_cluster_without_brokers_is_a_problem():
    assert ("brokers", Level.PROBLEM) in bad([], {NS: {}})


def test_a_replica_that_denies_access_is_not_reported_as_down():
    why = "user mon needs Get on Cluster:*"
    hidden = replace(replica(2, silent=True), denial=why)
    found = bad([replica(0, leader=True), replica(1), hidden])
    assert found[("rights", Level.WARNING)] == f"broker-a: h:2 was not checked: {why}"
    assert Level.PROBLEM not in {level for _, level in found}


def test_a_nameserver_that_denies_access_is_not_reported_as_down():
    known = {**routes(), "ns:2": None}
    findings = diagnose(known, healthy(), {}, auth_errors={"ns:2": "no user is named"})
    [found] = [finding for finding in findings if finding.level > Level.GOOD]
    assert (found.check, found.level) == ("rights", Level.WARNING)
    assert found.text == "ns:2 denied access: no user is named"


def test_no_visible_leader_is_a_warning_if_a_replica_denies_access():
    hidden = replace(replica(0, silent=True), denial="no")
    found = bad([hidden, replica(1), replica(2)])
    assert ("leader", Level.WARNING) in found


def test_differing_leader_applied_settings_are_a_problem():
    replicas = [
        replace(each, settings={"store.retention_hours": hours, "digest_entries": "1000"})
        for each, hours in zip(healthy(), ("72.0", "1.0", "72.0"), strict=True)
    ]
    [(key, text)] = bad(replicas).items()
    assert key == ("settings", Level.PROBLEM)
    assert "store.retention_hours" in text
    assert "72.0 on broker-a-0, broker-a-2; 1.0 on broker-a-1" in text
    assert "digest" not in text


def test_a_replica_not_following_the_leader_is_outside_the_quorum():
    following = [replica(n, leader=not n, raftLeader="broker-a-0") for n in range(3)]
    assert bad(following) == {}
    found = bad([*following[:2], replica(2, raftLeader="")])
    assert "not following broker-a-0: broker-a-2" in found["quorum", Level.PROBLEM]


def test_a_removed_replica_that_still_runs_is_not_a_voter():
    leader = replica(0, leader=True, raftVoters="broker-a-0;broker-a-1")
    assert "2 of 2 replicas" in bad([leader, replica(1), replica(2)])["quorum", Level.WARNING]


def test_no_check_passes_for_an_unreachable_broker_group():
    findings = diagnose(routes(), [replica(n, silent=True) for n in range(3)], {})
    assert {f.check for f in findings if f.level is Level.GOOD} == {"nameserver"}


def test_the_version_of_an_unreachable_replica_is_unknown():
    found = bad([replica(0, leader=True), replica(1), replica(2, silent=True)])
    assert "unknown for h:2" in found["versions", Level.WARNING]


def test_settings_that_could_not_be_read_are_not_reported_as_equal():
    first, *others = healthy()
    replicas = [replace(first, settings={"store.retention_hours": "72.0"}), *others]
    assert "unknown for broker-a-1, broker-a-2" in bad(replicas)["settings", Level.WARNING]


def test_the_verdict_is_not_healthy_while_a_replica_could_not_be_checked(monkeypatch, capsys):
    async def look(*_):
        hidden = replace(replica(0, silent=True), denial="no")
        return ClusterStatus(nameservers=routes(), replicas=[hidden, replica(1), replica(2)])

    monkeypatch.setattr(doctor, "_run_checks", look)
    doctor.doctor(nameserver=NS)
    assert capsys.readouterr().out.splitlines()[-1].startswith("unknown: ")


def test_a_disk_quota_is_reported():
    others = [replica(1, diskOverQuota="false"), replica(2)]
    found = bad([replica(0, leader=True, diskOverQuota="true"), *others])
    assert "a disk quota keeps the log of broker-a-0 from growing" in found["disk", Level.PROBLEM]


def test_a_lack_of_inodes_is_reported():
    others = [replica(1, diskFreeInodes=""), replica(2, diskFreeInodes="100")]
    assert not bad([replica(0, leader=True), *others])
    found = bad([replica(0, leader=True, diskFreeInodes="0"), *others])
    assert "the disk of broker-a-0 has 0 free inodes" in found["disk", Level.PROBLEM]
    leader = replica(0, leader=True, diskFull="true", diskFullAt="broker-a-1")
    found = bad([leader, replica(1, diskFreeInodes="0")])
    assert "writes fail; the disk of broker-a-1 has 0 free inodes" in found["disk", Level.PROBLEM]


@pytest.mark.parametrize(
    ("configured", "known", "level"),
    [
        ([NS, "old:1"], {}, Level.WARNING),
        ([NS, "old:1"], {1: "h:1"}, Level.WARNING),
        ([NS, "old:1"], {0: "h:1"}, Level.PROBLEM),
        ([NS, "new:1"], {}, Level.PROBLEM),
        (["alias:1", "alias:2"], {}, Level.PROBLEM),
    ],
)
def test_only_a_nameserver_that_the_leader_does_not_use_may_lack_it(configured, known, level):
    replicas = [replace(each, nameservers=configured) for each in healthy()]
    assert list(bad(replicas, {**routes(), "new:1": {"broker-a": known}})) == [("route", level)]


def test_only_a_risk_to_availability_prevents_a_restart(monkeypatch):
    async def look(*_):
        return ClusterStatus(nameservers=routes(), replicas=replicas)

    monkeypatch.setattr(doctor, "_run_checks", look)
    replicas = [replace(each, settings={"preferred_leader": each.name}) for each in healthy()]
    with pytest.raises(typer.Exit):
        doctor.doctor(nameserver=NS)
    doctor.doctor(nameserver=NS, before_restart=True)
    for first in (
        replica(0),
        replica(0, leader=True, diskFull="true"),
        replace(replica(0, silent=True), denial="no"),
    ):
        replicas = [first, replica(1), replica(2)]
        with pytest.raises(typer.Exit):
            doctor.doctor(nameserver=NS, before_restart=True)
    replicas = [*healthy()[:2], replica(2, silent=True)]
    with pytest.raises(typer.Exit):
        doctor.doctor(nameserver=NS, before_restart=True)


REBUILDING = {"raftLearners": "broker-a-2", "raftMembers": "broker-a-2=h:2"}
AHEAD = [replica(number, leader=not number, commitIndex=50_000) for number in range(4)]


@pytest.mark.parametrize(
    ("replicas", "is_safe"),
    [
        (healthy()[:1], True),
        (healthy()[:2], False),
        ([replica(0, leader=True, **REBUILDING), replica(1), replica(2)], False),
        ([*healthy()[:2], replace(replica(2, silent=True), denial="no")], False),
        ([*AHEAD[:2], replica(2)], False),
        ([*AHEAD, replica(4)], True),
    ],
)
def test_a_restart_needs_a_spare_voter_that_is_up_to_date(monkeypatch, capsys, replicas, is_safe):
    async def look(*_):
        return ClusterStatus(nameservers=routes(), replicas=replicas)

    monkeypatch.setattr(doctor, "_run_checks", look)
    with nullcontext() if is_safe else pytest.raises(typer.Exit):
        doctor.doctor(nameserver=NS, before_restart=True)
    assert ("a majority needs" not in capsys.readouterr().err) == is_safe


def test_a_silent_replica_prevents_a_restart_only_through_the_quorum():
    five = [replica(0, leader=True), *(replica(n) for n in (1, 2, 3)), replica(4, silent=True)]
    findings = diagnose(routes(numbers=range(4)), five, {})
    assert any(f.kind == "disk" and f.is_unknown for f in findings)
    assert not any(map(prevents_restart, findings))
