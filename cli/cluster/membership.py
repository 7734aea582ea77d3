"""Adding, removing and rebuilding the replicas of a broker group.

An added or rebuilt replica is a new Raft member. The leader assigns it an incarnation: a number
that distinguishes it from earlier members with the same replica ID. Any such earlier member is
first removed permanently. The replica's data directory is prepared for the new incarnation. The
replica catches up as a learner and is then promoted to voter automatically, unless it is a standby.

Every step is idempotent, so an interrupted command can be run again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol

from broker.disk.join_marker import Joining, move_aside, read_joining, write_joining
from cli.cluster.host import HostServers
from cli.cluster.layout import find_group
from cli.cluster.local import LocalCluster
from cli.errors import CommandError, ExitCode, UsageError
from dledger.client.sync.admin import Admin
from dledger.errors import DLedgerError
from dledger.remoting.bodies.membership import GroupConfiguration, GroupMember
from store.filesystem import OsFileSystem
from store.log.commit_log import LOCK_NAME
from store.log.verify import open_error

CATCH_UP_S = 600.0
SETTLE_S = 10.0  # longer than a proposal may wait for a majority
_POLL_S = 0.1

Reporter = Callable[[str], None]


class Planned(Protocol):
    """A replica as the cluster plan or a `broker.toml` lists it."""

    @property
    def id(self) -> str: ...  # noqa: D102 - as ReplicaConfig
    @property
    def site(self) -> str | None: ...  # noqa: D102
    @property
    def standby(self) -> bool | None: ...  # noqa: D102


def joins_as_standby(name: str, current: GroupConfiguration, planned: Sequence[Planned]) -> bool:
    """Return the role of a replica that is added or rebuilt.

    The planned role applies only if neither the other members of the replica's site nor the replica
    itself have a role. It is outdated once a planned standby votes: a further site then stands by.
    """
    own = next((each for each in planned if each.id == name), None)
    site = own and own.site
    peers = [each.id for each in planned if site and each.site == site and each.id != name]
    member = next(filter(None, map(current.member, [*peers, name])), None)
    if member is not None:
        return member.is_standby
    standbys = filter(None, (current.member(each.id) for each in planned if each.standby))
    return bool(own and own.standby) or any(not each.is_standby for each in standbys)


class GroupMembers:
    """Membership operations on one broker group. Blocking and not thread-safe."""

    def __init__(self, admin: Admin, group: str, report: Reporter = lambda _text: None) -> None:
        """Manage the broker group `group`.

        Args:
            admin: A started client. The caller closes it.
            group: The name of the broker group.
            report: Called with a progress line for each step.
        """
        self._admin = admin
        self.group = group
        self._report = report

    def configuration(self) -> GroupConfiguration:
        """Return the committed membership, as reported by the leader."""
        return self._admin.replicas(self.group)

    def settled(self) -> GroupConfiguration:
        """Wait until no membership change is in progress, and return the membership.

        Raises:
            CommandError: The outcome of a change is still unknown.
        """
        deadline = time.monotonic() + SETTLE_S
        while not (found := self.configuration()).is_settled:
            if time.monotonic() >= deadline:
                raise CommandError(
                    (
                        f"a membership change of {self.group} is in progress and is not "
                        "committed yet: run the command again when a majority of its "
                        "replicas is available"
                    ),
                    ExitCode.UNKNOWN,
                )
            time.sleep(_POLL_S)
        return found

    def remove(self, replica_id: str) -> GroupConfiguration:
        """Remove a replica from the broker group permanently, if it is a member.

        If the replica is the leader, it transfers leadership first.

        Raises:
            BrokerResponseError: The leader refused the change, for example to keep a majority.
            CommandError: The outcome is unknown.
        """
        before = self.settled()
        if before.member(replica_id) is None:
            self._report(f"{replica_id} is not a replica of {self.group} (any more)")
            return before
        try:
            changed = self._admin.remove_replica(self.group, replica_id)
        except DLedgerError:
            # An attempt whose response was lost may have succeeded.
            changed = self.settled()
            if changed.member(replica_id) is not None:
                raise
        self._report(f"{replica_id} was removed from {self.group} (entry {changed.index})")
        return changed

    def add(
        self, replica_id: str, address: str, raft_address: str, *, is_standby: bool = False
    ) -> GroupConfiguration:
        """Add a replica to the broker group as a learner or a standby.

        Raises:
            BrokerResponseError: The leader refused the change.
            CommandError: The outcome is unknown.
        """
        before = self.settled()
        try:
            changed = self._admin.add_replica(
                self.group, replica_id, address, raft_address, standby=is_standby
            )
        except DLedgerError:
            changed = self.settled()
            member = changed.member(replica_id)
            if member is None or member.incarnation < before.next_incarnation:
                raise
        member = _require(changed, replica_id)
        role = "standby" if is_standby else "learner"
        self._report(
            f"{replica_id} joins {self.group} as a {role} (incarnation {member.incarnation})"
        )
        return changed

    def join(
        self,
        replica_id: str,
        address: str,
        raft_address: str,
        directory: Path,
        planned: Sequence[Planned] = (),
    ) -> GroupMember:
        """Add a replica as a new Raft member and prepare its data directory.

        An existing member with the same ID is removed first. The directory is untouched if the
        membership change fails.

        Args:
            replica_id: The ID of a replica whose process is not running.
            address: The replica's address for clients.
            raft_address: The replica's address for its peers.
            directory: The replica's data directory. Existing data is moved aside, not deleted.
            planned: The broker group's replicas with their sites; see `joins_as_standby`.

        Raises:
            BrokerResponseError: The leader refused the change.
            CommandError: The outcome of the change is unknown.
            DataDirectoryLockedError: A process is using the directory. Nothing was changed.
        """
        check_unused(directory)
        before = self.settled()
        is_standby = joins_as_standby(replica_id, before, planned)
        if before.member(replica_id) is not None:
            self.remove(replica_id)
        configuration = self.add(replica_id, address, raft_address, is_standby=is_standby)
        member = _require(configuration, replica_id)
        aside = move_aside(directory, time.strftime("%Y%m%d-%H%M%S"))
        if aside is not None:
            self._report(f"its old data was moved to {aside}")
        write_joining(directory, Joining(replica_id, member.incarnation, configuration))
        return member

    def check_majority_without(self, name: str) -> None:
        """Check that the broker group keeps a majority while replica `name` is rebuilt.

        Raises:
            CommandError: The other voters that respond, have space and catch up are not a majority.
        """
        voters = {member.id: member for member in self.configuration().members if member.is_voter}
        tables = {each.id: table for each in voters.values() if (table := self._runtime(each))}
        others = [voters[each] for each in tables if each != name]
        needed = len(voters) // 2 + 1
        if len(others) < needed:
            found = ", ".join(sorted(each.id for each in others)) or "nobody"
            raise CommandError(
                f"{name} cannot be removed: {needed} of {self.group}'s {len(voters)} voters "
                f"make a majority, and without it {found} would be left; nothing was done"
            )
        full = sorted(each for each, table in tables.items() if table.get("diskFull") == "true")
        if name in tables and name not in full and len(others) - len(full) < needed:
            raise CommandError(
                f"{name} cannot be removed: the disk of {', '.join(full)} is full, so sends "
                f"would be refused; free space there, or stop {name} to accept that; "
                "nothing was done"
            )
        index = max(int(table.get("commitIndex", 0)) for table in tables.values())
        behind, deadline = others, time.monotonic() + SETTLE_S
        while True:
            behind = [it for it in behind if int(self._runtime(it).get("durableIndex", 0)) < index]
            if len(others) - len(behind) >= needed:
                return
            if time.monotonic() >= deadline:
                raise CommandError(
                    f"{name} cannot be removed: {', '.join(each.id for each in behind)} must catch "
                    "up first, so check for a full or hung disk; nothing was done"
                )
            time.sleep(_POLL_S)

    def _runtime(self, member: GroupMember) -> dict[str, str]:
        try:
            return self._admin.broker_runtime_info(member.address)
        except DLedgerError:
            return {}

    def wait_voter(
        self,
        member: GroupMember,
        timeout_s: float = CATCH_UP_S,
        why_down: Callable[[], str | None] = lambda: None,
    ) -> GroupConfiguration:
        """Wait until a replica has caught up and, unless it is a standby, become a voter.

        Args:
            member: The result of `join`.
            timeout_s: The maximum total wait.
            why_down: Returns why the process is not running, or None if it is or may be running.

        Raises:
            CommandError: The replica was removed, is down, or is still behind at the timeout.
        """
        deadline = time.monotonic() + timeout_s
        reported, wanted = "", 0
        while True:
            now: GroupMember | None = member
            try:
                configuration = self.configuration()
                now = configuration.member(member.id)
            except DLedgerError:
                pass  # no leader at the moment
            else:
                if now is None or now.incarnation != member.incarnation:
                    raise CommandError(
                        f"{member.id} was removed from {self.group} while it was catching up"
                    )
                if now.is_voter:
                    self._report(f"{member.id} has caught up and votes")
                    return configuration
                if now.is_standby:
                    own = self._runtime(member)
                    wanted = wanted or self._committed(configuration, own.get("raftLeader", ""))
                    if wanted and int(own.get("appliedIndex", 0)) >= wanted:
                        self._report(f"{member.id} has caught up and is a standby")
                        return configuration
            reason = why_down()
            if reason is not None:
                raise CommandError(reason)
            progress = self._progress(member)
            if progress != reported:
                reported = progress
                self._report(progress)
            if time.monotonic() >= deadline:
                outlook = "becomes a voter by itself once it has"
                raise CommandError(
                    f"{member.id} has not caught up within {timeout_s:g} s; it "
                    f"{'continues by itself' if member.is_standby else outlook} ({progress})"
                )
            time.sleep(_POLL_S)

    def _committed(self, configuration: GroupConfiguration, leader_id: str) -> int:
        """Return the commit index of a serving leader, or 0."""
        leader = configuration.member(leader_id)
        table = {} if leader is None else self._runtime(leader)
        return int(table["commitIndex"]) if table.get("raftServing") == "true" else 0

    def _progress(self, member: GroupMember) -> str:
        try:
            own = self._admin.broker_runtime_info(member.address)
        except DLedgerError:
            return f"{member.id} does not answer yet at {member.address}"
        table: dict[str, Any] = {}
        leader = own.get("raftLeaderAddress", "")
        if leader and leader != member.address:
            try:
                table = self._admin.broker_runtime_info(leader)
            except DLedgerError:
                table = {}
        goal = table.get("commitIndex", "?")
        return f"{member.id} is catching up: entry {own.get('durableIndex', '?')} of {goal}"


def check_unused(directory: Path) -> None:
    """Check that no process is using a data directory.

    Raises:
        DataDirectoryLockedError: The directory is in use.
    """
    if not (directory / "log").is_dir():
        return
    try:
        OsFileSystem().lock(directory / "log" / LOCK_NAME).release()
    except OSError as error:
        raise open_error(directory / "log", error) from error


def _require(configuration: GroupConfiguration, replica_id: str) -> GroupMember:
    member = configuration.member(replica_id)
    if member is None:
        raise UsageError(f"{replica_id} is not a replica of the broker group")
    return member


class HostMembers:
    """Membership operations on the replicas of this host, including their processes."""

    def __init__(self, cluster: HostServers, report: Reporter = lambda _text: None) -> None:
        """Manage the replicas of this host.

        Args:
            cluster: This host's part of a running cluster. The broker group to change must have
                a majority.
            report: Called with a progress line for each step.
        """
        self._cluster = cluster
        self._report = report

    def rebuild(self, name: str, timeout_s: float = CATCH_UP_S) -> None:
        """Restart a replica as a new Raft member without data, and wait until it has caught up.

        Its previous data is moved to `old-<time>`. It need not have been a member before.

        Raises:
            BrokerResponseError: The leader refused the change. The replica's data is untouched.
            CommandError: The other replicas are not a majority (nothing was changed), or the
                replica did not catch up in time or is not running.
        """
        with self._members(self._cluster.group_of(name)) as members:
            members.check_majority_without(name)
            directory = self._cluster.prepare_data(name)
            if self._cluster.stop_one(name):
                self._report(f"{name} stopped")
            self._join(members, name, directory, timeout_s)

    @contextmanager
    def _members(self, group: str) -> Iterator[GroupMembers]:
        with Admin(nameserver=self._cluster.nameserver) as admin:
            yield GroupMembers(admin, group, self._report)

    def _join(self, members: GroupMembers, name: str, directory: Path, timeout_s: float) -> None:
        cluster = self._cluster
        group, entry = next(found for found in cluster.layout.replicas() if found[1].id == name)
        member = members.join(name, entry.address, entry.raft_address, directory, group.replicas)
        cluster.start_one(name)
        self._report(f"{name} started")
        members.wait_voter(member, timeout_s, lambda: cluster.why_down(name))


class LocalMembers(HostMembers):
    """Membership operations on a local cluster, which also change its layout."""

    _cluster: LocalCluster

    def add(self, group: str, timeout_s: float = CATCH_UP_S) -> str:
        """Add a replica, start it, wait until it is a voter, and return its ID.

        Raises:
            UsageError: The broker group does not exist.
            DLedgerError: There is no leader, the change was refused, or its outcome is unknown.
                The replica is removed from the layout again.
            CommandError: The replica did not catch up in time or is not running.
        """
        find_group(self._cluster.layout, group)
        with self._members(group) as members:
            members.configuration()  # fail before changing the layout if there is no leader
            entry = self._cluster.plan_replica(group)
            directory = self._cluster.directory / entry.id
            try:
                self._join(members, entry.id, directory, timeout_s)
            except DLedgerError:
                if read_joining(directory) is None:
                    self._cluster.drop_replica(entry.id)
                raise
        return entry.id

    def remove(self, name: str) -> None:
        """Remove a replica from its broker group and the layout, and stop its process.

        Its directory is kept.

        Raises:
            BrokerResponseError: The leader refused the change. Nothing was changed.
        """
        with self._members(self._cluster.group_of(name)) as members:
            members.remove(name)
        self._cluster.stop_one(name)
        self._cluster.drop_replica(name)
        self._report(f"its data remains in {self._cluster.directory / name}")
