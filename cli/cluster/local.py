"""A cluster of real processes on this machine, used by `dledger up`, tests and benchmarks.

    with LocalCluster(directory, ClusterSpec(replicas=3, port_base=port)) as cluster:
        cluster.kill(cluster.wait_serving().groups[0].leader)

All state is in the data directory, so another `LocalCluster` on the same directory, such as
`dledger down` in another terminal, controls the same processes. A lock file keeps two commands from
starting or stopping them at the same time.
"""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

from cli.cluster.layout import (
    ClusterSpec,
    LocalLayout,
    ReplicaLayout,
    plan,
    with_group,
    with_replica,
    without_group,
    without_replica,
)
from cli.cluster.local_files import (
    add_grpc_ports,
    decided_variables,
    follow_move,
    layout_path,
    load_layout,
    save_layout,
)
from cli.cluster.ports import check_ports, is_port_free
from cli.cluster.processes import (
    ProcessPlan,
    StopResult,
    Supervisor,
    broker_process,
    log_tail,
    nameserver_process,
    servers_in,
    stray_plan,
)
from cli.cluster.status import (
    ClusterStatus,
    GroupStatus,
    check_majorities,
    is_routed,
    query_cluster,
    replica_targets,
    why_not_ready,
)
from cli.errors import CommandError, StartError, UsageError
from dledger.clock import Clock, SystemClock
from dledger.runtime.private_files import PRIVATE, make_folder, make_private
from dledger.runtime.start_progress import Progress, parse_progress

LOCK_NAME = "lock"
_POLL_S = 0.03


@contextmanager
def locked(directory: Path, clock: Clock, wait_s: float = 0.0) -> Iterator[None]:
    """Lock a data directory against other commands.

    Raises:
        CommandError: The lock was not acquired within `wait_s`, or the directory is not writable.
    """
    try:
        make_folder(directory)
        lock_path = directory / LOCK_NAME
        handle = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE)
        make_private([lock_path, layout_path(directory)])
    except OSError as error:
        raise CommandError(f"cannot write {directory}: {error.strerror}") from error
    try:
        deadline = clock.monotonic() + wait_s
        while not _lock(handle):
            if clock.monotonic() >= deadline:
                text = "another `dledger` command is starting or stopping the cluster in"
                raise CommandError(f"{text} {directory}")
            time.sleep(_POLL_S)
        yield
    finally:
        os.close(handle)


def _lock(handle: int) -> bool:
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


START_TIMEOUT_S = 30.0
STOP_GRACE_S = 10.0
_PROBE_TIMEOUT_S = 0.5


class LocalCluster:
    """The processes of one data directory. Not thread-safe."""

    def __init__(
        self, directory: str | Path, spec: ClusterSpec | None = None, *, clock: Clock | None = None
    ) -> None:
        """Load the layout of an existing cluster, or plan a new one.

        Args:
            directory: The cluster's data directory.
            spec: The cluster to create if the directory contains none.
            clock: The clock for timeouts.

        Raises:
            UsageError: The directory contains no cluster and `spec` is None.
            CommandError: The directory cannot be read.
        """
        self.directory = Path(directory).resolve()
        self._clock = clock or SystemClock()
        self._supervisor = Supervisor(self._clock)
        existing = load_layout(self.directory)
        if existing is None and spec is None:
            raise UsageError(f"{self.directory} holds no cluster; start one with `dledger up`")
        self.is_new = existing is None
        self.layout: LocalLayout = existing or plan(spec or ClusterSpec())
        # Settings in the new or the stored spec override environment variables.
        self._fixed = decided_variables([spec or self.layout.spec, self.layout.spec])

    def __enter__(self) -> Self:
        """Start all processes and wait until every broker group accepts writes."""
        try:
            self.start()
            self.wait_serving()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *exc: object) -> None:
        """Stop all processes."""
        self.stop()

    @property
    def nameserver(self) -> str:
        """The nameserver addresses, as `host:port;host:port`."""
        return self.layout.nameserver_addresses

    @property
    def grpc(self) -> str:
        """The gRPC endpoints, as `host:port;host:port`."""
        return self.layout.grpc_endpoints

    # --- processes ------------------------------------------------------------------------------

    def start(self) -> list[str]:
        """Start the processes that are not running and return their names.

        On error, the processes that this call started are stopped again.

        Raises:
            PortTakenError: A port is in use.
            CommandError: The directory is locked or not writable, or a process failed to start.
        """
        with locked(self.directory, self._clock):
            self._follow()
            if not self.is_new:
                self.layout = add_grpc_ports(self.directory, self.layout, is_port_free)
            self._adopt()
            missing = self._supervisor.missing(self.plans())
            self._check_ports(missing)
            # Never rewrite an existing layout: the user may have edited a broker.toml.
            if self.is_new:
                save_layout(self.directory, self.layout)
                self.is_new = False
            try:
                for process in missing:
                    self._supervisor.start(process)
            except BaseException:
                self.stop_started()
                raise
        return [process.name for process in missing]

    def add_group(self, replicas: int) -> str:
        """Add a broker group and start it, along with any other stopped process.

        Returns:
            The name of the broker group. It may not be serving yet: see `wait_serving`.

        Raises:
            UsageError: The replica count is invalid, or no name or port is left.
            PortTakenError: A port is in use. Nothing was changed.
            CommandError: The directory is not writable.
        """
        with locked(self.directory, self._clock):
            self._follow()
            before = self.layout
            self.layout = with_group(before, replicas)
            try:
                self._check_ports(self._supervisor.missing(self.plans()))
                new = [replica.id for replica in self.layout.groups[-1].replicas]
                save_layout(self.directory, self.layout, new_replicas=new)
            except BaseException:
                self.layout = before
                raise
        self.start()
        return self.layout.groups[-1].name

    def mark_joined(self, name: str) -> None:
        """Record that a broker group from `add_group` has received the cluster's state."""
        with locked(self.directory, self._clock):
            self._follow()
            if self.layout.joining == name:
                self.layout = replace(self.layout, joining=None)
                save_layout(self.directory, self.layout, new_replicas=[])

    def drop_group(self, name: str) -> None:
        """Remove a stopped broker group from the layout. Its directories are kept."""
        with locked(self.directory, self._clock):
            self._follow()
            self.layout = without_group(self.layout, name)
            save_layout(self.directory, self.layout, new_replicas=[])

    def plan_replica(self, group: str) -> ReplicaLayout:
        """Add a replica to the layout and write its configuration, without starting it.

        The replica joins its broker group only after the leader adds it; see
        `cli.cluster.membership`.

        Raises:
            UsageError: The broker group does not exist, or no port is left.
            CommandError: The directory is not writable.
        """
        with locked(self.directory, self._clock):
            self._follow()
            layout, entry = with_replica(self.layout, group)
            save_layout(self.directory, layout, new_replicas=[entry.id])
            self.layout = layout
        return entry

    def drop_replica(self, name: str) -> None:
        """Remove a stopped replica from the layout. Its directory is kept."""
        with locked(self.directory, self._clock):
            self._follow()
            layout = without_replica(self.layout, self.group_of(name), name)
            save_layout(self.directory, layout, new_replicas=[])
            self.layout = layout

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

    def refresh(self) -> None:
        """Reload the layout, which another command may have changed."""
        existing = load_layout(self.directory)
        if existing is not None:
            self.layout, self.is_new = existing, False

    def start_one(self, name: str) -> int:
        """Start a process unless it is running, and return its pid."""
        process = self._plan(name)
        running = self._supervisor.running_pid(process)
        return running if running is not None else self._supervisor.start(process)

    def stop(self, grace_s: float = STOP_GRACE_S) -> list[StopResult]:
        """Stop all servers that run in the data directory, even if they are not in the layout.

        If another command is starting the cluster, wait for it to finish first.
        """
        # Stop the processes even if the directory was deleted or is not writable.
        can_lock = os.access(self.directory / LOCK_NAME, os.W_OK)
        with locked(self.directory, self._clock, START_TIMEOUT_S) if can_lock else nullcontext():
            with suppress(CommandError):  # an unreadable layout must not prevent the stop
                self.refresh()
            strays = self._adopt(orphans_too=True)
            return self._supervisor.stop_servers([*self.plans(), *strays], grace_s)

    def stop_started(self, grace_s: float = STOP_GRACE_S) -> list[StopResult]:
        """Stop only the processes that this object started."""
        plans = [process for process in self.plans() if self._supervisor.has_started(process)]
        return self._supervisor.stop_servers(plans, grace_s)

    def stop_one(self, name: str, grace_s: float = STOP_GRACE_S) -> list[StopResult]:
        """Stop one process."""
        return self._supervisor.stop_all([self._plan(name)], grace_s)

    def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> int:
        """Send a signal (SIGKILL, SIGSTOP, SIGCONT) to a process and return its pid.

        For SIGKILL, wait until the process has exited.

        Raises:
            CommandError: The process is not running.
        """
        process = self._plan(name)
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

    def start_progress(self) -> dict[str, Progress]:
        """Return the progress of each running server that is in a long step of its start."""
        return {
            process.name: progress
            for process in self.plans()
            if (progress := parse_progress(log_tail(process, 1))) and self.pid(process.name)
        }

    def wait_settled(self, timeout_s: float) -> ClusterStatus:
        """Wait until every replica responds to requests or has exited, at most `timeout_s`."""

        def is_settled(status: ClusterStatus) -> bool:
            replicas = [replica for group in status.groups for replica in group.replicas]
            return all(replica.answers or replica.pid is None for replica in replicas)

        return self._poll_until(is_settled, timeout_s)[0]

    def plans(self) -> list[ProcessPlan]:
        """Return the launch specification of each process, nameservers first."""
        plans = [
            nameserver_process(self.directory / entry.id, entry.address)
            for entry in self.layout.nameservers
        ]
        for _, replica in self.layout.replicas():
            home = self.directory / replica.id
            source = ("--config", str(home / "broker.toml"))
            plans.append(broker_process(home, source, fixed=self._fixed))
        return plans

    # --- state ----------------------------------------------------------------------------------

    def status(self, timeout_s: float = 1.0) -> ClusterStatus:
        """Query the status of all processes."""
        plans = {process.name: process for process in self.plans()}
        targets = replica_targets(
            self.layout, lambda name: self._supervisor.running_pid(plans[name])
        )
        addresses = [entry.address for entry in self.layout.nameservers]
        return query_cluster(addresses, targets, timeout_s=timeout_s)

    def leader(self, group: str | None = None) -> str | None:
        """Return the ID of the leader that accepts writes in `group` (default: the first)."""
        return self._group(self.status(), group).leader

    def wait_serving(
        self,
        timeout_s: float = START_TIMEOUT_S,
        progress: Callable[[ClusterStatus], None] | None = None,
    ) -> ClusterStatus:
        """Wait until every broker group has a leader that accepts writes.

        Every nameserver must also know these leaders. A replica may exit during the wait as long as
        its broker group keeps a majority; see `failures`. The timeout starts again whenever
        `start_progress` changes.

        Raises:
            StartError: The timeout expired, or too many processes exited (with a log excerpt).
        """

        def serves(status: ClusterStatus) -> bool:
            if progress is not None:
                progress(status)
            if status.is_serving and is_routed(status, timeout_s=_PROBE_TIMEOUT_S):
                return True
            check_majorities(self.layout, self.failures())
            return False

        status, is_met = self._poll_until(serves, timeout_s, extends=True)
        if not is_met:
            reasons = "\n".join([why_not_ready(status), *self.failures().values()])
            raise StartError(f"the cluster is not ready after {timeout_s:g} s: {reasons}")
        return status

    def wait(
        self, condition: Callable[[ClusterStatus], bool], timeout_s: float = 30.0
    ) -> ClusterStatus:
        """Wait until `condition` returns true for the cluster's status, and return that status.

        Raises:
            CommandError: The timeout expired.
        """
        status, is_met = self._poll_until(condition, timeout_s)
        if not is_met:
            raise CommandError(
                f"the cluster did not reach the expected state within {timeout_s:g} s; "
                f"last status: {status}"
            )
        return status

    # --- private --------------------------------------------------------------------------------

    def _poll_until(
        self, condition: Callable[[ClusterStatus], bool], timeout_s: float, *, extends: bool = False
    ) -> tuple[ClusterStatus, bool]:
        """Poll the cluster's status until `condition` is true or the timeout expires.

        With `extends`, a change of `start_progress` restarts the timeout.

        Returns:
            The last status, and whether `condition` was true for it.
        """
        deadline, progress = self._clock.monotonic() + timeout_s, self.start_progress()
        while True:
            status = self.status(_PROBE_TIMEOUT_S)
            if condition(status):
                return status, True
            if extends and (newest := self.start_progress()) != progress:
                deadline, progress = self._clock.monotonic() + timeout_s, newest
            if self._clock.monotonic() >= deadline:
                return status, False
            time.sleep(_POLL_S)

    def _follow(self) -> None:
        """Reread the cluster's layout from disk and adapt to a moved data directory.

        After a move, each replica's `broker.toml` is rewritten with the new paths.
        """
        self.refresh()
        if not self.is_new:
            follow_move(self.directory, self.layout)

    def _adopt(self, *, orphans_too: bool = False) -> list[ProcessPlan]:
        """Find and track the servers that run in the data directory without a pid file.

        Args:
            orphans_too: Also track servers whose directory was deleted, in order to stop them.

        Returns:
            The running servers that are not in the layout.

        Raises:
            CommandError: A server's directory was deleted and `orphans_too` is false.
        """
        planned = {process.directory: process for process in self.plans()}
        others: list[ProcessPlan] = []
        for found in servers_in(self.directory):
            process = planned.get(found.folder) or stray_plan(found)
            if found.is_orphaned and not orphans_too:
                raise CommandError(
                    f"{process.name} (pid {found.pid}) still runs on data that was deleted; "
                    f"stop it first: dledger down --data {self.directory}"
                )
            if self._supervisor.running_pid(process) is None:
                self._supervisor.adopt(process, found.pid)
            if process.directory not in planned:
                others.append(process)
        return others

    def _plan(self, name: str) -> ProcessPlan:
        for process in self.plans():
            if process.name == name:
                return process
        raise UsageError(f"{self.directory} has no process {name}")

    @staticmethod
    def _group(status: ClusterStatus, name: str | None) -> GroupStatus:
        return next(group for group in status.groups if name in (None, group.name))

    def _check_ports(self, missing: list[ProcessPlan]) -> None:
        names = {process.name for process in missing}
        check_ports(self.layout, names, is_planned=not self.is_new)
