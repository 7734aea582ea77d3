"""The cluster plan: a TOML file with the addresses of all replicas and nameservers.

Every host has the same file, and each process reads its own entry:

    cluster_name = "DefaultCluster"
    data_directory = "/var/lib/dledger"      # each process gets a subdirectory

    [[nameservers]]
    id = "nameserver-0"
    address = "10.0.0.1:9876"

    [[groups]]
    broker_name = "broker-a"

    [[groups.replicas]]
    id = "broker-a-0"
    address = "10.0.0.1:10911"
    raft_address = "10.0.0.1:10912"
    site = "east"                            # optional, like `standby = true`
    metrics_port = 10913

    [broker.store]
    retention_hours = 168.0

Every key other than names, addresses and sites is a `broker.toml` setting. It applies to all
replicas under `[broker]`, to one broker group in `[[groups]]`, and to one replica in
`[[groups.replicas]]`. Such keys are passed through, so a new broker setting needs no change here.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal

from broker.config import REPLICA_ID, BrokerConfig, check_site, check_variables, parse_address
from broker.disk.join_marker import JOIN_FILE
from dledger.config import build_config, change_config, config_keys, find_key, read_toml
from dledger.errors import ConfigError
from dledger.net.addresses import canonical_address, is_loopback, numeric_address

DEFAULT_DATA_DIRECTORY = Path("/var/lib/dledger")
_VARIABLES = "DLEDGER_BROKER__"
_PLAN_OWNED_KEYS = {
    "cluster_name": "must be set at the top level of the plan, for all broker groups",
    "replica_id": "must not be set: it is taken from the replica's id",
}
_ADDRESSES = ("id", "address", "raft_address")
_MEMBER_KEYS = (*_ADDRESSES, "site", "standby")


@dataclass(frozen=True, kw_only=True)
class NameserverEntry:
    """One nameserver in the cluster plan.

    Attributes:
        id: Unique in the cluster; also the name of the nameserver's directory.
        address: The address that clients and brokers connect to.
        site: The nameserver's data centre or zone, if the plan has sites.
    """

    id: str
    address: str
    site: str = ""

    def __post_init__(self) -> None:
        if not REPLICA_ID.fullmatch(self.id):
            raise ConfigError("id", self.id, "must be 1 to 127 letters, digits, '.', '_' or '-'")
        parse_address(self.address, "address")
        check_site(self.site)

    @property
    def host(self) -> str:
        """The host part of the address."""
        return parse_address(self.address)[0]


@dataclass(frozen=True, kw_only=True)
class ReplicaEntry:
    """One replica in the cluster plan.

    Attributes:
        id: Unique in the cluster.
        address: The address that clients connect to.
        settings: The replica's `broker.toml` settings. The host-specific `listen_host` and
            `data_directory` are included only if the cluster plan sets them.
        site: The replica's data centre or zone, if the plan has sites.
        standby: Whether it begins as a standby. A switch overrides this.
    """

    id: str
    address: str
    settings: Mapping[str, Any]
    site: str = ""
    standby: bool = False

    @property
    def host(self) -> str:
        """The host part of the address."""
        return parse_address(self.address)[0]

    @property
    def broker_name(self) -> str:
        """The name of the replica's broker group."""
        return str(self.settings["broker_name"])


@dataclass(frozen=True, kw_only=True)
class ClusterPlan:
    """The processes of a cluster and their addresses.

    Attributes:
        groups: One table per broker group: `broker.toml` settings and `replicas`.
        cluster_name: The cluster name, shared by all brokers.
        data_directory: The parent of each process's data directory.
        nameservers: The nameservers. Every broker registers with all of them.
        broker: `broker.toml` settings for every replica.
        nameserver_access: The nameservers' `--access` option, which selects the requests that
            require authentication.
    """

    groups: list[dict[str, Any]]
    cluster_name: str = "DefaultCluster"
    data_directory: Path = DEFAULT_DATA_DIRECTORY
    nameservers: list[NameserverEntry] = field(default_factory=list)
    broker: dict[str, Any] = field(default_factory=dict)
    nameserver_access: Literal["changes", "report", "reads"] | None = None

    def __post_init__(self) -> None:
        if not self.groups:
            raise ConfigError("groups", [], "must have at least one broker group")
        for number, group in enumerate(self.groups):
            key_path = f"groups[{number}]"
            if not isinstance(group.get("broker_name"), str):
                raise ConfigError(
                    f"{key_path}.broker_name", group.get("broker_name"), "is required"
                )
            replicas = group.get("replicas")
            if not isinstance(replicas, list) or not all(isinstance(r, Mapping) for r in replicas):
                raise ConfigError(f"{key_path}.replicas", replicas, "must be a list of tables")
            for entry in replicas:
                for key in _ADDRESSES:
                    if not isinstance(entry.get(key), str):
                        raise ConfigError(
                            f"{key_path}.replicas.{key}", entry.get(key), "is required"
                        )
                parse_address(entry["address"], f"{entry['id']}: address")
        names = [group["broker_name"] for group in self.groups]
        _check_different("groups", "different values of broker_name", names)
        ids = [entry.id for entry in self.nameservers] + [each.id for each in self.replicas()]
        _check_different("plan", "different ids for all nameservers and replicas", ids)
        self._check_identities()
        addresses = [canonical_address(address) for address in self._addresses()]
        _check_different("plan", "different addresses for all processes", addresses)
        # Validate all entries on every host, so errors show up where the plan is written.
        for replica in self.replicas():
            self.config(replica)
        self._check_hosts()

    def _check_identities(self) -> None:
        """Refuse broker settings that are derived from the plan; their values would be ignored."""
        tables = [("broker", self.broker)]
        for number, group in enumerate(self.groups):
            tables.append((f"groups[{number}]", {**group, "replicas": None}))
            tables += [(f"groups[{number}].replicas", entry) for entry in group["replicas"]]
        for key_path, table in tables:
            for key, rule in _PLAN_OWNED_KEYS.items():
                if table.get(key) is not None:
                    raise ConfigError(f"{key_path}.{key}", table[key], rule)

    def _check_hosts(self) -> None:
        """Refuse ports and directories that two processes on one host would share."""
        ports, folders = [], []
        for replica in self.replicas():
            config = self.config(replica)
            raft_port = parse_address(config.replica.raft_address)[1]
            numbers = [config.port, raft_port, config.grpc_port or 0, config.metrics_port or 0]
            ports += [f"port {port} of {replica.host}" for port in numbers if port]
            folders.append(f"{config.data_directory} of {replica.host}")
            if not config.nameservers:
                rule = "must have at least one entry: clients find brokers through nameservers"
                raise ConfigError("nameservers", [], rule)
        for entry in self.nameservers:
            ports.append(f"port {parse_address(entry.address)[1]} of {entry.host}")
        self._check_reach()
        _check_different("plan", "different ports for all processes of a host", ports)
        _check_different("plan", "a separate data directory for each replica of a host", folders)

    def _check_reach(self) -> None:
        """Refuse malformed, wildcard and loopback addresses that other hosts cannot reach."""
        for text in self._addresses():
            host = parse_address(text)[0]
            if numeric_address(host) is None and host.replace(".", "").isdigit():
                raise ConfigError(
                    "address",
                    text,
                    ("must be an IPv4 address with four numbers, or a host name, before the port"),
                )
        hosts = {host: numeric_address(host) for host in self.hosts()}
        own = [host for host in hosts if is_loopback(host)]
        for host, address in hosts.items():
            if address is not None and address.is_unspecified:
                raise ConfigError(
                    "address",
                    host,
                    ("must be an address that other hosts can reach, not a wildcard"),
                )
        if own and len(own) < len(hosts):
            rule = "must be an address that the other hosts can reach, not a loopback address"
            raise ConfigError("address", own[0], rule)

    def advice(self) -> list[str]:
        """Return warnings about choices that are valid but probably unintended."""
        sizes = Counter(
            f"{each.broker_name} in {each.site}" if each.standby else each.broker_name
            for each in self.replicas()
        )
        even = [
            (
                f"{name} has {size} replicas, which tolerate no more failures than "
                f"{size - 1}: use 3 or 5"
            )
            for name, size in sizes.items()
            if size % 2 == 0
        ]
        relative = [
            f"{each.id} has a relative data_directory, which depends on where it is started"
            for each in self.replicas()
            if self.data_directory.is_absolute()
            and not self.config(each).data_directory.is_absolute()
        ]
        misplaced = [
            f"{each.id} has data in {found}, which takes precedence over its data_directory"
            for each in self.replicas()
            if (found := self._misplaced_data(each))
        ]
        return even + relative + misplaced + list(self._site_advice())

    def _site_advice(self) -> Iterator[str]:
        replicas = list(self.replicas())
        servers: list[NameserverEntry | ReplicaEntry] = [*self.nameservers, *replicas]
        unplaced = [each.id for each in servers if not each.site]
        if 0 < len(unplaced) < len(servers):
            yield f"`site` is not set for {', '.join(unplaced)}, although the plan has sites"
        for site in sorted({each.site for each in replicas if each.standby}):
            present = {each.broker_name for each in replicas if each.site == site}
            if absent := sorted({each.broker_name for each in replicas} - present):
                yield f"{site} has no replica of {', '.join(absent)}, so it cannot take over"
            if not any(each.site == site for each in self.nameservers):
                yield f"{site} has no nameserver, which clients need after the loss of the others"

    def locate_data(self, replica: ReplicaEntry) -> Path:
        """Return the directory that a replica uses on this host.

        Raises:
            ConfigError: Both its default directory and its own `data_directory` hold data.
        """
        own, found = self.config(replica).data_directory, self._misplaced_data(replica)
        if found and os.path.isdir(own / "log"):
            rule = (
                f"holds data, and so does {found}: stop the replica, find out which of the two "
                "has its messages, and move the other away"
            )
            raise ConfigError(f"{replica.id}: data_directory", str(own), rule)
        return found or own

    def _misplaced_data(self, replica: ReplicaEntry) -> Path | None:
        """Return a replica's default directory if that has data although the plan names another.

        `dledger cluster start` of earlier releases always uses the default directory.
        """
        own, default = self.config(replica).data_directory, self.data_directory / replica.id
        has_data = any(os.path.exists(default / name) for name in ("log", JOIN_FILE))
        is_other = has_data and not (os.path.exists(own) and own.samefile(default))
        return default if is_other else None

    @property
    def nameserver_addresses(self) -> str:
        """The nameserver addresses in client format: `host:port;host:port`."""
        return ";".join(entry.address for entry in self.nameservers)

    def replicas(self) -> Iterator[ReplicaEntry]:
        """Yield every replica with its merged settings."""
        for group in self.groups:
            members = [
                {key: entry[key] for key in _MEMBER_KEYS if key in entry}
                for entry in group["replicas"]
            ]
            nameservers = {"nameservers": [entry.address for entry in self.nameservers]}
            shared = {name: value for name, value in group.items() if name != "replicas"}
            common = _merged({**nameservers, **self.broker}, shared)
            for entry in group["replicas"]:
                own = {name: value for name, value in entry.items() if name not in _MEMBER_KEYS}
                identity = {
                    "cluster_name": self.cluster_name,
                    "replica_id": entry["id"],
                    "replicas": members,
                }
                yield ReplicaEntry(
                    id=entry["id"],
                    address=entry["address"],
                    settings={**_merged(common, own), **identity},
                    site=entry.get("site", ""),
                    standby=entry.get("standby", False),
                )

    def replica(self, replica_id: str) -> ReplicaEntry:
        """Return the replica with the given id.

        Raises:
            ConfigError: The cluster plan has no such replica.
        """
        for entry in self.replicas():
            if entry.id == replica_id:
                return entry
        ids = ", ".join(entry.id for entry in self.replicas())
        raise ConfigError(
            "replica", replica_id, (f"is not in the cluster plan, whose replicas are {ids}")
        )

    def hosts(self) -> list[str]:
        """Return the distinct hosts in plan order."""
        nameservers = [entry.host for entry in self.nameservers]
        return list(dict.fromkeys([*nameservers, *(each.host for each in self.replicas())]))

    def config(
        self,
        replica: ReplicaEntry,
        *,
        listen_host: str | None = None,
        data_directory: Path | None = None,
        environ: Mapping[str, str] | None = None,
    ) -> BrokerConfig:
        """Build the configuration of one replica.

        Args:
            replica: A replica of this plan.
            listen_host: Used unless the plan sets `listen_host`. Defaults to the replica's host.
            data_directory: The replica's data directory; overrides the cluster plan.
            environ: Environment variables; `DLEDGER_BROKER__...` entries override the cluster plan.

        Raises:
            ConfigError: A value is invalid. The error names the replica and the key.
        """
        settings: dict[str, Any] = {
            "listen_host": listen_host or replica.host,
            "data_directory": str(self.data_directory / replica.id),
            **replica.settings,
        }
        if data_directory is not None:
            settings["data_directory"] = str(data_directory)
        changes = {
            name[len(_VARIABLES) :].lower().replace("__", "."): value
            for name, value in (environ or {}).items()
            if name.startswith(_VARIABLES)
        }
        check_variables(environ or {})
        try:
            return change_config(build_config(BrokerConfig, settings), changes)
        except ConfigError as error:
            named = f"{replica.id}: {error.field}"
            raise ConfigError(named, error.value, error.rule) from error

    def _addresses(self) -> list[str]:
        brokers = [
            entry[key]
            for group in self.groups
            for entry in group["replicas"]
            for key in ("address", "raft_address")
        ]
        return [entry.address for entry in self.nameservers] + brokers


def load_plan(path: str | Path) -> ClusterPlan:
    """Read and validate a cluster plan file.

    Raises:
        ConfigError: The file cannot be read or is invalid.
    """
    raw = read_toml(path)
    keys = {name.split(".")[0] for name in config_keys(BrokerConfig)}
    own = {each.name for each in fields(ClusterPlan)}
    for name, value in raw.items():
        key_path = find_key(BrokerConfig, name)
        if name not in own and (name in keys or key_path):
            raise ConfigError(
                name, value, (f"is not a top-level key; move it to broker.{key_path or name}")
            )
    return build_config(ClusterPlan, raw)


def _merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two settings tables recursively. Values in `above` take precedence."""
    merged = dict(below)
    for name, value in above.items():
        old = merged.get(name)
        both = isinstance(value, Mapping) and isinstance(old, Mapping)
        merged[name] = _merged(old, value) if both else value  # type: ignore[arg-type]
    return merged


def _check_different(name: str, what: str, values: list[str]) -> None:
    twice = sorted({value for value in values if values.count(value) > 1})
    if twice:
        raise ConfigError(name, ", ".join(twice), f"must have {what}")
