"""Tests for generating, loading, validating and editing a cluster plan."""

from __future__ import annotations

import json
import threading
import tomllib
from pathlib import Path
from typing import Any

import pytest

from broker.cluster.local_addresses import is_unreachable, listen_host, own_hosts
from broker.cluster.plan import ClusterPlan, load_plan
from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text, split_hosts
from cli.cluster.plan_host import tls_options
from cli.errors import UsageError
from cli.main import run
from dledger.config import build_config
from dledger.errors import ConfigError

HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


def plan_of(hosts: list[str], **wanted: Any) -> ClusterPlan:
    text = plan_text(make_plan(PlanSpec(hosts=hosts, **wanted)))
    return build_config(ClusterPlan, tomllib.loads(text))


def test_three_hosts_get_a_replica_and_a_nameserver_each() -> None:
    plan = plan_of(HOSTS)
    assert plan.nameserver_addresses == "10.0.0.1:9876;10.0.0.2:9876;10.0.0.3:9876"
    assert [(each.id, each.host) for each in plan.replicas()] == [
        ("broker-a-0", "10.0.0.1"),
        ("broker-a-1", "10.0.0.2"),
        ("broker-a-2", "10.0.0.3"),
    ]
    config = plan.config(plan.replica("broker-a-1"))
    assert (config.listen_host, config.port, config.metrics_port) == ("10.0.0.2", 10911, 10913)
    assert config.data_directory == Path("/var/lib/dledger/broker-a-1")
    assert [each.raft_address for each in config.replicas] == [f"{h}:10912" for h in HOSTS]


@pytest.mark.parametrize("count", [1, 3, 4, 5, 6, 9])
def test_every_host_is_used_and_a_groups_replicas_are_on_distinct_hosts(count: int) -> None:
    hosts = [f"h{number}" for number in range(count)]
    plan = plan_of(hosts)
    assert {each.host for each in plan.replicas()} == set(hosts)
    by_group: dict[str, list[str]] = {}
    for replica in plan.replicas():
        by_group.setdefault(replica.broker_name, []).append(replica.host)
    for places in by_group.values():
        assert len(set(places)) == len(places) == min(3, count)


def test_several_groups_share_hosts_and_spread_their_leaders() -> None:
    plan = plan_of(HOSTS, groups=3)
    leaders = [plan.config(each).preferred_leader for each in plan.replicas()]
    assert set(leaders) == {"broker-a-0", "broker-b-1", "broker-c-2"}
    ports = [each.address for each in plan.replicas() if each.host == "10.0.0.1"]
    assert ports == ["10.0.0.1:10911", "10.0.0.1:10921", "10.0.0.1:10931"]


def test_the_most_specific_setting_takes_precedence() -> None:
    raw = make_plan(
        PlanSpec(hosts=HOSTS, settings={"store": {"flush": "async", "map_bytes": 2**21}})
    )
    raw["groups"][0]["store"] = {"flush": "sync"}
    raw["groups"][0]["replicas"][2]["store"] = {"retention_hours": 5.0}
    plan = build_config(ClusterPlan, raw)
    first, _, last = (plan.config(each).store for each in plan.replicas())
    assert (first.flush, first.map_bytes, first.retention_hours) == ("sync", 2**21, 72.0)
    assert (last.flush, last.map_bytes, last.retention_hours) == ("sync", 2**21, 5.0)


def test_environment_and_arguments_override_the_plan() -> None:
    plan = plan_of(HOSTS)
    environ = {"DLEDGER_BROKER__STORE__FLUSH": "async", "DLEDGER_BROKER__LISTEN_HOST": "0.0.0.0"}
    config = plan.config(
        plan.replica("broker-a-0"), data_directory=Path("/elsewhere"), environ=environ
    )
    assert (config.store.flush, config.listen_host) == ("async", "0.0.0.0")
    assert config.data_directory == Path("/elsewhere")


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda p: p.pop("groups"), "groups"),
        (lambda p: p.update(grups=[]), "did you mean groups"),
        (lambda p: p["groups"][0].pop("broker_name"), "broker_name"),
        (lambda p: p["groups"][0]["replicas"][0].pop("raft_address"), "raft_address"),
        (lambda p: p["groups"][0]["replicas"][0].update(id="broker-a-1"), "broker-a-1"),
        (lambda p: p["groups"][0]["replicas"][0].update(address="10.0.0.1"), "host:port"),
        (
            lambda p: p["groups"][0]["replicas"][0].update(metric_port=1),
            "did you mean metrics_port",
        ),
        (lambda p: p["nameservers"][0].update(address="10.0.0.1:10911"), "10.0.0.1:10911"),
        (lambda p: p.update(broker={"store": {"flsh": "sync"}}), "did you mean flush"),
        (lambda p: p["groups"][0].update(cluster_name="x"), "at the top level of the plan"),
        (lambda p: p.update(broker={"replica_id": "x"}), "broker.replica_id"),
        (
            lambda p: p["groups"][0]["replicas"][1].update(address=" 10.0.0.1:10911"),
            "different addresses",
        ),
        (
            lambda p: p["groups"][0]["replicas"][0].update(metrics_port=9876),
            "port 9876 of 10.0.0.1",
        ),
    ],
)
def test_an_invalid_plan_is_rejected_with_the_offending_field(
    tmp_path: Path, change: Any, text: str
) -> None:
    raw = make_plan(PlanSpec(hosts=HOSTS))
    change(raw)
    path = tmp_path / "dledger.toml"
    path.write_text(plan_text(raw))
    with pytest.raises(ConfigError, match=text):
        load_plan(path)


def test_replicas_of_one_host_do_not_share_a_folder() -> None:
    raw = make_plan(PlanSpec(hosts=["127.0.0.1"], groups=2, replicas=1))
    build_config(ClusterPlan, raw)
    with pytest.raises(ConfigError, match="a separate data directory for each replica of a host"):
        build_config(ClusterPlan, {**raw, "broker": {"data_directory": "/data"}})


@pytest.mark.parametrize(
    ("hosts", "wanted", "text"),
    [
        (["a", "b"], {}, "need as many hosts"),
        (["a"], {"replicas": 3}, "need as many hosts"),
        (["a", "b", "c"], {"replicas": 2}, "--replicas must be 1, 3 or 5"),
        (["a", "b", "c"], {"groups": 0}, "--broker-groups"),
        (["a", "b", "c"], {"nameservers": 4}, "--nameservers"),
    ],
)
def test_impossible_topologies_are_rejected(
    hosts: list[str], wanted: dict[str, int], text: str
) -> None:
    with pytest.raises(UsageError, match=text):
        make_plan(PlanSpec(hosts=hosts, **wanted))  # type: ignore[arg-type]


def test_host_lists_are_parsed_and_validated() -> None:
    assert split_hosts(" a, b;c ,") == ["a", "b", "c"]
    assert split_hosts("[::1],fd00::2") == ["::1", "fd00::2"]
    assert plan_of(["fd00::2"]).nameserver_addresses == "[fd00::2]:9876"
    for text, why in (
        ("", "at least one"),
        ("a:1", "without a port"),
        ("a,a", "twice"),
        ("a b", "name"),
    ):
        with pytest.raises(UsageError, match=why):
            split_hosts(text)


def test_the_local_host_is_found_by_address_or_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lookup uses only this machine's addresses and name, and sends nothing."""
    assert own_hosts(["192.0.2.1", "127.0.0.1"]) == ["127.0.0.1"]
    monkeypatch.setattr("socket.gethostname", lambda: "b")
    assert own_hosts(["a.example.com", "b.example.com"]) == ["b.example.com"]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_args, **_more: [])
    assert own_hosts(["b.one.example", "b.two.example"]) == []


def test_the_names_of_a_lost_site_are_looked_up_concurrently(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each of these lookups lasts until the resolver's timeout."""
    hosts = ["mq1.east.example", "mq2.east.example", "mq1.west.example"]
    all_asked = threading.Barrier(len(hosts), timeout=5)

    def resolve(host: str, *_args: object, **_more: object) -> list[tuple]:
        all_asked.wait()
        return [(2, 1, 6, "", ("127.0.0.1", 0))] if "west" in host else []

    monkeypatch.setattr("socket.gethostname", lambda: "mq1")
    monkeypatch.setattr("socket.getaddrinfo", resolve)
    assert own_hosts(hosts) == ["mq1.west.example"]


def test_listen_host_is_the_wildcard_unless_the_address_is_local(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert listen_host("127.0.0.1") == "127.0.0.1"
    assert listen_host("192.0.2.1") == "0.0.0.0"  # behind NAT
    debian = [(2, 1, 6, "", ("127.0.1.1", 0))]  # Debian's /etc/hosts entry for the host name
    monkeypatch.setattr("socket.getaddrinfo", lambda *_args, **_more: debian)
    assert listen_host("host-a") == "0.0.0.0"


def test_an_advertised_address_without_a_listener_is_detected() -> None:
    assert is_unreachable("127.0.0.1", "10.0.0.1")
    assert not is_unreachable("0.0.0.0", "10.0.0.1")
    assert not is_unreachable("10.0.0.1", "10.0.0.1")


def test_nameservers_inherit_the_brokers_tls_and_access_settings() -> None:
    access = {"credentials": "/etc/dledger/cluster.toml"}
    tls = {"certificate": "h.pem", "ca": "ca.pem", "client_certificates": "required"}
    plan = plan_of(
        HOSTS, settings={"access": access, "tls": tls, "balancers": ["10.1.0.1", "10.2.0.0/16"]}
    )
    options = tls_options(plan)
    assert dict(zip(options[::2], options[1::2], strict=True)) == {
        "--tls-certificate": "h.pem",
        "--tls-ca": "ca.pem",
        "--tls-client-certificates": "required",
        "--credentials": "/etc/dledger/cluster.toml",
        "--balancers": "10.1.0.1,10.2.0.0/16",
        "--access": "reads",
    }
    assert tls_options(plan_of(HOSTS)) == []


def test_config_set_edits_the_plan_in_place(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "dledger.toml"
    text = plan_text(make_plan(PlanSpec(hosts=HOSTS))) + (
        "\n[broker.store]  # ours\nretention_hours = 100  # asked for by sales\nflush = 'sync'\n"
    )
    path.write_text(text)
    command = ["config", "set", "--cluster", str(path)]
    assert run([*command, "store.retention_hours=7d", "digest_entries=50"]) == 0
    changed = path.read_text()
    expected = text.replace("= 100  #", '= "7d"  #').replace(
        "[broker.store]", "[broker]\ndigest_entries = 50\n\n[broker.store]"
    )
    assert changed == expected
    plan = load_plan(path)
    configs = [plan.config(each) for each in plan.replicas()]
    assert {(c.store.retention_hours, c.store.flush, c.digest_entries) for c in configs} == {
        (168.0, "sync", 50)
    }
    assert run([*command, "store.retention_hours=default"]) == 0
    assert "retention_hours" not in path.read_text()
    before = path.read_text()
    assert run([*command, "store.retention_hors=7"]) == 2
    assert "did you mean retention_hours" in capsys.readouterr().err
    assert path.read_text() == before
    capsys.readouterr()
    assert run(["config", "show", "--cluster", str(path), "--changed", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["broker-a-1"]["digest_entries"] == "50"
