"""The main table of performance results, compared with the limit program.

    make bench                           about 15 minutes; to build/bench.json
    python benchmarks/table.py --rows paced,batch
    python benchmarks/table.py --quick   smoke test with one small round

Each case alternates with the limit program (`disk_ceiling.py`), so that a temporarily busy disk
affects both. Results are medians. A rate is compared with the limit program's throughput for the
same window, and a latency with its latency for a single 1 KiB write.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import functools
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks import disk_ceiling, failover, machine, single_send_throughput, slow_follower
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from cli.commands.bench import run_cases
from dledger.bench import Load
from dledger.client.sync.admin import Admin

MIB = 1024 * 1024
# `dledger bench` divides `--messages` by this in the paced case.
PACED_DIVISOR = 10
STORED_OVERHEAD_BYTES = 400  # upper estimate per message, in the log and the state


class Goal(NamedTuple):
    """A lower or upper bound on one metric of a row."""

    figure: str
    value: float
    at_most: bool = False


class Row(NamedTuple):
    """A table row that `dledger bench` can measure.

    Each message size has its own `topic`, for the cases that read messages back.
    """

    name: str
    case: str
    goals: tuple[Goal, ...]
    load: dict[str, Any]
    topic: str = "bench"


Lines = Iterator[dict[str, Any]]

CASES = {
    "send-1k": Row("send, 1 KiB", "send", (Goal("messages_per_s", 120_000),), {}),
    "send-128": Row(
        "send, 128 B", "send", (Goal("messages_per_s", 250_000),), {"size_bytes": 128}, "bench-128"
    ),
    "batch": Row(
        "batches of 100, 1 KiB",
        "batch",
        (Goal("megabytes_per_s", 200), Goal("ratio_to_limit", 0.6)),
        {"window": 1600},
    ),
    "latency": Row(
        "one send after the other",
        "latency",
        (Goal("p50_ms", 0.6, at_most=True), Goal("p99_ms", 2.0, at_most=True)),
        {},
    ),
    "end-to-end": Row(
        "end to end at 1,000/s",
        "end-to-end",
        (Goal("p50_ms", 1.5, at_most=True), Goal("p99_ms", 5.0, at_most=True)),
        {"rate_per_s": 1000.0},
        "bench-end-to-end",
    ),
    "read-1k": Row(
        "read a backlog, 1 KiB", "read", (Goal("messages_per_s", 150_000),), {}, "read-1024"
    ),
    "read-128": Row(
        "read a backlog, 128 B",
        "read",
        (Goal("messages_per_s", 250_000),),
        {"size_bytes": 128},
        "read-128",
    ),
    "raw": Row("the same, raw, 1 KiB", "raw", (Goal("megabytes_per_s", 400),), {}, "read-1024"),
    "fan-out": Row(
        "fan-out to 10 groups", "fan-out", (Goal("messages_per_s", 300_000),), {}, "bench-fan-out"
    ),
}
READING = ("read", "raw")
FIGURES = {
    "messages_per_s": "messages/s",
    "megabytes_per_s": "MB/s",
    "p50_ms": "p50, ms",
    "p99_ms": "p99, ms",
    "max_ms": "maximum, ms",
    "ratio_to_limit": "ratio to the limit program",
}


def resident_mb(pid: int) -> float:
    """Return the resident memory of a process in MB."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return round(pages * os.sysconf("SC_PAGE_SIZE") / 1e6, 1)


def private_mb(pid: int) -> float:
    """Return a process's anonymous memory in MB, without reclaimable file pages."""
    for text in Path(f"/proc/{pid}/status").read_text().splitlines():
        name, _, rest = text.partition(":")
        if name == "RssAnon":
            return round(int(rest.split()[0]) * 1024 / 1e6, 1)
    raise ValueError(f"no RssAnon in /proc/{pid}/status")


def servers(cluster: LocalCluster) -> dict[str, int]:
    """Return the pids of all running servers, by name."""
    names = ["nameserver-0", *(f"broker-a-{number}" for number in range(3))]
    return {name: pid for name in names if (pid := cluster.pid(name)) is not None}


def memory(cluster: LocalCluster, of: Callable[[int], float] = resident_mb) -> float:
    """Return the memory of the largest broker in MB."""
    found = servers(cluster).items()
    return max(of(pid) for name, pid in found if name.startswith("broker"))


def line(
    name: str, figure: str, value: float, goal: float | None, at_most: bool = False, **more: Any
) -> dict[str, Any]:
    """Build one result line."""
    reached = None if goal is None else (value <= goal if at_most else value >= goal)
    return {
        "name": name,
        "figure": figure,
        "value": round(value, 3 if figure == "ratio_to_limit" else 2),
        "goal": goal,
        "reached": reached,
        **more,
    }


@contextmanager
def fresh_cluster() -> Iterator[LocalCluster]:
    """Run a new three-replica cluster and delete its data on exit."""
    with (
        tempfile.TemporaryDirectory(prefix="dledger-bench-") as directory,
        LocalCluster(Path(directory), ClusterSpec(port_base=free_port_base(10))) as cluster,
    ):
        yield cluster


def base_load(cluster: LocalCluster, options: argparse.Namespace) -> Load:
    """Return the default load, which each row modifies."""
    return Load(nameserver=cluster.nameserver, messages=options.messages)


# --- rows -------------------------------------------------------------------------------------


def at_rest(cluster: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield the CPU and memory usage of the idle cluster."""
    time.sleep(3)  # let startup work finish
    before = {name: machine.processor_s(pid) for name, pid in servers(cluster).items()}
    time.sleep(options.idle_s)
    used = sum(machine.processor_s(pid) - before[name] for name, pid in servers(cluster).items())
    share = used / options.idle_s * 100
    yield line("idle processor, all servers", "percent of a core", share, 3, True)
    yield line("memory of a broker, idle", "MB", memory(cluster), 60, True)


def measure_row(row: Row, cluster: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield the results of a case, alternating it with the limit program."""
    load = dataclasses.replace(base_load(cluster, options), topic=row.topic, **row.load)
    if row.case in READING:
        fill(load)
    ceilings, figures = [], []
    for _ in range(options.rounds):
        ceilings.append(limit_of(load, options))
        figures.append(run_cases([row.case], load)[0].as_dict())
    rate = median_of(figures, "megabytes_per_s") / median_of(ceilings, "megabytes_per_s")
    for goal in row.goals:
        is_latency = goal.figure.endswith("_ms")
        value = rate if goal.figure == "ratio_to_limit" else median_of(figures, goal.figure)
        limit_name = goal.figure if is_latency else "megabytes_per_s"
        ceiling = median_of(ceilings, limit_name)
        more = {
            f"limit_{limit_name}": ceiling,
            "ratio_to_limit": round(value / ceiling if is_latency else rate, 3),
        }
        yield line(row.name, goal.figure, value, goal.value, goal.at_most, **more)


def fill(load: Load) -> None:
    """Ensure that the topic has enough messages for a read case."""
    with Admin(nameserver=load.nameserver) as admin:
        held = 0
        if load.topic in admin.topics():
            queues = admin.queues(load.topic)
            held = sum(admin.offset_max(queue) - admin.offset_min(queue) for queue in queues)
    if held < load.messages:
        run_cases(["batch"], dataclasses.replace(load, messages=load.messages + load.batch))


def limit_of(load: Load, options: argparse.Namespace) -> dict[str, float]:
    """Return the limit program's MB/s for this window, and its single-write latency."""
    window_bytes = max(disk_ceiling.READ_BYTES, load.window * load.size_bytes)
    most = disk_ceiling.measure(options.limit_megabytes, 64 * 1024, window_bytes)
    lone = disk_ceiling.measure(1, 1024, 1024)
    return {
        "megabytes_per_s": most["megabytes_per_s"],
        "p50_ms": lone["group_p50_ms"],
        "p99_ms": lone["group_p99_ms"],
    }


def median_of(figures: list[dict[str, Any]], name: str) -> float:
    """Return the median of a metric."""
    return statistics.median(float(entry[name]) for entry in figures)


def paced(cluster: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield the latency at half of the producer's maximum rate."""
    load = base_load(cluster, options)
    maxima, figures = [], []
    for _ in range(options.rounds):
        maxima.append(run_cases(["send"], load)[0].messages_per_s)
        offered = maxima[-1] / 2
        count = int(offered * options.paced_s) * PACED_DIVISOR
        half = dataclasses.replace(load, rate_per_s=offered, messages=max(1, count))
        figures.append(run_cases(["paced"], half)[0].as_dict())
    more = {
        "offered_per_s": round(statistics.median(maxima) / 2),
        "achieved_per_s": median_of(figures, "messages_per_s"),
        "p50_ms": median_of(figures, "p50_ms"),
        "max_ms": max(float(str(entry["max_ms"])) for entry in figures),
    }
    name = "send at half of the maximum rate, 1 KiB"
    yield line(name, "p99_ms", median_of(figures, "p99_ms"), 15, True, **more)


def unbatched_sends(
    size: int, goal: float, cluster: LocalCluster, options: argparse.Namespace
) -> Lines:
    """Yield the rate with one message per request, as official clients send."""
    topic = f"single-{size}"
    address = asyncio.run(single_send_throughput.leader_of(cluster.nameserver, topic, 4))
    shape = argparse.Namespace(queues=4, size=size, messages=options.messages, window=1000)
    load = dataclasses.replace(base_load(cluster, options), size_bytes=size)
    ceilings, rates = [], []
    for _ in range(options.rounds):
        ceilings.append(limit_of(load, options))
        rates.append(
            asyncio.run(single_send_throughput.send(address, topic, shape))["messages_per_s"]
        )
    ceiling, rate = median_of(ceilings, "megabytes_per_s"), statistics.median(rates)
    more = {
        "limit_megabytes_per_s": ceiling,
        "ratio_to_limit": round(rate * size / 1e6 / ceiling, 3),
    }
    yield line(f"one message a request, {size} B", "messages_per_s", rate, goal, **more)


def after_many(_: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield broker memory after many messages, on a separate cluster."""
    count, size = options.many, 128
    wanted = 3 * 2 * count * (size + STORED_OVERHEAD_BYTES)
    machine.require_disk_space(Path(tempfile.gettempdir()), wanted, f"{count:,} messages")
    with fresh_cluster() as cluster:
        load = Load(
            nameserver=cluster.nameserver,
            messages=count,
            size_bytes=size,
            topic="many",
            window=4000,
        )
        figures = run_cases(["batch"], load)[0].as_dict()
        time.sleep(3)  # let the followers finish applying
        more = {"private_mb": memory(cluster, private_mb)}
        name = f"memory of a broker, after {figures['messages']:,} messages"
        yield line(name, "MB", memory(cluster), 250, True, **more)


def outage(_: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield broker memory with a suspended follower, on a separate cluster."""
    with fresh_cluster() as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("t", queue_count=1)
        found = slow_follower.measure(cluster, options.outage_s, 4000)
    names = (
        "leader_rss_max_while_stopped_mib",
        "leader_rss_max_while_catching_up_mib",
        "follower_rss_max_mib",
    )
    value = max(float(str(found[name])) for name in names) * MIB / 1e6
    name = "memory of a broker, a follower standing still"
    yield line(name, "MB", value, 300, True, **found)


def leader_killed(cluster: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield the producer's pauses when the leader is killed."""
    gaps = sorted(asyncio.run(failover.trials(cluster, options.trials)))
    yield line("leader killed", "p50_ms", statistics.median(gaps), 200, True)
    yield line("leader killed", "max_ms", gaps[-1], 600, True)


def leader_silent(cluster: LocalCluster, options: argparse.Namespace) -> Lines:
    """Yield the pause when the leader is suspended with its connections open."""
    count = max(1, options.trials // 3)
    gaps = sorted(asyncio.run(failover.trials(cluster, count, signal.SIGSTOP)))
    yield line("leader silent", "max_ms", gaps[-1], 1200, True)


ROWS: dict[str, Callable[[LocalCluster, argparse.Namespace], Lines]] = {
    "idle": at_rest,
    **{name: functools.partial(measure_row, row) for name, row in CASES.items()},
    "paced": paced,
    "single-1k": functools.partial(unbatched_sends, 1024, 60_000),
    "single-128": functools.partial(unbatched_sends, 128, 70_000),
    "leader-killed": leader_killed,
    "leader-silent": leader_silent,
    "outage": outage,
    "many": after_many,
}


# --- command line and output ---


def markdown(lines: list[dict[str, Any]]) -> str:
    """Format the results as a Markdown table."""
    rows = [
        "| case | figure | measured | goal | ratio to the limit program |",
        "|---|---|---|---|---|",
    ]
    for entry in lines:
        mark = {True: " (reached)", False: "", None: ""}[entry["reached"]]
        ratio = entry.get("ratio_to_limit", "")
        figure = FIGURES.get(entry["figure"], entry["figure"])
        rows.append(
            f"| {entry['name']} | {figure} | {readable(entry['value'])} "
            f"| {entry['goal']:,}{mark} | {ratio} |"
        )
    return "\n".join(rows)


def readable(value: float) -> str:
    """Format a value, without decimals from 1,000 up."""
    return f"{value:,.0f}" if value >= 1000 else f"{value:,}"


def chosen(text: str) -> list[str]:
    """Parse `--rows` and return the row names in table order."""
    names = {name.strip() for name in text.split(",") if name.strip()}
    unknown = sorted(names - ROWS.keys())
    if unknown:
        raise argparse.ArgumentTypeError(
            f"unknown row {unknown[0]!r}: expected one of {', '.join(ROWS)}"
        )
    return [name for name in ROWS if name in names]


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=chosen, default=list(ROWS), metavar="NAME,...")
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--trials", type=int, default=30)
    parser.add_argument("--idle-s", type=float, default=10.0)
    parser.add_argument("--paced-s", type=float, default=5.0)
    parser.add_argument("--outage-s", type=float, default=30.0)
    parser.add_argument("--many", type=int, default=10_000_000)
    parser.add_argument("--limit-megabytes", type=int, default=300)
    parser.add_argument("--quick", action="store_true", help="smoke test with small sizes")
    parser.add_argument("--out", type=Path, default=Path("build/bench.json"))
    options = parser.parse_args(arguments)
    if options.quick:
        options.messages, options.rounds, options.trials = 2000, 1, 1
        options.idle_s, options.paced_s, options.outage_s = 1.0, 0.5, 1.0
        options.limit_megabytes, options.many = 20, 20_000
    return options


def main() -> None:
    """Measure, print the table and save it as JSON."""
    options = parse()
    machine.interrupt_on_sigterm()
    about = machine.facts()
    lines = []
    with fresh_cluster() as cluster:
        for row in options.rows:
            started = time.perf_counter()
            for entry in ROWS[row](cluster, options):
                print(json.dumps(entry), flush=True)
                lines.append({"row": row, **entry})
            print(f"{row}: {time.perf_counter() - started:.1f} s", file=sys.stderr, flush=True)
    options.out.parent.mkdir(parents=True, exist_ok=True)
    options.out.write_text(json.dumps({"machine": about, "lines": lines}, indent=1) + "\n")
    print(f"{markdown(lines)}\n\n{machine.describe(about)}")


if __name__ == "__main__":
    main()
