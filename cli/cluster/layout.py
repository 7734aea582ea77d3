"""The layout of a cluster: the names and addresses of its processes. No I/O.

`dledger up` stores the layout in its data directory (`local_files`). On several hosts the layout is
part of the cluster plan, which brokers read too (`plan_builder`, `broker.cluster.plan`).
"""

from __future__ import annotations

import string
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from cli.errors import UsageError
from dledger.net.addresses import join_address

HOST = "127.0.0.1"
GROUPS_MAX = 26 + 26 * 26  # the names of one or two letters
NAMESERVERS_MAX = 9
REPLICA_COUNTS = (1, 3, 5)
DEFAULT_PORT_BASE = 9876
DEFAULT_CLUSTER_NAME = "DefaultCluster"
# A cluster plan is searched for in the working directory first, then in /etc/dledger.
PLAN_NAME = "dledger.toml"
PLAN_PATHS = (Path(PLAN_NAME), Path("/etc/dledger") / PLAN_NAME)


def check_counts(*, groups: int, replicas: int) -> None:
    """Validate the numbers of broker groups and replicas.

    Raises:
        UsageError: A number is out of range. The message names the option.
    """
    if not 1 <= groups <= GROUPS_MAX:
        raise UsageError(f"--broker-groups must be from 1 to {GROUPS_MAX}, not {groups}")
    if replicas not in REPLICA_COUNTS:
        raise UsageError(f"--replicas must be 1, 3 or 5, not {replicas}")


@dataclass(frozen=True, kw_only=True)
class ClusterSpec:
    """The requested shape of a local cluster.

    Attributes:
        port_base: The first port. Nameservers take one port each, then replicas two each, and
            then replicas one more each for gRPC.
        settings: Extra nested keys for every `broker.toml`, used by tests and benchmarks.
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
            raise UsageError(
                f"--nameservers must be from 1 to {NAMESERVERS_MAX}, not {self.nameservers}"
            )
        if not 1 <= self.port_base <= 65_536 - self.port_count:
            last = 65_536 - self.port_count
            raise UsageError(
                f"--port-base must be from 1 to {last} to leave room for {self.port_count} ports"
            )

    @property
    def port_count(self) -> int:
        """The number of consecutive ports that the cluster uses."""
        return self.nameservers + 3 * self.groups * self.replicas


@dataclass(frozen=True, kw_only=True)
class NameserverLayout:
    """The name and address of a nameserver."""

    id: str
    address: str


@dataclass(frozen=True, kw_only=True)
class ReplicaLayout:
    """The name, addresses and ports of a replica.

    Attributes:
        metrics_port: None if the replica serves no metrics.
        grpc_port: None in a layout written by a version without gRPC.
        site, standby: As in the cluster plan. None if it does not set them.
    """

    id: str
    address: str
    raft_address: str
    metrics_port: int | None = None
    grpc_port: int | None = None
    site: str | None = None
    standby: bool | None = None


@dataclass(frozen=True, kw_only=True)
class GroupLayout:
    """The replicas of one broker group."""

    name: str
    replicas: tuple[ReplicaLayout, ...]


@dataclass(frozen=True, kw_only=True)
class Layout:
    """All processes of a cluster."""

    cluster_name: str
    nameservers: tuple[NameserverLayout, ...]
    groups: tuple[GroupLayout, ...]

    @property
    def nameserver_addresses(self) -> str:
        """The nameserver addresses, as `host:port;host:port`."""
        return ";".join(entry.address for entry in self.nameservers)

    def replicas(self) -> Iterator[tuple[GroupLayout, ReplicaLayout]]:
        """Yield every replica with its broker group."""
        for group in self.groups:
            for replica in group.replicas:
                yield group, replica


@dataclass(frozen=True, kw_only=True)
class LocalLayout(Layout):
    """The layout of a local cluster, with the `ClusterSpec` it was created from.

    Attributes:
        joining: The broker group whose `dledger broker-group add` has not finished.
        retired: Former broker groups. Their names and ports are not reused, since running clients
            may still associate them with the old offsets.
        exposed_host: The host at which clients on other machines reach the replicas, or None if
            the cluster listens only on loopback. Raft and registrations always use loopback.
    """

    spec: ClusterSpec
    joining: str | None = None
    retired: tuple[GroupLayout, ...] = ()
    exposed_host: str | None = None

    @property
    def listen_host(self) -> str:
        """The address on which the servers listen."""
        return "0.0.0.0" if self.exposed_host else HOST

    @property
    def client_host(self) -> str:
        """The host in the replicas' addresses for clients."""
        return self.exposed_host or HOST

    @property
    def grpc_endpoints(self) -> str:
        """The gRPC addresses of the first broker group, as `host:port;host:port`."""
        ports = [replica.grpc_port for replica in self.groups[0].replicas]
        return ";".join(f"{self.client_host}:{port}" for port in ports if port)


class ReplicaPorts(NamedTuple):
    """The ports of one replica."""

    client: int
    raft: int
    grpc: int
    metrics: int | None = None


def nameserver_layouts(hosts: Sequence[str], ports: Sequence[int]) -> tuple[NameserverLayout, ...]:
    """Pair each host with its port and name the pairs `nameserver-0`, `nameserver-1`, ..."""
    return tuple(
        NameserverLayout(id=f"nameserver-{number}", address=join_address(host, port))
        for number, (host, port) in enumerate(zip(hosts, ports, strict=True))
    )


def group_name(number: int) -> str:
    """Return the name of a broker group: 0 is broker-a, 25 is broker-z, 26 is broker-aa."""
    first, last = divmod(number, 26)
    return "broker-" + ("", *string.ascii_lowercase)[first] + string.ascii_lowercase[last]


def group_layout(number: int, hosts: Sequence[str], ports: Sequence[ReplicaPorts]) -> GroupLayout:
    """Return the layout of a broker group with one replica per host, named by its number."""
    name = group_name(number)
    return GroupLayout(
        name=name,
        replicas=tuple(
            ReplicaLayout(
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
    """Build a dict without the None values. A `dict_factory` for `asdict`."""
    return {name: value for name, value in pairs if value is not None}


def plan(spec: ClusterSpec) -> LocalLayout:
    """Return the layout of a new local cluster, with a name and ports for each process."""
    first = spec.port_base + spec.nameservers
    first_grpc = first + 2 * spec.groups * spec.replicas
    return LocalLayout(
        cluster_name=spec.cluster_name,
        spec=spec,
        nameservers=nameserver_layouts(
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
    """Return the layout with one more broker group, on the next unused ports.

    Raises:
        UsageError: The replica count is invalid, or no name or port is left.
    """
    spec = replace(layout.spec, groups=layout.spec.groups + 1)
    check_counts(groups=spec.groups, replicas=replicas)
    port = next_port(layout, 3 * replicas)
    number = len(layout.groups) + len(layout.retired)
    if number >= GROUPS_MAX:
        raise UsageError(f"all {GROUPS_MAX} names for broker groups were used in this cluster")
    group = _local_group(number, replicas, port, port + 2 * replicas)
    grown = replace(layout, spec=spec, groups=(*layout.groups, group), joining=group.name)
    return with_exposed_host(grown, layout.exposed_host)


def with_exposed_host(layout: LocalLayout, host: str | None) -> LocalLayout:
    """Return the layout with every replica's client address on `host`, or on loopback for None."""
    layout = replace(layout, exposed_host=host)
    for group in layout.groups:
        moved = (replace(r, address=on_host(r.address, layout.client_host)) for r in group.replicas)
        layout = with_replicas(layout, group, tuple(moved))
    return layout


def on_host(address: str, host: str) -> str:
    """Return the address with the same port on another host."""
    return join_address(host, int(address.rpartition(":")[2]))


def without_group(layout: LocalLayout, name: str) -> LocalLayout:
    """Return the layout with a broker group retired."""
    group = find_group(layout, name)
    return replace(
        layout,
        spec=replace(layout.spec, groups=len(layout.groups) - 1),
        groups=tuple(other for other in layout.groups if other is not group),
        joining=None if layout.joining == name else layout.joining,
        retired=(*layout.retired, group),
    )


def with_replica(layout: LocalLayout, group_name: str) -> tuple[LocalLayout, ReplicaLayout]:
    """Return the layout with one more replica in a broker group, and the new replica.

    Raises:
        UsageError: The broker group does not exist, or no port is left.
    """
    group = find_group(layout, group_name)
    taken = {replica.id for replica in group.replicas}
    names = (f"{group_name}-{number}" for number in count())
    port = next_port(layout, 3)
    replica = ReplicaLayout(
        id=next(name for name in names if name not in taken),
        address=f"{layout.client_host}:{port}",
        raft_address=f"{HOST}:{port + 1}",
        grpc_port=port + 2,
    )
    return with_replicas(layout, group, (*group.replicas, replica)), replica


def without_replica(layout: LocalLayout, group_name: str, replica_id: str) -> LocalLayout:
    """Return the layout without the given replica."""
    group = find_group(layout, group_name)
    others = tuple(replica for replica in group.replicas if replica.id != replica_id)
    return with_replicas(layout, group, others)


def find_group(layout: Layout, name: str) -> GroupLayout:
    """Return the broker group with this name.

    Raises:
        UsageError: The broker group does not exist.
    """
    for group in layout.groups:
        if group.name == name:
            return group
    names = ", ".join(group.name for group in layout.groups)
    raise UsageError(f"there is no broker group {name}; known: {names}")


def with_replicas(
    layout: LocalLayout, group: GroupLayout, replicas: tuple[ReplicaLayout, ...]
) -> LocalLayout:
    """Return the layout with the replicas of a broker group replaced."""
    changed = replace(group, replicas=replicas)
    groups = tuple(changed if other is group else other for other in layout.groups)
    return replace(layout, groups=groups)


def next_port(layout: LocalLayout, count_: int) -> int:
    """Return the first of `count_` ports after the highest port in use.

    Raises:
        UsageError: Too few ports are left.
    """
    used = [entry.address for entry in layout.nameservers]
    replicas = [r for group in (*layout.groups, *layout.retired) for r in group.replicas]
    used += [address for r in replicas for address in (r.address, r.raft_address)]
    ports = [int(address.rpartition(":")[2]) for address in used]
    port = 1 + max(ports + [r.grpc_port for r in replicas if r.grpc_port])
    if port + count_ > 65_536:
        raise UsageError(
            f"cannot assign {count_} ports starting at {port}: the highest port is 65535"
        )
    return port


def _local_group(number: int, replicas: int, port: int, grpc_port: int) -> GroupLayout:
    ports = [ReplicaPorts(port + 2 * n, port + 2 * n + 1, grpc_port + n) for n in range(replicas)]
    return group_layout(number, [HOST] * replicas, ports)
