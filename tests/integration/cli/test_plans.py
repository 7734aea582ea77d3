"""Tests of cluster plans, live settings, leadership transfer and process supervision."""

from __future__ import annotations

import json
import os
import signal
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.cluster.plan import ClusterPlan, load_plan
from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from cli.cluster.plan_host import PlannedHost, describe_leader
from cli.cluster.processes import servers_in
from cli.cluster.status import GroupStatus, ReplicaStatus
from cli.errors import CommandError
from cli.main import run
from dledger.config import build_config, render_toml
from dledger.errors import ConfigError
from tests.support.clocks import ManualClock
from tests.support.ports import free_port_base
from tests.support.process_cluster import registered, wait_leader
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    spec = ClusterSpec(port_base=free_port_base(), settings={"store": {"retention_hours": 5.0}})
    with LocalCluster(tmp_path_factory.mktemp("plans") / "cluster", spec) as started:
        yield started


def test_cluster_show_derives_a_plan_from_a_running_cluster(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert run(["cluster", "show", "--nameserver", cluster.nameserver]) == 0
    text = capsys.readouterr().out
    (tmp_path / "plan.toml").write_text(text)
    assert run(["cluster", "show", "--cluster", str(tmp_path / "plan.toml"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == tomllib.loads(text)
    plan = build_config(ClusterPlan, tomllib.loads(text))
    assert plan.nameserver_addresses == cluster.nameserver
    assert plan.data_directory == cluster.directory
    for _, place in cluster.layout.replicas():
        config = plan.config(plan.replica(place.id))
        assert (config.replica.address, config.replica.raft_address) == (
            place.address,
            place.raft_address,
        )
        assert config.store.retention_hours == 5.0


def test_settings_of_a_running_group_are_changed_and_reset(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    where = ["--nameserver", cluster.nameserver]

    def held() -> set[str]:
        capsys.readouterr()
        assert run(["config", "show", "--json", *where]) == 0
        shown = json.loads(capsys.readouterr().out)
        return {settings["store.retention_hours"] for settings in shown.values()}

    assert run(["config", "set", "store.retention_hours=2d", *where]) == 0
    assert held() == {"48.0"}
    assert run(["config", "set", "store.retention_hours=default", *where]) == 0
    assert held() == {"5.0"}
    assert run(["config", "set", "store.flush=async", *where]) == 1
    assert "cannot be changed while" in capsys.readouterr().err


def test_transfer_leader_from_a_follower_does_nothing(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["group", "transfer-leader", "broker-a", "--nameserver", cluster.nameserver]
    leader = wait_leader(cluster)
    other = next(place.id for _, place in cluster.layout.replicas() if place.id != leader)
    assert run([*command, "--from", other]) == 0
    assert f"led by {leader}" in capsys.readouterr().out
    assert cluster.leader() == leader
    # Retry, since the transfer can time out on a busy machine.
    wait_until(lambda: run([*command, "--from", leader]) == 0)
    wait_until(lambda: cluster.leader() not in (None, leader))


def test_status_shows_a_dead_replica_that_is_no_longer_registered(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    leader = wait_leader(cluster)
    left = next(place.id for _, place in cluster.layout.replicas() if place.id != leader)
    cluster.kill(left)

    def shown() -> dict[str, bool]:
        capsys.readouterr()
        # Exit code 4 means that there is no leader yet.
        assert run(["status", "--nameserver", cluster.nameserver, "--json"]) in (0, 4)
        [group] = json.loads(capsys.readouterr().out)["groups"]
        return {replica["id"]: replica["alive"] for replica in group["replicas"]}

    try:
        wait_until(lambda: len(registered(cluster)) == 2)
        ids = {place.id for _, place in cluster.layout.replicas()}
        wait_until(lambda: shown() == {name: name != left for name in ids})
    finally:
        cluster.start_one(left)


def test_a_removed_replica_exits_with_a_permanent_failure(
    cluster: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The exit code stops systemd's restarts; a stale plan does not restore the replica."""
    capsys.readouterr()
    assert run(["cluster", "show", "--nameserver", cluster.nameserver]) == 0
    (tmp_path / "dledger.toml").write_text(capsys.readouterr().out)
    leader = wait_leader(cluster)
    gone = next(place.id for _, place in cluster.layout.replicas() if place.id != leader)
    pid = cluster.pid(gone)
    assert pid is not None
    command = ["group", "remove-replica", "broker-a", gone, "--nameserver", cluster.nameserver]
    assert run(command) == 0
    wait_until(lambda: cluster._supervisor.exit_code(pid) == 3)
    assert cluster.start_one(gone) != pid
    wait_until(lambda: "cannot start" in cluster.failures().get(gone, ""))
    monkeypatch.chdir(tmp_path)

    def shown() -> list[str]:
        capsys.readouterr()
        assert run(["status", "--json"]) in (0, 4)  # 4: no leader yet
        [group] = json.loads(capsys.readouterr().out)["groups"]
        return [replica["id"] for replica in group["replicas"]]

    wait_until(lambda: gone not in shown())
    assert len(shown()) == 2


def write_plan(directory: Path, **own: str) -> Path:
    """Write a plan with a nameserver on 127.0.0.1 and a replica on 127.0.0.2."""
    port = free_port_base(3)
    addresses = {"address": f"127.0.0.2:{port + 1}", "raft_address": f"127.0.0.2:{port + 2}"}
    replica = {"id": "broker-a-0", **addresses, **own}
    content = {
        "data_directory": str(directory),
        "nameservers": [{"id": "nameserver-0", "address": f"127.0.0.1:{port}"}],
        "groups": [{"broker_name": "broker-a", "replicas": [replica]}],
    }
    (directory / "plan.toml").write_text(render_toml(content))
    return directory / "plan.toml"


def test_a_partially_failed_start_of_a_plan_leaves_no_processes(tmp_path: Path) -> None:
    (tmp_path / "broker-a-0" / "broker.log").mkdir(parents=True)
    path = write_plan(tmp_path)
    host = PlannedHost(load_plan(path), path, ["127.0.0.1", "127.0.0.2"])
    try:
        with pytest.raises(CommandError, match="cannot start broker-a-0"):
            host.start()
        assert not list(servers_in(tmp_path))
    finally:
        host.stop()


def test_a_replica_of_a_plan_starts_in_its_own_data_directory(tmp_path: Path) -> None:
    own = tmp_path / "disk" / "data"
    path = write_plan(tmp_path, data_directory=str(own))
    host = PlannedHost(load_plan(path), path, ["127.0.0.2"])
    host.start()
    try:
        wait_until((own / "log").is_dir)
        assert PlannedHost(load_plan(path), path, ["127.0.0.2"]).start() == []
    finally:
        host.stop()
    assert not (tmp_path / "broker-a-0" / "log").exists()
    assert load_plan(path).advice() == []


def test_naming_the_plans_data_directory_moves_no_replica(tmp_path: Path) -> None:
    path = write_plan(tmp_path, data_directory=str(tmp_path / "disk"))
    host = PlannedHost(load_plan(path), path, ["127.0.0.2"], tmp_path)
    assert host.plans()[0].arguments[-1] == str(tmp_path / "disk")


def test_a_relative_data_directory_of_a_replica_gets_a_warning(tmp_path: Path) -> None:
    [warning] = load_plan(write_plan(tmp_path, data_directory="disk")).advice()
    assert "broker-a-0 has a relative data_directory" in warning


def test_data_in_the_default_directory_stays_in_use(tmp_path: Path) -> None:
    own, default = tmp_path / "disk", tmp_path / "broker-a-0"
    path = write_plan(tmp_path, data_directory=str(own))
    plan = load_plan(path)
    (default / "log").mkdir(parents=True)
    host = PlannedHost(plan, path, ["127.0.0.2"])
    assert host.plans()[0].arguments[-1] == str(default)
    assert host.prepare_data("broker-a-0") == default
    [warning] = plan.advice()
    assert f"broker-a-0 has data in {default}" in warning

    own.symlink_to(default)
    assert PlannedHost(plan, path, ["127.0.0.2"]).prepare_data("broker-a-0") == own
    own.unlink()
    (own / "log").mkdir(parents=True)
    with pytest.raises(ConfigError, match=f"holds data, and so does {default}"):
        PlannedHost(plan, path, ["127.0.0.2"])


def test_a_process_of_a_plan_is_found_without_its_pid_file(tmp_path: Path) -> None:
    path = write_plan(tmp_path)
    first, second = (PlannedHost(load_plan(path), path, ["127.0.0.1"]) for _ in range(2))
    first.start()
    try:
        pid = first.pid("nameserver-0")
        (tmp_path / "nameserver-0" / "pid").unlink()
        assert second.start() == []
        assert second.pid("nameserver-0") == pid
    finally:
        first.stop()


def test_a_crashed_process_is_restarted_after_a_delay(tmp_path: Path) -> None:
    home, path = tmp_path / "nameserver-0", write_plan(tmp_path)
    clock, said = ManualClock(), list[str]()
    part = PlannedHost(load_plan(path), path, ["127.0.0.1"], clock=clock)
    assert part.start() == ["nameserver-0"]
    assert part.start() == []
    try:
        os.kill(int((home / "pid").read_text()), signal.SIGKILL)
        wait_until(lambda: bool(part.failures()))
        assert part.restart_exited(said.append)
        assert part.failures()
        clock.advance(1.0)
        assert part.restart_exited(said.append)
        assert not part.failures()
        assert [line.partition(";")[0] for line in said] == [
            "nameserver-0 was killed by SIGKILL",
            "nameserver-0 was started again",
        ]
    finally:
        part.stop(10)


def replica(number: int, *, answers: bool) -> ReplicaStatus:
    return ReplicaStatus(
        id=f"r{number}",
        role="follower" if answers else None,
        address=f"h{number}:1",
        raft_address=f"h{number}:2",
        pid=None,
        alive=answers,
    )


@pytest.mark.parametrize(
    ("answering", "text"),
    [
        ((), "still starting on this host: r0"),
        ((0,), "no answer from r1 (h1:1) and r2 (h2:1)"),
        ((0, 1), "whether they reach each other at h0:2, h1:2, h2:2"),
    ],
)
def test_a_missing_leader_is_explained(answering: tuple[int, ...], text: str) -> None:
    replicas = tuple(replica(number, answers=number in answering) for number in range(3))
    group = GroupStatus(name="broker-a", term=1, leader=None, replicas=replicas)
    assert text in describe_leader(group, {"r0"})
