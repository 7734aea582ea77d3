"""Tests for loading and validating the broker configuration (broker.toml)."""

import re

import pytest

from broker.config import (
    GROUP_SETTINGS,
    AccessSection,
    BrokerConfig,
    StoreSection,
    TimersSection,
    load_broker_config,
    parse_address,
)
from dledger.config import build_config, render_toml
from dledger.errors import ConfigError

MINIMAL = """
replica_id = "broker-a-1"
data_directory = "/tmp/data"
nameservers = ["127.0.0.1:9876"]
[[replicas]]
id = "broker-a-0"
address = "127.0.0.1:10911"
raft_address = "127.0.0.1:10912"
[[replicas]]
id = "broker-a-1"
address = "127.0.0.1:10921"
raft_address = "127.0.0.1:10922"
[[replicas]]
id = "broker-a-2"
address = "127.0.0.1:10931"
raft_address = "127.0.0.1:10932"
[store]
flush = "async"
[raft]
heartbeat_ms = 50
"""


def replica(number=0):
    return {
        "id": f"r{number}",
        "address": f"127.0.0.1:{1000 + number}",
        "raft_address": f"127.0.0.1:{2000 + number}",
    }


def values(**changes):
    base = {"replica_id": "r0", "replicas": [replica()], "data_directory": "/tmp/x"}
    return {**base, **changes}


def test_all_sections_of_a_file_are_loaded(tmp_path):
    path = tmp_path / "broker.toml"
    path.write_text(MINIMAL)
    config = load_broker_config(path)
    assert config.number == 1
    assert config.follower_broker_id == 2
    assert config.port == 10921
    assert config.store.flush == "async"
    assert config.raft.heartbeat_ms == 50
    assert config.advertised_address(5) == ("127.0.0.1", 10921)


def test_port_zero_is_advertised_as_bound():
    own = {"id": "r0", "address": "127.0.0.1:0", "raft_address": "127.0.0.1:0"}
    config = build_config(BrokerConfig, values(replicas=[own], advertised_host="10.0.0.7"))
    assert config.advertised_address(4711) == ("10.0.0.7", 4711)


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"balancers": ["balancer.example"]}, "balancers"),
        ({"balancers": ["127.0.0.0/8"]}, "balancers"),
        ({"replica_id": "r9"}, "replica_id"),
        ({"replicas": []}, "replicas"),
        ({"replicas": [replica(number) for number in range(10)]}, "replicas"),
        ({"replicas": [replica(0), replica(1), replica(1)]}, "replicas"),
        ({"replicas": [replica(0), replica(1), {**replica(2), "id": "r1"}]}, "replicas"),
        ({"replicas": [{**replica(), "address": "nowhere"}]}, r"replicas\[0\]\.address"),
        ({"replicas": [{**replica(), "id": "../x"}]}, r"replicas\[0\]\.id"),
        ({"broker_name": "a b"}, "broker_name"),
        ({"cluster_name": ""}, "cluster_name"),
        ({"listen_port": 70000}, "listen_port"),
        ({"nameservers": ["x:y"]}, "nameservers"),
        ({"nameservers": ["a:1", "a:1"]}, "nameservers"),
        ({"nameservers": ["http://a:1"]}, "nameservers"),
        ({"nameserver": ["a:1"]}, "did you mean nameservers"),
        ({"store": {"flush": "never"}}, r"store\.flush"),
        ({"store": {"segment_bytes": 5}}, r"store\.segment_bytes"),
        ({"store": {"segment_bytes": 2**32}}, r"store\.segment_bytes"),
        ({"limits": {"connections_max": 0}}, r"limits\.connections_max"),
        ({"limits": {"frame_bytes_max": 1000}}, r"limits\.frame_bytes_max"),
        ({"timing": {"drain_s": 0.0}}, r"timing\.drain_s"),
        ({"timing": {"suspend_max_s": 500.0}}, r"timing\.suspend_max_s"),
        ({"default_queue_count": 100_000}, "default_queue_count"),
        ({"data_directory": ""}, "data_directory"),
        ({"data_directory": "$HOME/data"}, r"data_directory.*variables such as"),
        ({"metrics_port": 8081, "grpc_port": 8081}, "metrics_port.*already used by grpc_port"),
        ({"replicas": [{**replica(), "address": "10.0.0.256:1"}]}, r"replicas\[0\]\.address"),
        ({"nameservers": ["Host:1", " host:1 "]}, "must not contain duplicates"),
        ({"retention_hours": 3}, r"belongs to store\.retention_hours"),
    ],
)
def test_an_invalid_value_is_rejected_with_its_field_name(changes, field):
    with pytest.raises(ConfigError, match=field):
        build_config(BrokerConfig, values(**changes))


@pytest.mark.parametrize(
    ("name", "right"),
    [("LOG_LEVEL", "LOG_LEVEL"), ("STORE_FLUSH", "STORE__FLUSH"), ("STORE__FLUSH", "STORE__FLUSH")],
)
def test_an_environment_variable_missing_an_underscore_is_rejected(
    tmp_path, monkeypatch, name, right
):
    path = tmp_path / "broker.toml"
    path.write_text(render_toml(values()))
    monkeypatch.setenv("DLEDGER_BROKER_SERVICE_HOST", "10.0.0.1")  # as Kubernetes sets it
    load_broker_config(path)
    monkeypatch.setenv(f"DLEDGER_BROKER_{name}", "x")
    with pytest.raises(ConfigError, match=f"write DLEDGER_BROKER__{right}$"):
        load_broker_config(path)


def test_one_string_may_list_several_nameservers():
    config = build_config(BrokerConfig, values(nameservers=["a:1;b:2", "[::1]:3, c:4"]))
    assert config.nameservers == ["a:1", "b:2", "[::1]:3", "c:4"]


@pytest.mark.parametrize("text", ["", "host", ":1", "host:", "host:x", "host:65536", "host:-1"])
def test_addresses_are_checked(text):
    with pytest.raises(ConfigError, match="must"):
        parse_address(text)


def test_group_settings_match_the_markers_in_the_docstrings():
    marked = {
        f"{at}{name}"
        for at, record in (
            ("", BrokerConfig),
            ("store.", StoreSection),
            ("timers.", TimersSection),
            ("access.", AccessSection),
        )
        for name in re.findall(r"^ +(\w+): \*group\*", record.__doc__, re.M)
    }
    assert marked - {"replicas"} == GROUP_SETTINGS


@pytest.mark.parametrize(
    ("roles", "reason"),
    [
        ([("east", False), ("", True)], "must be set, because r1 is a standby"),
        ([("", False), ("west", True)], "must be set for r0"),
        ([("east", True), ("west", True)], "must be false for at least one replica"),
        ([("east", False), ("east", True)], "like for the others in site east"),
        ([("far east", False)], "must be 1 to 127 letters"),
    ],
)
def test_sites_and_standbys_must_allow_a_switch(roles, reason) -> None:
    replicas = [
        {"id": f"r{n}", "address": f"h:{n + 1}", "raft_address": f"h:{n + 9}"}
        | {"site": site, "standby": standby}
        for n, (site, standby) in enumerate(roles)
    ]
    with pytest.raises(ConfigError, match=reason):
        build_config(
            BrokerConfig, {"replica_id": "r0", "replicas": replicas, "data_directory": "d"}
        )


def test_standbys_require_synchronous_flush() -> None:
    replicas = [
        {"id": site, "address": f"{site}:1", "raft_address": f"{site}:2", "site": site}
        for site in ("east", "west")
    ]
    table = {"replica_id": "east", "replicas": replicas, "data_directory": "d"}
    table["store"] = {"flush": "async"}
    assert build_config(BrokerConfig, table).store.flush == "async"
    replicas[1]["standby"] = True
    with pytest.raises(ConfigError, match='must be "sync" in a broker group with standbys'):
        build_config(BrokerConfig, table)
