"""Retention experiment: old segments are deleted while a producer runs at full speed."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import threading
import time
from pathlib import Path
from typing import NamedTuple, Self

from benchmarks import machine
from benchmarks.growth_experiments.clusters import (
    STORED_OVERHEAD_BYTES,
    WatchedCluster,
    cluster_of,
    limit_rate,
)
from benchmarks.growth_experiments.instrumented_broker import FILE
from benchmarks.growth_experiments.results import Check, Outcome, Plot, Point, Series, Setup
from cli.cluster import LocalCluster
from cli.commands.bench import run_cases
from dledger import MessageQueue
from dledger.bench import Load
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.errors import OffsetOutOfRangeError

TOPIC = "growth"
MIB = 1024 * 1024
PAUSE_MAX_MS = 50.0
BESIDE_SHARE_MAX = 0.5
SETTLE_S = 60.0
# Disk usage must be steady after this many times the retention limit is written.
TURNOVERS = 2.0
WRITTEN_MIN = 3.0
SLOW_MAX = 15.0
SEEKS_MAX = 5


class Sample(NamedTuple):
    """Disk usage at one time, as the maximum over all replicas."""

    at_s: float
    log_end: int
    log_bytes: int
    beside_bytes: int


def retention(setup: Setup) -> Outcome:
    """Publish until the log has been turned over several times."""
    kept, segment, seconds = (8 * MIB, MIB, 6.0) if setup.quick else (512 * MIB, 64 * MIB, 60.0)
    settings = {
        "store": {"retention_bytes": kept, "segment_bytes": segment, "snapshot_interval_s": 30.0},
        "timing": {"retention_check_s": 1.0 if setup.quick else 5.0},
    }
    disk_bytes = 4 * kept * (1 + STORED_OVERHEAD_BYTES / 1024) + 2e9
    with cluster_of(
        setup, disk_bytes=disk_bytes, kind=WatchedCluster, settings=settings
    ) as cluster:
        load = Load(nameserver=cluster.nameserver, topic=TOPIC, messages=setup.messages)
        limit = limit_rate(setup, load)
        rates = []
        term = cluster.status().groups[0].term or 0
        with DiskSampler(cluster) as watcher:
            begun = time.monotonic()
            while (at := time.monotonic() - begun) < seconds or not watcher.has_written(
                WRITTEN_MIN * kept
            ):
                if at > SLOW_MAX * seconds:
                    raise TimeoutError(
                        f"too little was written in {at:.0f} s to exercise retention"
                    )
                rate = run_cases(["send"], load)[0].messages_per_s
                rates.append(Point(x=max(at, 0.1), y=rate, limit=limit * 1e6 / load.size_bytes))
            ended = time.monotonic()
            wait_trimmed(cluster, kept + 2 * segment)
        elections = (cluster.status().groups[0].term or 0) - term
        out_of_range_reported = asyncio.run(reports_out_of_range(cluster.nameserver))
        pauses = {
            replica.id: pauses_of(cluster, replica.id, begun, ended)
            for _, replica in cluster.layout.replicas()
        }
    samples = watcher.samples
    for replica, found in pauses.items():
        setup.print_progress(f"{replica}: longest pause {max(p.late_ms for p in found):.1f} ms")
    setup.print_progress(
        f"written {samples[-1].log_end / 1e9:.2f} GB, kept {samples[-1].log_bytes / 1e6:.0f}"
    )
    return Outcome(
        plots=[publish_plot(rates), space_plot(samples, kept), pause_plot(pauses, begun)],
        checks=[
            *checks(pauses, samples, kept, out_of_range_reported),
            Check(name="elections during retention", value=elections, goal=0),
        ],
    )


class DiskSampler:
    """A thread that samples disk usage twice a second."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.samples: list[Sample] = []
        self._cluster = cluster
        self._begun = time.monotonic()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the thread and take a final sample."""
        self._stopping.set()
        self._thread.join()
        self.samples.append(self._sample())

    def has_written(self, log_end: float) -> bool:
        """Return whether the end of the log has reached `log_end`."""
        return bool(self.samples) and self.samples[-1].log_end >= log_end

    def _run(self) -> None:
        while not self._stopping.wait(0.5):
            self.samples.append(self._sample())

    def _sample(self) -> Sample:
        ends, logs, besides = [], [], []
        for _, replica in self._cluster.layout.replicas():
            home = self._cluster.directory / replica.id
            files = segments(home)
            if not files:
                continue
            newest, size = files[-1]
            ends.append(int(newest.name) + size)
            logs.append(sum(size for _, size in files))
            besides.append(machine.disk_bytes(home) - machine.disk_bytes(home / "log"))
        return Sample(time.monotonic() - self._begun, max(ends), max(logs), max(besides))


def segments(home: Path) -> list[tuple[Path, int]]:
    """Return a replica's segments and their sizes. The newest counts at full size."""
    found = []
    for path in sorted((home / "log").glob("[0-9]" * 20)):
        try:
            found.append((path, path.stat().st_size))
        except FileNotFoundError:
            continue  # just deleted by retention
    return found


def wait_trimmed(cluster: LocalCluster, bytes_max: int) -> None:
    """Wait until no replica's log is larger than `bytes_max`."""
    cluster.wait(
        lambda status: all(
            (replica.log_bytes or 0) <= bytes_max for replica in status.groups[0].replicas
        ),
        SETTLE_S,
    )


async def reports_out_of_range(nameserver: str) -> bool:
    """Return whether pulling deleted offsets fails and seeking to the start recovers."""
    async with AsyncPullConsumer("growth-late", nameserver=nameserver) as consumer:
        for queue in await consumer.queues(TOPIC):
            if not await consumer.offset_max(queue):
                continue  # a short run does not reach every queue
            consumer.seek(queue, 0)
            try:
                await consumer.pull(queue, timeout_s=1.0)
            except OffsetOutOfRangeError:
                if await reads_from_the_start(consumer, queue):
                    continue
            return False
    return True


async def reads_from_the_start(consumer: AsyncPullConsumer, queue: MessageQueue) -> bool:
    """Return whether the oldest message can be pulled. Retention may still be deleting."""
    for _ in range(SEEKS_MAX):
        await consumer.seek_to_begin(queue)
        with contextlib.suppress(OffsetOutOfRangeError):
            return bool(await consumer.pull(queue, timeout_s=5.0))
    return False


@dataclasses.dataclass(frozen=True)
class Pause:
    """A broker's longest event loop stall within one second. See `instrumented_broker`."""

    second: int
    late_ms: float
    own_ms: float
    busy_ms: float


def pauses_of(cluster: LocalCluster, replica: str, begun: float, ended: float) -> list[Pause]:
    """Return the stalls that a broker recorded between `begun` and `ended`."""
    lines = (cluster.directory / replica / FILE).read_text(encoding="ascii").splitlines()
    found = [Pause(**json.loads(line)) for line in lines]
    return [pause for pause in found if begun < pause.second < ended]


# --- plots and checks ---


def publish_plot(rates: list[Point]) -> Plot:
    """Plot the publish rate over time."""
    return Plot(
        name="retention-publish",
        title="Publishing while the oldest segments go, 1 KiB",
        x_label="seconds",
        y_label="messages/s",
        series=[Series(name="batched by the producer", points=rates)],
        over_time=True,
    )


def space_plot(samples: list[Sample], kept: int) -> Plot:
    """Plot disk usage against the amount written."""
    points = [
        (sample.log_end / 1e9, sample.log_bytes / 1e6, sample.beside_bytes / 1e6)
        for sample in samples
    ]
    level_from = TURNOVERS * kept / 1e9
    return Plot(
        name="retention-space",
        title=f"Space under retention of {kept / 1e6:.0f} MB",
        x_label="GB written to the log",
        y_label="MB on the disk of a replica",
        series=[
            Series(
                name="log",
                points=[Point(x=x, y=log) for x, log, _ in points],
                fit_from=level_from,
            ),
            Series(
                name="index, state and snapshots",
                points=[Point(x=x, y=beside) for x, _, beside in points],
                fit_from=level_from,
            ),
        ],
    )


def pause_plot(pauses: dict[str, list[Pause]], begun: float) -> Plot:
    """Plot the longest stall of each second."""
    return Plot(
        name="retention-pauses",
        title="Longest pause of the event loop in each second",
        x_label="seconds",
        y_label="ms",
        series=[
            Series(
                name=replica,
                points=[
                    Point(
                        x=pause.second - begun,
                        y=pause.late_ms,
                        more={"own_ms": pause.own_ms, "busy_ms": pause.busy_ms},
                    )
                    for pause in found
                ],
            )
            for replica, found in pauses.items()
        ],
        bound=PAUSE_MAX_MS,
        over_time=True,
    )


def checks(
    pauses: dict[str, list[Pause]], samples: list[Sample], kept: int, out_of_range_reported: bool
) -> list[Check]:
    """Return the goal checks of the experiment."""
    every = [pause for found in pauses.values() for pause in found]
    level = [sample for sample in samples if sample.log_end >= TURNOVERS * kept]
    found = [
        Check(
            name="longest pause of a broker's loop, ms",
            value=max(pause.late_ms for pause in every),
            goal=PAUSE_MAX_MS,
        ),
        Check(
            name="the same without waiting for a processor that others use, ms",
            value=max(pause.own_ms for pause in every),
            goal=PAUSE_MAX_MS,
        ),
        Check(
            name="readers of what is gone are told so (1: yes)",
            value=float(out_of_range_reported),
            goal=1.0,
            at_most=False,
        ),
    ]
    if level:
        share = max(sample.beside_bytes for sample in level) / kept
        name = "disk beside the log while it is turned over, as a share of the log"
        found.append(Check(name=name, value=round(share, 2), goal=BESIDE_SHARE_MAX))
    return found
