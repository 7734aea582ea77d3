"""The status of a cluster's nameservers and replicas, and whether they are ready."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from cli.cluster import probe
from cli.cluster.layout import Layout
from cli.cluster.roles import Roles, StandbyLag, read_roles
from cli.errors import CommandError, StartError
from dledger.errors import DLedgerError
from dledger.model import Role

_PROBES_MAX = 16
_POLL_S = 0.2
REGISTRATION_S = 8.0  # a replica tries to reach a restarted nameserver every 5 s


@dataclass(frozen=True, kw_only=True)
class NameserverStatus:
    """The status of a nameserver. It is `alive` if it responds. See `ReplicaStatus`."""

    address: str
    alive: bool
    certificate_days: int | None = None
    refusal: str = ""


@dataclass(frozen=True, kw_only=True)
class ReplicaStatus:
    """The status of a replica. Self-reported fields are None if it does not respond.

    Attributes:
        alive: Whether its process is running or it responds.
        role: `leader`, `follower` or `candidate`.
        member: `voter`, `standby`, or `learner` while it catches up.
        incarnation: A number that increases when the replica is rebuilt.
        serving: Whether it is the leader and accepts writes, having applied its term's first entry.
        members: The addresses of its broker group's members by ID, as it knows them.
        grpc_address: The address advertised to gRPC clients, if any.
        certificate_days: The days until its certificates expire, if it has any.
        refusal: The reason, if it denied access.
        site: Its site, or "".
        is_standby: Its role according to the best informed replica, or else the cluster plan.
        lag: For a standby, its lag according to the leader.
        roles: The roles in its broker group, as it knows them.
    """

    id: str
    role: str | None
    address: str
    raft_address: str
    pid: int | None
    alive: bool
    commit_index: int | None = None
    applied_index: int | None = None
    durable_index: int | None = None
    log_bytes: int | None = None
    term: int | None = None
    serving: bool = False
    member: str | None = None
    incarnation: int | None = None
    members: Mapping[str, str] = field(default_factory=dict)
    grpc_address: str | None = None
    certificate_days: int | None = None
    refusal: str = ""
    site: str = ""
    is_standby: bool = False
    lag: StandbyLag | None = None
    roles: Roles = field(default_factory=Roles)

    @property
    def answers(self) -> bool:
        """Whether the replica reported its role."""
        return self.role is not None

    def site_json(self) -> dict[str, Any]:
        """Return the JSON fields `site` and `standby`, as far as they apply."""
        lag = self.lag
        standby = {
            "connected": lag and lag.is_connected,
            "lag_seconds": lag and lag.seconds,
            "lag_bytes": lag and lag.size_bytes,
        }
        fields = {"site": self.site, "standby": self.is_standby and standby}
        return {name: value for name, value in fields.items() if value}


@dataclass(frozen=True, kw_only=True)
class GroupStatus:
    """The status of a broker group.

    `leader` is the replica that accepts writes. If several claim to, the newest wins.
    """

    name: str
    term: int | None
    leader: str | None
    replicas: tuple[ReplicaStatus, ...]

    @property
    def roles(self) -> Roles:
        """The roles according to the best informed replica."""
        return _best_informed(self.replicas).roles if self.replicas else Roles()

    def replica(self, replica_id: str) -> ReplicaStatus:
        """Return the status of one replica."""
        return next(replica for replica in self.replicas if replica.id == replica_id)


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """The status of all nameservers and broker groups."""

    nameservers: tuple[NameserverStatus, ...]
    groups: tuple[GroupStatus, ...]

    @property
    def is_serving(self) -> bool:
        """Whether every broker group has a leader that accepts writes."""
        return bool(self.groups) and all(group.leader for group in self.groups)

    def to_json(self) -> dict[str, Any]:
        """Return the documented output of `dledger status --json`."""
        content = asdict(self)
        content["nameservers"] = [
            {name: value for name, value in each.items() if value not in (None, "")}
            for each in content["nameservers"]
        ]
        for group, source in zip(content["groups"], self.groups, strict=True):
            for replica, status in zip(group["replicas"], source.replicas, strict=True):
                for name in ("term", "serving", "members", "site", "is_standby", "lag", "roles"):
                    del replica[name]
                replica.update(status.site_json())
                if not replica["refusal"]:
                    del replica["refusal"]
        return content


@dataclass(frozen=True, kw_only=True)
class ReplicaTarget:
    """A replica whose status is to be queried, with the details known before the query."""

    group: str
    id: str
    address: str
    raft_address: str
    pid: int | None
    site: str = ""
    is_standby: bool = False


def replica_targets(
    layout: Layout, pid: Callable[[str], int | None] = lambda _name: None
) -> list[ReplicaTarget]:
    """Return the replicas of a layout as query targets.

    Args:
        layout: The cluster's layout.
        pid: Returns the pid of a replica that is known to run on this machine.
    """
    return [
        ReplicaTarget(
            group=group.name,
            id=replica.id,
            address=replica.address,
            raft_address=replica.raft_address,
            pid=pid(replica.id),
            site=replica.site or "",
            is_standby=bool(replica.standby),
        )
        for group, replica in layout.replicas()
    ]


def query_cluster(
    nameservers: Sequence[str], replicas: Sequence[ReplicaTarget], *, timeout_s: float = 1.0
) -> ClusterStatus:
    """Query all nameservers and replicas concurrently.

    Raises:
        CommandError: Every responding replica denied access.
    """
    with ThreadPoolExecutor(max_workers=_PROBES_MAX) as pool:
        servers = [pool.submit(_query_nameserver, address, timeout_s) for address in nameservers]
        futures = [pool.submit(query_replica, target, timeout_s) for target in replicas]
        answers = [future.result() for future in futures]
        denials = [replica.refusal for replica in answers if replica.refusal]
        if denials and not any(replica.answers for replica in answers):
            raise CommandError(denials[0])
        return ClusterStatus(
            nameservers=tuple(future.result() for future in servers),
            groups=_groups([(q.group, found) for q, found in zip(replicas, answers, strict=True)]),
        )


def _query_nameserver(address: str, timeout_s: float) -> NameserverStatus:
    try:
        alive = probe.nameserver_responds(address, timeout_s=timeout_s)
        days = probe.nameserver_certificate_days(address, timeout_s=timeout_s) if alive else ""
    except probe.AUTH_ERRORS as error:
        return NameserverStatus(address=address, alive=True, refusal=str(error))
    return NameserverStatus(address=address, alive=alive, certificate_days=_number(days))


def query_replica(target: ReplicaTarget, timeout_s: float) -> ReplicaStatus:
    """Query the status of one replica."""
    table, refusal = probe.try_broker_runtime(target.address, timeout_s=timeout_s)
    if table is None:
        return ReplicaStatus(
            id=target.id,
            role=None,
            address=target.address,
            raft_address=target.raft_address,
            pid=target.pid,
            alive=target.pid is not None or bool(refusal),
            refusal=refusal,
            site=target.site,
            is_standby=target.is_standby,
        )
    role = table.get("raftRole", "").lower()
    return ReplicaStatus(
        id=table.get("replicaId") or target.id,
        role=role if role in {member.value for member in Role} else None,
        address=target.address,
        raft_address=table.get("raftAddress") or target.raft_address,
        pid=_number(table.get("pid")) or target.pid,
        alive=True,
        commit_index=_number(table.get("commitIndex")),
        applied_index=_number(table.get("appliedIndex")),
        durable_index=_number(table.get("durableIndex")),
        log_bytes=_number(table.get("logBytes")),
        term=_number(table.get("raftTerm")),
        serving=table.get("raftServing", "").lower() == "true",
        member=table.get("raftMember"),
        incarnation=_number(table.get("raftIncarnation")),
        members=probe.member_addresses(table),
        grpc_address=table.get("grpcAddress") or None,
        certificate_days=_number(table.get("certificateDaysLeft")),
        site=table.get("site") or target.site,
        roles=read_roles(table),
    )


def is_routed(status: ClusterStatus, *, timeout_s: float) -> bool:
    """Return whether every nameserver routes clients to the leaders, as sends require."""
    leaders = {
        group.name: group.replica(group.leader).address
        for group in status.groups
        if group.leader is not None
    }
    for server in status.nameservers:
        known = probe.cluster_addresses(server.address, timeout_s=timeout_s) or {}
        if any(known.get(name, {}).get(0) != address for name, address in leaders.items()):
            return False
    return True


def why_not_ready(status: ClusterStatus) -> str:
    """Return why a cluster is not ready for clients."""
    silent = [n.address for n in status.nameservers if not n.alive]
    if silent:
        return f"nameserver {silent[0]} does not answer"
    for group in status.groups:
        if group.leader is None:
            states = ", ".join(f"{r.id} {r.role or 'silent'}" for r in group.replicas)
            return f"{group.name} has no serving leader ({states})"
    return "a nameserver does not know the leaders yet"


def check_majorities(layout: Layout, failures: Mapping[str, str]) -> None:
    """Check that all nameservers and a majority of each broker group are still running.

    Args:
        layout: The cluster's layout.
        failures: A description of each exited process, by name.

    Raises:
        StartError: Too many processes exited. The message is one of the descriptions.
    """
    for entry in layout.nameservers:
        if entry.id in failures:
            raise StartError(failures[entry.id])
    for group in layout.groups:
        gone = [replica.id for replica in group.replicas if replica.id in failures]
        if 2 * len(gone) >= len(group.replicas):
            raise StartError(failures[gone[0]])


def wait_ready(
    replicas: Sequence[ReplicaTarget], timeout_s: float, report: Callable[[str], None]
) -> None:
    """Wait until each replica is a voter or a standby, and has applied its leader's commit index.

    This is what a broker's `/ready` endpoint checks. The commit index is sampled once per replica,
    when its leader first responds.

    Args:
        replicas: The replicas to wait for.
        timeout_s: The maximum total wait.
        report: Called whenever the reason for waiting changes.

    Raises:
        CommandError: A replica was not ready in time. The message gives the reason.
    """
    deadline = time.monotonic() + timeout_s
    for replica in replicas:
        reported, wanted = "", None
        while True:
            table, denial = probe.try_broker_runtime(replica.address)
            if wanted is None:
                wanted = _committed(table or {})
            reason = denial or _why_behind(table or {}, wanted)
            if not reason:
                break
            if time.monotonic() >= deadline:
                raise CommandError(f"{replica.id} is not ready: {reason}")
            if reason != reported:
                reported = reason
                report(f"{replica.id}: {reason}")
            time.sleep(_POLL_S)


def wait_registered(
    nameservers: Sequence[str], timeout_s: float, groups: Sequence[str] = ()
) -> bool:
    """Wait until the running nameservers know the same replicas, and the leaders of `groups`.

    Return False at the timeout.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        known = []
        for address in nameservers:
            with suppress(*probe.AUTH_ERRORS):
                if probe.nameserver_responds(address):
                    known.append(probe.cluster_addresses(address) or {})
        has_leaders = all(0 in each.get(group, {}) for each in known for group in groups)
        if has_leaders and all(each == known[0] for each in known):
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)


def _committed(table: dict[str, str]) -> int | None:
    """Return the leader's commit index, given a replica's runtime information, or None.

    The index is known only once the leader has applied an entry of its own term.
    """
    leader = probe.broker_runtime(table["raftLeaderAddress"]) if table.get("raftLeader") else None
    return int(leader["commitIndex"]) if leader and leader.get("raftServing") == "true" else None


def _why_behind(table: dict[str, str], wanted: int | None) -> str:
    """Return why a replica is not ready, or "" if it is."""
    if not table:
        return "does not answer yet"
    if table.get("raftMember") not in ("voter", "standby"):
        return "not a voter yet: still catching up"
    if wanted is None or not table.get("raftLeader"):
        return "its broker group has no leader"
    behind = wanted - int(table.get("appliedIndex", 0))
    return f"{behind} entries behind" if behind > 0 else ""


def discover(nameservers: Sequence[str], *, timeout_s: float = 1.0) -> list[ReplicaTarget]:
    """Return the replicas that are registered with any nameserver.

    Raises:
        NotAdmittedError, NotPermittedError: No nameserver returned a list and one denied access.
    """
    denial: DLedgerError | None = None
    tables = []
    for address in nameservers:
        try:
            found = probe.cluster_addresses(address, timeout_s=timeout_s)
        except probe.AUTH_ERRORS as error:
            denial = error
            continue
        if found is not None:
            tables.append(found)
    if denial is not None and not tables:
        raise denial
    known = {(name, at) for table in tables for name, ids in table.items() for at in ids.values()}
    return [
        ReplicaTarget(group=name, id=address, address=address, raft_address="", pid=None)
        for name, address in sorted(known)
    ]


def with_remembered(status: ClusterStatus) -> ClusterStatus:
    """Add an empty entry for each broker group whose replicas have all unregistered."""
    known = {group.name for group in status.groups}
    alive = [server.address for server in status.nameservers if server.alive]
    remembered: set[str] = set()
    for address in alive:
        with suppress(*probe.AUTH_ERRORS):
            remembered |= probe.remembered_groups(address)
    absent = [group_status(name, []) for name in sorted(remembered - known)]
    return replace(status, groups=(*status.groups, *absent))


def with_members(status: ClusterStatus, *, timeout_s: float = 1.0) -> ClusterStatus:
    """Reconcile each broker group's replicas with the membership that its leader reports.

    Unregistered members, such as replicas that are down, are added. Unresponsive non-members are
    dropped. An unresponsive member gets its ID from the membership.
    """
    with ThreadPoolExecutor(max_workers=_PROBES_MAX) as pool:
        groups = pool.map(lambda group: _with_members(group, timeout_s), status.groups)
        return replace(status, groups=tuple(groups))


def _with_members(group: GroupStatus, timeout_s: float) -> GroupStatus:
    """Reconcile a broker group's replicas with the membership that its leader reports.

    Without a leader, use the membership that the most up-to-date replica reports.
    """
    answering = [replica for replica in group.replicas if replica.answers]
    if not answering:
        return group
    informed = _best_informed(answering)
    ids = {address: member_id for member_id, address in informed.members.items()}
    replicas = [
        replica if replica.answers else replace(replica, id=ids.get(replica.address, replica.id))
        for replica in group.replicas
    ]
    if informed.serving:
        # A cluster plan may still list a removed replica or a replica's previous address.
        addresses = set(informed.members.values())
        replicas = [r for r in replicas if r.answers or r.refusal or r.address in addresses]
    known = {replica.id for replica in replicas}
    replicas += [
        query_replica(
            ReplicaTarget(
                group=group.name, id=member_id, address=address, raft_address="", pid=None
            ),
            timeout_s,
        )
        for member_id, address in informed.members.items()
        if member_id not in known
    ]
    return group_status(group.name, sorted(replicas, key=lambda replica: replica.id))


def _groups(answers: Iterable[tuple[str, ReplicaStatus]]) -> tuple[GroupStatus, ...]:
    by_name: dict[str, list[ReplicaStatus]] = {}
    for name, replica in answers:
        by_name.setdefault(name, []).append(replica)
    return tuple(group_status(name, replicas) for name, replicas in by_name.items())


def group_status(name: str, replicas: Sequence[ReplicaStatus]) -> GroupStatus:
    """Return a broker group's status. A forced switch outranks terms, and a term older ones."""
    if not any(replica.answers for replica in replicas):
        return GroupStatus(name=name, term=None, leader=None, replicas=tuple(replicas))
    informed = _best_informed(replicas)
    roles = informed.roles
    terms = [it.term for it in replicas if it.roles.switched_ms == roles.switched_ms]
    return GroupStatus(
        name=name,
        term=max((term for term in terms if term is not None), default=None),
        leader=informed.id if informed.serving else None,
        replicas=tuple(
            replace(
                replica,
                site=replica.site or roles.sites.get(replica.id, ""),
                is_standby=replica.id in roles.standbys,
                lag=roles.lags.get(replica.id),
            )
            for replica in replicas
        ),
    )


def _best_informed(replicas: Sequence[ReplicaStatus]) -> ReplicaStatus:
    """Return the leader, or else the replica with the newest view of its broker group."""

    def rank(it: ReplicaStatus) -> tuple[int, ...]:
        term = (it.term or 0) if it.serving else 0
        return it.answers, it.roles.switched_ms, it.serving, term, it.commit_index or 0

    return max(replicas, key=rank)


def _number(text: str | None) -> int | None:
    try:
        return int(text) if text else None
    except ValueError:
        return None
