"""Tests that the alerts and the dashboard use only metrics and labels that brokers export."""

import asyncio
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dledger import Message, Producer
from dledger.codes import RequestCode
from dledger.outbox.metrics import RelayMetrics
from dledger.outbox.rows import Backlog
from dledger.testing import LocalCluster
from tests.integration.broker.test_metrics import scrape
from tests.support.brokers import TestClient as Client
from tests.support.brokers import broker_group, serving_leader
from tests.support.ports import free_port_base
from tests.support.waiting import until, wait_until

yaml = pytest.importorskip("yaml")
DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
METRIC = re.compile(r"\bdledger_[a-z_]+\b")
# `by (a, b)`, and labels in a metric's braces or in an alert's text.
LABELS = re.compile(r"(?:by|group_left|on) \(([\w, ]+)\)|\{(\w+)=|\$labels\.(\w+)|\{\{(\w+)\}\}")
FROM_PROMETHEUS = {"instance", "job", "le"}


def expressions():
    """Yield each Prometheus expression and the text in which its labels are used."""
    rules = yaml.safe_load((DEPLOY / "prometheus/alerts.yaml").read_text())["groups"][0]["rules"]
    for rule in rules:
        yield rule["expr"], json.dumps(rule)
    board = json.loads((DEPLOY / "grafana/dledger.json").read_text())
    for panel in board["panels"]:
        for target in panel.get("targets", ()):
            yield target["expr"], target["expr"] + target["legendFormat"]


async def found_metrics(tmp_path):
    """Return the label names of each metric of a broker group that has seen traffic."""
    async with broker_group(tmp_path, metrics_port=0) as brokers:
        leader = await serving_leader(brokers)
        client = Client(leader.address)
        try:
            await client.create_topic("t", queues=1)
            assert (await client.send("t", b"x")).code == 0
            assert (await client.pull("t", group="g")).code == 0
            place = {"consumerGroup": "g", "topic": "t", "queueId": 0, "commitOffset": 0}
            assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, place)).code == 0
            leader._services.context.statistics.returned("g", "t")
            leader.counters.nameservers["n:1"] = True
            port = free_port_base()
            absent = (f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}")
            await leader.raft.changes.add("standby", *absent, is_standby=True)
            found = {}

            async def known():
                found.clear()
                for name, labels in await scrape(leader.metrics_port):
                    found.setdefault(name, set()).update(name for name, _ in labels)
                return found if wanted <= found.keys() else None

            wanted = {
                name for expression, _ in expressions() for name in METRIC.findall(expression)
            }
            return await until(known, lambda: f"not shown: {sorted(wanted - found.keys())}")
        finally:
            await client.close()


def test_alerts_and_dashboard_use_existing_metrics_and_labels(tmp_path):
    found = asyncio.run(found_metrics(tmp_path))
    asked = 0
    for expression, text in expressions():
        names = set(METRIC.findall(expression))
        assert names <= found.keys(), expression
        asked += len(names)
        known = FROM_PROMETHEUS.union(*(found[name] for name in names))
        for groups in LABELS.findall(text):
            labels = {label.strip() for group in groups for label in group.split(",") if label}
            assert labels <= known, text
    assert asked > 30


def test_standbys_have_their_own_metrics_instead_of_those_of_followers():
    with LocalCluster(1, sites=["east", "west"], settings={"metrics_port": 0}) as cluster:

        def samples(replica, metric):
            found = asyncio.run(scrape(cluster._hosts[replica]._broker.metrics_port))
            return [value for (name, _), value in found.items() if name == f"dledger_{metric}"]

        def standby():
            names = ("connected", "lag_seconds", "lag_bytes")
            return [value for name in names for value in samples("broker-a-0", f"standby_{name}")]

        wait_until(lambda: standby() == [1, 0, 0])
        assert samples("broker-a-0", "follower_entries_behind") == []
        assert samples("broker-a-1", "nameserver_registered") == []
        assert samples("broker-a-1", "standby_connected") == []
        cluster.kill_site("west")
        with Producer("p", nameserver=cluster.nameserver) as producer:
            cluster.create_topic("t")
            producer.send(Message("t", bytes(2000)))
        wait_until(lambda: (now := standby())[0] == 0 and now[1] > 0 and now[2] > 2000)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
def test_prometheus_accepts_the_rules():
    rules = str(DEPLOY / "prometheus/alerts.yaml")
    done = subprocess.run(["promtool", "check", "rules", rules], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize(
    ("connected", "alerts"),
    [("1 1 1 0 " * 8, ["Behind", "Backlog"]), ("1 " + "0 " * 31, ["Disconnected"])],
    ids=["unsteady", "disconnected"],
)
def test_a_standby_that_falls_behind_raises_an_alert(tmp_path, connected, alerts):
    series = {"connected": connected, "lag_seconds": "0+15x31", "lag_bytes": "2e9+0x31"}
    series = {f"dledger_standby_{name}": values for name, values in series.items()}
    check_alerts(tmp_path, series, [f"Standby{name}" for name in alerts])


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize(
    ("succeeded", "failed", "dead", "alerts"),
    [(10, 1, 0, []), (0, 0.1, 0, []), (1, 2, 0, ["JobsFailing"]), (10, 0, 1, ["DeadLetters"])],
)
def test_failing_jobs_raise_an_alert(tmp_path, succeeded, failed, dead, alerts):
    steps = {"succeeded": succeeded, "failed": failed, "dead": dead}
    series = {
        f'dledger_attempts_total{{group="g",outcome="{name}"}}': f"0+{step}x31"
        for name, step in steps.items()
    }
    check_alerts(tmp_path, series, alerts)


RELAY = 'dledger_outbox_{}{{job="shop",instance="{}"}}'
ALWAYS, ENDS = "0+0x31", "0+0x7 stale"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize(
    ("relays", "alerts"),
    [
        ([(ALWAYS, ALWAYS)], []),
        ([(ENDS, ENDS), (ALWAYS, ALWAYS)], []),
        ([(ENDS, ENDS)], ["OutboxWithoutRelay"]),
        ([(ALWAYS, ENDS)], ["OutboxWithoutRelay"]),
    ],
    ids=["runs", "one of two runs", "stopped", "lost its database"],
)
def test_an_outbox_without_a_relay_raises_an_alert(tmp_path, relays, alerts):
    series = {}
    for number, (sent, waiting) in enumerate(relays):
        series[RELAY.format("sent_rows_total", number)] = sent
        series[RELAY.format("waiting_rows", number)] = waiting
    check_alerts(tmp_path, series, alerts)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize(
    ("name", "values", "alerts"),
    [
        ('up{job="dledger-outbox-shop"}', ALWAYS, ["OutboxWithoutRelay"]),
        ("dledger_outbox_oldest_row_age_seconds", "0+15x31", ["OutboxDelayed"]),
        ("dledger_oldest_open_transaction_seconds", "0+15x31", ["TransactionOpen"]),
        ("dledger_oldest_open_transaction_seconds", "40+0x31", []),
        ("dledger_nameserver_certificate_days_left", "2+0x31", ["NameserverCertificateEnds"]),
    ],
)
def test_alerts_on_one_metric(tmp_path, name, values, alerts):
    check_alerts(tmp_path, {name: values}, alerts)


def test_the_outbox_alerts_use_the_metrics_of_a_relay():
    metrics = RelayMetrics()
    metrics.backlog = Backlog(0, None)
    exported = {sample.name for family in metrics.collect() for sample in family.samples}
    _, outbox = yaml.safe_load((DEPLOY / "prometheus/alerts.yaml").read_text())["groups"]
    assert set(METRIC.findall(json.dumps(outbox))) <= exported


def check_alerts(tmp_path, series, alerts):
    firing = [{"labels": f'{{alertname="Dledger{it}"}}', "value": 1} for it in alerts]
    expression = 'count by (alertname) (ALERTS{alertstate="firing"})'
    case = {
        "interval": "15s",
        "input_series": [
            {"series": name, "values": values.strip()} for name, values in series.items()
        ],
        "promql_expr_test": [{"expr": expression, "eval_time": "7m30s", "exp_samples": firing}],
    }
    rules = [str(DEPLOY / "prometheus/alerts.yaml")]
    path = tmp_path / "test.yaml"
    path.write_text(
        json.dumps({"rule_files": rules, "evaluation_interval": "15s", "tests": [case]})
    )
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
