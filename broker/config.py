"""Configuration of one broker replica, as read from `broker.toml`.

Each section validates itself: an invalid value raises `ConfigError` with the field, the value and
the rule. Fields marked *group* must be equal on all replicas of a broker group.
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
    canonical_address,
    is_invalid_ipv4,
    join_address,
    split_address,
    split_list,
)
from dledger.raft.config import RaftConfig
from dledger.tls.config import TlsSection
from dledger.tls.proxy_protocol import Balancers
from store.state.producer_state import DeduplicationLimits

NAME = re.compile(r"[A-Za-z0-9_-]{1,127}")
# Replica IDs appear in file names and logs, which restricts their characters.
REPLICA_ID = re.compile(r"[A-Za-z0-9_.-]{1,127}")
GROUP_SIZE_MAX = 9
# The settings marked *group*, except `replicas`, which matters only when the group is created.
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
# Settings that are accepted but left out of the documentation, because they need no tuning.
INTERNAL_SETTINGS = frozenset(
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
DEDUP_IDS_MAX = 1_000_000_000


def parse_address(text: str, name: str = "address") -> tuple[str, int]:
    """Split `host:port` into host and port.

    Raises:
        ConfigError: The host is missing, or the port is not from 0 to 65535.
    """
    address = split_address(text)
    if address is None:
        if is_invalid_ipv4(text.strip().rpartition(":")[0]):
            raise ConfigError(
                name,
                text,
                ("must have an IPv4 address of four numbers from 0 to 255 before the port"),
            )
        rule = "must be host:port (IPv6: [host]:port) with a port of at most 65535"
        raise ConfigError(name, text, rule)
    return address


DEFAULT_LEVELS = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"
LEVEL_MS_MAX = 400 * 86_400_000
_LEVEL = re.compile(r"([1-9][0-9]{0,8})([smhd])")
_UNIT_MS = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_LEVELS_MAX = 64


def parse_levels(text: str) -> tuple[int, ...]:
    """Parse delay levels and return the delays of levels 1, 2, … in milliseconds.

    Args:
        text: Numbers with the unit s, m, h or d, as in RocketMQ's `messageDelayLevel`.

    Raises:
        ConfigError: A delay or the number of levels is invalid.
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
        id: Name of the replica. Unique in the broker group; in a cluster plan, in the cluster.
        address: Address for clients.
        raft_address: Address for Raft traffic from the other replicas.
        site: Name of the replica's data centre or zone: see [sites](../operations/sites.md).
        standby: Whether the replica begins as a standby, which follows the log without a vote. It
            needs a `site` whose replicas are all standbys. A switch overrides this setting. An
            added or rebuilt replica takes the current role of its site.
    """

    id: str
    address: str
    raft_address: str
    site: str = ""
    standby: bool = False

    def __post_init__(self) -> None:
        if not REPLICA_ID.fullmatch(self.id):
            raise ConfigError("id", self.id, "must be 1 to 127 letters, digits, '.', '_' or '-'")
        parse_address(self.address, "address")
        parse_address(self.raft_address, "raft_address")
        check_site(self.site)
        if self.standby and not self.site:
            raise ConfigError("site", self.site, f"must be set, because {self.id} is a standby")


def check_site(site: str) -> None:
    """Raise `ConfigError` unless the name of a site is valid or empty."""
    if site and not REPLICA_ID.fullmatch(site):
        raise ConfigError("site", site, "must be 1 to 127 letters, digits, '.', '_' or '-'")


class Omitted(float):
    """The default of a setting, where it matters whether a user has written that number."""


RETENTION_HOURS_DEFAULT = 72.0


@dataclass(frozen=True, kw_only=True)
class StoreSection:
    """Storage and retention.

    Attributes:
        segment_bytes: Largest size of a log segment. Segments are smaller while the log is small,
            and on a small volume. The largest segment of any replica sets the reserve on all disks,
            so keep this below a sixteenth of the smallest volume if the volumes differ.
        flush: `sync`: a send is acknowledged when a majority has synced it to disk. `async`: when a
            majority has it in its page cache, which is synced every 200 ms; refused with standbys.
        tail_cache_bytes: Size of the in-memory cache of the newest log entries.
        disk_free_min_bytes: The unit of the disk's reserves. Sends are refused when less than
            three times this much is left, besides the space for snapshots, compaction and pending
            deliveries. A new log segment must leave twice this much free. Keep it above 4 MiB, the
            step by which the state grows.
        map_bytes: Initial size of the LMDB map, which grows automatically.
        retention_hours: *group*. Messages older than this may be deleted, one segment at a time.
            If you remove a value above the default, the broker group keeps it.
        retention_bytes: *group*. If the log is larger, the oldest messages are deleted; 0: no
            limit. Kept backlogs, delayed messages and ids do not count, but add a quarter of the
            largest backlog for expired messages behind it. The log can also exceed the limit by the
            size of the state, and by what open transactions or a lagging follower need.
        retention_free_bytes: If a majority of the replicas, or a leader without a successor, has
            less free space, the oldest messages are deleted regardless of age; 0 on any voter:
            never. At least four times `disk_free_min_bytes` is used. A follower's 0 counts only
            while it is connected. Raise it if a follower needs one snapshot after another.
        snapshot_interval_s: Time between snapshots of the state; shorter if many entries are
            applied, longer if the broker is idle or the state is large. Snapshots are used after a
            machine crash and for replicas that are far behind.
        scrub_bytes_per_s: Rate at which each replica reads its log in the background, to find and
            repair damage; 0: never.
    """

    segment_bytes: int = 256 * 1024 * 1024
    flush: Literal["sync", "async"] = "sync"
    tail_cache_bytes: int = 16 * 1024 * 1024
    disk_free_min_bytes: int = 16 * 1024 * 1024
    map_bytes: int = 1024 * 1024 * 1024
    retention_hours: float = field(default=Omitted(RETENTION_HOURS_DEFAULT))
    retention_bytes: int = 0
    retention_free_bytes: int = 64 * 1024 * 1024
    snapshot_interval_s: float = 300.0
    scrub_bytes_per_s: int = 4 * 1024 * 1024

    def __post_init__(self) -> None:
        _between("segment_bytes", self.segment_bytes, 64 * 1024, 2 * 1024**3)
        _between("tail_cache_bytes", self.tail_cache_bytes, 0, 16 * 1024**3)
        _at_least("disk_free_min_bytes", self.disk_free_min_bytes, 0)
        for name in ("retention_hours", "snapshot_interval_s"):
            if not 0 < getattr(self, name) <= 1_000_000:
                raise ConfigError(
                    name, getattr(self, name), ("must be greater than 0 and at most 1000000")
                )
        for name in ("retention_bytes", "retention_free_bytes", "scrub_bytes_per_s"):
            _at_least(name, getattr(self, name), 0)
        _between("map_bytes", self.map_bytes, 1024 * 1024, 1 << 40)


@dataclass(frozen=True, kw_only=True)
class LimitsSection:
    """Resource limits. Reads are truncated to a limit; other requests beyond it are refused.

    The error usually names the limit.

    Attributes:
        frame_bytes_max: Largest remoting request. A larger request closes the connection.
        grpc_request_bytes_max: Largest gRPC request.
        connections_max: Client connections. The limit applies to remoting and gRPC separately.
        inflight_per_connection_max: In-flight requests per connection, not counting long polls. At
            the limit, the server stops reading from the connection.
        pending_bytes_max: Total size of the messages that are being replicated.
        parked_pulls_max: Requests waiting for messages, about 1 KiB each. The limit applies to
            pulls, pops and lite pops separately.
        parked_pulls_per_connection_max: Waiting requests of each of these kinds per connection. A
            push consumer has one for each of its queues.
        pull_bytes_max: Largest pull response, unless it consists of a single larger message.
        pull_count_max: Messages per pull response.
        queue_count_max: Queues per topic.
        topics_max: Topics, including retry topics.
        groups_max: Consumer groups and producer groups.
        members_max: Members of all consumer and producer groups connected to this replica.
        dedup_ids_max: Deduplication ids within their windows. They may also take at most a fifth
            of the disk. Below feature level 4, the default means 20 million.
        lite_topics_max: Lite topics below one parent topic.
        lite_subscriptions_max: Subscriptions to the lite topics of one parent topic.
        forwards_max: Requests on a follower that wait for a leader or for the leader's response.
        forward_bytes_max: Total size of the requests counted by `forwards_max`.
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
    dedup_ids_max: int = DEDUP_IDS_MAX
    lite_topics_max: int = 1_000_000
    lite_subscriptions_max: int = 1_000_000
    forwards_max: int = 10_000
    forward_bytes_max: int = 64 * 1024 * 1024

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            _at_least(name, value, 1)
        # A frame must fit the largest message body plus its header and properties.
        floor = MESSAGE_BODY_BYTES_MAX + 64 * 1024
        if not floor <= self.frame_bytes_max <= FRAME_BYTES_MAX:
            rule = f"must be from {floor} to {FRAME_BYTES_MAX}"
            raise ConfigError("frame_bytes_max", self.frame_bytes_max, rule)
        _between("grpc_request_bytes_max", self.grpc_request_bytes_max, floor, 130 * 1024 * 1024)


@dataclass(frozen=True, kw_only=True)
class TimingSection:
    """Intervals and timeouts.

    Attributes:
        register_interval_s: Time between registrations with each nameserver.
        register_timeout_s: Timeout of one registration.
        forward_wait_s: How long a follower keeps a request while there is no leader.
        forward_timeout_s: How long a follower waits for the leader's response.
        offset_gather_ms: Offset commits are collected for this long and replicated as one batch.
        client_expiry_s: A client that sends no heartbeat for this long is removed from its groups.
        idle_timeout_s: A connection that receives nothing for this long is closed.
        suspend_max_s: Longest time that a pull waits for messages.
        hold_max_s: Longest lease of a live 5.x push consumer on a message. After that, the message
            is redelivered.
        disk_check_s: Time between checks of free disk space.
        preferred_leader_stable_s: The preferred leader takes over after it has been connected and
            up to date for this long.
        retention_check_s: Time between checks for messages to delete.
        retention_wait_s: Old messages are kept for a connected replica that still needs them until
            it makes no progress for this long. It then gets a snapshot. The wait ends at once if
            sends are about to be refused for lack of disk space, or if space is short and the
            replica's own disk is full. A replica that is down counts as having disk space for this
            long.
        drain_s: How long a stopping broker waits for in-flight requests.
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
        delay_max_s: *group*. Longest delay given as a time rather than as a level.
        pending_max: Most delayed messages that may be pending; further ones are refused.
        pending_bytes_max: Largest total size of the pending delayed messages.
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
    """Transaction checks, by which the broker asks producers about unfinished transactions.

    Attributes:
        immunity_s: Time from storing a half message to its first check, unless the message
            overrides it.
        check_interval_s: Time between checks.
        check_max: After this many checks, the transaction is abandoned and its message moves to the
            topic TRANS_CHECK_MAX_TIME_TOPIC.
        age_max_s: A transaction of this age is abandoned, even if no producer could be reached.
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
            users' secrets. It must be readable only by its owner, or by the servers' Unix group if
            root owns it. If set, every request requires a user with the necessary permission.
            Otherwise all requests are allowed.
        report_only: *group*. Allow all requests, and write those that would be denied to the audit
            log. Use it to introduce users on a running cluster.
        audit_bytes_max: Size at which `audit.log` in the data directory is rotated. Four old files
            are kept.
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
    """The complete configuration of one replica.

    Attributes:
        cluster_name: *group*. Name of the cluster.
        broker_name: *group*. Name of the broker group.
        replica_id: ID of this process's entry in `replicas`.
        replicas: *group*. The initial members of the broker group, in the same order in every
            file. After the first membership change, the log defines the members. A replica added
            later must also be listed in its own file.
        data_directory: Directory for this replica's data. Only one process at a time can use it.
        listen_host: Address on which all ports listen.
        listen_port: Port for clients. Default: the port of `address`. 0: any free port (only for a
            single replica whose `address` also has port 0).
        vip_port: Whether to listen also on the client port minus 2, which old Java clients and
            RocketMQ's dashboard use. Default: only if the client port is 10911.
        grpc_port: Port for RocketMQ's 5.x clients (gRPC), usually 8081. Disabled by default; 0: any
            free port.
        grpc_advertised_address: The `host:port` advertised to 5.x clients that reach this replica
            through a port mapping or load balancer. Default: `advertised_host` or the host in
            `replicas`, with `grpc_port`.
        metrics_port: Port for `/metrics`, `/live` and `/ready`. Disabled by default; 0: any free
            port.
        metrics_token_file: File with the token that `/metrics` requires as `Authorization: Bearer`.
            It must be readable only by its owner, or by the servers' Unix group if root owns it.
            It is reloaded when it changes.
        balancers: Addresses and networks of load balancers. Client connections from them must
            begin with a PROXY header (version 1 or 2) that gives the client's address.
        advertised_host: Host advertised to clients. Default: the host in `replicas`. Followers
            still redirect clients to the leader's `address`.
        shared_address: *group*. Second address for RocketMQ's 4.x clients, on which the current
            leader listens. If the replicas are on different machines, it must be a virtual address.
        nameservers: Addresses of all nameservers. The replica registers with each.
        auto_create_topics: *group*. Whether sending to an unknown topic creates it.
        auto_create_groups: *group*. Whether a consumer group is created when its first member
            connects.
        default_queue_count: *group*. Most queues of an automatically created topic. dledger and
            RocketMQ 4.x clients request 4; 5.x clients get this number. Read when the broker group
            first starts; change it later with `dledger config set`.
        young_queue_bytes: For RocketMQ's clients: a new consumer group starts at a queue's first
            message if that message is within this many bytes of the end of the log. Otherwise, and
            always with 0, the client chooses the initial offset.
        preferred_leader: *group*. The replica that leads whenever it can. Use it to spread the
            leaders of several broker groups over machines.
        digest_entries: *group*. Number of log entries between comparisons of the replicas' states.
        log_level: Log level of the process.
        idempotence: Limits of the producer state. The leader's values apply to the broker group.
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
    idempotence: DeduplicationLimits = field(default_factory=DeduplicationLimits)

    def __post_init__(self) -> None:
        for name in ("cluster_name", "broker_name"):
            if not NAME.fullmatch(getattr(self, name)):
                rule = "must be 1 to 127 letters, digits, '_' or '-'"
                raise ConfigError(name, getattr(self, name), rule)
        self._check_directory()
        self._check_replicas()
        self._check_sites()
        for name in ("listen_port", "grpc_port", "metrics_port"):
            port = getattr(self, name)
            if port is not None and not 0 <= port <= 65_535:
                raise ConfigError(name, port, "must be from 0 to 65535")
        self._check_ports()
        for name in ("shared_address", "grpc_advertised_address"):
            if getattr(self, name) is not None:
                parse_address(getattr(self, name), name)
        # One string may list several addresses, as on the command line.
        nameservers = [each for text in self.nameservers for each in split_list(text)]
        object.__setattr__(self, "nameservers", nameservers)
        for nameserver in self.nameservers:
            parse_address(nameserver, "nameservers")
        if len(set(map(canonical_address, self.nameservers))) != len(self.nameservers):
            raise ConfigError("nameservers", self.nameservers, "must not contain duplicates")
        _at_least("digest_entries", self.digest_entries, 1)
        _at_least("young_queue_bytes", self.young_queue_bytes, 0)
        if not 1 <= self.default_queue_count <= self.limits.queue_count_max:
            rule = "must be from 1 to limits.queue_count_max"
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
        """Refuse a port that is assigned to two listeners of this replica."""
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
                    raise ConfigError(name, port, f"is already used by {seen[port]}")
                seen[port] = name

    def _check_replicas(self) -> None:
        if not 1 <= len(self.replicas) <= GROUP_SIZE_MAX:
            rule = f"must be 1 to {GROUP_SIZE_MAX} replicas (start with 1, 3 or 5)"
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
        fixed = [canonical_address(address) for address in addresses if not address.endswith(":0")]
        if len(set(fixed)) != len(fixed):
            raise ConfigError("replicas", addresses, "must have different addresses")
        if len(self.replicas) > 1 and len(fixed) != len(addresses):
            raise ConfigError(
                "replicas", addresses, ("must not use port 0 if there is more than one replica")
            )
        balancers = Balancers(self.balancers)
        for replica in self.replicas:
            if parse_address(replica.address)[0] in balancers:
                rule = (
                    f"must not include the address of replica {replica.id}, which sends "
                    "no PROXY header"
                )
                raise ConfigError("balancers", self.balancers, rule)

    def _check_sites(self) -> None:
        standby_sites = {replica.site for replica in self.replicas if replica.standby}
        voters = [replica for replica in self.replicas if not replica.standby]
        if not voters:
            raise ConfigError("standby", True, "must be false for at least one replica")
        if standby_sites and self.store.flush == "async":
            rule = (
                'must be "sync" in a broker group with standbys, or a power failure could take '
                "entries from the voters that every standby has applied"
            )
            raise ConfigError("store.flush", self.store.flush, rule)
        for replica in voters:
            if replica.site in standby_sites:
                rule = f"must be true for {replica.id}, like for the others in site {replica.site}"
                raise ConfigError("standby", False, rule)
            if standby_sites and not replica.site:
                rule = f"must be set for {replica.id}, so that a switch can return to it"
                raise ConfigError("site", replica.site, rule)

    @property
    def replica(self) -> ReplicaConfig:
        """This process's entry in `replicas`."""
        return self.replicas[self.number]

    @property
    def number(self) -> int:
        """The zero-based position of this replica in `replicas`."""
        return [replica.id for replica in self.replicas].index(self.replica_id)

    @property
    def named_topics(self) -> set[str]:
        """The built-in topics named after the cluster and the broker group, which accept sends."""
        return {self.cluster_name, self.broker_name}

    @property
    def follower_broker_id(self) -> int:
        """The broker ID under which this replica registers as a follower: `number` + 1."""
        return self.number + 1

    @property
    def port(self) -> int:
        """The port to bind for clients."""
        if self.listen_port is not None:
            return self.listen_port
        return parse_address(self.replica.address)[1]

    def advertised_address(self, bound_port: int) -> tuple[str, int]:
        """Return the host and port advertised to clients.

        `bound_port` is used if the configured port is 0.
        """
        host, port = parse_address(self.replica.address)
        return self.advertised_host or host, port or bound_port

    def grpc_address(self, bound_port: int) -> str:
        """Return the `host:port` advertised to gRPC clients, given the bound gRPC port."""
        if self.grpc_advertised_address is not None:
            return self.grpc_advertised_address
        return join_address(self.advertised_address(0)[0], bound_port)


def load_broker_config(path: str | Path) -> BrokerConfig:
    """Load `broker.toml` and apply overrides such as `DLEDGER_BROKER__STORE__FLUSH=async`.

    Raises:
        ConfigError: The file or one of its values is invalid.
    """
    check_variables(os.environ)
    return load_config(BrokerConfig, path, env_prefix=_PREFIX)


def changed_internal_settings(config: BrokerConfig) -> list[str]:
    """Return the keys in `INTERNAL_SETTINGS` whose values differ from their defaults."""
    changed = []
    for key in sorted(INTERNAL_SETTINGS):
        section, _, name = key.rpartition(".")
        record = getattr(config, section) if section else config
        default = next(each.default for each in fields(record) if each.name == name)
        if getattr(record, name) != default:
            changed.append(key)
    return changed


def check_variables(environ: Mapping[str, str]) -> None:
    """Refuse misspelled overrides such as DLEDGER_BROKER_LOG_LEVEL, which would be ignored.

    Raises:
        ConfigError: A variable lacks a double underscore. The message gives the correct name.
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
        raise ConfigError(name, value, f"must be from {floor} to {ceiling}")
