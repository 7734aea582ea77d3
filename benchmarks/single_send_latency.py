"""Latency of sequential sends, compared across checkouts in batches of twenty.

    python benchmarks/single_send_latency.py [--sends 3000] [PYTHON=]CHECKOUT ...

All clusters run at once and the client switches between them many times a second, so the ratios to
the first checkout hold even if the machine's speed varies. Two clones of one commit differ by up to
10%, so list each checkout several times. Servers run with PYTHON, or else with this interpreter.
Prints latencies, server CPU time per send, and the ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.machine import processor_s
from dledger import AsyncAdmin, AsyncProducer, Message
from dledger.bench.statistics import percentile

BATCH_SENDS = 20
WARM_UP_BATCHES = 10
# Runs in the checkout, with that checkout's code, until stdin is closed.
SERVE = """
import json, sys, tempfile
from pathlib import Path
from cli.cluster import LocalCluster, free_port_base
try:
    from cli.cluster.layout import ClusterSpec
except ImportError:  # of a release before it moved
    from cli.layout import ClusterSpec

with tempfile.TemporaryDirectory(prefix="dledger-lone-") as place:
    with LocalCluster(Path(place) / "data", ClusterSpec(port_base=free_port_base(10))) as cluster:
        pids = [cluster.pid(replica.id) for _, replica in cluster.layout.replicas()]
        print(json.dumps([cluster.nameserver, pids]), flush=True)
        sys.stdin.read()
"""


class Batch(NamedTuple):
    """Latencies and server CPU time of one batch of sequential sends."""

    seconds: list[float]
    processor_s: float


async def measure(clusters: list[tuple[str, list[int]]], sends: int) -> list[list[Batch]]:
    """Return the measured batches of each cluster."""
    found: list[list[Batch]] = [[] for _ in clusters]
    async with contextlib.AsyncExitStack() as stack:
        producers = []
        for nameserver, _ in clusters:
            async with AsyncAdmin(nameserver=nameserver) as admin:
                await admin.create_topic("lone", queue_count=4)
            producer = AsyncProducer("lone", nameserver=nameserver)
            producers.append(await stack.enter_async_context(producer))
        for _ in range(WARM_UP_BATCHES + sends // BATCH_SENDS):
            for producer, (_, pids), batches in zip(producers, clusters, found, strict=True):
                used_s, seconds = processor_s(*pids), []
                for _ in range(BATCH_SENDS):
                    began_s = time.perf_counter()
                    await producer.send(Message("lone", b"x" * 1024))
                    seconds.append(time.perf_counter() - began_s)
                batches.append(Batch(seconds, processor_s(*pids) - used_s))
    return [batches[WARM_UP_BATCHES:] for batches in found]


def table(names: list[str], found: list[list[Batch]]) -> str:
    """Return a table of results and ratios. The p50 ratio is a median over batches."""
    lines = [
        "| checkout | p50, ms | p99, ms | servers, µs a send | ratio of p50 | of processor time |"
    ]
    lines.append("|---" * 6 + "|")
    first = found[0]
    first_s = sum(batch.processor_s for batch in first)
    for name, batches in zip(names, found, strict=True):
        every = sorted(second for batch in batches for second in batch.seconds)
        used_s = sum(batch.processor_s for batch in batches)
        ratio = median(
            median(batch.seconds) / median(other.seconds)
            for batch, other in zip(batches, first, strict=True)
        )
        p50_ms, p99_ms = (percentile(every, part) * 1000 for part in (0.5, 0.99))
        each_us = used_s / len(every) * 1e6
        lines.append(
            f"| {name} | {p50_ms:.2f} | {p99_ms:.2f} | {each_us:,.0f} "
            f"| {ratio:.3f} | {used_s / first_s:.3f} |"
        )
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("checkouts", nargs="+", metavar="[PYTHON=]CHECKOUT")
    parser.add_argument("--sends", type=int, default=3000, help="sends per checkout")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        clusters = []
        for text in options.checkouts:
            python, _, checkout = text.rpartition("=")
            server = subprocess.Popen(
                [python or sys.executable, "-c", SERVE],
                cwd=checkout,
                env=os.environ | {"PYTHONPATH": str(Path(checkout).resolve())},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(server)  # on exit, closes stdin and waits
            clusters.append(json.loads(server.stdout.readline()))
        print(table(options.checkouts, asyncio.run(measure(clusters, options.sends))))


if __name__ == "__main__":
    main()
