"""The machines of a scenario: broker groups, the nameserver and the clients' hosts."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import shutil
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from broker import server as broker_server
from broker import task_health
from broker.config import DEDUP_IDS_MAX, BrokerConfig, TimersSection
from broker.dedup import homes
from broker.migration import export
from broker.pop import stock
from broker.send import backlog_limits
from broker.time_skipping import TimeSkipper
from dledger.client import handler_validation
from dledger.client.config import SessionConfig
from dledger.client.consumer import ack_and_send
from dledger.errors import DLedgerError
from dledger.message import UniqueKeyGenerator
from dledger.model import MessageQueue
from dledger.outbox import dispatcher, new_rows, rounds, sql_store
from dledger.raft.node import RaftNode
from jepsen_tests.sim.application.catalog import CatalogOracle
from jepsen_tests.sim.application.census import Census
from jepsen_tests.sim.application.ledger.journal import Journal, Position
from jepsen_tests.sim.application.releases import Releases
from jepsen_tests.sim.application.scenario import (
    BROKER_NAMES,
    HOUR_S,
    SEGMENT_BYTES,
    ReplaceReplica,
    Scenario,
)
from jepsen_tests.sim.application.sites import INLINE_EXPORTS, SiteBroker, Sites
from jepsen_tests.sim.broker_client import LEADER_POLL_S, NAMESERVER, NAMESERVER_PORT
from jepsen_tests.sim.broker_server import BrokerServer, state_directory
from jepsen_tests.sim.file_faults import watched
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.loop import HostClock, Process, VirtualLoop
from jepsen_tests.sim.plan import Plan
from jepsen_tests.sim.regression_controls import patched
from jepsen_tests.sim.scenario import Settings
from jepsen_tests.sim.small_limits import small_limits
from jepsen_tests.sim.world import World
from nameserver.server import NameserverConfig, NameserverServer

NAMESERVER_ADDRESS: Final = f"{NAMESERVER}:{NAMESERVER_PORT}"
MACHINES: Final = ("producer", "consumer-0", "consumer-1", "operator")
OFFSET_FILES: Final = "offsets"  # the directory of broadcasting consumers
OUT_OF_SERVICE: Final = "its broker group is out of service"  # value of `Host.refused`
_DISK_UNIT_BYTES: Final = 4 * SEGMENT_BYTES
_REPORTED_S: Final = 4.0  # how long a leader keeps the state of a refusal
_SITE_DELAY_S: Final = 0.04  # in each direction
_RETRY_S: Final = 0.2
_LEADER_CALL_S: Final = 10.0


class ApplicationServer(BrokerServer):
    """A broker with the settings of a scenario."""

    def __init__(self, scenario: Scenario, broker_name: str, world: World, host: Host) -> None:
        super().__init__(world, host)
        if scenario.cluster.standbys:
            self.broker_class = SiteBroker
        self._cluster = scenario.cluster
        self._broker_name = broker_name

    def config(self) -> BrokerConfig:
        """Return the configuration. Retries and retention passes come every second."""
        config, cluster = super().config(), self._cluster
        return replace(
            config,
            broker_name=self._broker_name,
            replicas=Sites.of(self.world).placed(config.replicas),
            auto_create_topics=False,
            store=replace(
                config.store,
                retention_hours=cluster.retention_s / HOUR_S,
                retention_bytes=cluster.retention_bytes,
                disk_free_min_bytes=_DISK_UNIT_BYTES,
                retention_free_bytes=4 * _DISK_UNIT_BYTES,
            ),
            timing=replace(config.timing, retention_check_s=1.0, retention_wait_s=3.0),
            limits=replace(config.limits, dedup_ids_max=cluster.ids_max or DEDUP_IDS_MAX),
            timers=TimersSection(
                delay_levels=" ".join(["1s"] * 18),
                pending_max=cluster.timers_max or TimersSection.pending_max,
            ),
        )


class SimulatedCluster:
    """All machines of a run.

    Attributes:
        worlds: All broker groups by name, also while one is out of service.
        running: The broker groups in service.
        sites, releases: Those of each broker group.
    """

    def __init__(self, loop: VirtualLoop, scenario: Scenario, settings: Settings) -> None:
        self.loop = loop
        self.scenario = scenario
        start_s = loop.time()
        self.journal = Journal(scenario, lambda: loop.time() - start_s)
        self.worlds: dict[str, World] = {}
        self.running: dict[str, World] = {}
        self.censuses: dict[str, Census] = {}
        self.sites: dict[str, Sites] = {}
        self.releases: dict[str, Releases] = {}
        for name in scenario.broker_names:
            self.worlds[name] = self._make_world(name, settings)
        first = self.worlds[BROKER_NAMES[0]]
        self.network, self.trace = first.network, first.trace
        self.catalog = CatalogOracle(self.running, first.oracle.violated)
        self.directory = state_directory(first)
        for world in self.worlds.values():
            world.directory = self.directory  # type: ignore[attr-defined]
        self.network.add_machine("ns", NAMESERVER)
        for number, name in enumerate(MACHINES):
            self.network.add_machine(name, f"10.0.2.{number + 1}")
        near, far = ([it for each in self.sites.values() for it in each.hosts[at]] for at in (0, 1))
        for one, other in itertools.product(near, far):
            self.network.set_distance(one.name, other.name, _SITE_DELAY_S)
            self.network.set_distance(other.name, one.name, _SITE_DELAY_S)
        self.clock = HostClock(loop)  # of the clients
        self._random = Random(f"keys/{scenario.seed}")
        self._nameserver: Process | None = None
        self._observers: dict[str, asyncio.Future[None]] = {}

    def _make_world(self, name: str, settings: Settings) -> World:
        scenario, cluster = self.scenario, self.scenario.cluster.of(name)
        plan = Plan(
            seed=scenario.seed,
            replicas=cluster.replicas,
            heartbeat_ms=200,
            delay_s=cluster.latency_s,
            jitter_s=cluster.latency_s,
            sync_s=cluster.latency_s,
            segment_bytes=SEGMENT_BYTES,
            retention_s=1.0,  # sets the length of the fault "absence"
            snapshot_s=cluster.snapshot_s,
            changes_gap_s=float(any(isinstance(step, ReplaceReplica) for step in scenario.steps)),
        )
        world = World(
            self.loop,
            plan,
            partial(ApplicationServer, scenario, name),
            engine_class=settings.engine_class,
            write_trace=settings.write_trace,
            beside=next(reversed(self.worlds.values()), None),
            standbys=cluster.standbys,
        )
        self.sites[name] = Sites(world, name, self.journal)
        self.releases[name] = Releases(world, cluster.old_level)
        census = self.censuses[name] = Census(world, name, self.journal)
        world.dropped = census  # type: ignore[attr-defined]
        world.watchers.append(census.observe)
        for host in world.hosts.values():
            host.refused = OUT_OF_SERVICE
            host.disk.size_bytes = cluster.disk_bytes or host.disk.size_bytes
            host.disk.heal()
        return world

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Route file changes to the simulated disks. Afterwards, end the brokers."""
        time = SimpleNamespace(monotonic=self.loop.time, time=lambda: self.clock.wall_ms() / 1000)
        is_eager = self.scenario.cluster.has_eager_stocks
        view_min = 2 if self.scenario.cluster.has_early_homes else homes.VIEW_MIN
        try:
            with (
                watched(self.directory, self._changed),
                small_limits(self.scenario.seed),
                patched(
                    INLINE_EXPORTS,
                    *self.catalog.patches(),
                    (ack_and_send, "UniqueKeyGenerator", self.unique_keys),
                    (new_rows, "_unique_keys", self.unique_keys),
                    (broker_server, "make_raft", self._make_raft),
                    # Its length depends on the paths and lines of the source.
                    (handler_validation, "printable_traceback", lambda text: text[:9]),
                    *((each, "time", time) for each in (dispatcher, new_rows, rounds, sql_store)),
                    (backlog_limits, "REFRESH_AFTER_REFUSAL_S", _REPORTED_S),
                    (stock, "DEMAND_MIN", 1 if is_eager else stock.DEMAND_MIN),
                    (stock, "WINDOW_S", 1.0 if is_eager else stock.WINDOW_S),
                    (homes, "VIEW_MIN", view_min),
                    (homes, "REVIEW_MS", 500),
                    (task_health, "INSTANCE_IDLE_S", 4 * _REPORTED_S),
                    (export, "BATCH_BYTES_MAX", _DISK_UNIT_BYTES // 8),  # to fit the small margins
                )(),
            ):
                try:
                    yield
                finally:
                    self.stop()
        finally:
            shutil.rmtree(self.directory, ignore_errors=True)

    def _make_raft(self, config: BrokerConfig, *parts: Any, **options: Any) -> RaftNode:
        return self.releases[config.broker_name].make_raft(config, *parts, **options)

    def _changed(self, operation: str, path: Path) -> None:
        name = path.relative_to(self.directory).parts[0]
        for world in self.worlds.values():
            if name in world.hosts:
                world.hosts[name].change_file(operation, path)

    async def start(self, names: Iterable[str]) -> None:
        """Start a nameserver and broker groups."""
        config = NameserverConfig(host=NAMESERVER, port=NAMESERVER_PORT)
        self._nameserver = self.process("ns")
        server = NameserverServer(config, HostClock(self.loop))
        self._nameserver.spawn(server.start())
        for sites in self.sites.values():
            sites.restart(server.handlers._routes)
        for name in names:
            self.start_broker_group(name)
        await self.take_census()

    def stop(self) -> list[str]:
        """Stop all servers, and return the names of the broker groups."""
        names = list(self.running)
        for name in names:
            self.stop_broker_group(name)
        if self._nameserver is not None:
            self._nameserver.kill()
            self.network.process_died(self._nameserver)
        return names

    async def start_restored(self, last_indexes: Mapping[str, int]) -> None:
        """Start a new cluster on restored broker groups, given with the ends of their logs."""
        self.catalog.restart()
        for name, last_index in last_indexes.items():
            self.worlds[name].outside.clear()
            self.worlds[name].oracle.restart()
            self.censuses[name].restart(last_index)
        await self.start(last_indexes)

    async def take_census(self) -> float:
        """Wait for all leaders, and record all that they have acknowledged. Return the time."""
        while True:
            leaders = [world.leader() for world in self.running.values()]
            if None not in leaders:
                break
            await asyncio.sleep(_RETRY_S)
        for name in self.running:
            self.censuses[name].catch_up()
        return self.journal.now()

    def start_broker_group(self, name: str) -> None:
        """Start the replicas of a broker group."""
        world = self.running[name] = self.worlds[name]
        for host in world.hosts.values():
            host.refused = None
            world.start(host)
        self._observers[name] = self.process("ns").spawn(world.observe())

    def stop_broker_group(self, name: str) -> None:
        """Stop the replicas of a broker group for good."""
        world = self.running.pop(name)
        self._observers.pop(name).cancel()
        for host in world.hosts.values():
            host.refused = OUT_OF_SERVICE
            world.kill(host)

    def heal(self) -> None:
        """End all faults."""
        for world in self.running.values():
            world.heal()

    # --- Clients ------------------------------------------------------------------------------

    def process(self, machine: str) -> Process:
        """Return a new process on a machine."""
        return Process(self.loop, machine, machine)

    def session(self, client_id: str) -> SessionConfig:
        """Return the session settings of a client."""
        return SessionConfig(
            client_id=client_id,
            operation_timeout_s=4.0,
            heartbeat_s=5.0,
            route_poll_s=2.0,
            leader_poll_s=LEADER_POLL_S,
        )

    def position(self, queue: MessageQueue, offset: int) -> Position:
        """Return the position in the store for an offset that a client has seen."""
        stored = self.censuses[queue.broker_name].stored_offset(offset)
        return Position(queue.broker_name, queue.topic, queue.queue_id, stored)

    def record_offset(self, queue: MessageQueue, offset: int, message_id: str) -> None:
        """Record that a client has seen a message at an offset."""
        seen = Position(queue.broker_name, queue.topic, queue.queue_id, offset)
        self.journal.named[seen].add(message_id)

    def unique_keys(self, *_: object) -> UniqueKeyGenerator:
        """Return a generator of message ids that the seed determines."""
        return UniqueKeyGenerator(self.clock, pid=1, random_bytes=self._random.randbytes)

    # --- Time ---------------------------------------------------------------------------------

    async def skip_time(self, seconds: float) -> None:
        """Move all clocks forward, as `LocalCluster.advance` does."""
        skipped_ms = round(seconds * 1000)
        targets = [
            (world, await _at_leader(world, TimeSkipper.mark) + skipped_ms)
            for world in self.running.values()
        ]
        for world, group_ms in targets:
            await _at_leader(world, partial(TimeSkipper.move_clock, group_ms=group_ms))
        self.clock.skipped_ms += skipped_ms
        for world in self.worlds.values():
            for host in world.hosts.values():
                host.clock.skipped_ms += skipped_ms
        for world, group_ms in targets:
            # On a full disk this takes long or fails. The periodic tasks then do the same work.
            await _try_at_leader(world, partial(TimeSkipper.skip_to, group_ms=group_ms))


async def _at_leader[T](world: World, call: Callable[[TimeSkipper], Coroutine[Any, Any, T]]) -> T:
    """Run a call in the process of a broker group's leader until it succeeds."""
    while True:
        if results := await _try_at_leader(world, call):
            return results[0]
        await asyncio.sleep(_RETRY_S)


async def _try_at_leader[T](
    world: World, call: Callable[[TimeSkipper], Coroutine[Any, Any, T]]
) -> list[T]:
    """Return a list with the call's result if it succeeds in time. It is never cancelled."""
    leader, results = world.leader(), list[T]()

    async def attempt(skipper: TimeSkipper) -> None:
        with contextlib.suppress(DLedgerError):
            results.append(await call(skipper))

    if leader is not None and leader.process is not None:
        task = leader.process.spawn(attempt(leader.app.broker.time_skipper))
        await asyncio.wait({task}, timeout=_LEADER_CALL_S)
    return results[:]
