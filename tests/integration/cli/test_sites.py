"""Tests of the commands in a cluster with a voting site and a standby site."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dledger import Admin, AsyncAdmin, Message, Producer, PullConsumer
from dledger.config import render_toml
from dledger.raft.node import RaftNode
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import cut_off_west, send
from tests.support.commands import run_command
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until

PAST = "2020-01-31T12:00"


def write_plan(cluster: LocalCluster, path: Path, nameservers: dict[str, str]) -> Path:
    """Write the plan of a test cluster. `nameservers` has the address of each site's."""

    def entry(name: str) -> dict[str, object]:
        config = cluster._hosts[name].config
        return {**vars(config.replica), "data_directory": str(config.data_directory)}

    groups = [
        {"broker_name": name, "replicas": [*map(entry, cluster.replicas(name))]}
        for name in cluster.groups
    ]
    servers = [{"id": site, "address": at, "site": site} for site, at in nameservers.items()]
    path.write_text(
        render_toml({"data_directory": str(path.parent), "nameservers": servers, "groups": groups})
    )
    return path


def as_json(*words: object, code: int | None = 0, nameserver: str | None = None) -> Any:
    return json.loads(run_command(*words, "--json", code=code, nameserver=nameserver).stdout)


@pytest.fixture
def pairs() -> Iterator[LocalCluster]:
    """Two broker groups, each with a voter in the east and a standby in the west."""
    with LocalCluster(1, 2, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        cluster.wait_until_replicated()
        yield cluster


def test_planned_and_forced_switch_need_no_nameserver(
    pairs: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dledger.client.admin.sites._PATIENCE_S", 5.0)
    plan = write_plan(pairs, tmp_path / "plan.toml", {"east": f"127.0.0.1:{free_port_base()}"})
    with Producer("p", nameserver=pairs.nameserver) as producer:
        for queue in producer.queues("t"):
            producer.send(Message("t", b"x"), queue=queue)
    switch = ["site", "switch", "--cluster", plan]
    for has_changed in (True, False):
        done = as_json(*switch, "west")
        assert [each["changed"] for each in done["groups"]] == [has_changed] * 2
        assert [each["voters"] for each in done["groups"]] == [["broker-a-1"], ["broker-b-1"]]
    assert b"nothing was changed" in run_command(*switch, "west").stdout
    pairs.wait_until_replicated()

    pairs.kill("broker-a-1")
    done = as_json(*switch, "east", code=3)
    assert [each["leader"] for each in done["groups"]] == ["broker-b-0"]
    assert "force the switch" in done["failed"]["broker-a"]

    refused = run_command(*switch, "east", "--force", code=130).stderr.decode()
    assert "broker-a will continue from the log of broker-a-0" in refused
    assert "broker-b has a leader" in refused
    forced = run_command(*switch, "east", "--force", stdin=b"y\n")
    assert b"+00:00 (entry " in forced.stdout
    assert b"not forced by this command" in forced.stdout
    assert b"exported-TIME" in forced.stderr
    assert pairs.leader("broker-a") == "broker-a-0"

    pairs.wait_until_serving()
    found = as_json("doctor", code=None, nameserver=pairs.nameserver)["findings"]
    assert "doubted-offsets" not in [each["kind"] for each in found]
    for options in ([], ["--yes"]):
        assert as_json("site", "trust-offsets", *options, nameserver=pairs.nameserver) == {
            "groups": []
        }

    assert b"requires --force" in run_command(*switch, "east", "--supersede", PAST, code=2).stderr
    switch += ["east", "--force", "--yes", "--supersede"]
    assert b"must be a time" in run_command(*switch, "yesterday", code=2).stderr
    assert b"in the future" in run_command(*switch, "2999-01-31T12:00", code=2).stderr
    assert [each["superseded"] for each in as_json(*switch, PAST)["groups"]] == [True, True]


def test_a_switch_to_a_leader_that_has_missed_a_forced_switch_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for method in ("on_origin", "on_routed"):  # a partition would let hellos and registrations pass
        monkeypatch.setattr(RaftNode, method, lambda _node, _origin: None)
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        plan = write_plan(cluster, tmp_path / "plan.toml", {"west": cluster.nameserver})
        cluster.wait_until_replicated()
        cluster.partition(["broker-a-1"])
        cluster.switch_site("west", force=True)

        switch = ["site", "switch", "--cluster", plan, "east"]
        assert (
            "missed a forced switch to broker-a-1" in as_json(*switch, code=1)["failed"]["broker-a"]
        )
        assert b"missed a forced switch" in run_command(*switch, "--force", code=130).stderr
        switch += ["--force", "--supersede", PAST]
        assert b"broker-a-1 of broker-a still responds" in run_command(*switch, code=130).stderr
        assert as_json(*switch, "--yes")["failed"] == {}


def test_status_and_doctor_follow_the_standbys(
    pairs: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def findings(level: str) -> list[str]:
        found = as_json("doctor", code=None, nameserver=pairs.nameserver)["findings"]
        own = (each for each in found if each["kind"] != "disk")  # it is this machine's
        return [each["text"] for each in own if each["level"] == level]

    def standby() -> Any:
        return as_json("status", nameserver=pairs.nameserver)["groups"][0]["replicas"][1]

    wait_until(lambda: findings("warning") + findings("problem") == [])
    wait_until(
        lambda: standby()["standby"] == {"connected": True, "lag_seconds": 0, "lag_bytes": 0}
    )
    shown = run_command("cluster", "show", nameserver=pairs.nameserver).stdout.decode()
    assert shown.count('site = "west"\nstandby = true') == 2

    monkeypatch.chdir(tmp_path)
    write_plan(pairs, tmp_path / "dledger.toml", {"west": pairs.nameserver})
    assert (
        "the cluster survives the loss of east after a forced switch of broker-a, broker-b"
        in findings("good")
    )
    [warning] = findings("warning")
    assert "does not survive the loss of west: no nameserver" in warning
    assert as_json("replica", "wait", "broker-a-1") == {"ready": ["broker-a-1"]}

    pairs.kill("broker-a-1")
    with Producer("p", nameserver=pairs.nameserver) as producer:
        producer.send(Message("t", b"x"))
    wait_until(lambda: "standby broker-a-1 is disconnected" in str(findings("warning")))
    assert findings("problem") == []
    assert (standby()["site"], standby()["standby"]["connected"]) == ("west", False)
    east, west = as_json("site", "list")
    assert [each["role"] for each in east["replicas"]] == ["leader", "leader"]
    assert [(each["role"], each["alive"]) for each in west["replicas"]] == [
        ("standby", False),
        ("standby", True),
    ]

    pairs.kill_site("east")
    wait_until(lambda: "broker-b: its standbys in west respond" in str(findings("warning")))


def test_doctor_finds_the_standbys_while_the_nameserver_still_lists_the_silent_voters(
    pairs: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A site that loses power or its network closes no connection."""
    monkeypatch.chdir(tmp_path)
    write_plan(pairs, tmp_path / "dledger.toml", {"west": pairs.nameserver})
    pairs.pause("broker-a-0")
    texts = [each["text"] for each in as_json("doctor", code=4)["findings"]]
    assert any("broker-a: its standbys in west respond" in text for text in texts)
    assert any(text.endswith("0 of 1 replicas answer, silent: broker-a-0") for text in texts), texts


def test_a_rebuilt_replica_keeps_the_role_that_a_switch_gave_it(tmp_path: Path) -> None:
    with LocalCluster(1, sites=["east", "west"]) as cluster:
        plan = write_plan(cluster, tmp_path / "plan.toml", {"west": cluster.nameserver})
        cluster.switch_site("west")
        cluster.stop("broker-a-0")
        run_command("replica", "rebuild", "broker-a-0", "--prepare", "--cluster", plan)
        cluster.restart("broker-a-0")
        run_command("replica", "wait", "broker-a-0", "--cluster", plan, "--timeout", 20)
        east, _ = as_json("site", "list", "--cluster", plan)
        assert east["replicas"][0]["role"] == "standby"

        backup = ["backup", tmp_path / "copy", "--cluster", plan, "--replica", "broker-a-0"]
        assert [each["replica"] for each in as_json(*backup)] == ["broker-a-0"]


def test_the_list_of_consumer_groups_does_not_wait_for_the_standbys_once_per_group(
    pairs: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("one", "two"):
        with PullConsumer(name, nameserver=pairs.nameserver) as consumer:
            consumer.commit(consumer.queues("t")[0], 0)
    events = []

    async def connections(_admin: AsyncAdmin, _group: str) -> None:
        events.append("asked")
        await asyncio.sleep(0)
        events.append("answered")

    monkeypatch.setattr(AsyncAdmin, "consumer_connections", connections)
    listed = as_json("consumer", "list", nameserver=pairs.nameserver)
    assert {"one", "two"} <= {each["group"] for each in listed}
    assert events[:2] == ["asked", "asked"]


def test_a_repeated_forced_switch_does_not_claim_that_nothing_was_lost(
    pairs: LocalCluster, tmp_path: Path
) -> None:
    plan = write_plan(pairs, tmp_path / "plan.toml", {"west": pairs.nameserver})
    cut_off_west(pairs)
    send(pairs, range(2))
    pairs.kill_site("east")
    pairs.heal()
    addresses = {name: pairs.address(name) for name in pairs.replicas("broker-a")}
    with Admin(nameserver=pairs.nameserver) as admin:  # what an interrupted command has done
        admin.sites().switch("broker-a", addresses, ["broker-a-1"], force=True)
    done = run_command("site", "switch", "west", "--cluster", plan, "--force", "--yes")
    assert done.stderr.startswith(b"Cluster: DefaultCluster, at ")
    shown = done.stdout
    [row] = [line for line in shown.decode().splitlines() if "broker-a" in line]
    assert "not forced by this command" in row
