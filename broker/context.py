"""The state and low-level services that all handlers of a broker share."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Sized
from dataclasses import dataclass, field

from broker.access.authorizer import Authorizer, principal_of
from broker.access.permissions import SEE_ALL
from broker.activity.consumer_activity import Activity
from broker.activity.dropped_duplicates import DroppedDuplicates
from broker.activity.job_statistics import JobStatistics
from broker.activity.statistics import Counters, Statistics
from broker.append.appender import Appender
from broker.append.fence import Fence, RetiredError
from broker.append.write_gate import WriteGate
from broker.capacity.quotas import Quotas
from broker.capacity.team_usage import TeamUsage
from broker.capacity.usage import Usage
from broker.config import BrokerConfig
from broker.consumers.client_registry import ClientRegistry
from broker.consumers.group_filters import GroupFilters
from broker.interfaces import LogView, RaftView
from broker.messages.topic_orders import TopicOrders
from broker.reading.message_ages import MessageAges
from broker.reading.numbering import Numbering
from broker.reading.timer_bodies import TimerBodies
from broker.replicated.group_clock import GroupClock
from broker.scheduling.scheduler import Scheduler
from broker.system_topics import is_system_topic
from broker.tasks import Tasks
from dledger.access.policies import RequiredPermission
from dledger.clock import Clock
from dledger.errors import TopicNotFoundError
from dledger.model import TopicConfig
from dledger.net.addresses import join_address
from dledger.raft.member_configuration import Member
from dledger.remoting.commands import Command
from dledger.teams import TeamDirectory
from store.state.state_store import StateStore


async def _none_is_short(_replica_ids: Iterable[str]) -> list[str]:
    return []


@dataclass(slots=True, kw_only=True)
class BrokerContext:
    """The shared state of one replica, passed to every handler and service.

    Attributes:
        config: The loaded configuration, with the broker group's replicated settings applied.
        clock: The local clock.
        group_clock: The broker group's replicated clock, which measures ages, regardless of wall
            clock changes.
        store: The replicated state as applied on this replica.
        log: The CommitLog.
        raft: Proposals and leadership.
        appender: Batches messages into proposals.
        gate: Decides whether writes are accepted.
        usage: How much of each shared resource each topic holds.
        clients: The connected clients, by producer or consumer group.
        tasks: The owner of background tasks.
        on_fatal: Stops the broker after a fatal error.
        host: The host advertised to clients.
        port: The port advertised to clients.
        boot_ms: The wall clock time at which the broker started.
        statistics: Traffic statistics.
        grpc_address: The `host:port` advertised to gRPC clients; empty without a gRPC port.
        waiting_tables: The requests that wait for messages, by kind.
        unrecorded_subscriptions: The consumer groups whose subscription is not replicated yet, by
            topic. Only `Subscribers` changes it.
        deleting_queues: The task queues whose deletion may be in the log but not applied.
        duplicates: The messages that were dropped for their deduplication ids.
        activity: Recent consumer activity, for diagnostics.
        topic_orders: The fixed queue counts of order topics.
        authorizer: The authorizer; None if access control is off.
        pid: The process ID shown to operators.
        counters: Event counters shown in the runtime information.
        shared_host: Returns the packed `shared_address` while this replica listens on it.
        client_addresses: Returns the `host:port` of each open connection, by protocol.
        state_repairs: Returns the number of replaced files of the state, by kind.
        short_replicas: Returns those of some replicas whose disks are too small to vote.
        deletes_early: Returns whether this replica would delete messages early if it were leader.
        numbering: Converts between the store's queue offsets and those that clients see.
        filters: The consumer groups' filters.
        message_ages: The ages of stored messages, for their time to live.
        timer_bodies: The messages of pending timers.
        jobs: The recent outcomes of consumers' attempts.
        fence: Whether the broker group refuses sends, because it was forgotten.
        teams: The teams, and the owner of each name.
        team_usage: What counts toward the teams' quotas.
        quotas: Rate limits of topics, consumer groups and teams.
        scheduler: Shares the event loop's time among the teams' requests.
    """

    config: BrokerConfig
    clock: Clock
    group_clock: GroupClock
    store: StateStore
    log: LogView
    raft: RaftView
    appender: Appender
    gate: WriteGate
    usage: Usage
    clients: ClientRegistry
    tasks: Tasks
    on_fatal: Callable[[BaseException], None]
    host: str
    port: int
    boot_ms: int
    statistics: Statistics
    teams: TeamDirectory
    grpc_address: str = ""
    waiting_tables: list[Sized] = field(default_factory=list)
    unrecorded_subscriptions: dict[str, set[str]] = field(default_factory=dict)
    deleting_queues: set[str] = field(default_factory=set)
    topic_orders: TopicOrders = field(default_factory=TopicOrders)
    authorizer: Authorizer | None = None
    pid: int = field(default_factory=os.getpid)
    shared_host: Callable[[], bytes] = bytes
    client_addresses: Callable[[], dict[str, list[str]]] = dict
    state_repairs: Callable[[], dict[str, int]] = dict
    short_replicas: Callable[[Iterable[str]], Awaitable[list[str]]] = _none_is_short
    deletes_early: Callable[[], bool] = bool
    numbering: Numbering = field(init=False)
    filters: GroupFilters = field(init=False)
    message_ages: MessageAges = field(init=False)
    timer_bodies: TimerBodies = field(init=False)
    jobs: JobStatistics = field(init=False)
    fence: Fence = field(init=False)
    duplicates: DroppedDuplicates = field(init=False)
    activity: Activity = field(init=False)
    counters: Counters = field(init=False)
    team_usage: TeamUsage = field(init=False)
    quotas: Quotas = field(init=False)
    scheduler: Scheduler = field(init=False)

    def __post_init__(self) -> None:
        self.numbering = Numbering(self.store)
        self.filters = GroupFilters(self.store, self.log, self.raft, self.clients, self.clock)
        self.message_ages = MessageAges(self.store, self.log, self.clock, self.group_clock)
        self.timer_bodies = TimerBodies(self.store.timers, self.log)
        team_of = self.teams.name_of_owner
        self.jobs = JobStatistics(self.clock, team_of)
        self.duplicates = DroppedDuplicates(team_of)
        self.activity = Activity(team_of)
        self.counters = Counters(team_of)
        self.fence = Fence(self.store.rows)
        self.team_usage = TeamUsage(self.teams, self.store, self.usage, self.is_system_topic)
        self.quotas = Quotas(self.teams)
        self.scheduler = Scheduler(self.clock, self.teams)

    def check_not_retired(self) -> None:
        """Raise `RetiredError` if this broker group is retired."""
        if self.fence.stored.is_retired:
            raise RetiredError(self.config.broker_name)

    def check_append(self, size_bytes: int, is_owed: bool) -> None:
        """Refuse messages as `WriteGate.check_messages` does, and all new ones after a retirement.

        An owed copy is not new: a retirement counts its timer or its transaction.
        """
        if not is_owed:
            self.check_not_retired()
        self.gate.check_messages(size_bytes, is_owed)

    def existing_topic(self, name: str) -> TopicConfig:
        """Return a topic's configuration, or raise `TopicNotFoundError`."""
        topic = self.store.topic(name)
        if topic is None:
            raise TopicNotFoundError(f"topic {name} does not exist")
        return topic

    def is_system_topic(self, name: str) -> bool:
        """Return whether a topic is reserved in this broker group."""
        cluster_name, broker_name = self.config.cluster_name, self.config.broker_name
        return is_system_topic(name, cluster_name=cluster_name, broker_name=broker_name)

    def require(self, command: Command, *required: RequiredPermission, named: str = "") -> None:
        """Check permissions that the handler could determine only from the request's contents.

        Raises:
            PermissionDeniedError: The request's principal lacks one of the permissions.
        """
        if self.authorizer is not None:
            self.authorizer.require(command, *required, named=named)

    def audit(self, command: Command, what: str, *, series: str = "") -> None:
        """Record a request's committed change, as `Audit.changed` does. Pass no secrets."""
        if self.authorizer is not None:
            self.authorizer.audit.changed(*principal_of(command), what, series=series)

    def check_room_for_outputs(self, size_bytes: int, *, is_forwarded: bool = False) -> None:
        """Raise `DiskFullError` if a consumer's outputs would take the room that consumers need.

        They count as copies, not as new data: a backlog that has filled the disk may have no other
        way out.
        """
        unwritten_bytes = max(self.appender.pending_bytes, self.raft.pending_bytes)
        if not is_forwarded:  # these may wait here without passing the appender
            self.check_not_retired()
        self.gate.check_later_copies(unwritten_bytes + size_bytes, is_forwarded=is_forwarded)

    def may(self, command: Command, need: RequiredPermission) -> bool:
        """Return whether the request's principal has a permission."""
        return self.authorizer is None or self.authorizer.may(command, need)

    def visible(
        self, command: Command, names: Iterable[str], need: Callable[[str], RequiredPermission]
    ) -> list[str]:
        """Return the topic or consumer group names that the request's principal may see.

        `need` maps a name to the permission required to see it.

        Raises:
            PermissionDeniedError: The principal may see none of the names.
        """
        if self.may(command, SEE_ALL):
            return list(names)
        shown = [name for name in names if self.may(command, need(name))]
        if not shown:
            self.require(command, SEE_ALL)
        return shown

    @property
    def long_poll_count(self) -> int:
        """The number of pulls, pops and lite pops that wait for messages."""
        return sum(map(len, self.waiting_tables))

    @property
    def address(self) -> str:
        """The `host:port` advertised to clients."""
        return join_address(self.host, self.port)

    @property
    def member(self) -> Member | None:
        """This replica's entry in the Raft configuration; None if it is not a member."""
        return self.raft.configuration.member(self.config.replica_id)

    @property
    def is_standby(self) -> bool:
        """Whether this replica is a standby, which serves no clients."""
        member = self.member
        return member is not None and member.is_standby and not member.is_voter

    @property
    def follower_broker_id(self) -> int:
        """The broker ID that this replica registers with nameservers while it is a follower."""
        member = self.member
        return self.config.follower_broker_id if member is None else member.number + 1

    def address_of(self, replica_id: str | None) -> str | None:
        """Return the client address of a replica, or None if the replica is unknown."""
        member = self.raft.configuration.member(replica_id)
        return None if member is None else member.address
