"""The tables of docs/performance.md, with one row per broker."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from benchmarks.peers import rows
from benchmarks.peers.report import rounded
from interop.table import markdown_table

# A peer's medians, by case and metric.
Medians = Mapping[rows.Row, float]
Column = rows.Row | Callable[[Medians], float]

FACTS = {"Version": "version", "Python client": "client", "Disks synced before the ack": "synced"}
SERVERS_US: rows.Row = (rows.LARGE[0], rows.SERVERS_TIME)
CLIENT_US: rows.Row = (rows.LARGE[0], rows.CLIENT_TIME)
# Marker in the page -> column title -> content.
TABLES: dict[str, dict[str, Column]] = {
    "throughput": {
        "Send 1 KiB": rows.LARGE,
        "Send 128 B": rows.SMALL,
        "Consume singly": rows.CONSUME_SINGLY,
        "Consume in batches": rows.CONSUME_BATCHES,
    },
    "cpu": {
        "Servers, µs": SERVERS_US,
        "Client, µs": CLIENT_US,
        "Client, % of a core": lambda found: found[rows.LARGE] * found[CLIENT_US] / 1e4,
    },
    "remoting": {"One message per request": rows.UNBATCHED, "Apache's Java client": rows.JAVA},
    "latency": {
        "Send p50": (rows.ONE_BY_ONE, "p50_ms"),
        "Send p99": (rows.ONE_BY_ONE, "p99_ms"),
        "End to end p50": (rows.END_TO_END, "p50_ms"),
        "End to end p99": (rows.END_TO_END, "p99_ms"),
    },
    "failover": {"Failover, s": rows.FAILOVER, "Idle, MB": rows.IDLE, "Peak, MB": rows.PEAK},
}
WORK_QUEUE = "work queue"  # marker in the page
WORK_QUEUE_COLUMNS = {"Prefetch 256": rows.PREFETCHING, "32 workers": rows.ONE_AT_A_TIME}
# dledger's peers -> the title of the column with their ratios to the other brokers.
RATIO_COLUMNS = {"dledger": "`receive` ÷ broker", "dledger-handlers": "`run` ÷ broker"}


def tables(lines: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the tables by marker. A table omits the brokers that have no value for it."""
    medians: dict[str, dict[rows.Row, float]] = {}
    facts: dict[str, list[str]] = {}
    for line in lines:
        row = line["name"], line["figure"]
        if line["peer"] != rows.LIMIT and row not in WORK_QUEUE_COLUMNS.values():
            title = line.get("title", line["peer"])
            medians.setdefault(title, {})[row] = line["value"]
            facts[title] = [title, *(line.get(key, "") for key in FACTS.values())]
    found = {"brokers": markdown_table(["Broker", *FACTS], facts.values())}
    for marker, columns in TABLES.items():
        cells = {
            title: [_cell(column, values) for column in columns.values()]
            for title, values in medians.items()
        }
        measured = ([title, *row] for title, row in cells.items() if set(row) != {"-"})
        found[marker] = markdown_table(["Broker", *columns], measured)
    return found


def work_queue_table(lines: Iterable[Mapping[str, Any]]) -> str:
    """Return the median work-queue rates with their ranges, and dledger's ratios to each."""
    found = {
        (line["peer"], row): line
        for line in lines
        if (row := (line["name"], line["figure"])) in WORK_QUEUE_COLUMNS.values()
    }
    head = ["Broker", "A worker's ack"]
    cells = {
        peer: [line.get("title", peer), line.get("acks", "")] for (peer, _), line in found.items()
    }
    compared = [peer for peer in RATIO_COLUMNS if peer in cells]
    for title, row in WORK_QUEUE_COLUMNS.items():
        head += [title, *(RATIO_COLUMNS[each] for each in compared)]
        for peer, texts in cells.items():
            line = found.get((peer, row))
            texts.append(_rate(line) if line else "-")
            for each in compared:
                own = None if peer in compared else found.get((each, row))
                texts.append(f"{own['value'] / line['value']:.2f}" if own and line else "-")
    return markdown_table(head, cells.values())


def _rate(line: Mapping[str, Any]) -> str:
    median, low, high = (rounded(line[key]) for key in ("value", "low", "high"))
    return f"{median} ({low} to {high})" if line["samples"] > 1 else median


def _cell(column: Column, medians: Medians) -> str:
    try:
        return rounded(column(medians) if callable(column) else medians[column])
    except KeyError:
        return "-"
