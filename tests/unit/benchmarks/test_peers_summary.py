"""Tests for the tables that the broker comparison writes to the manual."""

from benchmarks.peers import report, rows, summary
from benchmarks.peers.report import Results, Sample


def tables():
    samples = [
        Sample("a", *rows.LARGE, 32_892.5),
        Sample("a", *summary.CLIENT_US, 20.0),
        Sample("b", *rows.FAILOVER, 0.05),
        Sample(rows.LIMIT, *rows.LARGE, 100_000.0),
    ]
    found = summary.tables(report.lines(Results(facts={"a": {"title": "A"}}, samples=samples)))
    return {marker: text.splitlines()[2:] for marker, text in found.items()}


def test_a_table_has_only_the_brokers_that_were_measured_for_it():
    assert tables()["throughput"] == ["| A | 32,900 | - | - | - |"]
    assert tables()["failover"] == ["| b | 0.05 | - | - |"]


def test_the_clients_share_of_a_core_is_its_rate_times_its_cpu_time():
    assert tables()["cpu"] == ["| A | - | 20 | 65.8 |"]


def test_the_work_queue_table_has_ranges_and_ratios():
    samples = [
        *(Sample("dledger", *rows.PREFETCHING, rate) for rate in (200, 300, 900)),
        Sample("a", *rows.PREFETCHING, 600),
        Sample("a", *rows.ONE_AT_A_TIME, 50),
        Sample("b", *rows.LARGE, 1),
    ]
    lines = report.lines(Results(facts={"a": {"acks": "confirmed"}}, samples=samples))
    assert summary.work_queue_table(lines).splitlines()[2:] == [
        "| dledger |  | 300 (200 to 900) | - | - | - |",
        "| a | confirmed | 600 | 0.50 | 50 | - |",
    ]


def test_each_kind_of_dledger_worker_has_its_own_ratios():
    rates = {"dledger": 100, "dledger-handlers": 300, "a": 200}
    samples = [Sample(peer, *rows.ONE_AT_A_TIME, rate) for peer, rate in rates.items()]
    lines = report.lines(Results(samples=samples))
    assert summary.work_queue_table(lines).splitlines()[2:] == [
        "| dledger |  | - | - | - | 100 | - | - |",
        "| dledger-handlers |  | - | - | - | 300 | - | - |",
        "| a |  | - | - | - | 200 | 0.50 | 1.50 |",
    ]
    assert "dledger-handlers" not in summary.tables(lines)["brokers"]
