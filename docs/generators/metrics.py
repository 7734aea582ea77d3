"""Generator of the reference of a replica's Prometheus metrics."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final
from unittest.mock import MagicMock

from broker.activity.statistics import LatencyHistogram
from broker.monitoring.metrics import BrokerMetrics
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from docs.generators.markdown import join, table

INTRODUCTION: Final = """# Metrics

A replica serves these Prometheus metrics at `/metrics` if its `metrics_port` is set.
[Monitoring](../operations/monitoring.md) covers alerts and dashboards."""
NOTES: Final = """## Notes

* Counters start at zero when the process starts. The counters of a topic or consumer group also
  restart after a day without traffic.
* The leader counts sends and attempts. Each replica counts the messages that it delivers.
* The `dledger_consumer_…` metrics cover at most about 2,000 pairs of topic and consumer group.
* `dledger_topics` includes internal topics.
* `dledger_messages_returned_total` excludes RocketMQ's 5.x consumers."""


def pages() -> dict[str, str]:
    """Return the page of metrics."""
    rows = (
        (f"`{name}`" + (f"<br>{{{labels}}}" if labels else ""), kind, text)
        for name, kind, labels, text in dict.fromkeys(_metrics())  # large families come in parts
    )
    return {"metrics.md": join(INTRODUCTION, table(("Name", "Type", "Meaning"), rows), NOTES)}


def _metrics() -> Iterator[tuple[str, str, str, str]]:
    """Yield the name, type, labels and description of each metric."""
    context: Any = MagicMock()  # an empty broker
    context.statistics.put_times = LatencyHistogram()
    context.store.rows.get.return_value = None
    context.store.level = context.config.limits.dedup_ids_max = 0
    for family in BrokerMetrics(context).collect():
        name = family.name + {"counter": "_total", "info": "_info"}.get(family.type, "")
        labels = family.samples[0].labels if family.type == "info" else family._labelnames
        yield name, family.type, ", ".join(labels), family.documentation
    for line in b"".join(Acceptor(TlsSection()).metrics()).decode().splitlines():
        if line.startswith("# HELP "):
            name, _, text = line.removeprefix("# HELP ").partition(" ")
            yield name, "counter", "port, outcome", text
