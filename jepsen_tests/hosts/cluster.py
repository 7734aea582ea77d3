"""The cluster under test: one process per replica, each on its own host."""

from __future__ import annotations

import json
import os
import random
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from cli.cluster import probe
from cli.cluster.processes import ProcessPlan, Supervisor, log_tail, nameserver_process, read_pid
from cli.cluster.status import ClusterStatus, ReplicaStatus, ReplicaTarget, query_cluster
from dledger.clock import Clock, SystemClock
from dledger.config import render_toml
from jepsen_tests.hosts.addressing import Addressing
from jepsen_tests.hosts.network import Network
from jepsen_tests.hosts.recovery import Recovery
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.hosts.volumes import Volumes

_POLL_S = 0.05
_LETTERS = "abcdefghijklmnopqrstuvwxyz"


@dataclass(frozen=True, kw_only=True)
class ClusterPlan:
    """The size and configuration of a cluster under test.

    Attributes:
        broker_module: The module that runs a replica. Planted faults, skewed clocks and
            proxies require `jepsen_tests.hosts.broker`.
        broker_arguments: Extra arguments for that module, by replica id, or `*` for all.
        wall_clocks: Whether each replica reads a wall clock offset from its own file.
        settings: Extra nested settings for every `broker.toml`.
    """

    groups: int = 1
    replicas: int = 3
    broker_module: str = "broker"
    broker_arguments: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    wall_clocks: bool = False
    settings: Mapping[str, Any] = field(default_factory=dict)

    def group_names(self) -> list[str]:
        """Return the names of the broker groups."""
        return [f"broker-{letter}" for letter in _LETTERS[: self.groups]]

    def replica_ids(self, group: str) -> list[str]:
        """Return a broker group's replica ids, which are also the host names."""
        return [f"{group}-{number}" for number in range(self.replicas)]

    def all_replicas(self) -> list[str]:
        """Return the replica ids of all broker groups."""
        return [replica for group in self.group_names() for replica in self.replica_ids(group)]


class ClusterUnderTest:
    """Controller for a cluster's processes. Only `status` is thread-safe."""

    nameserver_host = "ns0"

    def __init__(
        self,
        plan: ClusterPlan,
        network: Network,
        addressing: Addressing,
        volumes: Volumes,
        directory: Path,
        *,
        clock: Clock | None = None,
    ) -> None:
        self.plan = plan
        self.network = network
        self.addressing = addressing
        self.volumes = volumes
        self.directory = directory
        self._clock = clock or SystemClock()
        self._supervisor = Supervisor(self._clock)
        self._plans: dict[str, ProcessPlan] = {}

    # --- set-up -----------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Write the configuration of every process."""
        name = self.nameserver_host
        home = self.directory / name
        home.mkdir(parents=True, exist_ok=True)
        self._plans[name] = nameserver_process(
            home, self.addressing.listen(name), prefix=self.network.command_prefix(name)
        )
        for group in self.plan.group_names():
            for replica in self.plan.replica_ids(group):
                self._prepare_replica(group, replica)

    def _prepare_replica(self, group: str, replica: str) -> None:
        home = self.directory / replica
        home.mkdir(parents=True, exist_ok=True)
        settings: dict[str, Any] = {
            "cluster_name": "DefaultCluster",
            "broker_name": group,
            "replica_id": replica,
            "data_directory": str(self.volumes.directory(replica)),
            **self.addressing.broker_settings(replica, self.plan.replica_ids(group)),
            "nameservers": [self.addressing.nameserver(replica)],
        }
        config = home / "broker.toml"
        config.write_text(render_toml({**settings, **self.plan.settings}), encoding="utf-8")
        given = self.plan.broker_arguments
        extra = [*given.get("*", ()), *given.get(replica, ())]
        if self.plan.wall_clocks:
            extra += ["--wall-clock", str(self.clock_file(replica))]
        dial = self.addressing.dial(replica)
        if dial:
            path = home / "dial.json"
            path.write_text(json.dumps(dial, indent=2), encoding="utf-8")
            extra += ["--dial", str(path)]
        self._plans[replica] = ProcessPlan(
            name=replica,
            module=self.plan.broker_module,
            arguments=("--config", str(config), *extra),
            marker=str(config),
            directory=home,
            prefix=(*self.volumes.command_prefix(replica), *self.network.command_prefix(replica)),
        )

    @property
    def replicas(self) -> list[str]:
        """The ids of all replicas."""
        return self.plan.all_replicas()

    def group_of(self, replica: str) -> str:
        """Return the name of a replica's broker group."""
        return replica.rpartition("-")[0]

    # --- processes --------------------------------------------------------------------------------

    def start(self, name: str) -> int:
        """Start a process unless it is running, and return its pid."""
        return self.pid(name) or self._supervisor.start(self._plans[name])

    def start_all(self) -> None:
        """Start the nameserver and all replicas."""
        for name in (self.nameserver_host, *self.replicas):
            self.start(name)

    def pid(self, name: str) -> int | None:
        """Return the pid of a process, or None if it is not running."""
        return self._supervisor.running_pid(self._plans[name])

    def signal(self, name: str, number: signal.Signals) -> int:
        """Send a signal to a process and return its pid.

        Raises:
            HarnessError: The process is not running.
        """
        pid = self._supervisor.signal(self._plans[name], number)
        if pid is None:
            raise HarnessError(f"{name} is not running: {log_tail(self._plans[name])}")
        return pid

    def kill(self, name: str) -> int:
        """Kill a process with SIGKILL, wait for it to exit and return its pid."""
        pid = self.signal(name, signal.SIGKILL)
        if not self._supervisor.wait_gone(self._plans[name], pid, 10.0):
            raise HarnessError(f"{name} (pid {pid}) is still running after SIGKILL")
        return pid

    def wait_gone(self, name: str, timeout_s: float) -> int | None:
        """Wait for a process to exit and return its exit code, or None on timeout."""
        pid = read_pid(self._plans[name])
        if pid is None or not self._supervisor.wait_gone(self._plans[name], pid, timeout_s):
            return None
        return self._supervisor.exit_code(pid)

    def stop_all(self, grace_s: float = 5.0) -> None:
        """Stop all processes, the nameserver last."""
        plans = list(self._plans.values())
        for module in ("broker", "nameserver"):
            chosen = [p for p in plans if (p.module == "nameserver") == (module == "nameserver")]
            self._supervisor.stop_all(chosen, grace_s)

    def log_path(self, name: str) -> Path:
        """Return the path of a process's log."""
        return self._plans[name].log_path

    def log_tail(self, name: str) -> str:
        """Return the last lines of a process's log."""
        return log_tail(self._plans[name])

    # --- clocks -----------------------------------------------------------------------------------

    def clock_file(self, replica: str) -> Path:
        """Return the file that holds a replica's wall clock offset."""
        return self.directory / replica / "wall-clock"

    def wall_offset_ms(self, replica: str) -> int | None:
        """Return a replica's wall clock offset as it reports it, or None if it does not respond.

        The result is accurate to within the response time.
        """
        address = self.addressing.control(replica)
        table = self.network.call(lambda: probe.broker_runtime(address, timeout_s=1.0))
        return None if table is None else int(table["wallClockMs"]) - self._clock.wall_ms()

    # --- state ------------------------------------------------------------------------------------

    def status(self, timeout_s: float = 0.5) -> ClusterStatus:
        """Query the status of all processes from the control host. Thread-safe."""
        queries = [
            ReplicaTarget(
                group=group,
                id=replica,
                address=self.addressing.control(replica),
                raft_address="",
                pid=self.pid(replica),
            )
            for group in self.plan.group_names()
            for replica in self.plan.replica_ids(group)
        ]
        nameserver = self.addressing.control(self.nameserver_host)
        return self.network.call(lambda: query_cluster([nameserver], queries, timeout_s=timeout_s))

    def leader(self, group: str) -> str | None:
        """Return the broker group's serving leader with the highest term, if any."""
        return next(g.leader for g in self.status().groups if g.name == group)

    def wait(
        self, condition: Callable[[ClusterStatus], bool], timeout_s: float, description: str
    ) -> ClusterStatus:
        """Poll until the cluster status satisfies `condition`.

        Raises:
            HarnessError: The timeout expired.
        """
        deadline = self._clock.monotonic() + timeout_s
        while not condition(status := self.status()):
            if self._clock.monotonic() >= deadline:
                raise HarnessError(f"not {description} after {timeout_s:g} s: {describe(status)}")
            time.sleep(_POLL_S)
        return status

    def wait_serving(self, timeout_s: float = 30.0) -> ClusterStatus:
        """Wait until every broker group has a serving leader and the nameserver responds."""
        return self.wait(
            lambda s: s.is_serving and all(n.alive for n in s.nameservers), timeout_s, "serving"
        )

    def wait_healthy(self, timeout_s: float = 60.0) -> ClusterStatus:
        """Wait until every replica responds and has caught up with its leader."""
        return self.wait(Recovery().is_done, timeout_s, "healthy")

    def wait_leader_change(self, group: str, term: int, timeout_s: float) -> ReplicaStatus | None:
        """Wait for a serving leader with a term above `term`; return it, or None on timeout."""
        deadline = self._clock.monotonic() + timeout_s
        while self._clock.monotonic() < deadline:
            for found in self.status(0.3).groups:
                if found.name == group and found.leader is not None:
                    leader = found.replica(found.leader)
                    if (leader.term or 0) > term:
                        return leader
            time.sleep(_POLL_S)
        return None

    def describe(self) -> dict[str, Any]:
        """Return the cluster's parameters for the report."""
        return {**asdict(self.plan), "network": self.network.kind, "volumes": self.volumes.kind}


def describe(status: ClusterStatus) -> str:
    """Return a one-line summary of all replicas."""
    parts = [
        f"{r.id}: {r.role or ('silent' if r.alive else 'gone')} term={r.term} "
        f"commit={r.commit_index} applied={r.applied_index}"
        for group in status.groups
        for r in group.replicas
    ]
    return "; ".join(parts)


def process_state(pid: int) -> str:
    """Return a process's state from /proc (`S`, `R`, `T`, ...), or "" if it has exited."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""
    return text.rpartition(")")[2].split()[0]


def new_run_id(rng: random.Random | None = None) -> str:
    """Return a short random id that distinguishes concurrent runs on this machine."""
    number = (rng or random.SystemRandom()).getrandbits(20)
    return f"{number:05x}{os.getpid() % 1000:03d}"
