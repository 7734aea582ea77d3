"""The `Broker` class, which starts and stops a replica's log, state, Raft node and servers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random as random_module
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import chain

from broker.activity.statistics import Counters
from broker.admin.deletion_guard import DeletionGuard
from broker.admin.retention_schedule import RetentionSchedule
from broker.admin.settings import record_retention
from broker.cluster.leader_address import SharedAddress
from broker.cluster.leadership import prefer_leader, transfer_before_stop
from broker.cluster.peer_status import PeerStatusClient, is_disk_query
from broker.cluster.raft_setup import (
    make_raft,
    make_repair_only_node,
    raise_level,
    restore_commands,
    upgrade_commands,
)
from broker.config import BrokerConfig
from broker.context import BrokerContext
from broker.disk.disk_budget import DiskBudget
from broker.disk.id_indexer import IdIndexer
from broker.disk.indexer import Indexer
from broker.disk.join_marker import FormerData, begin_rejoining, finish_rejoining
from broker.disk.maintenance_thread import Maintenance, MaintenanceThread
from broker.disk.retention import Retention
from broker.disk.snapshot_install import Installer
from broker.disk.snapshot_scheduler import Snapshotter
from broker.disk.state_repair import StateRepair
from broker.disk.stores import Stores, is_of_earlier_release, open_stores, read_retained_offset
from broker.dispatcher import Dispatcher
from broker.filters.sql import compile_sql
from broker.forwarding import Forwarder, ForwarderLimits
from broker.grpc.listener import GrpcListener
from broker.handler_registry import routes_of
from broker.monitoring.metrics_server import OPEN_ACCESS, MetricsServer, metrics_access_of
from broker.monitoring.readiness import Health
from broker.offsets.commit_batcher import OffsetCommits
from broker.pop.retry_sweeper import sweep_retries
from broker.repair.former_log import open_former_log
from broker.repair.repairer import Repairer, remove_released_head
from broker.repair.scrubber import Scrubber
from broker.repair.startup import repair_closed_log
from broker.repair.superseded import serve_repairs
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.command_levels import check_proposal
from broker.replicated.commands import encode_digest
from broker.replicated.state_machine import BrokerStateMachine
from broker.replicated.teams import read_teams
from broker.sites.export import stamp_of
from broker.sites.rejoin import (
    export_further_loss,
    export_lost,
    readmission,
    warn_of_missing_export,
)
from broker.task_health import TaskHealth
from broker.tasks import Tasks
from broker.time_skipping import TimeSkipper
from broker.topics.auto_creation import AutoCreator
from broker.topics.consumption import awaited_groups
from broker.wiring import (
    BrokerNotReadyError,
    Services,
    expire_clients,
    make_context,
    make_services,
    sample_statistics,
    watch_syncs,
)
from dledger.access.credentials import read_credentials
from dledger.clock import Clock, SystemClock
from dledger.errors import (
    ConfigError,
    CorruptRecordError,
    DiskFailureError,
    DLedgerError,
    ReplicaSupersededError,
    StoreError,
)
from dledger.message import UniqueKeyGenerator
from dledger.raft.engine import Engine
from dledger.raft.membership import stored_supersession
from dledger.raft.node import RaftNode
from dledger.raft.repair_only_node import RepairOnlyNode
from dledger.raft.transport import TcpTransport
from dledger.remoting.client import ClientConnection, RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection, RemotingServer, ServerConfig
from dledger.tls.acceptor import Acceptor
from dledger.tls.exposure_warning import warn_if_open
from store.filesystem import FileSystem, OsFileSystem
from store.log.commit_log import CommitLog
from store.log.group_commit import SyncWorker
from store.log.level_marker import mark_level
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

UNREGISTER_S = 0.5
# Old RocketMQ clients send to the "VIP" port, which is 2 below the broker's port.
VIP_DISTANCE, USUAL_PORT = 2, 10_911


class Broker:
    """One broker replica. Call `start`, optionally `wait_failed`, and then `stop`, each once.

    Implements `remoting.server.Handler` and `RaftListener`.

    Attributes:
        is_repairing: Whether `start` is waiting for peers, to repair the log or to rejoin them.
    """

    def __init__(
        self,
        config: BrokerConfig,
        *,
        clock: Clock | None = None,
        fs: FileSystem | None = None,
        random: random_module.Random | None = None,
        maintenance: Maintenance | None = None,
        sync_worker: SyncWorker | None = None,
        boot_id: Callable[[], str] | None = None,
        unique_keys: UniqueKeyGenerator | None = None,
        engine_class: type[Engine] = Engine,
        transport_class: type[TcpTransport] = TcpTransport,
    ) -> None:
        """Create a broker without opening files or ports.

        The keyword arguments let tests and the simulation replace the defaults.

        Args:
            config: The validated configuration.
            clock: Defaults to the system clock.
            fs: The file system of the CommitLog. Defaults to the operating system's.
            random: Randomness for election timeouts. Seeded by the operating system by default.
            maintenance: Runs long blocking work. Defaults to a dedicated thread.
            sync_worker: Syncs the CommitLog. Defaults to a dedicated thread.
            boot_id: Replaces `page_cache_id`. If its value changes, unsynced state is rebuilt.
            unique_keys: Generates IDs for messages that have none.
            engine_class: The fault-injection harness passes subclasses with planted faults.
            transport_class: The Raft transport. Tests pass a subclass that can cut links.
        """
        self.config = config
        self.is_repairing = False
        self._clock = clock or SystemClock()
        self._fs = fs or OsFileSystem()
        self._random = random or random_module.Random()
        self._maintenance = maintenance or MaintenanceThread()
        self._sync_worker = sync_worker
        self._boot_id = boot_id
        self._unique_keys = unique_keys or UniqueKeyGenerator()
        self._engine_class = engine_class
        self._transport_class = transport_class
        self._tasks = Tasks(self._on_fatal, TaskHealth(self._clock.monotonic))
        self._services: Services | None = None
        # By team, for forwarding. The client of "" also serves the broker's own requests.
        self._clients: defaultdict[str, RemotingClient] = defaultdict(self._make_client)
        self._dispatcher: Dispatcher | None = None
        self._grpc: GrpcListener | None = None
        self._retention: RetentionSchedule | None = None
        self._metrics = MetricsServer(tuple)  # replaced in `_connect` if metrics are enabled
        self._failure: BaseException | None = None
        self._failed = asyncio.Event()
        limits, timing = config.limits, config.timing
        server_config = ServerConfig(
            frame_bytes_max=limits.frame_bytes_max,
            inflight_max=limits.inflight_per_connection_max,
            connections_max=limits.connections_max,
            idle_timeout_s=timing.idle_timeout_s,
        )
        self._watchers = metrics_access_of(config)
        self.acceptor = Acceptor(
            config.tls,
            directory=config.data_directory,
            names=[config.advertised_address(0)[0]],
            balancers=config.balancers,
        )
        self._server = RemotingServer(self, server_config, self.acceptor)
        self._server.is_reserved = is_disk_query

    @property
    def port(self) -> int:
        """The port bound for clients."""
        return self._server.port

    @property
    def grpc_port(self) -> int:
        """The port bound for gRPC clients, or 0 if gRPC is disabled."""
        return 0 if self._grpc is None else self._grpc.port

    @property
    def metrics_port(self) -> int:
        """The port bound for metrics, or 0 if metrics are disabled."""
        self._require()
        return self._metrics.port

    @property
    def address(self) -> str:
        """The `host:port` advertised to clients."""
        return self._require().context.address

    @property
    def raft(self) -> RaftNode:
        """This replica's Raft node."""
        return self._require().raft

    @property
    def store(self) -> StateStore:
        """The replicated state as applied on this replica."""
        return self._require().store

    @property
    def log(self) -> CommitLog:
        """The CommitLog."""
        return self._require().log

    @property
    def counters(self) -> Counters:
        """Event counters other than traffic statistics."""
        return self._require().context.counters

    @property
    def time_skipper(self) -> TimeSkipper:
        """The means by which a test cluster skips time."""
        services = self._require()
        assert self._retention is not None
        return TimeSkipper(services, self._retention)

    @property
    def failure(self) -> BaseException | None:
        """The fatal error that requires this replica to stop, or None."""
        return self._failure

    async def wait_failed(self) -> BaseException:
        """Wait for a fatal error and return it."""
        await self._failed.wait()
        return self._failure or DiskFailureError("unknown failure")

    # --- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Open the log and state, listen for clients and join the Raft group.

        If the log is damaged, first wait until a peer has repaired it. If a forced switch has
        superseded this replica, first export the lost messages and wait to be admitted again. On
        failure or cancellation, everything opened so far is closed.

        Raises:
            ConfigError: An address cannot be bound or resolved.
            DataDirectoryLockedError: Another process is using the data directory.
            CorruptRecordError: The log is damaged, and no peer can repair it.
            StoreError: The data directory cannot be used.
        """
        config = self.config
        compile_sql("TRUE")  # later, loading the parser could stall Raft until an election
        stores, repair_count = await self._open_current_stores()
        try:
            # Bind before starting Raft: a replica that clients cannot reach must not lead.
            await self._server.start(config.listen_host, config.port)
            has_users = config.access.credentials is not None
            is_watched_by_all = config.metrics_port is not None and self._watchers is OPEN_ACCESS
            warn_if_open(
                config.listen_host,
                config.tls,
                requires_login=has_users,
                missing_for_names="a token for metrics" if is_watched_by_all else "",
            )
            await self._serve_vip_port()
            services = self._services = self._assemble(stores)
            # Before the next await: requests are served from now on, and may read damaged records.
            services.context.counters.log_repairs = repair_count
            services.context.state_repairs = stores.repair_counts
            snapshotter = Snapshotter(stores, self._maintenance)
            self._spawn_repair(services, snapshotter)
            if self._grpc is not None and config.grpc_port is not None:
                await self._grpc.start(config.listen_host, config.grpc_port)
                self._server.grpc_port = self._grpc.port
            if config.metrics_port is not None:
                await self._metrics.start(config.listen_host, config.metrics_port, self.acceptor)
            free_bytes_min = config.store.disk_free_min_bytes
            indexer = Indexer(
                stores.log,
                stores.store,
                self._maintenance,
                self._fs,
                free_bytes_min,
                self._tasks.health,
            )
            await self._start_raft(services)
        except BaseException as error:
            await self._stop_listening(0)
            await self._tasks.close()
            if self._services is not None:
                await self._metrics.stop()
                await self._close_clients()
            self._maintenance.close()
            if isinstance(error, DiskFailureError):
                stores.store.distrust()
            stores.close(clean=self._failure is None and not isinstance(error, StoreError))
            raise
        self._tasks.spawn(indexer.run(), "indexer")
        peers = PeerStatusClient(services.client, services.context.address_of)
        budget = DiskBudget(services.context, services.stores, self._fs, peers.disk_report)
        services.context.short_replicas = budget.short_replicas
        services.context.deletes_early = lambda: budget.measure().bytes_to_delete() > 0
        self._spawn_housekeeping(services, budget, snapshotter)
        self._spawn_leadership(services, budget)
        self._tasks.spawn(services.transactions.run(), "transactions")
        services.registrar.start()
        logger.info(
            "broker ready: replica=%s address=%s raft_address=%s applied_index=%d",
            config.replica_id,
            services.context.address,
            config.replica.raft_address,
            services.store.applied_index,
        )

    async def _serve_vip_port(self) -> None:
        port, wanted = self._server.port - VIP_DISTANCE, self.config.vip_port
        if wanted or (wanted is None and self._server.port == USUAL_PORT):
            try:
                await self._server.listen(self.config.listen_host, port)
            except ConfigError as error:
                logger.info(
                    "cannot listen on the extra port that old Java clients use (VIP channel); "
                    "other clients are unaffected: reason=%s",
                    error,
                )

    async def stop(self) -> None:
        """Transfer leadership, then stop the client servers, Raft, the log and the state.

        After a fatal error, the state is not marked as cleanly closed.
        """
        services = self._services
        if services is None:
            return
        if self._failure is None:
            # Clients are still served; leader-only requests are forwarded to the new leader.
            if self._grpc is not None:
                self._grpc.leave()
            await transfer_before_stop(services.raft)
            await services.registrar.stop(UNREGISTER_S)
        await self._shut_down(services, is_orderly=self._failure is None)

    async def crash(self) -> None:
        """Stop like a killed process, without notifying peers or a clean close. For tests."""
        if self._services is not None:
            self._services.raft.crash()
            await self._shut_down(self._services, is_orderly=False)

    async def _shut_down(self, services: Services, *, is_orderly: bool) -> None:
        for service in services.listeners:
            service.close()
        await self._stop_listening(self.config.timing.drain_s if is_orderly else 0)
        if services.context.authorizer is not None:
            services.context.authorizer.audit.flush()
        await self._metrics.stop()
        services.context.scheduler.close()
        await services.raft.stop()
        await self._tasks.close()
        await self._close_clients()
        await services.installer.close()
        # A snapshot in progress reads the state, so wait for it before closing the stores.
        self._maintenance.close()
        services.stores.close(clean=is_orderly)
        self._services = None
        logger.info("broker stopped: replica=%s", self.config.replica_id)

    async def _stop_listening(self, drain_s: float) -> None:
        """Stop the remoting and gRPC servers."""
        ends = [self._server.stop(drain_s)]
        if self._grpc is not None:
            ends.append(self._grpc.stop(drain_s))
        await asyncio.gather(*ends)

    # --- remoting.server.Handler --------------------------------------------------------------

    def handle(self, connection: Connection, command: Command) -> None:
        """Dispatch a client request."""
        if self._dispatcher is None:
            connection.reply_error(command, BrokerNotReadyError("the broker is starting"))
        else:
            self._dispatcher.handle(connection, command)

    def connection_lost(self, connection: Connection) -> None:
        """Notify the services of a closed connection."""
        for service in self._services.listeners if self._services else ():
            service.on_connection_lost(connection.id)

    # --- RaftListener -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Create missing system topics and notify the members of all consumer groups."""
        services = self._services
        if services is None:
            return
        for topic in services.creator.system_topics():
            if services.store.topic(topic.name) is None:
                services.creator.ensure_topic_soon(topic)
        services.clients.notify_all()

    def on_stopped_serving(self) -> None:
        """Stop reporting the failures of the leader's background tasks."""
        self._tasks.health.reset()

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Ignore this Raft event: which replica is the leader does not matter here."""

    # --- internals --------------------------------------------------------------------------

    def _require(self) -> Services:
        if self._services is None:
            raise BrokerNotReadyError("the broker is not running")
        return self._services

    def _on_fatal(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error
            logger.critical("the broker is stopping after a fatal error: reason=%s", error)
            self._failed.set()
            if self._services is not None and isinstance(error, DiskFailureError):
                self._services.store.distrust()

    async def _open_current_stores(self) -> tuple[Stores, int]:
        """Open the stores like `_open_repaired_stores`, but empty ones if they are superseded."""
        config = self.config
        self._finish_rejoining()
        stores, count = await self._open_repaired_stores()
        members = stores.log.members
        if members is None or (superseded := stored_supersession(members)) is None:
            return stores, count
        self.is_repairing, client = True, self._make_client()
        serve = partial(serve_repairs, stores.log, superseded, self._make_repair_only_node)
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(stores.close, clean=False)
                await export_lost(config, stores, superseded, self._clock.wall_ms())
                joining = await readmission(config, superseded, client, serve)
                now_ms = self._clock.wall_ms()
                kept_index = await export_further_loss(config, stores, superseded, joining, now_ms)
                former = FormerData.of(stamp_of(now_ms), kept_index)
                begin_rejoining(config.data_directory, joining, former)
        finally:
            await client.close()
            self.is_repairing = False
        self._finish_rejoining()
        return await self._open_repaired_stores()

    def _finish_rejoining(self) -> None:
        aside = finish_rejoining(self.config.data_directory)
        if aside is not None:
            logger.warning(
                "rejoining after a forced switch; keep the former data until this replica has "
                "caught up, and until you have sent the exported messages: directory=%s",
                aside,
            )

    async def _close_clients(self) -> None:
        while self._clients:
            await self._clients.popitem()[1].close()

    def _make_client(self) -> RemotingClient:
        config, own = self.config, self.config.access.credentials
        return RemotingClient(
            on_connection_lost=self._on_client_connection_lost,
            tls=config.tls.for_dialing(),
            plain_too=config.tls.mode != "enforcing",
            credentials=None if own is None else partial(read_credentials, own),
        )

    async def _open_repaired_stores(self) -> tuple[Stores, int]:
        """Open the stores. Return them and the number of repairs that the log needed first."""
        config, count = self.config, 0

        def retained() -> int:
            # Opening the state would keep the earlier release from starting on a damaged log.
            is_earlier = is_of_earlier_release(config)
            return 0 if is_earlier else read_retained_offset(config, self._boot_id)

        while True:
            try:
                return self._open_stores(), count
            except CorruptRecordError as error:
                self.is_repairing = True
                try:
                    directory = config.data_directory / "log"
                    count += await repair_closed_log(
                        error, self._fs, directory, self._make_repair_only_node, retained
                    )
                except ReplicaSupersededError:
                    warn_of_missing_export()
                    raise error from None
                finally:
                    self.is_repairing = False

    def _make_repair_only_node(
        self, members: bytes, node_class: type[RepairOnlyNode] = RepairOnlyNode
    ) -> RepairOnlyNode:
        transport_class = self._transport_class
        return make_repair_only_node(
            self.config, transport_class, self._random, members, node_class
        )

    def _open_stores(self) -> Stores:
        return open_stores(
            self.config,
            self._fs,
            self._clock,
            sync_worker=self._sync_worker,
            boot_id=self._boot_id,
        )

    def _assemble(self, stores: Stores) -> Services:
        config, clock = self.config, self._clock
        log, store = stores.log, stores.store
        machine = BrokerStateMachine(store, self._on_applied, digest_entries=config.digest_entries)
        installer = self._make_installer(stores)
        raft = self._make_raft(log, machine, installer)
        raft.check_command = partial(check_proposal, store)
        raft.restore_commands = restore_commands
        raft.upgrade_commands = partial(upgrade_commands, raft, store)
        context = make_context(
            config,
            clock,
            stores,
            raft,
            self._tasks,
            on_fatal=self._on_fatal,
            port=self._server.port,
            disk_free_bytes=self._fs.free_bytes(config.data_directory),
        )
        return self._connect(context, raft, stores, installer)

    def _make_installer(self, stores: Stores) -> Installer:
        return Installer(self.config.data_directory, stores, self._maintenance)

    def _make_raft(
        self, log: CommitLog, machine: BrokerStateMachine, installer: Installer
    ) -> RaftNode:
        return make_raft(
            self.config,
            log,
            machine,
            installer,
            clock=self._clock,
            random=self._random,
            on_fatal=self._on_fatal,
            engine_class=self._engine_class,
            transport_class=self._transport_class,
        )

    def _connect(
        self, context: BrokerContext, raft: RaftNode, stores: Stores, installer: Installer
    ) -> Services:
        config, client = self.config, self._clients[""]
        creator = AutoCreator(
            lambda: context.config,
            stores.store,
            raft,
            context.gate,
            context.team_usage,
            lambda topic: awaited_groups(context, topic),
        )
        commits = OffsetCommits(raft, context.gate, linger_ms=config.timing.offset_gather_ms)
        dispatcher = Dispatcher(
            is_serving=lambda: raft.is_serving,
            tasks=self._tasks,
            scheduler=context.scheduler,
            on_fatal=self._on_fatal,
            authorizer=context.authorizer,
            flush_offset_commits=commits.flush,
            apply_deferred=raft.apply_deferred,
        )
        forwarder = self._make_forwarder(context, raft, dispatcher)
        shared = SharedAddress(config.shared_address, self._server, self._tasks)
        context.shared_host = lambda: shared.bound_address_packed
        context.client_addresses = self._client_addresses
        services = make_services(
            context,
            raft,
            stores,
            installer,
            client=client,
            creator=creator,
            commits=commits,
            forwarder=forwarder,
            shared_address=shared,
            unique_keys=self._unique_keys,
            redirect=dispatcher.redirect,
        )
        dispatcher.connect(routes_of(services.handlers, dispatcher.background), forwarder)
        context.appender.check_space = context.check_append
        context.appender.is_awaited = lambda *queue: (
            services.pulls.polls.table.has_waiting(*queue)
            or services.pops.has_waiting(*queue)
            or services.lite.is_awaited(queue[0])
            or services.exchanges.is_exchange(queue[0])
        )
        for service in services.listeners:
            raft.add_listener(service)
        raft.add_listener(self)
        raft.before_transfer = services.pops.stocks.end_all
        self._dispatcher = dispatcher
        if config.grpc_port is not None:
            self._grpc = GrpcListener(
                services,
                self.acceptor,
                handle=dispatcher.handle,
                connection_lost=self.connection_lost,
            )
        self._server.fast_path = services.sends.fast_path.take
        self._server.scheduler = context.scheduler
        stores.store.rows.on_replaced(self._on_replaced)
        if config.metrics_port is not None:
            self._metrics = self._metrics_server(context, client)
        return services

    def _client_addresses(self) -> dict[str, list[str]]:
        return {
            "remoting": [each.peer for each in self._server.connections],
            "gRPC": [] if self._grpc is None else self._grpc.client_addresses,
        }

    def _metrics_server(self, context: BrokerContext, client: RemotingClient) -> MetricsServer:
        from broker.monitoring.metrics import BrokerMetrics  # the import takes 3 MB of memory

        metrics = BrokerMetrics(context)
        return MetricsServer(
            lambda: chain(metrics.pieces(), self.acceptor.metrics()),
            Health(context, PeerStatusClient(client, context.address_of)).why_not_ready,
            self._watchers,
            rocketmq_pieces=metrics.rocketmq_pieces,
            in_turns=context.scheduler.in_turns,
        )

    def _on_replaced(self) -> None:
        """Refresh the services after a snapshot has replaced the whole state.

        Caches that only need invalidating subscribe to `RowReader.on_replaced` themselves.
        """
        services = self._services
        if services is not None:
            self._settings_changed(services)
            for service in services.listeners:
                service.on_state_replaced()

    def _make_forwarder(
        self, context: BrokerContext, raft: RaftNode, dispatcher: Dispatcher
    ) -> Forwarder:
        limits, timing = self.config.limits, self.config.timing
        return Forwarder(
            raft,
            self._clients,
            self._tasks,
            replica_id=self.config.replica_id,
            address_of=context.address_of,
            handle_here=dispatcher.handle,
            counters=context.counters,
            limits=ForwarderLimits(
                wait_s=timing.forward_wait_s,
                timeout_s=timing.forward_timeout_s,
                hold_max_s=timing.suspend_max_s,
                count_max=limits.forwards_max,
                bytes_max=limits.forward_bytes_max,
            ),
        )

    async def _start_raft(self, services: Services) -> None:
        try:
            await services.raft.start()
        except OSError as error:
            address = self.config.replica.raft_address
            raise ConfigError("raft_address", address, f"cannot listen: {error}") from error

    def _on_applied(self, effects: AppliedEffects) -> None:
        """Notify the services of applied changes. Called on the event loop."""
        services = self._services
        if services is None:
            return
        context = services.context  # first, because the services read it
        if effects.queues:
            context.message_ages.record_applied()
        if effects.group_ms is not None:
            context.group_clock.applied(effects.group_ms)
        if effects.fence:
            context.fence.reload()
        if effects.settings:
            self._settings_changed(services)
        for service in services.listeners:
            service.on_applied(effects)
        if effects.checkpoint is not None:
            # Deferred, because proposing is not allowed during an apply.
            asyncio.get_running_loop().call_soon(self._log_digest, *effects.checkpoint)

    @staticmethod
    def _settings_changed(services: Services) -> None:
        services.context.config = services.live.current()
        services.context.team_usage.load(read_teams(services.store.rows))
        if services.context.authorizer is not None:
            services.context.authorizer.users_changed()
            for service in services.listeners:
                service.on_access_changed()

    def _log_digest(self, index: int, digest: bytes) -> None:
        """On the leader, propose the state hash at `index`, so that each replica checks its own."""
        services = self._services
        if services is None or not services.raft.is_serving:
            return
        with contextlib.suppress(DLedgerError):  # the next checkpoint makes up for it
            services.raft.propose(encode_digest(index, digest), lambda _result, _error: None)

    def _on_client_connection_lost(self, connection: ClientConnection) -> None:
        if self._services is not None:
            self._services.registrar.connection_lost(connection.address)

    def _spawn_repair(self, services: Services, snapshotter: Snapshotter) -> None:
        log, raft, counters = services.log, services.raft, services.context.counters
        repairer = Repairer(
            log,
            raft,
            counters,
            self._tasks.health,
            self._on_fatal,
            retained_offset=lambda: services.store.retained_offset,
            remove_head=partial(remove_released_head, log, snapshotter, self._maintenance),
            former_log=partial(open_former_log, self._fs, self.config.data_directory),
        )
        self._tasks.spawn(repairer.run(), "log-repair")
        if bytes_per_s := self.config.store.scrub_bytes_per_s:
            scrubber = Scrubber(
                log,
                raft,
                repairer,
                fs=self._fs,
                directory=self.config.data_directory / "log",
                maintenance=self._maintenance,
                counters=counters,
                health=self._tasks.health,
            )
            self._tasks.spawn(scrubber.run(bytes_per_s), "log-scrub")

    def _spawn_leadership(self, services: Services, budget: DiskBudget) -> None:
        config = self.config
        self._tasks.spawn(budget.watch_group(), "disk-space")
        if config.preferred_leader is not None:
            stable_s = config.timing.preferred_leader_stable_s
            preferred = prefer_leader(
                services.raft, config.preferred_leader, self._clock, stable_s, budget.may_lead
            )
            self._tasks.spawn(preferred, "prefer-leader")

    def _spawn_housekeeping(
        self, services: Services, budget: DiskBudget, snapshotter: Snapshotter
    ) -> None:
        self._tasks.spawn(budget.watch_disk(), "watch-disk")
        self._tasks.spawn(watch_syncs(services.log, self._tasks.health), "log-sync")
        self._tasks.spawn(expire_clients(services.clients), "expire-clients")
        self._tasks.spawn(sample_statistics(services.context), "statistics")
        self._tasks.spawn(services.context.usage.run(self._tasks.health), "usage")
        self._tasks.spawn(services.topics.run(), "topics")
        self._tasks.spawn(services.ids.run(), "dedup-ids")
        id_indexer = IdIndexer(services.context, services.ids, self._maintenance)
        self._tasks.spawn(id_indexer.run(), "id-indexer")
        self._tasks.spawn(services.timer_upkeep.run(), "timer-upkeep")
        self._tasks.spawn(services.lite_sweeper.run(), "lite-sweeper")
        self._tasks.spawn(sweep_retries(services.context), "retry-sweeper")
        mark = partial(mark_level, self._fs, self.config.data_directory / "log")
        self._tasks.spawn(raise_level(services.raft, services.store, mark), "raise-level")
        self._tasks.spawn(record_retention(services.context, services.live), "record-retention")
        interval_s = self.config.store.snapshot_interval_s
        self._tasks.spawn(snapshotter.run(interval_s, self._tasks.health), "snapshots")
        task_queues = services.task_queues
        guard = DeletionGuard(
            services.context, task_queues, services.other_holders, services.lite_sweeper
        )
        repair = StateRepair(
            services.stores, self._maintenance, snapshotter.take, self._tasks.health
        )
        self._tasks.spawn(repair.run(), "state-repair")
        retention = Retention(
            services.context,
            services.stores,
            snapshotter,
            self._maintenance,
            budget,
            review=guard.review,
            can_review=guard.is_ready,
            held_topics=guard.held_topics,
        )
        self._retention = RetentionSchedule(retention, task_queues)
        self._tasks.spawn(self._retention.run(self.config.timing.retention_check_s), "retention")
