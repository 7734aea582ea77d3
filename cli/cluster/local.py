"""A cluster of real processes on this machine, used by `dledger up`, tests and benchmarks.

    with LocalCluster(directory, ClusterSpec(replicas=3, port_base=port)) as cluster:
        cluster.kill(cluster.wait_serving().groups[0].leader)

All state is in the data directory, so another `LocalCluster` on the same directory, such as
`dledger down` in another terminal, controls the same processes. A lock file keeps two commands from
starting or stopping them at the same time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

from cli.cluster.host import STOP_GRACE_S, HostServers
from cli.cluster.layout import (
    ClusterSpec,
    LocalLayout,
    ReplicaLayout,
    on_host,
    plan,
    with_exposed_host,
    with_group,
    with_replica,
    without_group,
    without_replica,
)
from cli.cluster.local_files import (
    LOCK_NAME,
    add_grpc_ports,
    configured_data,
    decided_variables,
    follow_move,
    is_log_locked,
    load_layout,
    locked,
    save_hosts,
    save_layout,
)
from cli.cluster.ports import check_ports, is_port_free
from cli.cluster.processes import (
    ProcessPlan,
    StopResult,
    broker_process,
    log_tail,
    nameserver_process,
    servers_in,
)
from cli.cluster.status import (
    ClusterStatus,
    check_majorities,
    is_routed,
    query_cluster,
    replica_targets,
    why_not_ready,
)
from cli.errors import CommandError, StartError, UsageError
from dledger.clock import Clock
from dledger.runtime.platforms import RUNS_SERVERS
from dledger.runtime.start_progress import Progress, parse_progress

START_TIMEOUT_S = 30.0
_EXIT_S = 2.0  # a killed process keeps its locks for a moment after it has become invisible
_POLL_S = 0.03
_PROBE_TIMEOUT_S = 0.5


class LocalCluster(HostServers):
    """A cluster on one host, whose layout and settings are files in its data directory."""

    layout: LocalLayout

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
        if not RUNS_SERVERS:  # a directory that is shared with WSL or a container
            raise UsageError(
                f"the servers in {directory} cannot be managed from Windows: run this command "
                "where they run, or pass --nameserver"
            )
        directory = Path(directory).resolve()
        existing = load_layout(directory)
        if existing is None and spec is None:
            raise UsageError(f"{directory} holds no cluster; start one with `dledger up`")
        super().__init__(directory, existing or plan(spec or ClusterSpec()), clock)
        self.is_new = existing is None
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
    def grpc(self) -> str:
        """The gRPC endpoints, as `host:port;host:port`."""
        return self.layout.grpc_endpoints

    # --- processes ------------------------------------------------------------------------------

    def plans(self) -> list[ProcessPlan]:
        """Return the launch specification of each process, nameservers first."""
        plans = [
            nameserver_process(
                self.directory / entry.id, on_host(entry.address, self.layout.listen_host)
            )
            for entry in self.layout.nameservers
        ]
        for _, replica in self.layout.replicas():
            home = self.directory / replica.id
            source = ("--config", str(home / "broker.toml"))
            plans.append(broker_process(home, source, fixed=self._fixed))
        return plans

    def start(self) -> list[str]:
        """Start the processes that are not running and return their names.

        Raises:
            PortTakenError: A port is in use.
            CommandError: The directory is locked or not writable, or a process failed to start.
        """
        with self._locked():
            if not self.is_new:
                self.layout = add_grpc_ports(self.directory, self.layout, is_port_free)
            return super().start()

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

    def prepare_data(self, name: str) -> Path:
        """Return the data directory in a replica's `broker.toml`, which the user may have set."""
        with self._locked():
            return configured_data(self.directory / name)

    # --- layout ---------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Reload the layout, which another command may have changed."""
        existing = load_layout(self.directory)
        if existing is not None:
            self.layout, self.is_new = existing, False

    def check_not_running_elsewhere(self) -> None:
        """Check that no other container runs this cluster, whose files a start would rewrite.

        Raises:
            CommandError: A replica's log is locked, although no server is visible from here.
        """
        if self.is_new:
            return
        with locked(self.directory, self._clock):
            if any(servers_in(self.directory)) or any(self.pid(each.name) for each in self.plans()):
                return
            deadline = self._clock.monotonic() + _EXIT_S
            while any(
                is_log_locked(self.directory / each.id) for _, each in self.layout.replicas()
            ):
                if self._clock.monotonic() >= deadline:
                    raise CommandError(
                        f"{self.directory} is in use by another process, such as a container with "
                        "the same volume: stop that one first"
                    )
                time.sleep(_POLL_S)

    def expose(self, host: str | None) -> None:
        """Set the layout's `exposed_host` for the next start. None leaves a running cluster as is.

        Raises:
            UsageError: The cluster is running with another host.
            CommandError: The directory is locked or not writable.
        """
        if host == self.layout.exposed_host:
            return
        with self._locked():
            if len(self._supervisor.missing(self.plans())) < len(self.plans()):
                if host is None:
                    return
                raise UsageError(
                    f"the cluster in {self.directory} is running without --expose {host}: stop it "
                    "with `dledger down` first"
                )
            self.layout = with_exposed_host(self.layout, host)
            if not self.is_new:
                save_hosts(self.directory, self.layout)

    def add_group(self, replicas: int) -> str:
        """Add a broker group and start it, along with any other stopped process.

        Returns:
            The name of the broker group. It may not be serving yet: see `wait_serving`.

        Raises:
            UsageError: The replica count is invalid, or no name or port is left.
            PortTakenError: A port is in use. Nothing was changed.
            CommandError: The directory is not writable.
        """
        with self._locked():
            layout = with_group(self.layout, replicas)
            new = [replica.id for replica in layout.groups[-1].replicas]
            stopped = [process.name for process in self._supervisor.missing(self.plans())]
            check_ports(layout, [*stopped, *new], is_planned=not self.is_new)
            self._save(layout, new)
        self.start()
        return self.layout.groups[-1].name

    def mark_joined(self, name: str) -> None:
        """Record that a broker group from `add_group` has received the cluster's state."""
        with self._locked():
            if self.layout.joining == name:
                self._save(replace(self.layout, joining=None))

    def drop_group(self, name: str) -> None:
        """Remove a stopped broker group from the layout. Its directories are kept."""
        with self._locked():
            self._save(without_group(self.layout, name))

    def plan_replica(self, group: str) -> ReplicaLayout:
        """Add a replica to the layout and write its configuration, without starting it.

        The replica joins its broker group only after the leader adds it; see
        `cli.cluster.membership`.

        Raises:
            UsageError: The broker group does not exist, or no port is left.
            CommandError: The directory is not writable.
        """
        with self._locked():
            layout, entry = with_replica(self.layout, group)
            self._save(layout, [entry.id])
        return entry

    def drop_replica(self, name: str) -> None:
        """Remove a stopped replica from the layout. Its directory is kept."""
        with self._locked():
            self._save(without_replica(self.layout, self.group_of(name), name))

    # --- state ----------------------------------------------------------------------------------

    def status(self, timeout_s: float = 1.0) -> ClusterStatus:
        """Query the status of all processes."""
        addresses = [entry.address for entry in self.layout.nameservers]
        return query_cluster(addresses, replica_targets(self.layout, self.pid), timeout_s=timeout_s)

    def leader(self, group: str | None = None) -> str | None:
        """Return the ID of the leader that accepts writes in `group` (default: the first)."""
        return next(each.leader for each in self.status().groups if group in (None, each.name))

    def start_progress(self) -> dict[str, Progress]:
        """Return the progress of each running server that is in a long step of its start."""
        return {
            process.name: progress
            for process in self.plans()
            if (progress := parse_progress(log_tail(process, 1))) and self.pid(process.name)
        }

    def wait_settled(
        self, timeout_s: float, progress: Callable[[ClusterStatus], None] = lambda _status: None
    ) -> ClusterStatus:
        """Wait until each replica that this object has started responds or has exited.

        The wait ends after `timeout_s` without a change of `start_progress`.
        """

        def is_settled(status: ClusterStatus) -> bool:
            progress(status)
            return not any(
                replica.pid and not (replica.answers or replica.refusal)
                for group in status.groups
                for replica in group.replicas
                if self._supervisor.has_started(self._plan(replica.id))
            )

        return self._poll_until(is_settled, timeout_s, extends=True)[0]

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

    def _prepare_start(self, names: Collection[str]) -> None:
        check_ports(self.layout, names, is_planned=not self.is_new)
        if self.is_new:  # never rewrite an existing layout: the user may have edited a broker.toml
            save_layout(self.directory, self.layout)
            self.is_new = False

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the data directory, reread the layout, and adapt the files if they were moved."""
        with locked(self.directory, self._clock):
            self.refresh()
            if not self.is_new:
                follow_move(self.directory, self.layout)
            yield

    def _save(self, layout: LocalLayout, new_replicas: Collection[str] = ()) -> None:
        save_layout(self.directory, layout, new_replicas=new_replicas)
        self.layout = layout
