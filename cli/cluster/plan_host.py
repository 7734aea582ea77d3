"""Running this host's processes of a cluster plan, and adding replicas to broker groups."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import TypeVar

from broker.cluster.local_addresses import listen_host, own_hosts
from broker.cluster.plan import ClusterPlan, NameserverEntry, ReplicaEntry
from cli.cluster import systemd
from cli.cluster.layout import GroupLayout, Layout, NameserverLayout, ReplicaLayout
from cli.cluster.membership import GroupMembers
from cli.cluster.processes import (
    ProcessPlan,
    StopResult,
    Supervisor,
    broker_process,
    nameserver_process,
)
from cli.cluster.status import GroupStatus, query_cluster, replica_targets
from cli.errors import CommandError, UsageError
from dledger.client.sync.admin import Admin
from dledger.clock import Clock, SystemClock
from dledger.net.addresses import join_address, split_address
from dledger.runtime.private_files import make_folder

# Exit codes that a restart cannot fix: invalid configuration, removed from the broker group.
FATAL_EXIT_CODES = frozenset({2, 3})
Entry = TypeVar("Entry", NameserverEntry, ReplicaEntry)

RESTART_MIN_S, RESTART_MAX_S = 0.5, 30.0
POLL_S = 1.0


def hosts_here(plan: ClusterPlan, named: str | None) -> list[str]:
    """Return the hosts of the cluster plan that refer to this machine.

    Args:
        plan: The cluster plan.
        named: The value of `--host`. If None, the hosts are detected.

    Raises:
        UsageError: No host matches.
    """
    known = plan.hosts()
    if named is not None:
        if named not in known:
            raise UsageError(
                f"--host {named} is not in the cluster plan, which has {', '.join(known)}"
            )
        return [named]
    found = own_hosts(known)
    if not found:
        raise UsageError(
            "this machine's name and addresses match no host in the cluster plan "
            f"({', '.join(known)}): select one with --host"
        )
    return found


def select_entry(entries: Sequence[Entry], name: str | None, option: str) -> Entry:
    """Return the nameserver or replica called `name`, or this host's if `name` is None.

    Raises:
        UsageError: There is not exactly one match.
    """
    ids = ", ".join(entry.id for entry in entries) or "none"
    if name is not None:
        for entry in entries:
            if entry.id == name:
                return entry
        raise UsageError(f"{option} {name} is not in the cluster plan, which has {ids}")
    here = own_hosts([entry.host for entry in entries])
    found = [entry for entry in entries if entry.host in here]
    if len(found) != 1:
        what = f"{len(found)} of them are" if found else "none of them is"
        raise UsageError(f"choose one with {option}: {ids}; {what} on this host")
    return found[0]


def listen_address(entry: NameserverEntry) -> str:
    """Return the address that a nameserver on this machine binds."""
    port = (split_address(entry.address) or ("", 0))[1]
    return join_address(listen_host(entry.host), port)


def tls_options(plan: ClusterPlan) -> list[str]:
    """Return the nameserver options that match the brokers' TLS and access settings."""
    options = {
        "--tls": ("tls", "mode"),
        "--tls-certificate": ("tls", "certificate"),
        "--tls-key": ("tls", "key"),
        "--tls-ca": ("tls", "ca"),
        "--tls-client-certificates": ("tls", "client_certificates"),
        "--credentials": ("access", "credentials"),
    }
    found = {name: plan.broker.get(table, {}).get(key) for name, (table, key) in options.items()}
    found["--balancers"] = ",".join(plan.broker.get("balancers", []))
    found["--access"] = plan.nameserver_access
    return [part for name, value in found.items() if value for part in (name, str(value))]


def planned_processes(
    plan: ClusterPlan, path: Path, hosts: Collection[str], data: Path
) -> list[ProcessPlan]:
    """Return the launch specifications of the processes on `hosts`, nameservers first.

    Args:
        plan: The cluster plan.
        path: The cluster plan's file, which the brokers read themselves.
        hosts: The hosts to include.
        data: The directory that has a subdirectory for each process.
    """
    processes = [
        nameserver_process(data / entry.id, listen_address(entry), tls_options(plan))
        for entry in plan.nameservers
        if entry.host in hosts
    ]
    for replica in plan.replicas():
        if replica.host in hosts:
            home = data / replica.id
            source = ("--cluster", str(path), "--replica", replica.id, "--data", str(home))
            processes.append(broker_process(home, source))
    return processes


def plan_layout(plan: ClusterPlan) -> Layout:
    """Return the layout that a cluster plan describes."""
    return Layout(
        cluster_name=plan.cluster_name,
        nameservers=tuple(
            NameserverLayout(id=entry.id, address=entry.address) for entry in plan.nameservers
        ),
        groups=tuple(
            GroupLayout(
                name=group["broker_name"],
                replicas=tuple(
                    ReplicaLayout(
                        id=entry["id"],
                        address=entry["address"],
                        raft_address=entry["raft_address"],
                    )
                    for entry in group["replicas"]
                ),
            )
            for group in plan.groups
        ),
    )


class HostSupervisor:
    """A supervisor of this host's processes that restarts them when they exit."""

    def __init__(self, processes: Sequence[ProcessPlan], clock: Clock | None = None) -> None:
        self._processes = processes
        self._clock = clock or SystemClock()
        self._supervisor = Supervisor(self._clock)
        self._pauses = dict.fromkeys((process.name for process in processes), RESTART_MIN_S)
        self._began: dict[str, float] = {}
        self._due: dict[str, float] = {}  # restart times of exited processes
        self._given_up: set[str] = set()

    def start(self) -> list[str]:
        """Start the processes that are not running and return their names.

        Raises:
            CommandError: A process could not be started.
        """
        missing = self._supervisor.missing(self._processes)
        for process in missing:
            self._start(process)
        return [process.name for process in missing]

    def poll(self, report: Callable[[str], None]) -> bool:
        """Restart exited processes with exponential backoff, and report each change to `report`.

        Returns:
            Whether any process is running or will be restarted.
        """
        now = self._clock.monotonic()
        for process in self._processes:
            name = process.name
            if name in self._given_up or self._supervisor.running_pid(process) is not None:
                continue
            if name not in self._due:
                self._handle_exit(process, now, report)
            elif now >= self._due[name]:
                del self._due[name]
                self._start(process)
                report(f"{name} was started again")
        return len(self._given_up) < len(self._processes)

    def stop(self, grace_s: float) -> list[StopResult]:
        """Stop the brokers first, so that they can unregister, and then the nameservers."""
        return self._supervisor.stop_servers(self._processes, grace_s)

    def failures(self) -> dict[str, str]:
        """Return the exit status and last log lines of each process that is not running."""
        return self._supervisor.failures(self._processes)

    def _start(self, process: ProcessPlan) -> None:
        self._supervisor.start(process)
        self._began[process.name] = self._clock.monotonic()

    def _handle_exit(self, process: ProcessPlan, now: float, report: Callable[[str], None]) -> None:
        pid = self._supervisor.last_pid(process)
        code = None if pid is None else self._supervisor.exit_code(pid)
        report(self._supervisor.describe_end(process))
        if code in FATAL_EXIT_CODES:
            self._given_up.add(process.name)
            return
        if now - self._began.get(process.name, now) > RESTART_MAX_S:
            self._pauses[process.name] = RESTART_MIN_S  # it was stable: reset the backoff
        pause_s = self._pauses[process.name]
        self._due[process.name] = now + pause_s
        self._pauses[process.name] = min(2 * pause_s, RESTART_MAX_S)


class LeaderWatch:
    """A reporter of leader changes in the broker groups with a replica on this host."""

    def __init__(
        self,
        plan: ClusterPlan,
        hosts: Collection[str],
        grace_s: float,
        clock: Clock | None = None,
    ) -> None:
        """Create the watcher.

        Args:
            plan: The cluster plan.
            hosts: The hosts that refer to this machine.
            grace_s: The grace period before a missing leader is reported.
            clock: The clock for the grace period and the poll interval.
        """
        here = [replica for replica in plan.replicas() if replica.host in hosts]
        groups = {replica.broker_name for replica in here}
        self._here = {replica.id for replica in here}
        self._targets = [
            each for each in replica_targets(plan_layout(plan)) if each.group in groups
        ]
        self._clock = clock or SystemClock()
        self._reported: dict[str, str] = {}
        self._due = self._clock.monotonic() + grace_s
        self._next = 0.0

    def poll(self, report: Callable[[str], None]) -> bool:
        """Poll the replicas, at most once a second, and report changes to `report`.

        Returns:
            Whether every broker group has been reported at least once.
        """
        now = self._clock.monotonic()
        if now >= self._next:
            self._next = now + POLL_S
            for group in query_cluster([], self._targets, timeout_s=POLL_S).groups:
                text = describe_leader(group, self._here)
                if self._reported.get(group.name) != text and (group.leader or now >= self._due):
                    self._reported[group.name] = text
                    report(text)
        return len(self._reported) == len({replica.group for replica in self._targets})


def describe_leader(group: GroupStatus, here: Collection[str] = ()) -> str:
    """Describe a broker group's leader, or why it has none and how to fix that.

    Args:
        group: The status of the broker group.
        here: The IDs of the replicas on this machine.
    """
    if group.leader is not None:
        return f"{group.name} serves, led by {group.leader}"
    if starting := [r.id for r in group.replicas if not r.answers and r.id in here]:
        return f"{group.name}: still starting on this host: {', '.join(starting)}"
    silent = [f"{r.id} ({r.address})" for r in group.replicas if not r.answers]
    needed = len(group.replicas) // 2 + 1
    if len(group.replicas) - len(silent) < needed:
        return (
            f"{group.name} has no leader yet: {needed} of its {len(group.replicas)} replicas must "
            f"run and reach each other, but there is no answer from {' and '.join(silent)}. Start "
            "them there with `dledger cluster start`, and let these ports through the firewall"
        )
    entries = ", ".join(replica.raft_address for replica in group.replicas)
    return (
        f"{group.name} has no leader although enough of its replicas answer: see in their logs "
        f"whether they reach each other at {entries}"
    )


_GRACE_S = 60.0


def join_planned(
    path: Path,
    plan: ClusterPlan,
    name: str | None,
    *,
    group: str | None = None,
    timeout_s: float,
    report: Callable[[str], None],
) -> str:
    """Add a replica on this host to its broker group as a new Raft member, and start it.

    The replica starts without data. An existing member with the same ID is removed first.

    Args:
        path: The cluster plan's file.
        plan: The cluster plan.
        name: The replica's ID. Default: the only replica on this host.
        group: If given, the broker group that the replica must belong to.
        timeout_s: The maximum time to catch up.
        report: Called with a progress line for each step.

    Returns:
        The replica's ID, once it is a voter.

    Raises:
        UsageError: The replica is not on this host.
        DLedgerError: The other replicas are not a majority, or the leader rejected the change.
            The replica's data is untouched.
        CommandError: The replica did not catch up in time or cannot be started.
    """
    entries = [each for each in plan.replicas() if group in (None, each.broker_name)]
    if not entries:
        raise UsageError(f"{path} has no broker group {group}")
    entry = select_entry(entries, name, "REPLICA")
    settings = plan.config(entry)
    runner = _Runner(path, plan, entry.id, entry.host)
    runner.check_user(plan.data_directory)
    with Admin(nameserver=plan.nameserver_addresses) as admin:
        members = GroupMembers(admin, entry.broker_name, report)
        members.check_majority_without(entry.id)
        runner.stop()
        _create_data_root(plan.data_directory)
        own = settings.replica
        member = members.join(own.id, own.address, own.raft_address, settings.data_directory)
        runner.start()
        report(f"{entry.id} started")
        members.wait_voter(member, timeout_s, runner.why_down)
    return entry.id


class _Runner:
    """Control of one replica's process, through systemd if it has a unit."""

    def __init__(self, path: Path, plan: ClusterPlan, name: str, host: str) -> None:
        self._unit = systemd.unit_of("broker", name)
        found = planned_processes(plan, path, [host], plan.data_directory)
        [self._process] = [process for process in found if process.name == name]
        self._supervisor = Supervisor(SystemClock())

    def check_user(self, root: Path) -> None:
        """Refuse to run as the superuser if another user owns the data directory `root`.

        That user runs the servers and could not read files created by the superuser.

        Raises:
            UsageError: Another user owns the directory and systemd does not run the replica.
        """
        if self._unit is None and os.geteuid() == 0 and root.exists() and root.stat().st_uid != 0:
            raise UsageError(f"run this as the user who owns {root} and runs the servers")

    def stop(self) -> None:
        if self._unit is not None:
            systemd.systemctl("stop", self._unit)
        else:
            self._supervisor.stop_all([self._process], _GRACE_S)

    def start(self) -> None:
        if self._unit is not None:
            systemd.systemctl("reset-failed", self._unit)
            systemd.systemctl("start", self._unit)
        else:
            self._supervisor.start(self._process)

    def why_down(self) -> str | None:
        if self._unit is not None or self._supervisor.running_pid(self._process) is not None:
            return None
        return f"{self._process.name} ended; see {self._process.log_path}"


def _create_data_root(root: Path) -> None:
    """Create the host's data directory for the service user, e.g. after a disk replacement.

    Raises:
        CommandError: The directory cannot be created.
    """
    try:
        make_folder(root)
        user = systemd.unit_user("broker")
        if user is not None and os.geteuid() == 0:
            shutil.chown(root, user, user)
    except (OSError, LookupError) as error:
        raise CommandError(f"{root}: {error}") from error
