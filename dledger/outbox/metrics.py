"""The Prometheus metrics of a relay. A scrape reads only memory, never the database."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from dledger.outbox.rows import Backlog

if TYPE_CHECKING:
    from prometheus_client.core import Metric

UNRESPONSIVE_S: Final = 15.0


class RelayMetrics:
    """A relay's counters and its last measurement of the table, as a Prometheus collector.

    Attributes:
        waiting_since: The monotonic time at which the current call to the database began.
    """

    def __init__(self) -> None:
        self.sent = 0
        self.send_failures = 0
        self.database_errors = 0
        self.backlog: Backlog | None = None
        self.waiting_since: float | None = None

    def describe(self) -> Iterator[Metric]:
        """Yield the metrics, so that a registry knows their names."""
        return self.collect()

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. The gauges have no value while the table cannot be measured."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        count = age_s = None
        since = self.waiting_since
        is_unresponsive = since is not None and time.monotonic() - since > UNRESPONSIVE_S
        if (backlog := self.backlog) is not None and not is_unresponsive:
            count = backlog.row_count
            age_s = max(0.0, time.time() - backlog.oldest_ms / 1000) if backlog.oldest_ms else 0.0
        for kind, name, text, value in (
            (GaugeMetricFamily, "waiting_rows", "Rows in the table, up to 100,000.", count),
            (GaugeMetricFamily, "oldest_row_age_seconds", "Age of the oldest row.", age_s),
            (CounterMetricFamily, "sent_rows", "Rows that were sent and deleted.", self.sent),
            (CounterMetricFamily, "send_failures", "Failed attempts of rows.", self.send_failures),
            (CounterMetricFamily, "database_errors", "Failed rounds.", self.database_errors),
        ):
            yield kind(f"dledger_outbox_{name}", text, value=value)
