"""Soak test of retention on a nearly full volume, with leader kills. Needs root.

    .venv/bin/python benchmarks/retention_soak.py --minutes 60

Three replicas with default settings share one tmpfs in a private mount namespace. A busy topic
fills it within minutes, so retention must turn the whole log over again and again. The leader is
killed about once a minute. One replica is never killed, so that a leak in it would show.

The run is valid if:

* The busy topic's consumer, which lags by a third of what the volume holds, gets every acknowledged
  message, and messages of half that age are found by key.
* Two quiet topics that are kept until consumed lose nothing. One is consumed several turnovers
  late, the other only at the end.
* Sends never stop for a minute, no server exits, and none leaks memory, descriptors or threads.

The verdict, the plots and the servers' logs go to `--out`. Exit code: 0 for a pass, 4 for a
violation, 5 if the run was inconclusive.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks import machine
from benchmarks.growth_experiments.plots import draw
from benchmarks.growth_experiments.results import Plot, Point, Series
from benchmarks.soak_support import leak_detection
from benchmarks.soak_support.clients import Clients, InconclusiveError
from benchmarks.soak_support.retention_load import BODY_BYTES, DRAIN_S
from broker.config import StoreSection
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import Admin
from dledger.errors import DLedgerError

MB = 1_000_000
REPLICAS = 3
STORED_BYTES = BODY_BYTES + 250  # per message, with headers and index
SAMPLE_INTERVAL_S = 5.0
BETWEEN_KILLS_S = (40.0, 80.0)
DOWN_S = (1.0, 15.0)
STALL_S_MAX = 60.0
PLOTS = {
    "memory": ("Anonymous memory of each replica", "MB"),
    "disk": ("Space on the volume", "MB"),
    "latency": ("Send latency in each interval of 5 s", "ms"),
}


class RetentionSoak:
    """One run."""

    def __init__(self, cluster: LocalCluster, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._options = options
        self._random = random.Random(options.seed)
        self._replicas = [replica.id for _, replica in cluster.layout.replicas()]
        self._monitor = leak_detection.ResourceMonitor()
        self._curves: dict[str, dict[str, list[Point]]] = {
            name: defaultdict(list) for name in PLOTS
        }
        self._began = time.monotonic()
        self._down: tuple[str, float] | None = None  # (killed replica, restart time)
        self._kills = 0
        self._longest_stall_s = 0.0

    def run(self) -> tuple[list[str], dict[str, Any]]:
        """Run the test and return its problems and statistics."""
        options = self._options
        usable = options.volume_mb * MB - StoreSection().retention_free_bytes
        lag_s = usable / REPLICAS / STORED_BYTES / options.rate / 3
        load = Clients("retention_load", self._cluster.nameserver, str(options.rate), str(lag_s))
        try:
            problems = self._run_until(self._began + options.minutes * 60, load)
            self._restart(at_once=True)
            code = load.finish(DRAIN_S + 60)
        finally:
            load.finish(0)
        figures = dict(load.newest)
        if code == 0:
            problems += figures.pop("problems")
        elif not problems:
            raise InconclusiveError(f"the load process exited with status {code}")
        histories = self._monitor.histories()
        segments = sorted((self._cluster.directory / self._replicas[0] / "log").glob("[0-9]" * 20))
        kept_bytes = max(point.y for point in self._curves["disk"]["log"]) * MB / REPLICAS
        figures |= {
            "consumer_lag_s": round(lag_s),
            "leader_kills": self._kills,
            "turnovers": round(int(segments[0].name) / kept_bytes, 1),
            "longest_stall_s": round(self._longest_stall_s),
            "free_mb_min": round(min(point.y for point in self._curves["disk"]["free"])),
            "processes": [leak_detection.describe(history) for history in histories],
        }
        return problems + leak_detection.verdict(histories), figures

    def _run_until(self, end: float, load: Clients) -> list[str]:
        """Sample and kill until `end`. Return the problem that ended the run early, if any."""
        kill_at = time.monotonic() + self._random.uniform(*BETWEEN_KILLS_S)
        acknowledged, acknowledged_at = 0, time.monotonic()
        while (now := time.monotonic()) < end:
            if load.pid is None:
                raise InconclusiveError("the load process exited unexpectedly")
            self._sample(now, load.newest)
            for name, reason in self._cluster.failures().items():
                if self._down is None or name != self._down[0]:
                    return [f"{name} exited unexpectedly: {reason}"]
            if (count := load.newest.get("acknowledged", 0)) > acknowledged:
                acknowledged, acknowledged_at = count, now
            self._longest_stall_s = max(self._longest_stall_s, now - acknowledged_at)
            if self._longest_stall_s > STALL_S_MAX:
                return [f"no send was acknowledged for {STALL_S_MAX:g} s"]
            self._restart()
            if self._down is None and now >= kill_at and self._kill_leader():
                self._log(f"{acknowledged:,} acknowledged, failed: {load.newest.get('failures')}")
                kill_at = now + self._random.uniform(*BETWEEN_KILLS_S)
            time.sleep(SAMPLE_INTERVAL_S)
        return []

    def _sample(self, now: float, load: dict[str, Any]) -> None:
        def record(plot: str, series: str, value: float) -> None:
            self._curves[plot][series].append(Point(x=(now - self._began) / 60, y=value))

        directory = self._cluster.directory
        for name in self._replicas:
            pid = self._cluster.pid(name)
            if name == self._replicas[0]:  # the others do not live long enough to be judged
                self._monitor.sample(name, pid, now)
            if pid is not None and (sample := leak_detection.read_sample(pid, now)):
                record("memory", name, sample.memory_bytes / MB)
        usage = shutil.disk_usage(directory)
        log_bytes = sum(machine.disk_bytes(directory / name / "log") for name in self._replicas)
        record("disk", "log", log_bytes / MB)
        record("disk", "beside the log", (usage.used - log_bytes) / MB)
        record("disk", "free", usage.free / MB)
        for name in ("p50", "p99"):
            if f"{name}_ms" in load:
                record("latency", name, load[f"{name}_ms"])

    def _kill_leader(self) -> bool:
        """Kill the leader, or make another replica lead if it is the one that is never killed."""
        leader = self._cluster.leader()
        if leader == self._replicas[0]:
            with suppress(DLedgerError), Admin(nameserver=self._cluster.nameserver) as admin:
                admin.transfer_leader(self._cluster.group_of(leader))
        if leader not in self._replicas[1:]:
            return False
        self._cluster.kill(leader)
        self._kills += 1
        self._down = leader, time.monotonic() + self._random.uniform(*DOWN_S)
        self._log(f"killed the leader {leader}")
        return True

    def _restart(self, *, at_once: bool = False) -> None:
        if self._down is not None and (at_once or time.monotonic() >= self._down[1]):
            self._cluster.start_one(self._down[0])
            self._down = None

    def save(self, out: Path) -> None:
        """Write the plots and copy the servers' logs."""
        for process in self._cluster.plans():
            shutil.copyfile(process.log_path, out / f"{process.name}.log")
        for name, (title, unit) in PLOTS.items():
            curves = self._curves[name].items()
            plot = Plot(
                name=name,
                title=title,
                x_label="minutes",
                y_label=unit,
                series=[Series(name=label, points=points) for label, points in curves],
                over_time=True,
            )
            if plot.series:
                draw(plot, out / f"{name}.svg")

    def _log(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._began), 60)
        print(f"[{minutes:2}:{seconds:02}] {text}", file=sys.stderr, flush=True)


def soak(volume: Path, options: argparse.Namespace) -> tuple[list[str], dict[str, Any]]:
    """Run a cluster and the test on a mounted volume."""
    spec = ClusterSpec(replicas=REPLICAS, port_base=free_port_base(10))
    with LocalCluster(volume / "data", spec) as cluster:
        run = RetentionSoak(cluster, options)
        try:
            return run.run()
        finally:
            run.save(options.out)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60.0, help="duration of the load")
    parser.add_argument("--rate", type=float, default=1000.0, help="messages of 1 KiB per second")
    parser.add_argument("--volume-mb", type=int, default=500, help="size of the shared volume")
    parser.add_argument("--seed", type=int, default=random.randrange(10_000))
    parser.add_argument("--out", type=Path, default=Path("build/retention-soak"))
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if os.getuid():
        parser.error("mounting the volume needs root")
    if not options.in_namespace:
        os.execvp("unshare", ["unshare", "--mount", *sys.orig_argv, "--in-namespace"])
    machine.interrupt_on_sigterm()
    print(f"seed {options.seed}", file=sys.stderr)
    options.out.mkdir(parents=True, exist_ok=True)
    report: dict[str, Any] = {"seed": options.seed, "minutes": options.minutes}
    report["machine"] = machine.facts()
    with tempfile.TemporaryDirectory(prefix="dledger-soak-") as volume:
        size = f"size={options.volume_mb * MB}"
        subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", volume], check=True)
        try:
            problems, figures = soak(Path(volume), options)
            verdict, code = ("violated", 4) if problems else ("valid", 0)
        except (DLedgerError, InconclusiveError) as error:
            problems, figures, verdict, code = [str(error)], {}, "inconclusive", 5
        finally:
            subprocess.run(["umount", "--lazy", volume], check=True)
    text = json.dumps({**report, **figures, "problems": problems, "verdict": verdict}, indent=2)
    (options.out / "verdict.json").write_text(text + "\n", encoding="utf-8")
    print(text)
    return code


if __name__ == "__main__":
    sys.exit(main())
