"""Common variants of cluster plans and `broker.toml`: normalized or clearly rejected."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from broker.cluster.environment_checks import warn_questionable_settings
from broker.cluster.plan import ClusterPlan, load_plan
from broker.config import BrokerConfig, load_broker_config
from cli.cluster.plan_builder import PlanSpec, make_plan
from cli.main import run
from dledger.config import render_toml
from dledger.errors import ConfigError
from dledger.tls.contexts import server_context
from tests.support.certificates import Certificates

HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
Raw = dict[str, Any]


def plan_with(directory: Path, change: Callable[[Raw], object]) -> ClusterPlan:
    raw = copy.deepcopy(make_plan(PlanSpec(hosts=HOSTS)))
    change(raw)
    path = directory / "dledger.toml"
    path.write_text(render_toml(raw))
    return load_plan(path)


def replica(raw: Raw, number: int = 0) -> Raw:
    found: Raw = raw["groups"][0]["replicas"][number]
    return found


def broker_with(directory: Path, **changes: object) -> BrokerConfig:
    replicas = [
        {"id": f"r{n}", "address": f"{host}:10911", "raft_address": f"{host}:10912"}
        for n, host in enumerate(HOSTS)
    ]
    values: Raw = {
        "replica_id": "r0",
        "data_directory": "/data",
        "nameservers": ["10.0.0.1:9876"],
        "replicas": replicas,
        **changes,
    }
    path = directory / "broker.toml"
    path.write_text(render_toml(values))
    return load_broker_config(path)


@pytest.mark.parametrize(
    "change",
    [
        lambda raw: raw["nameservers"][0].update(address=" 10.0.0.1:9876 "),
        lambda raw: raw.update(broker={"store": {"retention_hours": "72h"}}),
        lambda raw: raw.update(broker={"store": {"retention_hours": "3 d"}}),
        lambda raw: raw.update(broker={"store": {"retention_hours": 72}}),
        lambda raw: raw["groups"][0].update(store={"retention_hours": "72 hours"}),
    ],
)
def test_equivalent_plans_give_the_same_config(
    tmp_path: Path, change: Callable[[Raw], object]
) -> None:
    clean = plan_with(tmp_path, lambda _raw: None)
    found = plan_with(tmp_path, change)
    assert [found.config(each) for each in found.replicas()] == [
        clean.config(each) for each in clean.replicas()
    ]


PLANS: list[tuple[Callable[[Raw], object], str]] = [
    (lambda r: r.update(data_directory=""), "data_directory = ''"),
    (lambda r: r.update(data_directory="$HOME/data"), r"variables such as"),
    (lambda r: r["groups"][0].update(cluster_name="x"), "cluster_name .* at the top"),
    (lambda r: r.update(broker={"replica_id": "x"}), "broker.replica_id"),
    (lambda r: replica(r, 1).update(address="10.0.0.1:10911 "), "10.0.0.1:10911.*different"),
    (
        lambda r: (
            replica(r).update(address="Host-A:10911"),
            replica(r, 1).update(address="host-a:10911"),
        ),
        "host-a:10911.*different",
    ),
    (lambda r: replica(r).update(address="10.0.0.256:10911"), "10.0.0.256.*four numbers"),
    (lambda r: replica(r).update(raft_address="10.0.1:10912"), "10.0.1:.*four numbers"),
    (lambda r: replica(r).update(address="0.0.0.0:10911"), "other hosts can reach, not a wildcard"),
    (lambda r: replica(r).update(address="localhost:10911"), "localhost.*not a loopback address"),
    (lambda r: r.pop("nameservers"), "nameservers.*at least one"),
    (lambda r: replica(r).update(metrics_port=10912), "metrics_port.*raft_address"),
    (lambda r: replica(r).update(grpc_port=9876), "port 9876 of 10.0.0.1"),
    (lambda r: r.update(retention_hours=5), "move it to broker.store.retention_hours"),
    (lambda r: r.update(store={"retention_hours": 5}), "move it to broker.store"),
    (lambda r: r.update(broker={"retention_hours": 5}), "belongs to store.retention_hours"),
    (lambda r: r["groups"][0].update(retention_hours=5), "belongs to store.retention_hours"),
]


@pytest.mark.parametrize(("change", "text"), PLANS)
def test_invalid_plan_is_rejected(
    tmp_path: Path, change: Callable[[Raw], object], text: str
) -> None:
    with pytest.raises(ConfigError, match=text):
        plan_with(tmp_path, change)


BROKERS: list[tuple[Raw, str]] = [
    ({"data_directory": ""}, "data_directory = ''"),
    ({"data_directory": "$HOME/data"}, r"variables such as"),
    ({"nameservers": ["10.0.0.256:9876"]}, "10.0.0.256.*four numbers"),
    ({"retention_hours": 5}, "belongs to store.retention_hours"),
    ({"grpc_port": 10912}, "grpc_port.*raft_address"),
    ({"metrics_port": 10911}, "metrics_port.*address"),
    ({"store": {"retention_hours": "72 GB"}}, "or as 72h"),
]


@pytest.mark.parametrize(("changes", "text"), BROKERS)
def test_invalid_broker_file_is_rejected(tmp_path: Path, changes: Raw, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        broker_with(tmp_path, **changes)


def test_size_may_have_a_unit(tmp_path: Path) -> None:
    assert broker_with(tmp_path, store={"retention_bytes": "1 GB"}).store.retention_bytes == 10**9


def test_suspicious_settings_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    """Files from earlier versions must still load."""
    two = plan_with(tmp_path, lambda raw: raw["groups"][0]["replicas"].pop())
    assert "broker-a has 2 replicas" in two.advice()[0]
    settled = {"limits": {"forwards_max": 5000}, "timing": {"drain_s": 2.0}}  # the default
    relative = broker_with(tmp_path, data_directory="data", nameservers=[], **settled)
    assert relative.limits.forwards_max == 5000
    with caplog.at_level(logging.WARNING):
        warn_questionable_settings(relative)
    assert str(Path("data").absolute()) in caplog.text
    assert "nameservers is empty" in caplog.text
    assert "remove them from the configuration: limits.forwards_max\n" in caplog.text
    plan_with(tmp_path, lambda raw: raw.update(data_directory="~/data"))
    plan = str(tmp_path / "dledger.toml")
    install = ["service", "install", "--cluster", plan, "--host", HOSTS[0]]
    assert run([*install, "--root", str(tmp_path / "root")]) == 2
    assert "must be an absolute path" in capsys.readouterr().err


def test_variable_missing_an_underscore_is_rejected_with_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = plan_with(tmp_path, lambda _raw: None)
    environ = {"DLEDGER_BROKER_LOG_LEVEL": "DEBUG"}
    with pytest.raises(ConfigError, match="DLEDGER_BROKER__LOG_LEVEL"):
        plan.config(plan.replica("broker-a-0"), environ=environ)
    monkeypatch.setenv(*environ.popitem())
    with pytest.raises(ConfigError, match="DLEDGER_BROKER__LOG_LEVEL"):
        broker_with(tmp_path)


def test_server_certificate_is_rejected_as_a_ca(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    own = certificates.file()
    with pytest.raises(ConfigError, match="is a server's certificate"):
        server_context(own, ca=own, client_certificates="required")
    server_context(own, ca=certificates.ca, client_certificates="required")
