"""Soak test with mixed load, replica kills and thousands of idle connections.

    .venv/bin/python benchmarks/soak.py --minutes 30

A three-replica cluster gets every kind of message, read by every kind of consumer, while one topic
is expanded, shrunk, deleted and recreated. Two of the replicas are killed repeatedly, one at a
time. The third runs throughout.

At the end, every acknowledged message must have been consumed, and no process may have leaked
memory, file descriptors or threads. Exit code: 0 for a pass, 4 for a violation, 5 if the run was
inconclusive.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.soak_support import leak_detection
from benchmarks.soak_support.clients import Clients, InconclusiveError
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger.errors import DLedgerError

# Keep the tail cache small, so that it fills within a few minutes.
SETTINGS = {"store": {"tail_cache_bytes": 4 << 20}}
SAMPLE_INTERVAL_S = 2.0
SHOW_S = 15.0
BETWEEN_KILLS_S = (25.0, 60.0)
DOWN_S = (1.0, 15.0)
END_S = 200.0  # time for the load to drain and its clients to close


class Soak:
    """One soak test run."""

    def __init__(self, cluster: LocalCluster, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._options = options
        self._random = random.Random(options.seed)
        self._watch = leak_detection.ResourceMonitor()
        self._clients: list[Clients] = []
        self._names = [process.name for process in cluster.plans()]
        self._victims = [replica.id for _, replica in cluster.layout.replicas()][1:]
        self._begin = time.monotonic()
        self._down: tuple[str, float] | None = None  # (killed replica, restart time)
        self.kills = 0

    def run(self, folder: Path) -> tuple[list[str], dict[str, Any]]:
        """Run the test and return its problems and statistics."""
        options, layout = self._options, self._cluster.layout
        addresses = [replica.address for _, replica in layout.replicas()]
        load = Clients(
            "load", self._cluster.nameserver, str(options.rate), str(options.seed), str(folder)
        )
        crowd = Clients("idle_connections", str(options.connections), *addresses)
        self._clients = [load, crowd]
        try:
            self._until(self._begin + options.minutes * 60)
            self._revive(at_once=True)
            if ended := self._ended():
                return ended, {"kills": self.kills}
            self._log("stopping the load and waiting for outstanding deliveries")
            code = load.finish(END_S)
        finally:
            for clients in self._clients:
                clients.finish(0 if clients is load else 10)
        figures = dict(load.newest)
        problems = figures.pop("problems", None)
        if code != 0 or problems is None:
            raise InconclusiveError(f"the load process exited with status {code}")
        histories = self._watch.histories()
        figures |= {
            "kills": self.kills,
            "processes": [leak_detection.describe(history) for history in histories],
        }
        return problems + self._ended() + leak_detection.verdict(histories), figures

    def _until(self, end: float) -> None:
        kill_at = time.monotonic() + self._random.uniform(*BETWEEN_KILLS_S)
        shown_at = 0.0
        while (now := time.monotonic()) < end:
            for name in self._names:
                pid = self._cluster.pid(name)
                if pid is None and (self._down is None or name != self._down[0]):
                    self._log(f"{name} exited unexpectedly")
                    return
                self._watch.sample(name, pid, now)
            for clients in self._clients:
                if clients.pid is None:
                    raise InconclusiveError(f"the {clients.name} process exited unexpectedly")
                self._watch.sample(clients.name, clients.pid, now)
            self._revive()
            if self._down is None and now >= kill_at:
                self._kill(self._random.choice(self._victims))
                kill_at = time.monotonic() + self._random.uniform(*BETWEEN_KILLS_S)
            if now - shown_at >= SHOW_S:
                shown_at = now
                self._show()
            time.sleep(SAMPLE_INTERVAL_S)

    def _kill(self, name: str) -> None:
        was_leader = self._cluster.leader() == name
        self._cluster.kill(name, signal.SIGKILL)
        self.kills += 1
        down_s = self._random.uniform(*DOWN_S)
        self._down = name, time.monotonic() + down_s
        self._log(f"killed {name}{', the leader' if was_leader else ''}, for {down_s:.0f} s")

    def _revive(self, *, at_once: bool = False) -> None:
        if self._down is not None and (at_once or time.monotonic() >= self._down[1]):
            self._cluster.start_one(self._down[0])
            self._down = None

    def _ended(self) -> list[str]:
        """Describe the servers that exited unexpectedly."""
        return [f"{name}: {reason}" for name, reason in self._cluster.failures().items()]

    def _show(self) -> None:
        load, crowd = (clients.newest for clients in self._clients)
        if load:
            self._log(
                f"{load['acknowledged']:,} acknowledged, {load['missing']} on their way, "
                f"{load['failed']} failed, {load['topic_changes']} changes of a topic, "
                f"{crowd.get('connected', 0):,} idle connections"
            )

    def _log(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._begin), 60)
        print(f"[{minutes:2}:{seconds:02}] {text}", file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=30.0, help="duration of the load")
    parser.add_argument(
        "--rate", type=float, default=200.0, help=("approximate messages per second")
    )
    parser.add_argument("--connections", type=int, default=3000, help="number of idle connections")
    parser.add_argument("--seed", type=int, default=random.randrange(10_000))
    parser.add_argument("--data", type=Path, help="keep the cluster's files in this new folder")
    options = parser.parse_args()
    print(f"seed {options.seed}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="dledger-soak-") as name:
        directory = options.data or Path(name) / "data"
        spec = ClusterSpec(replicas=3, port_base=free_port_base(10), settings=SETTINGS)
        try:
            with LocalCluster(directory, spec) as cluster:
                problems, figures = Soak(cluster, options).run(Path(name))
        except (DLedgerError, InconclusiveError) as error:
            print(f"not judged: {error}", file=sys.stderr)
            return 5
    print(json.dumps({"seed": options.seed, "minutes": options.minutes, **figures}, indent=2))
    for problem in problems:
        print(f"WRONG  {problem}")
    print("verdict:", "violated" if problems else "valid")
    return 4 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
