"""What a broker group costs with few and with many deduplication ids.

    python benchmarks/id_capacity.py [--ids 1000000 10000000] [--replicas 1] [--rounds 7]

Each number of ids gets its own cluster with default settings. After they are filled, the clusters
take turns at these measurements, each of which adds about 45,000 ids:

* `stream_us`, `single_us`: the brokers' CPU time per send with an id, for a stream of sends and for
  sends one at a time.
* `restart_s`: from the start of the killed replicas until they recognize the oldest id.
* `memory_mb`: the largest resident anonymous memory of a replica, before the restart.

`snapshot_kb` is the size of a snapshot that a replica takes at the end. The last line has the
ratios of the medians, of the last number of ids to the first.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from unittest import mock

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.machine import describe, disk_bytes, facts, interrupt_on_sigterm, processor_s
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import AsyncProducer, Message
from dledger.errors import RouteNotFoundError

MESSAGE = Message("payments", bytes(100))
STREAM_COUNT = 44_000
SINGLE_COUNT = 1000
SETTLE_S = 3.0
TIMEOUT_S = 120.0


class Subject:
    """A cluster, and the ids that it has stored."""

    def __init__(self, cluster: LocalCluster, directory: Path, replicas: int) -> None:
        self.cluster = cluster
        self.directory = directory
        self.names = [f"broker-a-{number}" for number in range(replicas)]
        self.id_count = 0
        self.figures: dict[str, list[float]] = defaultdict(list)

    def pids(self) -> list[int]:
        return [pid for name in self.names if (pid := self.cluster.pid(name))]

    async def send(self, count: int, *, is_stream: bool) -> float:
        """Send messages with new ids, and return the brokers' CPU time per message in µs."""
        async with AsyncProducer(nameserver=self.cluster.nameserver) as producer:
            began_s = processor_s(*self.pids())
            for number in range(self.id_count, self.id_count + count):
                sent = producer.send(MESSAGE, dedup_id=f"payment-{number}")
                await (producer.wait_room() if is_stream else sent)
                if number % 1_000_000 == 999_999:
                    print(f"{number + 1:,} ids", file=sys.stderr)
            await producer.wait_idle()
            assert not producer.statistics().failed
        self.id_count += count
        return (processor_s(*self.pids()) - began_s) / count * 1e6

    async def restart(self) -> float:
        for name in self.names:
            self.cluster.kill(name)
        began_s = time.perf_counter()
        for name in self.names:
            self.cluster.start_one(name)
        while time.perf_counter() < began_s + TIMEOUT_S:
            with suppress(RouteNotFoundError):
                async with AsyncProducer(nameserver=self.cluster.nameserver) as producer:
                    assert (await producer.send(MESSAGE, dedup_id="payment-0")).deduplicated
                    return time.perf_counter() - began_s
            await asyncio.sleep(0.05)
        raise TimeoutError("the replicas did not start")

    async def measure(self) -> None:
        self.figures["stream_us"].append(await self.send(STREAM_COUNT, is_stream=True))
        self.figures["single_us"].append(await self.send(SINGLE_COUNT, is_stream=False))
        self.figures["memory_mb"].append(max(map(anonymous_mb, self.pids())))
        self.figures["restart_s"].append(await self.restart())

    async def measure_snapshot(self) -> None:
        began_s = time.time()
        with mock.patch.dict(os.environ, DLEDGER_BROKER__STORE__SNAPSHOT_INTERVAL_S="1"):
            await self.restart()
        await self.send(1, is_stream=False)
        self.cluster.wait(lambda _: bool(self._snapshot_sizes(began_s)), TIMEOUT_S)
        self.figures["snapshot_kb"].append(max(self._snapshot_sizes(began_s)) / 1000)

    def _snapshot_sizes(self, since_s: float) -> list[int]:
        files = [path.stat() for path in self.directory.rglob("snapshots/0*/data.mdb")]
        return [file.st_size for file in files if file.st_mtime > since_s]


def anonymous_mb(pid: int) -> float:
    fields = dict(
        line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines()
    )
    return int(fields["RssAnon"].split()[0]) * 1024 / 1e6


async def compare(subjects: list[Subject], counts: list[int], rounds: int) -> None:
    for subject, count in zip(subjects, counts, strict=True):
        print(
            json.dumps(
                {"ids": count, "fill_us": round(await subject.send(count, is_stream=True), 1)}
            )
        )
    await asyncio.sleep(SETTLE_S)
    for subject in subjects:
        print(
            json.dumps(
                {"ids": subject.id_count, "filled_mb": max(map(anonymous_mb, subject.pids()))}
            )
        )
    for number in range(rounds):
        for subject in subjects[:: 1 if number % 2 else -1]:
            await subject.measure()
    for subject in subjects:
        await subject.measure_snapshot()
    medians = [{name: median(each) for name, each in one.figures.items()} for one in subjects]
    for subject, count, found in zip(subjects, counts, medians, strict=True):
        index_mb = sum(map(disk_bytes, subject.directory.rglob("state/ids"))) / 1e6
        figures = {**found, "index_mb": index_mb / len(subject.names)}
        print(json.dumps({"ids": count, **{name: round(x, 2) for name, x in figures.items()}}))
    print(json.dumps({name: round(medians[-1][name] / x, 2) for name, x in medians[0].items()}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ids", type=int, nargs="+", default=[1_000_000, 10_000_000])
    parser.add_argument("--replicas", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    interrupt_on_sigterm()
    print(describe(facts()))
    with ExitStack() as stack:
        subjects = []
        for _ in options.ids:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            spec = ClusterSpec(replicas=options.replicas, port_base=free_port_base(16))
            cluster = stack.enter_context(LocalCluster(directory, spec))
            subjects.append(Subject(cluster, directory, options.replicas))
        uvloop.run(compare(subjects, options.ids, options.rounds))


if __name__ == "__main__":
    main()
