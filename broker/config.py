"""Configuration of one broker replica, as read from `broker.toml`.

The records check themselves: a wrong value raises `ConfigError`, which names the field, the value
and the rule. Fields that must be equal on every replica of a group are marked *group*.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Literal

from dledger.codes import FRAME_BYTES_MAX, MESSAGE_BODY_BYTES_MAX
from dledger.config import config_keys, load_config
from dledger.errors import ConfigError
from dledger.net.addresses import (
    is_misspelt_ipv4,
    join_address,
    same_address,
    split_address,
    split_list,
)
from dledger.raft.config import RaftConfig
from dledger.tls.config import TlsSection
from dledger.tls.proxy_protocol import Balancers
from store.state.producer_state import LaneLimits

NAME = re.compile(r"[A-Za-z0-9_-]{1,127}")
# Identifiers of replicas become file and log names elsewhere: letters, digits, dots, dashes.
REPLICA_ID = re.compile(r"[A-Za-z0-9_.-]{1,127}")
GROUP_SIZE_MAX = 9
# What is marked *group* below, but for the founders: those are settled once the group has begun.
GROUP_SETTINGS = frozenset(
    {
        "cluster_name",
        "broker_name",
        "shared_address",
        "auto_create_topics",
        "auto_create_groups",
        "default_queue_count",
        "preferred_leader",
        "digest_entries",
        "store.retention_hours",
        "store.retention_bytes",
        "timers.delay_levels",
        "timers.delay_max_s",
        "access.credentials",
        "access.report_only",
    }
)
# Nobody has a reason to set these, so the documentation leaves them out. They are accepted.
SETTLED = frozenset(
    {
        "digest_entries",
        "idempotence.batches_max",
        "limits.forward_bytes_max",
        "limits.forwards_max",
        "limits.grpc_request_bytes_max",
        "limits.inflight_per_connection_max",
        "raft.append_bytes_max",
        "raft.apply_bytes_max",
        "raft.apply_count_max",
        "raft.apply_delay_ms",
        "raft.commit_notice_ms",
        "raft.entry_bytes_max",
        "raft.pending_bytes_max",
        "raft.reset_election_max_ms",
        "raft.retransmit_ms",
        "raft.spare_patience_ms",
        "raft.window_bytes",
        "store.map_bytes",
        "store.tail_cache_bytes",
        "timing.disk_check_s",
        "timing.drain_s",
        "timing.forward_timeout_s",
        "timing.forward_wait_s",
        "timing.offset_gather_ms",
        "timing.preferred_leader_stable_s",
        "timing.register_interval_s",
        "timing.register_timeout_s",
        "timing.retention_check_s",
    }
)
_AUDIT_BYTES_MIN = 64 * 1024
_PREFIX = "DLEDGER_BROKER"


def parse_address(text: str, name: str = "address") -> tuple[str, int]:
    """Splits `host:port`.

    Raises:
        ConfigError: There is no host or no port in 0..65535.
    """
    address = split_address(text)
    if address is None:
        if is_misspelt_ipv4(text.strip().rpartition(":")[0]):
            raise ConfigError(name, text, "must have four numbers of at most 255 before the port")
        rule = "must be host:port (IPv6: [host]:port) with a port of at most 65535"
        raise ConfigError(name, text, rule)
    return address


DEFAULT_LEVELS = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"
LEVEL_MS_MAX = 400 * 86_400_000
_LEVEL = re.compile(r"([1-9][0-9]{0,8})([smhd])")
_UNIT_MS = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_LEVELS_MAX = 64


def parse_levels(text: str) -> tuple[int, ...]:
    """Returns the delays of levels 1, 2, … in ms.

    Args:
        text: As RocketMQ's `messageDelayLevel`: numbers with a unit of s, m, h or d.

    Raises:
        ConfigError: The text breaks the rules.
    """
    levels: list[int] = []
    for word in text.split():
        match = _LEVEL.fullmatch(word)
        delay_ms = int(match[1]) * _UNIT_MS[match[2]] if match else 0
        if not 0 < delay_ms <= LEVEL_MS_MAX:
            rule = "must be like '1s 5m 2h 1d', each of at most 400 days"
            raise ConfigError("delay_levels", text, rule)
        levels.append(delay_ms)
    if not 0 < len(levels) <= _LEVELS_MAX:
        raise ConfigError("delay_levels", text, f"must have 1 to {_LEVELS_MAX} levels")
    return tuple(levels)


@dataclass(frozen=True, kw_only=True)
class ReplicaConfig:
    """One member of the Raft group.

    Attributes:
        id: Unique in the group; in a plan, in the cluster.
        address: Where clients reach it.
        raft_address: Where the other replicas reach it.
    """

    id: str
    address: str
    raft_address: str

    def __post_init__(self) -> None:
        if not REPLICA_ID.fullmatch(self.id):
            raise ConfigError("id", self.id, "must be 1 to 127 letters, digits, '.', '_' or '-'")
        parse_address(self.address, "address")
        parse_address(self.raft_address, "raft_address")


@dataclass(frozen=True, kw_only=True)
class StoreSection:
    """The replica's disk.

    Attributes:
        segment_bytes: Size of one file of the log.
        flush: `sync`: a send is acknowledged when a majority has synced it to disk. `async`: when a
            majority has it in its page cache, which is synced every 200 ms.
        tail_cache_bytes: The newest log entries are kept in memory for followers.
        disk_free_min_bytes: A leader with less free space refuses writes; reads go on. A new file
            of the log must leave twice as much.
        map_bytes: Initial size of the LMDB map, which grows by itself.
        retention_hours: *group*. Messages older than this may be deleted, one file of the log at a
            time.
        retention_bytes: *group*. If the log is larger, the oldest messages are deleted; 0: no
            limit.
        retention_free_bytes: With less free space on the leader, the oldest messages are deleted,
            whatever their age; 0: never. Followers count once their full disks stop the group.
        snapshot_interval_s: A synced copy of the state is made so often, and sooner after many
            entries. Restarts after a crash of the machine and replicas that are far behind begin
            with it.
    """

    segment_bytes: int = 256 * 1024 * 1024
    flush: Literal["sync", "async"] = "sync"
    tail_cache_bytes: int = 16 * 1024 * 1024
    disk_free_min_bytes: int = 16 * 1024 * 1024
    map_bytes: int = 1024 * 1024 * 1024
    retention_hours: float = 72.0
    retention_bytes: int = 0
    retention_free_bytes: int = 64 * 1024 * 1024
    snapshot_interval_s: float = 300.0

    def __post_init__(self) -> None:
        _between("segment_bytes", self.segment_bytes, 64 * 1024, 2 * 1024**3)
        _between("tail_cache_bytes", self.tail_cache_bytes, 0, 16 * 1024**3)
        _at_least("disk_free_min_bytes", self.disk_free_min_bytes, 0)
        for name in ("retention_hours", "snapshot_interval_s"):
            if not 0 < getattr(self, name) <= 1_000_000:
                raise ConfigError(name, getattr(self, name), "must lie in (0, 1000000]")
        for name in ("retention_bytes", "retention_free_bytes"):
            _at_least(name, getattr(self, name), 0)
        _between("map_bytes", self.map_bytes, 1024 * 1024, 1 << 40)


@dataclass(frozen=True, kw_only=True)
class LimitsSection:
    """Limits. A request that exceeds one is refused, usually with its name; what is read at once is
    cut.

    Attributes:
        frame_bytes_max: Largest request of a client, except gRPC clients. After a larger one
            the connection is closed.
        grpc_request_bytes_max: Largest request of a gRPC client.
        connections_max: Connections of clients; gRPC clients have as many again.
        inflight_per_connection_max: Unanswered requests of one connection, not counting those that
            wait for messages. Beyond it, the server stops reading the connection.
        pending_bytes_max: Messages that are being replicated, in bytes.
        parked_pulls_max: Pulls that wait for messages, about 1 KiB each. As many pops may wait.
        parked_pulls_per_connection_max: The same for one connection. A push consumer has one
            waiting pull for each of its queues.
        pull_bytes_max: Largest answer to a pull, unless it is a single larger message.
        pull_count_max: Most messages in an answer to a pull.
        queue_count_max: Queues of one topic.
        topics_max: Topics, including retry topics.
        groups_max: Consumer groups and producer groups.
        members_max: Members of all groups that are connected to this replica.
        forwards_max: Requests that a follower holds or has forwarded to the leader.
        forward_bytes_max: The size of these requests.
    """

    frame_bytes_max: int = FRAME_BYTES_MAX
    grpc_request_bytes_max: int = FRAME_BYTES_MAX
    connections_max: int = 4096
    inflight_per_connection_max: int = 4096
    pending_bytes_max: int = 32 * 1024 * 1024
    parked_pulls_max: int = 100_000
    parked_pulls_per_connection_max: int = 32_768
    pull_bytes_max: int = 4 * 1024 * 1024
    pull_count_max: int = 4096
    queue_count_max: int = 1024
    topics_max: int = 20_000
    groups_max: int = 20_000
    members_max: int = 100_000
    forwards_max: int = 10_000
    forward_bytes_max: int = 64 * 1024 * 1024

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            _at_least(name, value, 1)
        # A frame holds a batch of messages, its header and the properties.
        floor = MESSAGE_BODY_BYTES_MAX + 64 * 1024
        if not floor <= self.frame_bytes_max <= FRAME_BYTES_MAX:
            rule = f"must lie in {floor}..{FRAME_BYTES_MAX}"
            raise ConfigError("frame_bytes_max", self.frame_bytes_max, rule)
        _between("grpc_request_bytes_max", self.grpc_request_bytes_max, floor, 130 * 1024 * 1024)


@dataclass(frozen=True, kw_only=True)
class TimingSection:
    """Intervals and deadlines.

    Attributes:
        register_interval_s: How often the replica registers with each nameserver.
        register_timeout_s: How long one registration may take.
        forward_wait_s: How long a follower holds a request while there is no leader.
        forward_timeout_s: How long a follower waits for the leader's answer.
        offset_gather_ms: Committed consumer offsets are collected for this long and then replicated
            together.
        client_expiry_s: A client that sent no heartbeat for this long is removed from its groups.
        idle_timeout_s: A connection on which nothing arrives is closed after this time.
        suspend_max_s: A pull that finds nothing waits for messages for at most this long.
        hold_max_s: A 5.x push consumer keeps a message while it lives, but at most this long; then
            the message is delivered again.
        disk_check_s: How often free disk space is checked.
        preferred_leader_stable_s: A preferred leader that came back takes over when it has been
            connected and up to date for this long.
        retention_check_s: How often the replica looks for messages to delete.
        retention_wait_s: Old messages are kept for a connected replica that still needs them, until
            it has taken none for this long. It then gets a snapshot. If the disk is short of space,
            they are kept for at most this long.
        drain_s: How long a broker that stops waits for its unfinished requests.
    """

    register_interval_s: float = 10.0
    register_timeout_s: float = 3.0
    forward_wait_s: float = 2.0
    forward_timeout_s: float = 5.0
    offset_gather_ms: float = 3.0
    client_expiry_s: float = 120.0
    idle_timeout_s: float = 180.0
    suspend_max_s: float = 60.0
    hold_max_s: float = 10_800.0
    disk_check_s: float = 1.0
    preferred_leader_stable_s: float = 10.0
    retention_check_s: float = 10.0
    retention_wait_s: float = 60.0
    drain_s: float = 2.0

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if not 0 < value <= 86_400_000:
                raise ConfigError(name, value, "must be greater than 0 and at most 86400000")
        if self.suspend_max_s >= self.idle_timeout_s:
            raise ConfigError(
                "suspend_max_s", self.suspend_max_s, "must be less than idle_timeout_s"
            )


@dataclass(frozen=True, kw_only=True)
class TimersSection:
    """Delayed messages.

    Attributes:
        delay_levels: *group*. Delays of levels 1, 2, …: numbers with the unit s, m, h or d.
        delay_max_s: *group*. Longest delay that is not a level.
        pending_max: Number of delayed messages that may wait; more are refused.
        pending_bytes_max: The same as total size.
        recall_enable: Whether clients may recall a delayed message.
    """

    delay_levels: str = DEFAULT_LEVELS
    delay_max_s: int = 45 * 86_400
    pending_max: int = 10_000_000
    pending_bytes_max: int = 16 * 1024**3
    recall_enable: bool = True

    def __post_init__(self) -> None:
        parse_levels(self.delay_levels)
        _between("delay_max_s", self.delay_max_s, 1, 400 * 86_400)
        _at_least("pending_max", self.pending_max, 0)
        _at_least("pending_bytes_max", self.pending_bytes_max, 0)


@dataclass(frozen=True, kw_only=True)
class TransactionsSection:
    """Checks: how the broker asks producers about transactions that they have not ended.

    Attributes:
        immunity_s: First check this long after the half message was stored, unless the message says
            otherwise.
        check_interval_s: Time between two checks.
        check_max: After this many checks the transaction is given up, and its message moves to the
            topic TRANS_CHECK_MAX_TIME_TOPIC.
        age_max_s: A transaction of this age is given up, even if no producer could be asked.
    """

    immunity_s: float = 6.0
    check_interval_s: float = 30.0
    check_max: int = 15
    age_max_s: float = 72 * 3600.0

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if not 0 < value <= 86_400_000:
                raise ConfigError(name, value, "must be greater than 0 and at most 86400000")


@dataclass(frozen=True, kw_only=True)
class AccessSection:
    """Users and permissions: see [security](security.md).

    Attributes:
        credentials: *group*. File with the cluster's own user and the key that encrypts the other
            users' secrets; the same on every replica, readable only by its owner, or by the
            servers' group if it belongs to root. With it, every request needs a user with the right
            to do it. Without it, everything is allowed.
        report_only: *group*. Refuse nothing, only write to the audit log what would be refused. For
            introducing users on a running cluster.
        audit_bytes_max: Size at which the audit log, `audit.log` in the data directory, is rotated;
            four old files stay.
    """

    credentials: Path | None = None
    report_only: bool = False
    audit_bytes_max: int = 16 * 1024 * 1024

    def __post_init__(self) -> None:
        if self.audit_bytes_max < _AUDIT_BYTES_MIN:
            raise ConfigError(
                "audit_bytes_max", self.audit_bytes_max, f"must be at least {_AUDIT_BYTES_MIN}"
            )


@dataclass(frozen=True, kw_only=True)
class BrokerConfig:
    """All that one replica needs to know.

    Attributes:
        cluster_name: *group*. The cluster that this group belongs to.
        broker_name: *group*. Name of the group.
        replica_id: Which of `replicas` this process is.
        replicas: *group*. The replicas with which the group begins, in the same order in every
            file. After the first change of members, the group's log says who belongs to it; a
            replica that was added later is also listed in its own file.
        data_directory: Data of this replica; one process at a time can use it.
        listen_host: Address to listen on, for clients and for all other ports.
        listen_port: Port to listen on for clients, by default that of `address`. 0: any free port
            (single replica only, with port 0 in `address`, too).
        vip_port: Whether to listen also on the clients' port minus 2, where old Java clients and
            RocketMQ's dashboard look for a broker. By default only beside port 10911.
        grpc_port: Port for RocketMQ's 5.x clients (gRPC), usually 8081. By default none; 0: any
            free port.
        grpc_advertised_address: Address that 5.x clients are told, as `host:port`, if they reach
            this replica through a port mapping or load balancer. By default `advertised_host` or
            the host in `replicas`, and `grpc_port`.
        metrics_port: Port for `/metrics`, `/live` and `/ready`. By default none; 0: any free port.
        metrics_token_file: File with the token that `/metrics` requires as `Authorization: Bearer`,
            readable only by its owner, or by the servers' group if it belongs to root. It is read
            again when it changes.
        balancers: Addresses and networks of load balancers. Client connections from there must
            begin with a PROXY header (version 1 or 2), which names the client's address.
        advertised_host: Host that clients are told. By default the one in `replicas`.
        shared_address: *group*. Second address that the leader listens on and the next leader takes
            over, for RocketMQ's 4.x clients. Between machines it must be a virtual address.
        nameservers: Addresses of all nameservers; the replica registers with each.
        auto_create_topics: *group*. Whether sending to an unknown topic creates it.
        auto_create_groups: *group*. Whether a new consumer group is created when its first member
            connects.
        default_queue_count: *group*. Most queues of a topic that is created by sending. Our clients
            and RocketMQ's 4.x ask for 4; 5.x clients get this number. Read when the group starts
            for the first time, later changed with `dledger config set`.
        young_queue_bytes: For RocketMQ's clients: a new consumer group begins at a queue's first
            message if that lies within this many newest bytes of the log, otherwise where the
            client says. 0: always where the client says.
        preferred_leader: *group*. The replica that leads whenever it can, to spread the leaders of
            several groups.
        digest_entries: *group*. After this many log entries, replicas compare their states.
        log_level: Level of the process's log.
        idempotence: What is remembered of producers. The leader's values hold for the group.
    """

    replica_id: str
    replicas: list[ReplicaConfig]
    data_directory: Path
    cluster_name: str = "DefaultCluster"
    broker_name: str = "broker-a"
    listen_host: str = "127.0.0.1"
    listen_port: int | None = None
    vip_port: bool | None = None
    grpc_port: int | None = None
    grpc_advertised_address: str | None = None
    metrics_port: int | None = None
    metrics_token_file: Path | None = None
    balancers: list[str] = field(default_factory=list)
    advertised_host: str | None = None
    shared_address: str | None = None
    nameservers: list[str] = field(default_factory=list)
    auto_create_topics: bool = True
    auto_create_groups: bool = True
    default_queue_count: int = 8
    young_queue_bytes: int = 1024 * 1024 * 1024
    preferred_leader: str | None = None
    digest_entries: int = 1000
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = "INFO"
    store: StoreSection = field(default_factory=StoreSection)
    raft: RaftConfig = field(default_factory=RaftConfig)
    limits: LimitsSection = field(default_factory=LimitsSection)
    timing: TimingSection = field(default_factory=TimingSection)
    timers: TimersSection = field(default_factory=TimersSection)
    transactions: TransactionsSection = field(default_factory=TransactionsSection)
    tls: TlsSection = field(default_factory=TlsSection)
    access: AccessSection = field(default_factory=AccessSection)
    idempotence: LaneLimits = field(default_factory=LaneLimits)

    def __post_init__(self) -> None:
        for name in ("cluster_name", "broker_name"):
            if not NAME.fullmatch(getattr(self, name)):
                rule = "must be 1 to 127 letters, digits, '_' or '-'"
                raise ConfigError(name, getattr(self, name), rule)
        self._check_directory()
        self._check_replicas()
        for name in ("listen_port", "grpc_port", "metrics_port"):
            port = getattr(self, name)
            if port is not None and not 0 <= port <= 65_535:
                raise ConfigError(name, port, "must lie in 0..65535")
        self._check_ports()
        for name in ("shared_address", "grpc_advertised_address"):
            if getattr(self, name) is not None:
                parse_address(getattr(self, name), name)
        # As everywhere else, several may stand in one text.
        nameservers = [each for text in self.nameservers for each in split_list(text)]
        object.__setattr__(self, "nameservers", nameservers)
        for nameserver in self.nameservers:
            parse_address(nameserver, "nameservers")
        if len(set(map(same_address, self.nameservers))) != len(self.nameservers):
            raise ConfigError("nameservers", self.nameservers, "must not name one twice")
        _at_least("digest_entries", self.digest_entries, 1)
        _at_least("young_queue_bytes", self.young_queue_bytes, 0)
        if not 1 <= self.default_queue_count <= self.limits.queue_count_max:
            rule = "must lie in 1..limits.queue_count_max"
            raise ConfigError("default_queue_count", self.default_queue_count, rule)

    def _check_directory(self) -> None:
        text = str(self.data_directory)
        if "$" in text:
            raise ConfigError(
                "data_directory",
                text,
                "must be written out: variables such as $HOME are not replaced",
            )

    def _check_ports(self) -> None:
        """Refuses two listeners on one port of this replica."""
        ports = {
            "address": self.port,
            "raft_address": parse_address(self.replica.raft_address)[1],
            "grpc_port": self.grpc_port,
            "metrics_port": self.metrics_port,
        }
        seen: dict[int, str] = {}
        for name, port in ports.items():
            if port:
                if port in seen:
                    raise ConfigError(name, port, f"is the port of {seen[port]} already")
                seen[port] = name

    def _check_replicas(self) -> None:
        if not 1 <= len(self.replicas) <= GROUP_SIZE_MAX:
            rule = f"must be 1 to {GROUP_SIZE_MAX} replicas (1, 3 or 5 make sense to begin with)"
            raise ConfigError("replicas", len(self.replicas), rule)
        ids = [replica.id for replica in self.replicas]
        if self.replica_id not in ids:
            rule = f"must be one of the replicas: {', '.join(ids)}"
            raise ConfigError("replica_id", self.replica_id, rule)
        if self.preferred_leader is not None and self.preferred_leader not in ids:
            rule = f"must be one of the replicas: {', '.join(ids)}"
            raise ConfigError("preferred_leader", self.preferred_leader, rule)
        if len(set(ids)) != len(ids):
            raise ConfigError("replicas", ids, "must have different ids")
        addresses = [r.address for r in self.replicas] + [r.raft_address for r in self.replicas]
        fixed = [same_address(address) for address in addresses if not address.endswith(":0")]
        if len(set(fixed)) != len(fixed):
            raise ConfigError("replicas", addresses, "must have different addresses")
        if len(self.replicas) > 1 and len(fixed) != len(addresses):
            raise ConfigError("replicas", addresses, "must have fixed ports if there are several")
        balancers = Balancers(self.balancers)
        for replica in self.replicas:
            if parse_address(replica.address)[0] in balancers:
                rule = f"must not cover {replica.id}, which sends no PROXY header"
                raise ConfigError("balancers", self.balancers, rule)

    @property
    def replica(self) -> ReplicaConfig:
        """This process's entry of `replicas`."""
        return self.replicas[self.number]

    @property
    def number(self) -> int:
        """Position of this replica in `replicas`, from 0."""
        return [replica.id for replica in self.replicas].index(self.replica_id)

    @property
    def follower_broker_id(self) -> int:
        """Broker id under which this replica registers while it does not lead: number + 1."""
        return self.number + 1

    @property
    def port(self) -> int:
        """Port to bind for clients."""
        if self.listen_port is not None:
            return self.listen_port
        return parse_address(self.replica.address)[1]

    def advertised_address(self, bound_port: int) -> tuple[str, int]:
        """Returns the host and port that clients are told.

        Args:
            bound_port: The port really bound, for when the configured one is 0.
        """
        host, port = parse_address(self.replica.address)
        return self.advertised_host or host, port or bound_port

    def grpc_address(self, bound_port: int) -> str:
        """Returns what gRPC clients are told, as `host:port`, given the port really bound."""
        if self.grpc_advertised_address is not None:
            return self.grpc_advertised_address
        return join_address(self.advertised_address(0)[0], bound_port)


def load_broker_config(path: str | Path) -> BrokerConfig:
    """Reads `broker.toml`; `DLEDGER_BROKER__STORE__FLUSH=async` and the like override it.

    Raises:
        ConfigError: The file or a value in it is wrong; the text names both.
    """
    check_variables(os.environ)
    return load_config(BrokerConfig, path, env_prefix=_PREFIX)


def changed_settled(config: BrokerConfig) -> list[str]:
    """Returns which of the `SETTLED` keys have another value than the default."""
    changed = []
    for key in sorted(SETTLED):
        section, _, name = key.rpartition(".")
        record = getattr(config, section) if section else config
        default = next(each.default for each in fields(record) if each.name == name)
        if getattr(record, name) != default:
            changed.append(key)
    return changed


def check_variables(environ: Mapping[str, str]) -> None:
    """Refuses DLEDGER_BROKER_LOG_LEVEL: it would be taken for somebody else's.

    Raises:
        ConfigError: There is such a variable; the text has its right name.
    """
    for name, value in environ.items():
        _check_variable(name, value)


def _check_variable(name: str, value: str) -> None:
    start, rest = f"{_PREFIX}_", name.removeprefix(f"{_PREFIX}_").lower()
    if not name.startswith(start) or rest.startswith("_"):
        return
    for key in config_keys(BrokerConfig):
        if rest in (key.replace(".", "_"), key.replace(".", "__")):
            wanted = f"{_PREFIX}__{key.replace('.', '__').upper()}"
            raise ConfigError(name, value, f"lacks an underscore; write {wanted}")


def _at_least(name: str, value: int, floor: int) -> None:
    if value < floor:
        raise ConfigError(name, value, f"must be at least {floor}")


def _between(name: str, value: int, floor: int, ceiling: int) -> None:
    if not floor <= value <= ceiling:
        raise ConfigError(name, value, f"must lie in {floor}..{ceiling}")
