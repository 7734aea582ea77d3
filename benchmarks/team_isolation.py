"""One team repeats its most expensive requests. How much slower are another team's sends?

    python benchmarks/team_isolation.py                      about six minutes
    python benchmarks/team_isolation.py --loads sql_pulls,locks --rounds 5

Three replicas serve both teams. The team `bank` pauses 10 ms between small messages. The team
`shop` runs one load at a time, in a process of low priority. Phases with and without the load take
turns, so that other work on the machine affects both alike.

For each load, the table has the median send without and with it, the slowest send, the most CPU
time that a replica used without returning to its event loop, and the elections. The exit code is 1
if there was an election, or if a median more than doubled.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks import machine
from benchmarks.growth_experiments import instrumented_broker
from benchmarks.growth_experiments.clusters import WatchedCluster
from benchmarks.team_isolation_support.loads import LOADS, METRICS_PORT_DISTANCE, serve
from cli.cluster import free_port_base
from cli.cluster.layout import ClusterSpec
from cli.cluster.processes import ProcessPlan
from dledger import Admin, Message, Producer
from dledger.errors import SendFailedError

RATIO_MAX = 2.0
PAUSE_S = 0.01
SETTLE_S = 0.2  # for the followers to apply what a load has left


class Cluster(WatchedCluster):
    """A cluster whose replicas serve metrics."""

    def plans(self) -> list[ProcessPlan]:
        """Return the process plans, with a metrics port for each replica."""
        prefixes = {}
        for _, replica in self.layout.replicas():
            port = int(replica.address.rpartition(":")[2]) + METRICS_PORT_DISTANCE
            prefixes[replica.id] = "env", f"DLEDGER_BROKER__METRICS_PORT={port}"
        return [replace(each, prefix=prefixes.get(each.name, ())) for each in super().plans()]


class Bank:
    """The team whose sends are measured, and its view of the other team's process."""

    def __init__(self, cluster: WatchedCluster, producer: Producer, shop: Any) -> None:
        self._cluster, self._producer, self._shop = cluster, producer, shop

    def measure(self, load: str, rounds: int, phase_s: float) -> dict[str, float]:
        """Return the figures of one load."""
        term, quiet, loaded, seconds, count = self._term(), [], [], set(), 0
        for _ in range(1 if LOADS[load].is_single else rounds):
            group = self._cluster.wait_serving().groups[0]
            self._shop.send(
                (load, next(it.address for it in group.replicas if it.id == group.leader))
            )
            self._shop.recv()
            if not quiet:
                time.sleep(1)  # stalls are recorded by the second, and preparations must not count
            quiet += self._sends(phase_s / 2)
            began_s = time.monotonic()
            self._shop.send("start")
            loaded += self._sends(phase_s)
            self._shop.send("stop")
            while not self._shop.poll() and LOADS[load].is_single:
                loaded += self._sends(PAUSE_S)
            count += self._shop.recv()
            time.sleep(SETTLE_S)
            seconds.update(range(int(began_s), int(time.monotonic()) + 1))
            quiet += self._sends(phase_s / 2)
        time.sleep(max(0, max(seconds) + 1.1 - time.monotonic()))
        return {
            "requests": count,
            "without ms": median(quiet),
            "with ms": median(loaded),
            "ratio": median(loaded) / median(quiet),
            "slowest ms": max(loaded),
            "stall ms": self._stall_ms(seconds),
            "elections": self._term() - term,
        }

    def _sends(self, duration_s: float) -> list[float]:
        times_ms, until_s = [], time.monotonic() + duration_s
        while (began_s := time.monotonic()) < until_s:
            with suppress(SendFailedError):  # it counts with the time that it took
                self._producer.send(Message("bank-payments", b"1 EUR"))
            times_ms.append((time.monotonic() - began_s) * 1000)
            time.sleep(PAUSE_S)
        return times_ms

    def _term(self) -> int:
        return max(each.term or 0 for each in self._cluster.wait_serving().groups[0].replicas)

    def _stall_ms(self, seconds: set[int]) -> float:
        files = self._cluster.directory.rglob(instrumented_broker.FILE)
        rows = [json.loads(line) for path in files for line in path.read_text().splitlines()]
        return max((row["busy_ms"] for row in rows if row["second"] in seconds), default=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--loads", type=_chosen, default=list(LOADS), metavar="NAME,...", help=", ".join(LOADS)
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--phase-s", type=float, default=1.0, help="duration of one phase")
    options = parser.parse_args()
    if options.rounds < 1 or options.phase_s <= 0:
        parser.error("--rounds and --phase-s must be above 0")
    machine.interrupt_on_sigterm()
    print(machine.describe(machine.facts()))
    with tempfile.TemporaryDirectory(prefix="dledger-teams-") as directory:
        machine.require_disk_space(Path(directory), 4e9, "three replicas")
        spec = ClusterSpec(port_base=free_port_base(2 * METRICS_PORT_DISTANCE))
        with Cluster(Path(directory), spec) as cluster:
            rows = _measure(cluster, options.loads, options.rounds, options.phase_s)
    sys.exit(any(row["elections"] or row["ratio"] > RATIO_MAX for row in rows))


def _chosen(text: str) -> list[str]:
    names = {name.strip() for name in text.split(",")}
    if unknown := sorted(names - LOADS.keys()):
        raise argparse.ArgumentTypeError(
            f"unknown load {unknown[0]!r}: expected one of {', '.join(LOADS)}"
        )
    return [name for name in LOADS if name in names]


def _measure(
    cluster: WatchedCluster, loads: list[str], rounds: int, phase_s: float
) -> list[dict[str, float]]:
    with Admin(nameserver=cluster.nameserver) as admin:
        for team in ("bank", "shop"):
            admin.teams().set(team, prefixes=[f"{team}-"])
        admin.create_topic("bank-payments")
    processes = multiprocessing.get_context("spawn")
    ours, theirs = processes.Pipe()
    shop = processes.Process(target=serve, args=(theirs, cluster.nameserver), daemon=True)
    shop.start()
    theirs.close()
    rows = []
    try:
        with Producer("bank", nameserver=cluster.nameserver) as producer:
            bank = Bank(cluster, producer, ours)
            for load in loads:
                rows.append(row := bank.measure(load, rounds, phase_s))
                if len(rows) == 1:
                    print(f"{'Load':18}" + "".join(f"{title:>11}" for title in row))
                print(
                    f"{load:18}" + "".join(f"{round(it, 1):11,}" for it in row.values()), flush=True
                )
    finally:
        shop.kill()
        shop.join()
    return rows


if __name__ == "__main__":
    main()
