"""Who lives where in a cluster, on this machine or on several hosts. Pure.

`dledger up` keeps it in its data directory (`local_files`); for several hosts it is part of a plan
that brokers read, too (`planning`, `broker.cluster.plan`).
"""

from __future__ import annotations

import string
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any, NamedTuple

from cli.errors import UsageError
from dledger.net.addresses import join_address

HOST = "127.0.0.1"
GROUPS_MAX = 26
NAMESERVERS_MAX = 9
REPLICA_COUNTS = (1, 3, 5)
DEFAULT_PORT_BASE = 9876
DEFAULT_CLUSTER_NAME = "DefaultCluster"


def check_counts(*, groups: int, replicas: int) -> None:
    """Refuses a cluster that cannot be.

    Raises:
        UsageError: The text names the option.
    """
    if not 1 <= groups <= GROUPS_MAX:
        raise UsageError(f"--groups must lie in 1..{GROUPS_MAX}, not {groups}")
    if replicas not in REPLICA_COUNTS:
        raise UsageError(f"--replicas must be 1, 3 or 5, not {replicas}")


@dataclass(frozen=True, kw_only=True)
class ClusterSpec:
    """What the user asks for on this machine.

    Attributes:
        port_base: The nameservers' ports start here; the brokers' follow, two each, and then one
            each for gRPC clients.
        settings: Further keys of every `broker.toml`, nested; for tests and measurements.
    """

    groups: int = 1
    replicas: int = 3
    nameservers: int = 1
    port_base: int = DEFAULT_PORT_BASE
    cluster_name: str = DEFAULT_CLUSTER_NAME
    settings: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        check_counts(groups=self.groups, replicas=self.replicas)
        if not 1 <= self.nameservers <= NAMESERVERS_MAX:
            raise UsageError(f"--nameservers must lie in 1..{NAMESERVERS_MAX}")
        if not 1 <= self.port_base <= 65_536 - self.port_count:
            last = 65_536 - self.port_count
            raise UsageError(f"--port-base must lie in 1..{last} for {self.port_count} ports")

    @property
    def port_count(self) -> int:
        """Ports that the cluster takes, one after the other."""
        return self.nameservers + 3 * self.groups * self.replicas


@dataclass(frozen=True, kw_only=True)
class NameserverPlace:
    """One nameserver process."""

    id: str
    address: str


@dataclass(frozen=True, kw_only=True)
class ReplicaPlace:
    """One broker process.

    Attributes:
        metrics_port: None: it has none.
        grpc_port: For gRPC clients; None in a plan that was made before there were any.
    """

    id: str
    address: str
    raft_address: str
    metrics_port: int | None = None
    grpc_port: int | None = None


@dataclass(frozen=True, kw_only=True)
class GroupPlace:
    """The replicas of one broker group."""

    name: str
    replicas: tuple[ReplicaPlace, ...]


@dataclass(frozen=True, kw_only=True)
class Layout:
    """All processes of a cluster."""

    cluster_name: str
    nameservers: tuple[NameserverPlace, ...]
    groups: tuple[GroupPlace, ...]

    @property
    def nameserver_addresses(self) -> str:
        """The nameservers as clients take them: `host:port;host:port`."""
        return ";".join(place.address for place in self.nameservers)

    def replicas(self) -> Iterator[tuple[GroupPlace, ReplicaPlace]]:
        """Yields every replica with its group."""
        for group in self.groups:
            for replica in group.replicas:
                yield group, replica


@dataclass(frozen=True, kw_only=True)
class LocalLayout(Layout):
    """All processes of a cluster on this machine, and what was asked for."""

    spec: ClusterSpec

    @property
    def grpc_endpoints(self) -> str:
        """Where gRPC clients find the first group's replicas: `host:port;host:port`."""
        ports = [replica.grpc_port for replica in self.groups[0].replicas]
        return ";".join(f"{HOST}:{port}" for port in ports if port)


class ReplicaPorts(NamedTuple):
    """The ports of one replica."""

    client: int
    raft: int
    grpc: int
    metrics: int | None = None


def place_nameservers(hosts: Sequence[str], ports: Sequence[int]) -> tuple[NameserverPlace, ...]:
    """Returns a nameserver for each host and port."""
    return tuple(
        NameserverPlace(id=f"nameserver-{number}", address=join_address(host, port))
        for number, (host, port) in enumerate(zip(hosts, ports, strict=True))
    )


def place_group(number: int, hosts: Sequence[str], ports: Sequence[ReplicaPorts]) -> GroupPlace:
    """Returns the broker group of a number, from 0, with a replica for each host and its ports."""
    name = f"broker-{string.ascii_lowercase[number]}"
    return GroupPlace(
        name=name,
        replicas=tuple(
            ReplicaPlace(
                id=f"{name}-{each}",
                address=join_address(host, own.client),
                raft_address=join_address(host, own.raft),
                metrics_port=own.metrics,
                grpc_port=own.grpc,
            )
            for each, (host, own) in enumerate(zip(hosts, ports, strict=True))
        ),
    )


def without_nones(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Returns a place's fields as files have them: what it does not have is left out."""
    return {name: value for name, value in pairs if value is not None}


def plan(spec: ClusterSpec) -> LocalLayout:
    """Returns the processes and ports for what the user asks for."""
    first = spec.port_base + spec.nameservers
    first_grpc = first + 2 * spec.groups * spec.replicas
    return LocalLayout(
        cluster_name=spec.cluster_name,
        spec=spec,
        nameservers=place_nameservers(
            [HOST] * spec.nameservers, range(spec.port_base, spec.port_base + spec.nameservers)
        ),
        groups=tuple(
            _local_group(
                number,
                spec.replicas,
                first + 2 * spec.replicas * number,
                first_grpc + spec.replicas * number,
            )
            for number in range(spec.groups)
        ),
    )


def with_group(layout: LocalLayout, replicas: int) -> LocalLayout:
    """Returns the plan with one more broker group, on the ports that follow.

    Raises:
        UsageError: An impossible number of replicas, or no name or port is left.
    """
    spec = replace(layout.spec, groups=layout.spec.groups + 1)
    check_counts(groups=spec.groups, replicas=replicas)
    port = next_port(layout, 3 * replicas)
    group = _local_group(len(layout.groups), replicas, port, port + 2 * replicas)
    return replace(layout, spec=spec, groups=(*layout.groups, group))


def with_replica(layout: LocalLayout, group_name: str) -> tuple[LocalLayout, ReplicaPlace]:
    """Returns the plan with one more replica of a group, and that replica.

    Raises:
        UsageError: There is no such group, or no port is left.
    """
    group = find_group(layout, group_name)
    taken = {replica.id for replica in group.replicas}
    names = (f"{group_name}-{number}" for number in count())
    port = next_port(layout, 3)
    replica = ReplicaPlace(
        id=next(name for name in names if name not in taken),
        address=f"{HOST}:{port}",
        raft_address=f"{HOST}:{port + 1}",
        grpc_port=port + 2,
    )
    return with_replicas(layout, group, (*group.replicas, replica)), replica


def without_replica(layout: LocalLayout, group_name: str, replica_id: str) -> LocalLayout:
    """Returns the plan without a replica of a group."""
    group = find_group(layout, group_name)
    others = tuple(replica for replica in group.replicas if replica.id != replica_id)
    return with_replicas(layout, group, others)


def find_group(layout: Layout, name: str) -> GroupPlace:
    """Returns the group of that name.

    Raises:
        UsageError: There is none.
    """
    for group in layout.groups:
        if group.name == name:
            return group
    names = ", ".join(group.name for group in layout.groups)
    raise UsageError(f"there is no broker group {name}; known: {names}")


def with_replicas(
    layout: LocalLayout, group: GroupPlace, replicas: tuple[ReplicaPlace, ...]
) -> LocalLayout:
    """Returns the plan with other replicas of a group."""
    changed = replace(group, replicas=replicas)
    groups = tuple(changed if other is group else other for other in layout.groups)
    return replace(layout, groups=groups)


def next_port(layout: LocalLayout, count_: int) -> int:
    """Returns the first of so many ports after those in use.

    Raises:
        UsageError: So many are not left.
    """
    used = [place.address for place in layout.nameservers]
    used += [address for _, r in layout.replicas() for address in (r.address, r.raft_address)]
    ports = [int(address.rpartition(":")[2]) for address in used]
    port = 1 + max(ports + [r.grpc_port for _, r in layout.replicas() if r.grpc_port])
    if port + count_ > 65_536:
        raise UsageError(f"no {count_} ports are left from {port} on")
    return port


def _local_group(number: int, replicas: int, port: int, grpc_port: int) -> GroupPlace:
    ports = [ReplicaPorts(port + 2 * n, port + 2 * n + 1, grpc_port + n) for n in range(replicas)]
    return place_group(number, [HOST] * replicas, ports)
