"""Experiment: a cluster of `dledger up` on a small volume must recover from a full disk by itself.

Each scenario runs in a process of its own, on a tmpfs in a private mount namespace.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path

from benchmarks import machine
from benchmarks.growth_experiments import keyed_load
from benchmarks.growth_experiments.keyed_load import Filled
from benchmarks.growth_experiments.results import Check, Outcome, Setup
from cli.cluster import LocalCluster, free_port_base
from dledger import Admin
from store.state.clean_shutdown import CleanMark, write_mark
from store.state.state_store import MARK_FILE

VOLUME_BYTES = 500_000_000
MESSAGE_BYTES = 350  # in the log
BATCH = 100
PAUSE_S_MAX = 60.0
QUEUE_COUNT = 4000
QUEUES_PER_TOPIC = 1000


class NotRecoveredError(Exception):
    """The cluster did not start, or did not accept writes again."""


class SmallCluster:
    """A cluster that has a small volume to itself, operated through the command line.

    Attributes:
        longest_pause_s: The longest time for which no send was acknowledged.
    """

    def __init__(self, volume: Path, replicas: int, queue_count: int) -> None:
        self.longest_pause_s = 0.0
        self._volume = volume
        self._data = volume / "data"
        self._replicas = replicas
        self._queue_count = queue_count
        self._port_base = free_port_base(10)
        self._queues: list[tuple[str, int]] = []

    @property
    def nameserver(self) -> str:
        """The nameserver's address."""
        return LocalCluster(self._data).nameserver

    def dledger(self, *arguments: object, **environment: str) -> None:
        """Run a command with additional environment variables."""
        command = [sys.executable, "-m", "cli", *map(str, arguments)]
        done = subprocess.run(
            command, env=os.environ | environment, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise NotRecoveredError(f"dledger {arguments[0]} failed: {done.stderr}")

    def up(self, *, deletes_early: bool = True) -> None:
        """Start the cluster. The first call also creates the topics."""
        layout = (
            "--data",
            self._data,
            "--replicas",
            self._replicas,
            "--port-base",
            self._port_base,
        )
        settings = {} if deletes_early else {"DLEDGER_BROKER__STORE__RETENTION_FREE_BYTES": "0"}
        self.dledger("up", "--detach", "--timeout", 2 * PAUSE_S_MAX, *layout, **settings)
        if not self._queues:
            with Admin(nameserver=self.nameserver) as admin:
                for first in range(0, self._queue_count, QUEUES_PER_TOPIC):
                    count = min(QUEUES_PER_TOPIC, self._queue_count - first)
                    admin.create_topic(f"t{first}", queue_count=count)
                    self._queues += [(f"t{first}", number) for number in range(count)]

    def down(self) -> None:
        """Stop the cluster."""
        self.dledger("down", "--data", self._data)

    def kill(self) -> None:
        """Kill all servers. Each replica then rebuilds its state, as after a power cut."""
        cluster = LocalCluster(self._data)
        for process in cluster.plans():
            cluster.kill(process.name)
        for _, replica in cluster.layout.replicas():
            write_mark(self._data / replica.id / "state" / MARK_FILE, CleanMark("", clean=False))

    def take_all_space(self) -> None:
        """Write a file that takes every free byte of the volume."""
        with (self._volume / "filler").open("ab", 0) as file, contextlib.suppress(OSError):
            while file.write(bytes(1 << 20)):
                pass

    def _try_to_write(self, volumes: float, timeout_s: float) -> tuple[bool, Filled]:
        """Send as much as fills the volume `volumes` times. Return whether all was accepted."""
        size_bytes = shutil.disk_usage(self._volume).total
        count = int(volumes * size_bytes / self._replicas / MESSAGE_BYTES)
        addresses = [replica.address for _, replica in LocalCluster(self._data).layout.replicas()]
        filled = asyncio.run(
            keyed_load.fill(addresses, self._queues, count, batch=BATCH, timeout_s=timeout_s)
        )
        return filled.count >= count, filled

    def write_until_refused(self) -> None:
        """Send until a send is refused for lack of space."""
        while True:
            is_done, filled = self._try_to_write(1.5, timeout_s=2)
            if is_done:
                raise NotRecoveredError("more was accepted than fits, so messages were deleted")
            if "full" in filled.last_error:
                return
            self._check_running()

    def _check_running(self) -> None:
        if failures := LocalCluster(self._data).failures():
            raise NotRecoveredError("\n".join(failures.values()))

    def write(self, volumes: float) -> None:
        """Send as much as fills the volume `volumes` times. No server may exit."""
        is_done, filled = self._try_to_write(volumes, PAUSE_S_MAX)
        self.longest_pause_s = max(self.longest_pause_s, filled.longest_pause_s)
        self._check_running()
        if not is_done:
            raise NotRecoveredError(f"writes did not resume: {asdict(filled)}")


def overfilled(cluster: SmallCluster) -> None:
    """Far more is sent than fits."""
    cluster.up()
    cluster.write(2.5)


def filler(cluster: SmallCluster) -> None:
    """Another file takes every remaining byte."""
    cluster.up()
    cluster.write(0.6)
    cluster.take_all_space()
    cluster.write(0.7)


def stopped(cluster: SmallCluster) -> None:
    """The cluster is stopped, and started on a volume without a free byte."""
    cluster.up()
    cluster.write(0.6)
    cluster.down()
    cluster.take_all_space()
    cluster.up()
    cluster.write(0.7)


def killed(cluster: SmallCluster) -> None:
    """The cluster is killed, and started on a volume without a free byte."""
    cluster.up()
    cluster.write(0.6)
    cluster.kill()
    cluster.take_all_space()
    cluster.up()
    cluster.write(0.7)


def shortened(cluster: SmallCluster) -> None:
    """Early deletion is off, and retention is shortened once the disk is full."""
    cluster.up(deletes_early=False)
    cluster.write_until_refused()
    cluster.dledger("config", "set", "store.retention_hours=1s", "--nameserver", cluster.nameserver)
    cluster.write(0.7)


def exhausted(cluster: SmallCluster) -> None:
    """The cluster is killed with a full log, and started on a volume without a free byte."""
    cluster.up(deletes_early=False)
    cluster.write_until_refused()
    cluster.kill()
    cluster.take_all_space()
    cluster.up()
    cluster.write(0.7)


SCENARIOS: Mapping[str, Callable[[SmallCluster], None]] = {
    scenario.__name__: scenario
    for scenario in (overfilled, filler, stopped, killed, shortened, exhausted)
}


def run_scenario(
    name: str,
    size_bytes: int,
    replicas: int,
    queue_count: int,
    environment: Mapping[str, str] | None = None,
) -> float:
    """Run a scenario on a new volume, and return the longest pause of writes in seconds.

    Raises:
        NotRecoveredError: The scenario failed. The text ends with the brokers' last log lines.
    """
    with tempfile.TemporaryDirectory(prefix="dledger-volume-") as volume:
        script = 'mount -t tmpfs -o "size=$1" tmpfs "$2" && shift && exec "$0" -m "$MODULE" "$@"'
        command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, sys.executable]
        done = subprocess.run(
            [*command, str(size_bytes), volume, name, str(replicas), str(queue_count)],
            cwd=machine.ROOT,
            env={
                **os.environ,
                **(environment or {}),
                "MODULE": __name__,
                "PYTHONPATH": str(machine.ROOT),
            },
            capture_output=True,
            text=True,
            check=False,
        )
    if done.returncode:
        raise NotRecoveredError(f"{name}: {done.stderr}")
    return float(json.loads(done.stdout))


def full_disk(setup: Setup) -> Outcome:
    """Run every scenario with three replicas, default settings and thousands of queues."""
    checks = []
    for name in ["filler"] if setup.quick else SCENARIOS:
        pause_s = round(run_scenario(name, VOLUME_BYTES, replicas=3, queue_count=QUEUE_COUNT), 1)
        setup.print_progress(f"{name}: writes paused for at most {pause_s} s")
        text = f"full volume of 500 MB, {name}: longest pause of writes, s"
        checks.append(Check(name=text, value=pause_s, goal=PAUSE_S_MAX))
    return Outcome(plots=[], checks=checks)


def main(volume: Path, name: str, replicas: int, queue_count: int) -> None:
    """Run a scenario on a mounted volume, and print its longest pause."""
    machine.interrupt_on_sigterm()
    cluster = SmallCluster(volume, replicas, queue_count)
    try:
        SCENARIOS[name](cluster)
    except NotRecoveredError as error:
        lines = [str(error), str(shutil.disk_usage(volume))]
        for log in sorted(volume.glob("data/*/broker.log")):
            lines += [str(log), *log.read_text(errors="replace").splitlines()[-20:]]
        sys.exit("\n".join(lines))
    finally:
        with contextlib.suppress(NotRecoveredError):
            cluster.down()
    print(cluster.longest_pause_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
