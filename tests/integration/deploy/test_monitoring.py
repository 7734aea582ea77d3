"""Tests that the alerts and the dashboard use only metrics and labels that brokers export."""

import asyncio
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dledger.codes import RequestCode
from tests.integration.broker.test_metrics import scrape
from tests.support.brokers import TestClient as Client
from tests.support.brokers import broker_group, serving_leader
from tests.support.waiting import until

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


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
def test_prometheus_accepts_the_rules():
    rules = str(DEPLOY / "prometheus/alerts.yaml")
    done = subprocess.run(["promtool", "check", "rules", rules], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
