"""Cluster setup and measurements shared by the scaling experiments."""

from __future__ import annotations

import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import disk_ceiling, failover, machine
from benchmarks.growth_experiments.results import Setup
from cli.cluster import LocalCluster, free_port_base, probe
from cli.cluster.layout import ClusterSpec
from cli.cluster.processes import ProcessPlan
from cli.commands.bench import run_cases
from dledger.bench import Load

_POLL_S = 0.005
START_TIMEOUT_S = 300.0
GROUP_BYTES = 64 * 1024
# Bytes per message besides the body: headers, properties and index.
STORED_OVERHEAD_BYTES = 500


class WatchedCluster(LocalCluster):
    """A cluster whose brokers record their event loop stalls."""

    def plans(self) -> list[ProcessPlan]:
        """Return the process plans, with the instrumented broker in place of the usual."""
        module = "benchmarks.growth_experiments.instrumented_broker"
        return [
            replace(process, module=module) if process.module == "broker" else process
            for process in super().plans()
        ]


@contextmanager
def cluster_of(
    setup: Setup,
    *,
    disk_bytes: float,
    kind: type[LocalCluster] = LocalCluster,
    replicas: int = 3,
    groups: int = 1,
    settings: Mapping[str, Any] | None = None,
) -> Iterator[LocalCluster]:
    """Run a new cluster and delete its data on exit.

    Args:
        setup: Provides the parent directory.
        disk_bytes: Maximum that each replica will write.
        kind: The cluster class.
        replicas, groups, settings: See `ClusterSpec`.

    Raises:
        InsufficientDiskError: There is not enough free disk space.
    """
    wanted = disk_bytes * replicas * groups
    machine.require_disk_space(
        Path(setup.directory), wanted, f"a cluster of {replicas * groups} replicas"
    )
    with tempfile.TemporaryDirectory(prefix="dledger-growth-", dir=setup.directory) as directory:
        spec = ClusterSpec(replicas=replicas, groups=groups, settings=settings or {})
        spec = replace(spec, port_base=free_port_base(spec.port_count))
        with kind(Path(directory), spec) as cluster:
            yield cluster


def limit_rate(setup: Setup, load: Load, replicas: int = 3) -> float:
    """Return the limit program's MB/s with the same window as `load`."""
    window_bytes = max(disk_ceiling.READ_BYTES, load.window * load.size_bytes)
    figures = disk_ceiling.measure(setup.limit_megabytes, GROUP_BYTES, window_bytes, replicas)
    return figures["megabytes_per_s"]


def measure_with_limit(
    setup: Setup, load: Load, measure: Callable[[], float], replicas: int = 3
) -> tuple[float, float]:
    """Alternate `measure` with the limit program and return both median rates."""
    rates, limits = [], []
    for _ in range(setup.rounds):
        limits.append(limit_rate(setup, load, replicas))
        rates.append(measure())
    return statistics.median(rates), statistics.median(limits)


def messages_per_s(case: str, load: Load) -> float:
    """Return the message rate of a `dledger bench` case."""
    return run_cases([case], load)[0].messages_per_s


def log_bytes(cluster: LocalCluster) -> int:
    """Return the largest log size among the replicas of the first broker group."""
    return max(replica.log_bytes or 0 for replica in cluster.status().groups[0].replicas)


def restart_times_s(cluster: LocalCluster, trials: int) -> list[float]:
    """Kill and restart a follower `trials` times, and return the catch-up times."""
    times = []
    for _ in range(trials):
        group = cluster.wait(failover.all_caught_up, START_TIMEOUT_S).groups[0]
        follower = next(replica for replica in group.replicas if replica.id != group.leader)
        cluster.kill(follower.id)
        wanted = max(replica.applied_index or 0 for replica in group.replicas)
        begun = time.perf_counter()
        cluster.start_one(follower.id)
        while applied_index(follower.address) < wanted:
            if time.perf_counter() - begun > START_TIMEOUT_S:
                raise TimeoutError(f"{follower.id} has not caught up in {START_TIMEOUT_S} s")
            time.sleep(_POLL_S)
        times.append(time.perf_counter() - begun)
    return times


def applied_index(address: str) -> int:
    """Return a replica's applied index, or -1 if it does not respond."""
    table = probe.broker_runtime(address, timeout_s=1.0)
    return -1 if table is None else int(table["appliedIndex"])


def failover_times_ms(cluster: LocalCluster, trials: int) -> list[float]:
    """Kill the leader `trials` times. Return the times to the next acknowledged send."""
    return asyncio.run(failover.trials(cluster, trials))


def io_counters(pid: int) -> dict[str, int]:
    """Return the counters of a process's reads and writes, by their names in proc_pid_io(5)."""
    rows = (line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return {name: int(value) for name, value in rows}


def read_bytes(pid: int) -> int:
    """Return the bytes that a process has read from disk, or 0 if unavailable."""
    try:
        return io_counters(pid)["read_bytes"]
    except OSError:
        return 0


def evict_page_cache(cluster: LocalCluster) -> None:
    """Evict the cluster's files from the page cache, except for the pages that are mapped."""
    for path in cluster.directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
            os.fdatasync(file)  # dirty pages are not evicted
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
