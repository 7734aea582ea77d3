"""The plan of a cluster: which replica and nameserver lives where. Pure but for reading the file.

The same file lies on every host, and each process takes its part of it:

    cluster_name = "DefaultCluster"
    data_directory = "/var/lib/dledger"      # each process has a folder of its own in it

    [[nameservers]]
    id = "nameserver-0"
    address = "10.0.0.1:9876"

    [[groups]]
    broker_name = "broker-a"

    [[groups.replicas]]
    id = "broker-a-0"
    address = "10.0.0.1:10911"
    raft_address = "10.0.0.1:10912"
    metrics_port = 10913

    [broker.store]
    retention_hours = 168.0

What is more than names and addresses is a key of `broker.toml`: under `[broker]` for all replicas,
in a group for all of that group, at a replica for it alone. So whatever a broker can be told has
its place here, without this module knowing of it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal

from broker.config import REPLICA_ID, BrokerConfig, check_variables, parse_address
from dledger.config import build_config, change_config, config_keys, find_key, read_toml
from dledger.errors import ConfigError
from dledger.net.addresses import numeric_address, same_address

DEFAULT_DATA_DIRECTORY = Path("/var/lib/dledger")
_VARIABLES = "DLEDGER_BROKER__"
_SAID_ELSEWHERE = {
    "cluster_name": "must stand at the top of the plan, for all groups",
    "replica_id": "must not be there: it is the replica's id",
}
_ADDRESSES = ("id", "address", "raft_address")


@dataclass(frozen=True, kw_only=True)
class NameserverEntry:
    """One nameserver.

    Attributes:
        id: Names its folder; unique in the cluster.
        address: Where clients and brokers reach it.
    """

    id: str
    address: str

    def __post_init__(self) -> None:
        if not REPLICA_ID.fullmatch(self.id):
            raise ConfigError("id", self.id, "must be 1 to 127 letters, digits, '.', '_' or '-'")
        parse_address(self.address, "address")

    @property
    def host(self) -> str:
        """Where it lives."""
        return parse_address(self.address)[0]


@dataclass(frozen=True, kw_only=True)
class ReplicaEntry:
    """One replica as the plan has it.

    Attributes:
        id: Unique in the cluster.
        address: Where clients reach it.
        settings: Its `broker.toml`, without what depends on the host: `listen_host` and
            `data_directory`, unless the plan names them.
    """

    id: str
    address: str
    settings: Mapping[str, Any]

    @property
    def host(self) -> str:
        """Where it lives."""
        return parse_address(self.address)[0]

    @property
    def broker_name(self) -> str:
        """Its group."""
        return str(self.settings["broker_name"])


@dataclass(frozen=True, kw_only=True)
class ClusterPlan:
    """Everything that runs in a cluster, and where.

    Attributes:
        groups: Tables as in the file: keys of `broker.toml`, and `replicas`.
        cluster_name: The same for all brokers.
        data_directory: Has a folder for each process of a host.
        nameservers: Brokers register with each.
        broker: Keys of `broker.toml` for every replica.
        nameserver_access: What takes a user at nameservers: the option `--access` of them all.
    """

    groups: list[dict[str, Any]]
    cluster_name: str = "DefaultCluster"
    data_directory: Path = DEFAULT_DATA_DIRECTORY
    nameservers: list[NameserverEntry] = field(default_factory=list)
    broker: dict[str, Any] = field(default_factory=dict)
    nameserver_access: Literal["changes", "report", "reads"] | None = None

    def __post_init__(self) -> None:
        if not self.groups:
            raise ConfigError("groups", [], "must have at least one group")
        for number, group in enumerate(self.groups):
            place = f"groups[{number}]"
            if not isinstance(group.get("broker_name"), str):
                raise ConfigError(f"{place}.broker_name", group.get("broker_name"), "is required")
            replicas = group.get("replicas")
            if not isinstance(replicas, list) or not all(isinstance(r, Mapping) for r in replicas):
                raise ConfigError(f"{place}.replicas", replicas, "must be a list of tables")
            for entry in replicas:
                for key in _ADDRESSES:
                    if not isinstance(entry.get(key), str):
                        raise ConfigError(f"{place}.replicas.{key}", entry.get(key), "is required")
                parse_address(entry["address"], f"{entry['id']}: address")
        names = [group["broker_name"] for group in self.groups]
        _check_different("groups", "different values of broker_name", names)
        ids = [entry.id for entry in self.nameservers] + [each.id for each in self.replicas()]
        _check_different("plan", "different ids for all nameservers and replicas", ids)
        self._check_identities()
        addresses = [same_address(address) for address in self._addresses()]
        _check_different("plan", "different addresses for all processes", addresses)
        # Every part is checked on every host: a mistake is found where the plan is made.
        for replica in self.replicas():
            self.config(replica)
        self._check_hosts()

    def _check_identities(self) -> None:
        """Refuses, where settings stand, what the plan itself says: it would count for nothing."""
        tables = [("broker", self.broker)]
        for number, group in enumerate(self.groups):
            tables.append((f"groups[{number}]", {**group, "replicas": None}))
            tables += [(f"groups[{number}].replicas", entry) for entry in group["replicas"]]
        for place, table in tables:
            for key, rule in _SAID_ELSEWHERE.items():
                if table.get(key) is not None:
                    raise ConfigError(f"{place}.{key}", table[key], rule)

    def _check_hosts(self) -> None:
        """Refuses what two processes of one host cannot share."""
        ports, folders = [], []
        for replica in self.replicas():
            config = self.config(replica)
            raft_port = parse_address(config.replica.raft_address)[1]
            numbers = [config.port, raft_port, config.grpc_port or 0, config.metrics_port or 0]
            ports += [f"port {port} of {replica.host}" for port in numbers if port]
            folders.append(f"{config.data_directory} of {replica.host}")
            if not config.nameservers:
                rule = "must have at least one: clients find brokers by them"
                raise ConfigError("nameservers", [], rule)
        for entry in self.nameservers:
            ports.append(f"port {parse_address(entry.address)[1]} of {entry.host}")
        self._check_reach()
        _check_different("plan", "different ports for all processes of a host", ports)
        _check_different("plan", "a folder for each replica of a host", folders)

    def _check_reach(self) -> None:
        """Refuses a host that means another machine to everybody who reads the plan."""
        for text in self._addresses():
            host = parse_address(text)[0]
            if numeric_address(host) is None and host.replace(".", "").isdigit():
                raise ConfigError("address", text, "must have four numbers before the port")
        hosts = {host: numeric_address(host) for host in self.hosts()}
        own = [h for h, a in hosts.items() if h == "localhost" or (a is not None and a.is_loopback)]
        for host, address in hosts.items():
            if address is not None and address.is_unspecified:
                raise ConfigError("address", host, "must be where others reach that host")
        if own and len(own) < len(hosts):
            rule = "must be where the other hosts reach it: each takes this for itself"
            raise ConfigError("address", own[0], rule)

    def advice(self) -> list[str]:
        """Returns what works, and will probably disappoint."""
        sizes = {group["broker_name"]: len(group["replicas"]) for group in self.groups}
        return [
            f"{name} has {size} replicas, which bear no more losses than {size - 1}: take 3 or 5"
            for name, size in sizes.items()
            if size % 2 == 0
        ]

    @property
    def nameserver_addresses(self) -> str:
        """The nameservers as clients take them: `host:port;host:port`."""
        return ";".join(entry.address for entry in self.nameservers)

    def replicas(self) -> Iterator[ReplicaEntry]:
        """Yields every replica with all that the plan says about it."""
        for group in self.groups:
            members = [{key: entry[key] for key in _ADDRESSES} for entry in group["replicas"]]
            nameservers = {"nameservers": [entry.address for entry in self.nameservers]}
            shared = {name: value for name, value in group.items() if name != "replicas"}
            common = _merged({**nameservers, **self.broker}, shared)
            for entry in group["replicas"]:
                own = {name: value for name, value in entry.items() if name not in _ADDRESSES}
                identity = {
                    "cluster_name": self.cluster_name,
                    "replica_id": entry["id"],
                    "replicas": members,
                }
                yield ReplicaEntry(
                    id=entry["id"],
                    address=entry["address"],
                    settings={**_merged(common, own), **identity},
                )

    def replica(self, replica_id: str) -> ReplicaEntry:
        """Returns a replica by its id.

        Raises:
            ConfigError: The plan has none of that name.
        """
        for entry in self.replicas():
            if entry.id == replica_id:
                return entry
        ids = ", ".join(entry.id for entry in self.replicas())
        raise ConfigError("replica", replica_id, f"is not in the plan, which has {ids}")

    def hosts(self) -> list[str]:
        """Returns the hosts, in the order of the plan."""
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
        """Returns what one replica is to be.

        Args:
            replica: Of this plan.
            listen_host: Where it listens, unless the plan says it; its own host if None.
            data_directory: Of this replica; goes before the plan's.
            environ: `DLEDGER_BROKER__...` in it go before the plan.

        Raises:
            ConfigError: A value is wrong; the text names the replica and the key.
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
    """Reads a plan.

    Raises:
        ConfigError: It cannot be read, or something in it is wrong.
    """
    raw = read_toml(path)
    keys = {name.split(".")[0] for name in config_keys(BrokerConfig)}
    own = {each.name for each in fields(ClusterPlan)}
    for name, value in raw.items():
        place = find_key(BrokerConfig, name)
        if name not in own and (name in keys or place):
            raise ConfigError(name, value, f"is unknown here; it belongs to broker.{place or name}")
    return build_config(ClusterPlan, raw)


def _merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings in which those above go first, also within a table."""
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
