"""Tests of `dledger replica rebuild` with `--config` and `--prepare`."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from cli.cluster import LocalCluster as ProcessCluster
from cli.cluster.layout import ClusterSpec
from cli.main import run
from dledger import Admin, Message, Producer
from dledger.config import render_toml
from dledger.testing import LocalCluster
from tests.support.ports import free_port_base
from tests.support.process_cluster import followers, wait_leader


def test_rebuild_rejects_a_running_replica_or_a_wrong_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    with (
        LocalCluster(replicas=3) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        [group] = cluster.groups
        before = admin.replicas(group)
        name = next(each for each in cluster.replicas() if each != cluster.leader())
        places = [
            {"id": member.id, "address": member.address, "raft_address": member.raft_address}
            for member in before.members
        ]
        content = {
            "broker_name": group,
            "replica_id": name,
            "data_directory": "data",
            "replicas": places,
        }
        (tmp_path / "broker.toml").write_text(render_toml(content))
        rebuild = ["replica", "rebuild", "--config", "broker.toml"]
        rebuild += ["--nameserver", cluster.nameserver]
        assert run(rebuild) == 1
        assert f"{name} runs" in capsys.readouterr().err
        cluster.stop(name)
        assert run(rebuild) == 2
        assert f"run this where {name} is started" in capsys.readouterr().err
        assert admin.replicas(group) == before
        assert not (tmp_path / "data").exists()


def test_prepare_lets_a_replica_rejoin_after_losing_its_volume(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = ClusterSpec(port_base=free_port_base())
    with ProcessCluster(tmp_path / "cluster", spec) as cluster:
        where = ["--nameserver", cluster.nameserver]
        with Producer(nameserver=cluster.nameserver) as producer:
            producer.send(Message("orders", b"x"))
        assert run(["cluster", "show", *where]) == 0
        plan = tmp_path / "plan.toml"
        plan.write_text(capsys.readouterr().out)
        [lost, _] = followers(cluster, wait_leader(cluster))
        prepare = ["replica", "rebuild", lost, "--cluster", str(plan), "--prepare", *where]
        assert run(prepare) == 1
        assert f"{lost} runs" in capsys.readouterr().err
        cluster.stop_one(lost)
        for name in ("log", "state", "snapshots"):
            shutil.rmtree(cluster.directory / lost / name)
        assert run(prepare) == 0
        printed = capsys.readouterr()
        assert f"{lost} is prepared" in printed.out
        assert printed.err.startswith("Cluster: DefaultCluster, at 127.0.0.1:")
        cluster.start_one(lost)
        assert run(["replica", "wait", lost, "--cluster", str(plan)]) == 0
        with Admin(nameserver=cluster.nameserver) as admin:
            member = admin.replicas("broker-a").member(lost)
            assert member is not None and member.is_voter
