"""Construction of a broker's context, services and handlers, and its periodic tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from broker.access.authorizer import make_authorizer
from broker.ack_and_send.forwarder import OutputForwarder
from broker.ack_and_send.handler import AckAndSendHandlers
from broker.ack_and_send.ownership import Ownership
from broker.ack_and_send.rounds import CompletionRounds
from broker.ack_and_send.writer import OutputWriter
from broker.activity.statistics import SAMPLE_S, Statistics
from broker.admin.creation_guard import CreationGuard
from broker.admin.dead_letters import DeadLetterHandlers
from broker.admin.replicas import ReplicaHandlers
from broker.admin.settings import SettingsHandlers
from broker.admin.users import AccessHandlers
from broker.append.appender import Appender, AppenderConfig
from broker.append.deduplication import MessageIdDeduplicator
from broker.append.validation import MessageEncoder
from broker.append.write_gate import WriteGate
from broker.capacity.usage import Usage
from broker.catalog.access import AccessRows
from broker.catalog.adoption import Adoption
from broker.catalog.deletion_handoff import DeletionHandoff
from broker.catalog.handlers import CatalogHandlers
from broker.catalog.late_deletions import LateDeletionHandlers
from broker.catalog.other_holders import OtherHolders
from broker.catalog.own_facts import OwnFacts
from broker.catalog.reporter import Reporter
from broker.catalog.rounds import Rounds
from broker.catalog.service import Catalog
from broker.catalog.view import TopicView
from broker.clients.assignment import AssignmentHandlers
from broker.clients.connection_lists import ConnectionLists
from broker.clients.consumer_relay import RelayHandlers
from broker.clients.crashes import CrashHandlers
from broker.clients.heartbeats import ClientHandlers
from broker.clients.queue_locks import LockHandlers
from broker.clients.remote_producers import RemoteProducers
from broker.clients.replica_fan_out import OtherReplicas
from broker.cluster.fencing import FenceHandlers
from broker.cluster.leader_address import SharedAddress
from broker.cluster.registration import Registrar
from broker.config import BrokerConfig
from broker.consumers.client_registry import ClientRegistry
from broker.context import BrokerContext
from broker.dedup.admission import Admission
from broker.dedup.handlers import DedupHandlers
from broker.dedup.homes import Homes
from broker.dedup.peers import TopicPeers
from broker.dedup.search import Queries
from broker.dedup.table import IdTable
from broker.delays.admission import Delays
from broker.delays.comparison import TimerComparison
from broker.delays.delivery import TimerDelivery
from broker.delays.recall import RecallHandlers
from broker.delays.upkeep import TimerUpkeep
from broker.disk.segment_age import newest_stamp
from broker.disk.snapshot_install import Installer
from broker.disk.stores import Stores
from broker.exchanges.deletion import QueueDeletionHandlers
from broker.exchanges.handler import BindingHandlers
from broker.exchanges.router import ExchangeRouter
from broker.forwarding import Forwarder
from broker.jobs.changes import JobChangeHandlers
from broker.jobs.findings import JobFindings
from broker.jobs.reports import JobReportHandlers
from broker.lite.delivery import LiteDelivery
from broker.lite.purge import LitePurgeHandlers
from broker.lite.subscriptions import LiteSubscriptions
from broker.lite.sweeper import LiteSweeper
from broker.lite.tools import LiteTools
from broker.migration.export import Exporter, ExportHandlers
from broker.migration.imports import ImportHandlers
from broker.migration.metadata import MetadataHandlers, UserCopyHandlers
from broker.migration.remaining import RemainingMessagesHandlers
from broker.migration.retries import RetryExportHandlers
from broker.monitoring.capacity_findings import CapacityFindings
from broker.monitoring.catalog_findings import CatalogFindings
from broker.monitoring.consume_stats import StatisticsHandlers
from broker.monitoring.consumer_status import ConsumerStatusHandlers
from broker.monitoring.delivery_findings import DeliveryFindings
from broker.monitoring.delivery_holds import DeliveryServices
from broker.monitoring.disk_usage import DiskUsageHandlers
from broker.monitoring.duplicates import DuplicateHandlers
from broker.monitoring.findings import FindingsHandlers
from broker.monitoring.inspection import InspectionHandlers
from broker.monitoring.pending_messages import PendingMessagesHandlers
from broker.monitoring.retention_risks import RetentionRiskHandlers
from broker.monitoring.runtime_info import InfoHandlers
from broker.monitoring.team_findings import TeamFindings
from broker.monitoring.topic_findings import LookupFindings, TopicFindings
from broker.monitoring.undelivered_findings import UndeliveredFindings
from broker.offsets.commit_batcher import OffsetCommits
from broker.offsets.handlers import OffsetHandlers
from broker.offsets.resets import ResetHandlers
from broker.other_groups import OtherGroups
from broker.pop.acks import PopAckHandlers, PopDeadLetterHandlers
from broker.pop.dead_letters import PopDeadLetters
from broker.pop.handler import PopHandlers
from broker.pop.lease_batcher import LeaseBatcher
from broker.pop.leases import PopLeases
from broker.pop.pending_changes import PendingChanges
from broker.pull.handler import PullHandlers
from broker.pull.latest_offset import SubscriptionTimeHandlers
from broker.pull.message_lookup import QueryHandlers
from broker.reading.message_reader import MessageReader
from broker.reading.timer_bodies import TimerBodies
from broker.replicated.group_clock import GroupClock
from broker.replicated.live_settings import LiveSettings
from broker.replicated.queue_locks import LockClock
from broker.replicated.teams import read_teams
from broker.send.handler import SendHandlers
from broker.send.reply import ReplyHandlers
from broker.send.resource_limits import limit_of
from broker.send.send_back import SendBackHandlers
from broker.service import Service
from broker.sites.handlers import SiteHandlers
from broker.sites.recovery_handlers import RecoveryHandlers
from broker.task_health import TaskHealth
from broker.tasks import Tasks
from broker.teams.handlers import TeamHandlers
from broker.topics.auto_creation import AutoCreator
from broker.topics.deletion_cleanup import DeletionCleanup
from broker.topics.filter_handlers import FilterHandlers
from broker.topics.group_handlers import GroupHandlers
from broker.topics.queue_changes import TopicChanges
from broker.topics.release_handlers import ReleaseHandlers
from broker.topics.subscribers import Subscribers
from broker.topics.task_queues import TaskQueues
from broker.topics.topic_handlers import TopicHandlers
from broker.transactions.service import TransactionHandlers, TransactionService
from dledger.clock import Clock
from dledger.codes import ResponseCode
from dledger.errors import ConfigError, RequestError
from dledger.message import UniqueKeyGenerator, pack_host
from dledger.net.dns import NAMES
from dledger.raft.node import RaftNode
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.teams import TeamDirectory
from store.log.commit_log import CommitLog
from store.state.state_store import StateStore


@dataclass(frozen=True, slots=True, kw_only=True)
class Services:
    """The services and handlers of a running broker.

    `handlers` holds all request handlers, and `listeners` all services that react to events. Either
    also has a field of its own if it is called directly.
    """

    context: BrokerContext
    raft: RaftNode
    stores: Stores
    installer: Installer
    client: RemotingClient
    creator: AutoCreator
    catalog: Catalog
    reporter: Reporter
    handoff: DeletionHandoff
    live: LiveSettings
    topics: TopicChanges
    other_groups: OtherGroups
    other_holders: OtherHolders
    task_queues: TaskQueues
    commits: OffsetCommits
    encoder: MessageEncoder
    timers: TimerDelivery
    timer_upkeep: TimerUpkeep
    transactions: TransactionService
    registrar: Registrar
    clients: ClientHandlers
    sends: SendHandlers
    pulls: PullHandlers
    pops: PopHandlers
    leases: PopLeases
    lite: LiteDelivery
    lite_sweeper: LiteSweeper
    exchanges: ExchangeRouter
    ids: IdTable
    handlers: tuple[object, ...]
    listeners: tuple[Service, ...]

    @property
    def log(self) -> CommitLog:
        """The CommitLog."""
        return self.stores.log

    @property
    def store(self) -> StateStore:
        """The replicated state as applied on this replica."""
        return self.stores.store


class BrokerNotReadyError(RequestError):
    """The replica is not running. The request had no effect."""

    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


def pack_store_host(host: str, port: int) -> bytes:
    """Return the packed address for message IDs, preferring IPv4, which some clients require.

    Raises:
        ConfigError: The host cannot be resolved.
    """
    try:
        found = NAMES.find_blocking(host)
    except OSError as error:
        raise ConfigError(
            "advertised_host", host, f"cannot be resolved to an IP address: {error}"
        ) from error
    address = next((each for each in found if ":" not in each), found[0])
    return pack_host(address, port)


REQUEST_BYTES_MAX = 6 * 1024 * 1024


def make_context(
    config: BrokerConfig,
    clock: Clock,
    stores: Stores,
    raft: RaftNode,
    tasks: Tasks,
    *,
    on_fatal: Callable[[BaseException], None],
    port: int,
    disk_free_bytes: int,
) -> BrokerContext:
    """Build the context that all handlers and services share.

    `port` is the bound client port, and `disk_free_bytes` the current free space of the data
    directory.
    """
    limits, timing = config.limits, config.timing
    host, port = config.advertised_address(port)
    usage = Usage(stores.store, stores.log, lambda resource: limit_of(context, resource))
    gate = WriteGate(
        raft,
        disk_free_min_bytes=config.store.disk_free_min_bytes,
        pending_bytes_max=limits.pending_bytes_max,
        log_end=lambda: stores.log.offset_end,
        holdings=usage.holdings,
    )
    gate.observe_disk(disk_free_bytes)
    appender_config = AppenderConfig(
        pending_bytes_max=limits.pending_bytes_max,
        request_bytes_max=min(REQUEST_BYTES_MAX, config.raft.entry_bytes_max),
        deduplication=config.idempotence,
    )
    group_clock = GroupClock(stores.store, clock, partial(newest_stamp, stores.log))
    raft.add_listener(group_clock)  # first, because other listeners read the clock
    message_ids = MessageIdDeduplicator(
        stores.store,
        MessageReader(stores.store, stores.log),
        TimerBodies(stores.store.timers, stores.log),
    )
    teams = TeamDirectory(read_teams(stores.store.rows))
    context: BrokerContext = BrokerContext(
        config=config,
        clock=clock,
        group_clock=group_clock,
        store=stores.store,
        log=stores.log,
        raft=raft,
        appender=Appender(
            raft, stores.store, appender_config, clock, message_ids, group_clock.now_ms
        ),
        gate=gate,
        usage=usage,
        clients=ClientRegistry(
            expiry_ms=int(timing.client_expiry_s * 1000),
            groups_max=lambda: context.config.limits.groups_max,
            members_max=limits.members_max,
            wall_ms=clock.wall_ms,
            team_of=teams.name_of_owner,
        ),
        tasks=tasks,
        on_fatal=on_fatal,
        host=host,
        port=port,
        boot_ms=clock.wall_ms(),
        statistics=Statistics(clock.monotonic(), clock.wall_ms(), teams.name_of_owner),
        teams=teams,
        authorizer=make_authorizer(config.access, stores.store.rows, clock),
    )
    if context.authorizer is not None:
        start_index = stores.log.last_index
        context.authorizer.is_replaying = lambda: (
            stores.store.applied_index < min(start_index, stores.log.last_index)
        )
    return context


def make_services(
    context: BrokerContext,
    raft: RaftNode,
    stores: Stores,
    installer: Installer,
    *,
    client: RemotingClient,
    creator: AutoCreator,
    commits: OffsetCommits,
    forwarder: Forwarder,
    shared_address: SharedAddress,
    unique_keys: UniqueKeyGenerator,
    redirect: Callable[[Connection, Command], None],
) -> Services:
    """Build the services and handlers, and apply the replicated settings to `context.config`.

    `redirect` receives requests that had no effect because this replica lost leadership.
    """
    config, store = context.config, stores.store
    live = LiveSettings(config, store.rows)
    context.config = live.current()
    reader = MessageReader(store, stores.log)
    store_host = pack_store_host(context.host, context.port)
    encoder = MessageEncoder(
        cluster_name=config.cluster_name, store_host=store_host, new_unique_key=unique_keys
    )
    resets = ResetHandlers(context, creator, reader, commits)
    subscribers = Subscribers(context, creator, client)
    crashes = CrashHandlers(context)
    clients = ClientHandlers(context, creator, subscribers, crashes)
    producers = RemoteProducers(context, clients, client)
    delays = Delays(config.timers, store, context.clock, broker_name=config.broker_name)
    timers = TimerDelivery(
        store,
        raft,
        context.appender,
        context.clock,
        bodies=context.timer_bodies,
        gate=context.gate,
        health=context.tasks.health,
        on_fatal=context.on_fatal,
    )
    timer_comparison = TimerComparison(context, client)
    transactions = TransactionService(context, creator, encoder, producers, store_host=store_host)
    lock_clock = LockClock(store.rows, context.clock)
    raft.add_listener(lock_clock)
    in_flight = PendingChanges(context.raft, context.log)
    lease_batcher = LeaseBatcher(context, in_flight)

    def on_visibility(topic: str) -> None:
        pops.visibility_changed(topic)

    def on_dead_lettered(topic: str) -> None:
        on_visibility(topic)
        lite.resume_dead_letters(topic)

    leases = PopLeases(context, on_visibility=on_visibility, redirect=redirect)
    dead_letters = PopDeadLetters(
        context, creator, in_flight, store_host=store_host, on_dead_lettered=on_dead_lettered
    )
    other_groups = OtherGroups(context, client)
    catalog = Catalog(context, other_groups)
    own_facts = OwnFacts(context, catalog.peers)
    reporter = Reporter(context, catalog, own_facts)
    imports = ImportHandlers(context, creator, timers, other_groups, store_host=store_host)
    exporter = Exporter(context, other_groups, resets.pending)
    view = TopicView(context, catalog.peers, own_facts)
    rounds = Rounds(context, catalog, other_groups, own_facts, view)
    adoption = Adoption(
        context,
        creator,
        rounds,
        lambda topic: topics.is_being_reset(topic),
        lambda topic_id, queue: exchanges.add(topic_id, queue),
    )
    other_holders = OtherHolders(context, catalog, rounds, adoption)
    topics: TopicChanges = TopicChanges(context, client, other_holders)
    times = SubscriptionTimeHandlers(context, other_groups, rounds, subscribers)
    lite_subscriptions = LiteSubscriptions(context, creator, reader)
    lite = LiteDelivery(
        context,
        creator,
        lite_subscriptions,
        leases,
        dead_letters,
        batcher=lease_batcher,
        redirect=redirect,
    )
    pops = PopHandlers(
        context,
        creator,
        reader,
        resets.pending,
        leases,
        dead_letters,
        times,
        batcher=lease_batcher,
        lite_polls=lite.polls,
        acknowledge=lambda *carried: pop_acks.carried.add(*carried),
        redirect=redirect,
    )
    pop_acks: PopAckHandlers = PopAckHandlers(
        context,
        lease_batcher,
        dead_letters,
        in_flight,
        leases,
        on_acknowledged=pops.acknowledged,
        on_visibility=on_visibility,
        on_given_back=pops.stocks.end,
        redirect=redirect,
    )
    offsets = OffsetHandlers(
        context, creator, commits, reader, resets.pending, times, crashes, redirect=redirect
    )
    others = OtherReplicas(context, client)
    task_queues = TaskQueues(context, view.is_kept)
    creations = CreationGuard(context, creator, rounds, other_holders)
    ids, peers = IdTable(context), TopicPeers(context, other_groups)
    homes = Homes(context, ids, peers, other_groups)
    admission = Admission(context, ids, peers, homes, Queries(context, peers, other_groups))
    sends = SendHandlers(
        context,
        creator,
        encoder,
        delays,
        transactions,
        lock_clock,
        admission,
        reader,
        check_creation=creations.check_for_send,
        store_host=store_host,
        redirect=redirect,
    )
    exchanges: ExchangeRouter = ExchangeRouter(
        context, sends.admission.backlogs, resets.pending, store_host=store_host
    )
    pulls = PullHandlers(
        context,
        creator,
        offsets.commit_from_pull,
        resets.pending,
        subscribers,
        store_host=store_host,
    )
    outputs = OutputWriter(context, sends)
    output_forwarder = OutputForwarder(context, outputs, other_groups, client)
    deliveries = DeliveryServices(reader, lock_clock, exchanges, output_forwarder)
    registrar = Registrar(context, creator, client, config.nameservers, shared_address)
    raft.on_members_changed = registrar.members_changed
    access = AccessRows(context, catalog)
    handoff = DeletionHandoff(context, catalog.peers, rounds, other_groups)
    late_deletions = LateDeletionHandlers(
        context, catalog.peers, view, other_groups, reader, topics.is_pinned
    )
    findings = FindingsHandlers(
        context,
        [
            CapacityFindings(context, reader),
            TeamFindings(context, reader),
            TopicFindings(context, reader, sends.admission.backlogs),
            LookupFindings(context, ids, peers),
            DeliveryFindings(context, deliveries),
            JobFindings(context),
            UndeliveredFindings(context),
            CatalogFindings(context, catalog, access, handoff),
        ],
    )
    lite_sweeper = LiteSweeper(context, lite_subscriptions, lite)
    listeners = (
        context.numbering,  # first, because the others respond with offsets
        context.usage,
        context.team_usage,
        context.filters,
        peers,
        homes,
        admission,
        ids,
        output_forwarder,
        transactions,
        forwarder,
        registrar,
        shared_address,
        timers,
        clients,
        crashes,
        pulls.polls,
        pulls,
        pops.polls,
        pops.stocks,
        pops,
        leases,
        lite_subscriptions,
        lite.polls,  # before `lite`, whose state the last responses read
        lite,
        lite_sweeper,
        exchanges,
        commits,
        DeletionCleanup(context),
        subscribers,
        access,  # before `catalog`: with another key, it must stop following before a fetch
        catalog,
        view,
        rounds,
        own_facts,
        reporter,
        other_holders,
        handoff,
        late_deletions,
    )
    handlers = (
        sends,
        pulls,
        SendBackHandlers(
            context, creator, reader, delays, store_host=store_host, redirect=redirect
        ),
        RecallHandlers(context, timers),
        timer_comparison,
        ReplyHandlers(context, producers),
        producers,
        offsets,
        times,
        clients,
        crashes,
        TopicHandlers(context, reader, topics, creations.clearing, other_holders, handoff.record),
        GroupHandlers(context, rounds.announce, handoff.record),
        ReleaseHandlers(context, handoff.record),
        late_deletions,
        FilterHandlers(context),
        subscribers,
        rounds,
        adoption,
        QueryHandlers(context, reader),
        InfoHandlers(context, forwarder),
        ReplicaHandlers(context),
        SiteHandlers(context),
        RecoveryHandlers(context, reader),
        LockHandlers(context, lock_clock),
        TransactionHandlers(context, transactions),
        resets,
        AssignmentHandlers(context, creator, client, clients.shares_changed),
        StatisticsHandlers(context, reader),
        InspectionHandlers(context, reader),
        ConsumerStatusHandlers(context, deliveries),
        PendingMessagesHandlers(context),
        JobReportHandlers(context, reader),
        JobChangeHandlers(context, reader, on_visibility),
        RetentionRiskHandlers(context, reader, findings.collect),
        findings,
        DiskUsageHandlers(context, reader),
        DeadLetterHandlers(context),
        RelayHandlers(context, reader, clients, others),
        ConnectionLists(context, others),
        SettingsHandlers(context, live),
        AccessHandlers(context, access),
        TeamHandlers(context, access),
        MetadataHandlers(context),
        FenceHandlers(context),
        CatalogHandlers(context, catalog, access, other_groups),
        UserCopyHandlers(context, other_groups),
        RemainingMessagesHandlers(context, task_queues),
        ExportHandlers(context, timers, exporter),
        RetryExportHandlers(context, other_groups, exporter, imports),
        imports,
        pops,
        pop_acks,
        leases,
        PopDeadLetterHandlers(context, dead_letters, redirect=redirect),
        lite_subscriptions,
        lite,
        LitePurgeHandlers(context),
        LiteTools(context, reader, lite_subscriptions, lite),
        BindingHandlers(context, exchanges, rounds),
        QueueDeletionHandlers(context, rounds.announce),
        DuplicateHandlers(context, ids),
        DedupHandlers(context, ids, peers, homes, admission, other_groups),
        AckAndSendHandlers(
            context,
            outputs,
            CompletionRounds(context, outputs, admission),
            output_forwarder,
            Ownership(context, lock_clock, in_flight, dead_letters, offsets.record_member_commit),
            reader,
            other_groups,
            on_acknowledged=pops.acknowledged,
            redirect=redirect,
        ),
    )
    return Services(
        context=context,
        raft=raft,
        stores=stores,
        installer=installer,
        client=client,
        creator=creator,
        catalog=catalog,
        reporter=reporter,
        handoff=handoff,
        live=live,
        topics=topics,
        other_groups=other_groups,
        other_holders=other_holders,
        task_queues=task_queues,
        commits=commits,
        encoder=encoder,
        timers=timers,
        timer_upkeep=TimerUpkeep(context, timer_comparison),
        transactions=transactions,
        registrar=registrar,
        clients=clients,
        sends=sends,
        pulls=pulls,
        pops=pops,
        leases=leases,
        lite=lite,
        lite_sweeper=lite_sweeper,
        exchanges=exchanges,
        ids=ids,
        handlers=handlers,
        listeners=listeners,
    )


EXPIRY_SWEEP_S = 10.0
SYNC_CHECK_S = 5.0


async def expire_clients(clients: ClientHandlers) -> None:
    """Periodically remove clients whose heartbeats have expired."""
    while True:
        await asyncio.sleep(EXPIRY_SWEEP_S)
        clients.expire()


async def sample_statistics(context: BrokerContext) -> None:
    """Periodically sample the traffic totals."""
    while True:
        await asyncio.sleep(SAMPLE_S)
        context.statistics.sample(context.clock.monotonic(), context.clock.wall_ms())


async def watch_syncs(log: CommitLog, health: TaskHealth) -> None:
    """Report a sync of the log that hangs. The replica still responds, so nothing else shows it."""
    while True:
        synced, written = log.synced_index, log.last_index
        await asyncio.sleep(SYNC_CHECK_S)
        if log.synced_index == synced < min(written, log.last_index):
            health.record_failure("log-sync", f"no entry after {synced} is synced; check the disk")
        else:
            health.record_success("log-sync")
