"""Tests of `doctor`, `config show`, `message explain`, `quota` and `consumer guard`."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from dledger import Admin, Message, Producer, PushConsumer, SimpleConsumer
from dledger.codes import RequestCode
from dledger.model import GroupConfig
from dledger.remoting.commands import encode_request
from tests.support.commands import run_command
from tests.support.ports import free_port_base
from tests.support.process_cluster import registered
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("doctor") / "cluster"
    spec = ClusterSpec(replicas=3, port_base=free_port_base())
    with LocalCluster(directory, spec) as started:
        yield started


def run(*arguments: str, code: int = 0) -> Any:
    return json.loads(run_command(*arguments, "--json", code=code).stdout)


def levels(report: Any) -> dict[str, str]:
    worst: dict[str, str] = {}
    rank = ["good", "warning", "problem"]
    for finding in report["findings"]:
        old = worst.get(finding["check"], "good")
        worst[finding["check"]] = max(old, finding["level"], key=rank.index)
    return worst


def test_doctor_passes_a_healthy_cluster_and_reports_a_dead_replica(cluster: LocalCluster) -> None:
    cluster.wait_settled(100)
    wait_until(lambda: len(registered(cluster)) == 3)
    report = run("doctor", "--data", str(cluster.directory))
    assert report["healthy"], report
    found = levels(report)
    found.pop("disk")  # depends on the disk usage of the test machine
    assert set(found.values()) == {"good"}, report
    victim = next(r.id for r in cluster.status().groups[0].replicas if r.role == "follower")
    cluster.kill(victim)
    report = run("doctor", "--data", str(cluster.directory), code=4)
    assert levels(report)["quorum"] == "problem"
    # Without the data directory, the missing replica is learned from its peers.
    report = run("doctor", "--nameserver", cluster.nameserver, code=4)
    assert levels(report)["quorum"] == "problem"
    cluster.start_one(victim)
    wait_until(lambda: all(r.answers for r in cluster.status().groups[0].replicas))


def test_doctor_reports_inconsistent_subscriptions(cluster: LocalCluster) -> None:
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t")
        admin.create_group(GroupConfig(name="g", attributes={"subscription.guard": "warn"}))

    def consumer(expression: str) -> PushConsumer:
        return PushConsumer("g", subscriptions={"t": expression}, nameserver=cluster.nameserver)

    with consumer("a") as one, consumer("b") as other:
        assert one.wait_assigned() and other.wait_assigned()
        report = run("doctor", "--nameserver", cluster.nameserver, code=4)
        assert levels(report)["subscriptions"] == "problem"
        (text,) = [f["text"] for f in report["findings"] if f["check"] == "subscriptions"]
        assert "members of g" in text and "t a" in text and "t b" in text


def test_doctor_fails_without_a_nameserver() -> None:
    done = run_command("doctor", "--nameserver", "127.0.0.1:1", code=1)
    assert b"no nameserver answers" in done.stderr


def test_doctor_reports_a_nameserver_at_its_connection_limit() -> None:
    port = free_port_base()
    address = f"127.0.0.1:{port}"
    start = ["nameserver", "start", "--listen", address, "--connections-max", "1"]
    command = [sys.executable, "-m", "cli", *start]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE) as server:
        try:
            assert any(b"nameserver ready" in line for line in server.stderr)
            with socket.create_connection(("127.0.0.1", port), timeout=30) as client:
                client.sendall(encode_request(RequestCode.GET_BROKER_CLUSTER_INFO, 1))
                assert client.recv(1)
                report = run("doctor", "--nameserver", address, code=4)
        finally:
            server.kill()
    (finding,) = report["findings"]
    assert finding["text"].startswith(f"nameserver {address} refuses new connections")
    assert "connections_max = 1" in finding["text"]


def test_config_show_reads_running_replicas_and_files(cluster: LocalCluster) -> None:
    status = cluster.status().groups[0]
    leader = status.replica(status.leader or "").address
    (settings,) = run("config", "show", "--nameserver", cluster.nameserver).values()
    assert settings["store.flush"] == "sync"
    assert settings["limits.topics_max"] == "20000"
    found = run("config", "show", "--address", leader, "--changed")[leader]
    assert "limits.topics_max" not in found
    file = str(cluster.directory / "broker-a-0" / "broker.toml")
    assert run("config", "show", "--config", file)[file]["replica_id"] == "broker-a-0"


def test_quotas_and_the_subscription_guard_are_set_independently(cluster: LocalCluster) -> None:
    place = ("--nameserver", cluster.nameserver)
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("limited", queue_count=1)
        admin.create_group(GroupConfig(name="guarded"))
    none = {"messages_per_second": None, "bytes_per_second": None}
    assert run("topic", "quota", "limited", *place) == {"broker-a": none}
    found = run("topic", "quota", "limited", "--messages", "5", "--bytes", "1e6", *place)
    assert found == {"broker-a": {"messages_per_second": 5.0, "bytes_per_second": 1e6}}
    found = run("topic", "quota", "limited", "--messages", "off", *place)
    assert found == {"broker-a": {"messages_per_second": None, "bytes_per_second": 1e6}}
    found = run("consumer", "quota", "--group", "guarded", "--messages", "7", *place)
    assert found["guarded"]["messages_per_second"] == 7
    assert run("consumer", "guard", "--group", "guarded", *place)["guard"] == "default"
    assert run("consumer", "guard", "--group", "guarded", "refuse", *place)["guard"] == "refuse"
    assert run("consumer", "guard", "--group", "guarded", *place)["guard"] == "refuse"
    with Admin(nameserver=cluster.nameserver) as admin:
        (config,) = [group for group in admin.groups() if group.name == "guarded"]
    assert len(config.attributes) == 2, "neither has taken away the other"
    priority = "consumer", "priority", "--group", "guarded"
    assert run(*priority, *place)["priority_factor"] == 100
    assert run(*priority, "80", *place)["priority_factor"] == 80


@pytest.mark.parametrize(
    "arguments",
    [
        ["consumer", "progress", "--group", "absent"],
        ["consumer", "clone", "--from-group", "absent", "--to-group", "other"],
    ],
)
def test_an_unknown_consumer_group_is_an_error(cluster: LocalCluster, arguments: list[str]) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-m", "cli", *arguments, "--nameserver", cluster.nameserver],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.decode() == "error: no broker has consumer group absent\n"


def test_message_explain_shows_replicas_and_log_position(cluster: LocalCluster) -> None:
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("told", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = producer.send(Message("told", b"x"))
    place = ("--nameserver", cluster.nameserver)

    def explained() -> Any:
        return run("message", "explain", sent.message_id, "--topic", "told", *place)

    wait_until(lambda: all(copy["holds"] and copy["durable"] for copy in explained()["replicas"]))
    found = explained()
    assert len(found["replicas"]) == 3
    assert found["log_index"] > 0 and found["log_term"] > 0
    assert found["groups"] == []


def test_consume_does_not_widen_the_groups_filter(cluster) -> None:
    at = {"nameserver": cluster.nameserver}
    with Admin(**at) as admin, Producer(**at) as producer:
        admin.create_topic("looked", queue_count=1)
        with SimpleConsumer("service", subscriptions={"looked": "paid"}, **at):
            for tag in ("created", "paid"):
                producer.send(Message("looked", tag.encode(), tags=tag))
        options = ("--group", "service", "--from", "earliest", "--count", "1")
        assert (
            run("consume", "looked", *options, "--nameserver", at["nameserver"])["tags"] == "paid"
        )
        assert admin.group_filter("service", "looked") == ["paid"]


def test_an_expired_message_that_a_narrower_member_passes_is_not_called_filtered(cluster) -> None:
    at = {"nameserver": cluster.nameserver}
    with Admin(**at) as admin, Producer(**at) as producer:
        admin.create_topic("passed", queue_count=1)
        with SimpleConsumer("narrow", subscriptions={"passed": "mail"}, **at) as old:
            admin.set_group_filter("narrow", "passed", "mail || sms")
            sent = producer.send(Message("passed", b"first", tags="sms").with_ttl(0.001))
            producer.send(Message("passed", b"second", tags="mail"))
            old.ack(wait_until(lambda: old.receive(wait_s=0))[0])
        place = ("--topic", "passed", "--nameserver", cluster.nameserver)
        [group] = run("message", "explain", sent.message_id, *place)["groups"]
    assert "time to live ended" in str(group)


def test_a_message_that_the_groups_filter_keeps_is_not_called_filtered(cluster) -> None:
    at = {"nameserver": cluster.nameserver}
    with Admin(**at) as admin, Producer(**at) as producer:
        admin.create_topic("rolled", queue_count=1)
        with SimpleConsumer("back", subscriptions={"rolled": "mail"}, **at) as old:
            admin.set_group_filter("back", "rolled", "mail || sms")
            assert not old.receive(wait_s=0)
        with SimpleConsumer("back", subscriptions={"rolled": "mail"}, **at):
            producer.send(Message("rolled", b"first", tags="mail"))
            sent = producer.send(Message("rolled", b"second", tags="sms"))
            place = ("--topic", "rolled", "--nameserver", cluster.nameserver)
            [group] = run("message", "explain", sent.message_id, *place)["groups"]
    assert "not delivered yet" in str(group) and "filtered out" not in str(group)
