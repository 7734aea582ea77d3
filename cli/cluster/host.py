"""Starting and stopping the servers that a cluster has on this host.

`dledger up` (`local`) and `dledger cluster start` (`plan_host`) differ in the files that describe
their servers. Both run each server in a subdirectory of one data directory.
"""

from __future__ import annotations

import signal
from abc import ABC, abstractmethod
from collections.abc import Collection
from pathlib import Path

from cli.cluster.layout import Layout
from cli.cluster.processes import ProcessPlan, StopResult, Supervisor, servers_in, stray_plan
from cli.errors import CommandError, UsageError
from dledger.clock import Clock, SystemClock

STOP_GRACE_S = 10.0


class HostServers(ABC):
    """The processes of a cluster on this host. Not thread-safe.

    Attributes:
        directory: The data directory, which has a subdirectory for each process.
        layout: The whole cluster, including any processes on other hosts.
    """

    def __init__(self, directory: Path, layout: Layout, clock: Clock | None) -> None:
        self.directory = directory
        self.layout = layout
        self._clock = clock or SystemClock()
        self._supervisor = Supervisor(self._clock)

    @abstractmethod
    def plans(self) -> list[ProcessPlan]:
        """Return the launch specification of each process on this host, nameservers first."""

    @abstractmethod
    def prepare_data(self, name: str) -> Path:
        """Return the data directory of a replica that is about to join its broker group."""

    @abstractmethod
    def _prepare_start(self, names: Collection[str]) -> None:
        """Check and create what the processes in `names` need to start."""

    @property
    def nameserver(self) -> str:
        """The nameserver addresses, as `host:port;host:port`."""
        return self.layout.nameserver_addresses

    def group_of(self, name: str) -> str:
        """Return the name of a replica's broker group.

        Raises:
            UsageError: The replica does not exist.
        """
        for group, replica in self.layout.replicas():
            if replica.id == name:
                return group.name
        names = ", ".join(replica.id for _, replica in self.layout.replicas())
        raise UsageError(f"{self.directory} has no replica {name}; it has {names}")

    def start(self) -> list[str]:
        """Start the processes that are not running and return their names.

        On error, the processes that this object started are stopped again.

        Raises:
            CommandError: The directory is not writable, or a process failed to start.
        """
        self._adopt()
        missing = self._supervisor.missing(self.plans())
        names = [process.name for process in missing]
        self._prepare_start(names)
        try:
            for process in missing:
                self._supervisor.start(process)
        except BaseException:
            self.stop_started()
            raise
        return names

    def start_one(self, name: str) -> int | None:
        """Start a process unless it is running, and return its pid if that is known."""
        process = self._plan(name)
        running = self._supervisor.running_pid(process)
        return running if running is not None else self._supervisor.start(process)

    def stop(self, grace_s: float = STOP_GRACE_S) -> list[StopResult]:
        """Stop the brokers first, so that they can unregister, and then the nameservers."""
        return self._supervisor.stop_servers(self.plans(), grace_s)

    def stop_started(self, grace_s: float = STOP_GRACE_S) -> list[StopResult]:
        """Stop only the processes that this object started."""
        plans = [process for process in self.plans() if self._supervisor.has_started(process)]
        return self._supervisor.stop_servers(plans, grace_s)

    def stop_one(self, name: str, grace_s: float = STOP_GRACE_S) -> list[StopResult]:
        """Stop one process."""
        return self._supervisor.stop_all([self._plan(name)], grace_s)

    def kill(self, name: str, number: signal.Signals | None = None) -> int:
        """Send a signal, by default SIGKILL, to a process and return its pid.

        For SIGKILL, wait until the process has exited.

        Raises:
            CommandError: The process is not running.
        """
        process = self._plan(name)
        number = signal.SIGKILL if number is None else number
        pid = self._supervisor.signal(process, number)
        if pid is None:
            raise CommandError(f"{name} is not running")
        if number == signal.SIGKILL:
            self._supervisor.wait_gone(process, pid, 10.0)
        return pid

    def pid(self, name: str) -> int | None:
        """Return the pid of a process, or None if it is not running."""
        return self._supervisor.running_pid(self._plan(name))

    def log_path(self, name: str) -> Path:
        """Return the path of a process's log."""
        return self._plan(name).log_path

    def failures(self) -> dict[str, str]:
        """Return the exit status and last log lines of each process that is not running."""
        return self._supervisor.failures(self.plans())

    def why_down(self, name: str) -> str | None:
        """Return how a process ended, or None if it is or may be running."""
        return self.failures().get(name)

    def _adopt(self, *, orphans_too: bool = False) -> list[ProcessPlan]:
        """Find and track the servers that run in the data directory without a pid file.

        Args:
            orphans_too: Also track servers whose directory was deleted, in order to stop them.

        Returns:
            The running servers that are not in the layout.

        Raises:
            CommandError: A server's directory was deleted and `orphans_too` is false.
        """
        planned = {process.name: process for process in self.plans()}
        others: list[ProcessPlan] = []
        for found in servers_in(self.directory.resolve()):
            process = planned.get(found.folder.name) or stray_plan(found)
            if found.is_orphaned and not orphans_too:
                raise CommandError(
                    f"{process.name} (pid {found.pid}) still runs on data that was deleted; "
                    f"stop it first: dledger down --data {self.directory}"
                )
            if self._supervisor.running_pid(process) is None:
                self._supervisor.adopt(process, found.pid)
            if process.name not in planned:
                others.append(process)
        return others

    def _plan(self, name: str) -> ProcessPlan:
        for process in self.plans():
            if process.name == name:
                return process
        raise UsageError(f"{self.directory} has no process {name}")
