"""Makes the parts of a broker that serve requests: what they share, and one processor a family.

What a broker looks at now and then, each for ever.

What a running broker consists of, and what it says while it does not run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from broker.access.authorizer import guard_of
from broker.admin.replicas import ReplicaProcessor
from broker.admin.settings import SettingsProcessor
from broker.admin.users import AccessProcessor
from broker.append.appender import Appender, AppenderConfig
from broker.append.deduplication import MessageIds
from broker.append.validation import MessageIntake
from broker.append.write_gate import WriteGate
from broker.clients.assignment import AssignmentProcessor
from broker.clients.client_queries import RelayProcessor
from broker.clients.connection_lists import ConnectionLists
from broker.clients.heartbeats import ClientProcessor
from broker.clients.queue_locks import LockProcessor
from broker.clients.remote_consumers import OtherReplicas
from broker.clients.remote_producers import ProducersElsewhere
from broker.cluster.registration import Registrar
from broker.config import BrokerConfig
from broker.context import BrokerContext, Shared
from broker.delays.admission import Delays
from broker.delays.delivery import TimerDelivery
from broker.delays.recall import RecallProcessor
from broker.disk.segment_age import newest_stamp
from broker.disk.snapshot_install import Installer
from broker.disk.stores import Stores
from broker.monitoring.consume_stats import StatisticsProcessor
from broker.monitoring.consumer_status import StandingProcessor
from broker.monitoring.inspection import InspectionProcessor
from broker.monitoring.metrics_server import MetricsServer
from broker.monitoring.pending_messages import WaitingProcessor
from broker.monitoring.runtime_info import InfoProcessor
from broker.offsets.commit_batcher import OffsetCommits
from broker.offsets.handlers import OffsetProcessor
from broker.offsets.resets import ResetProcessor
from broker.pop.wiring import Popping, make_popping
from broker.pull.handler import PullProcessor
from broker.pull.queries import QueryProcessor
from broker.replicated.group_clock import GroupClock
from broker.replicated.live_settings import LiveSettings
from broker.replicated.queue_locks import LockClock
from broker.runtime.client_registry import ClientRegistry
from broker.runtime.long_polls import LongPolls
from broker.runtime.message_reader import MessageReader
from broker.runtime.statistics import SAMPLE_S, Statistics
from broker.send.handler import SendProcessor
from broker.send.reply import ReplyProcessor
from broker.send.send_back import SendBackProcessor
from broker.tasks import Tasks
from broker.topics.catalog import Catalog
from broker.topics.changes import TopicChanges
from broker.topics.group_handlers import GroupProcessor
from broker.topics.topic_handlers import TopicProcessor
from broker.transactions.service import TransactionProcessor, TransactionService
from dledger.clock import Clock
from dledger.codes import ResponseCode
from dledger.errors import ConfigError, DiskFailureError, RequestError
from dledger.message import UniqueKeyGenerator, pack_host
from dledger.net.dns import NAMES
from dledger.raft.node import RaftNode
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.filesystem import FileSystem
from store.log.commit_log import CommitLog
from store.state.state_store import StateStore


@dataclass(slots=True)
class Parts:
    """What exists while the broker runs."""

    context: Shared
    raft: RaftNode
    stores: Stores
    installer: Installer
    client: RemotingClient
    catalog: Catalog
    topics: TopicChanges
    commits: OffsetCommits
    pulls: PullProcessor
    popping: Popping
    clients: ClientProcessor
    registrar: Registrar
    timers: TimerDelivery
    transactions: TransactionService
    live: LiveSettings
    metrics: MetricsServer

    @property
    def log(self) -> CommitLog:
        """The CommitLog."""
        return self.stores.log

    @property
    def store(self) -> StateStore:
        """The state as applied here."""
        return self.stores.store


class BrokerNotReadyError(RequestError):
    """The replica does not run (yet). Nothing was done."""

    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


def pack_store_host(host: str, port: int) -> bytes:
    """Returns the address in message ids: IPv4 if there is one, for some clients read nothing else.

    Raises:
        ConfigError: The host has no address.
    """
    try:
        found = NAMES.find_blocking(host)
    except OSError as error:
        raise ConfigError("advertised_host", host, f"has no address: {error}") from error
    address = next((each for each in found if ":" not in each), found[0])
    return pack_host(address, port)


REQUEST_BYTES_MAX = 6 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Services:
    """What several processors use; the processors among them are used by others, too."""

    context: Shared
    client: RemotingClient
    catalog: Catalog
    live: LiveSettings
    commits: OffsetCommits
    reader: MessageReader
    intake: MessageIntake
    delays: Delays
    timers: TimerDelivery
    transactions: TransactionService
    lock_clock: LockClock
    clients: ClientProcessor
    producers: ProducersElsewhere
    topics: TopicChanges
    resets: ResetProcessor
    popping: Popping
    store_host: bytes
    redirect: Callable[[Connection, Command], None]


@dataclass(frozen=True, slots=True)
class Processors:
    """One of each family; most are known by their routes alone."""

    send: SendProcessor
    pull: PullProcessor
    others: tuple[object, ...]

    def __iter__(self) -> Iterator[object]:
        return iter((self.send, self.pull, *self.others))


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
) -> Shared:
    """Returns what every part of a broker knows.

    Args:
        config: Checked settings.
        clock: The broker's.
        stores: Log and state, open.
        raft: The node over them.
        tasks: The broker's background work.
        on_fatal: Ends the broker.
        port: Bound for clients.
        disk_free_bytes: Room on the data's disk now.
    """
    limits, timing = config.limits, config.timing
    host, port = config.advertised_address(port)
    gate = WriteGate(
        raft,
        disk_free_min_bytes=config.store.disk_free_min_bytes,
        pending_bytes_max=limits.pending_bytes_max,
    )
    gate.observe_disk(disk_free_bytes)
    appender_config = AppenderConfig(
        pending_bytes_max=limits.pending_bytes_max,
        request_bytes_max=min(
            REQUEST_BYTES_MAX, config.raft.entry_bytes_max, limits.pending_bytes_max
        ),
        lanes=config.idempotence,
    )
    group_clock = GroupClock(stores.store, clock, partial(newest_stamp, stores.log))
    raft.add_listener(group_clock)  # before those who read it
    message_ids = MessageIds(stores.store, MessageReader(stores.store, stores.log))
    shared: Shared = Shared(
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
        clients=ClientRegistry(
            expiry_ms=int(timing.client_expiry_s * 1000),
            groups_max=lambda: shared.config.limits.groups_max,
            members_max=limits.members_max,
        ),
        long_polls=LongPolls(
            parked_max=limits.parked_pulls_max,
            parked_per_owner_max=limits.parked_pulls_per_connection_max,
        ),
        tasks=tasks,
        on_fatal=on_fatal,
        host=host,
        port=port,
        boot_ms=clock.wall_ms(),
        statistics=Statistics(clock.monotonic(), clock.wall_ms()),
        guard=guard_of(config.access, stores.store.rows, clock),
    )
    return shared


def make_services(
    context: Shared,
    stores: Stores,
    client: RemotingClient,
    catalog: Catalog,
    commits: OffsetCommits,
    *,
    unique_keys: UniqueKeyGenerator,
    redirect: Callable[[Connection, Command], None],
) -> Services:
    """Returns the services of a broker; its settings are those of the group from here on.

    Args:
        context: What every part knows.
        stores: Log and state.
        client: Speaks with other replicas and nameservers.
        catalog: Topics and groups.
        commits: Gathers consumer offsets.
        unique_keys: Ids for messages that come without one.
        redirect: Takes a request that had no effect because this replica stopped leading.
    """
    config, store = context.config, stores.store
    live = LiveSettings(config, store.rows)
    context.config = live.current()
    reader = MessageReader(store, stores.log)
    store_host = pack_store_host(context.host, context.port)
    intake = MessageIntake(
        cluster_name=config.cluster_name, store_host=store_host, new_unique_key=unique_keys
    )
    resets = ResetProcessor(context, catalog, reader, commits)
    clients = ClientProcessor(context, catalog)
    producers = ProducersElsewhere(context, clients, client)
    return Services(
        context=context,
        client=client,
        catalog=catalog,
        live=live,
        commits=commits,
        reader=reader,
        intake=intake,
        delays=Delays(config.timers, store, context.clock, broker_name=config.broker_name),
        timers=TimerDelivery(
            store,
            context.raft,
            context.appender,
            context.clock,
            gate=context.gate,
            on_fatal=context.on_fatal,
        ),
        transactions=TransactionService(context, catalog, intake, producers, store_host=store_host),
        lock_clock=LockClock(store.rows, context.clock),
        clients=clients,
        producers=producers,
        topics=TopicChanges(context, client),
        resets=resets,
        popping=make_popping(
            context, catalog, reader, resets.pending, store_host=store_host, redirect=redirect
        ),
        store_host=store_host,
        redirect=redirect,
    )


def make_processors(services: Services) -> Processors:
    """Returns one processor of each family."""
    s = services
    context, catalog, reader = s.context, s.catalog, s.reader
    offsets = OffsetProcessor(
        context, catalog, s.commits, reader, s.resets.pending, redirect=s.redirect
    )
    others = OtherReplicas(context, s.client)
    return Processors(
        send=SendProcessor(
            context,
            catalog,
            s.intake,
            s.delays,
            s.transactions,
            s.lock_clock,
            store_host=s.store_host,
            redirect=s.redirect,
        ),
        pull=PullProcessor(context, catalog, offsets.commit_from_pull, s.resets.pending),
        others=(
            SendBackProcessor(
                context, catalog, reader, s.delays, store_host=s.store_host, redirect=s.redirect
            ),
            RecallProcessor(context, s.timers),
            ReplyProcessor(context, s.producers),
            s.producers,
            offsets,
            s.clients,
            TopicProcessor(context, reader, s.topics),
            GroupProcessor(context),
            QueryProcessor(context, reader),
            InfoProcessor(context),
            ReplicaProcessor(context),
            LockProcessor(context, s.lock_clock),
            TransactionProcessor(context, s.transactions),
            s.resets,
            AssignmentProcessor(context, catalog, s.client, s.clients.shares_changed),
            StatisticsProcessor(context, reader),
            InspectionProcessor(context, reader),
            StandingProcessor(context, reader),
            WaitingProcessor(context),
            RelayProcessor(context, reader, s.clients, others),
            ConnectionLists(context, others),
            SettingsProcessor(context, s.live),
            AccessProcessor(context),
            *s.popping.processors,
        ),
    )


EXPIRY_SWEEP_S = 10.0


class HousekeepingContext(BrokerContext, Protocol):
    """What is used here of the broker."""

    statistics: Statistics


async def watch_disk(context: HousekeepingContext, fs: FileSystem) -> None:
    """Lets the gate know how much space is free.

    Raises:
        DiskFailureError: The directory cannot be looked at.
    """
    directory = context.config.data_directory
    while True:
        await asyncio.sleep(context.config.timing.disk_check_s)
        try:
            free_bytes = fs.free_bytes(directory)
        except OSError as error:
            raise DiskFailureError(f"{directory}: {error}") from error
        context.gate.observe_disk(free_bytes)


async def expire_clients(clients: ClientProcessor) -> None:
    """Takes out clients that have been silent for too long."""
    while True:
        await asyncio.sleep(EXPIRY_SWEEP_S)
        clients.expire()


async def sample_statistics(context: HousekeepingContext) -> None:
    """Has the statistics take note of the totals."""
    while True:
        await asyncio.sleep(SAMPLE_S)
        context.statistics.sample(context.clock.monotonic(), context.clock.wall_ms())
