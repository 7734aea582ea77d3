"""The two sites of a broker group, and the checks of the fence between its generations.

The rule `fence`: a replica never leads its generation once it has heard of a later one.
The rule `route`: a nameserver never returns to a generation from which it has moved the route.
"""

from __future__ import annotations

import asyncio
import base64
import json
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from broker.config import ReplicaConfig
from broker.disk.join_marker import REJOIN_FILE
from broker.disk.stores import Stores
from broker.sites import recovery_handlers
from dledger.errors import ReplicaSupersededError
from dledger.group_origin import GroupOrigin
from dledger.message import Property
from dledger.raft.membership import stored_supersession
from dledger.raft.node import RaftNode
from jepsen_tests.sim.application.ledger.journal import Exported, Journal
from jepsen_tests.sim.application.payloads import id_of
from jepsen_tests.sim.broker_client import PORT
from jepsen_tests.sim.broker_server import SimulatedBroker, state_directory
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.world import World
from nameserver.route_records import LEADER_ID
from nameserver.route_table import RouteTable
from store.log.commit_log import CommitLog

SITE_LOST: Final = "its site is lost"  # value of `Host.refused`
_NAMES: Final = ("east", "west")


async def _inline[T](work: Callable[..., T], *arguments: object) -> T:
    await asyncio.sleep(0)
    return work(*arguments)


# A patch for the handlers of exports: the simulation has no threads.
INLINE_EXPORTS: Final = (
    recovery_handlers,
    "asyncio",
    SimpleNamespace(to_thread=_inline, Lock=asyncio.Lock),
)


def has_failed(host: Host) -> bool:
    """Return whether a replica has stopped for good, because no peer could repair its log."""
    return bool(host.damaged) and host.refused not in (None, SITE_LOST)


class Sites:
    """The sites of one broker group. The second is empty unless the scenario has standbys.

    Attributes:
        hosts: Those of each site.
        active, passive: The hosts that the operator has chosen to vote, and the others.
        overruled: The replicas of a generation that is going to be superseded.
        addresses: The address for clients of each replica.
    """

    def __init__(self, world: World, broker_name: str, journal: Journal) -> None:
        self.world = world
        self.broker_name = broker_name
        self.journal = journal
        hosts = list(world.hosts.values())
        self.hosts = hosts[: world.plan.replicas], hosts[world.plan.replicas :]
        self.active, self.passive = self.hosts
        self.overruled: set[str] = set()
        self.addresses = {host.name: f"{host.address}:{PORT}" for host in hosts}
        self._routes: RouteTable | None = None
        self._heard: dict[str, int] = {}  # the latest generation that each replica has heard of
        self._exports: dict[tuple[str, Path], list[Exported]] = {}  # by replica and file
        self._routed = 0  # the latest generation that has had the route
        world.sites = self  # type: ignore[attr-defined]
        if self.passive:
            world.watchers += self._check_fence, self._check_route

    @staticmethod
    def of(world: World) -> Sites:
        """Return the sites of a broker group."""
        return world.sites  # type: ignore[attr-defined,no-any-return]

    def placed(self, replicas: Sequence[ReplicaConfig]) -> list[ReplicaConfig]:
        """Return the entries of a configuration file, with their sites."""
        standbys = {host.name for host in self.hosts[1]}
        return [
            replace(it, site=_NAMES[it.id in standbys], standby=it.id in standbys)
            if standbys
            else it
            for it in replicas
        ]

    def restart(self, routes: RouteTable) -> None:
        """Begin with a new or restored cluster, in which the first site votes."""
        self.active, self.passive = self.hosts
        self._routes, self._heard, self._routed = routes, {}, 0

    def is_settled(self) -> bool:
        """Return whether all healthy replicas are of one generation, with their sites' roles."""
        leader, oracle = self.world.leader(), self.world.oracle
        if leader is None:
            return False
        hosts = [host for host in self.world.hosts.values() if not has_failed(host)]
        for host in hosts:
            node = host.app.node if host.is_running else None
            member = leader.app.node.configuration.member(host.name)
            if node is None or member is None or member.incarnation != node.identity.incarnation:
                return False
            is_active = host in self.active
            if (member.is_voter, member.is_standby) != (is_active, not is_active):
                return False
        return not any(oracle.is_outdated(host.name) for host in hosts)

    def record_exports(self) -> None:
        """Add the messages that the replicas have exported to the journal."""
        for name in self.world.hosts:
            for path in sorted((state_directory(self.world) / name).glob("exported-*/**/*.jsonl")):
                if (name, path) not in self._exports:
                    lines = path.read_text(encoding="utf-8").splitlines()
                    found = self._exports[name, path] = [*map(self._exported, lines)]
                    self.journal.exported += found
                    self.world.trace.note(name, f"exported {' '.join(it.id for it in found)}")

    def _exported(self, line: str) -> Exported:
        fields = json.loads(line)
        text = fields.get("body")
        body = text.encode() if text else base64.b64decode(fields["body_base64"])
        properties = fields["properties"]
        is_replayed = Property.ONLY_FOR_GROUP in properties
        is_copy = Property.TIMER_OUT_MS in properties and Property.FORMER_ID not in properties
        now_s = self.journal.now()
        return Exported(id_of(body), fields["topic"], body, now_s, is_replayed, is_copy)

    def unsettled(self) -> list[Exported]:
        """Return the exported messages that are left for a recovery on the remaining replicas."""
        return [
            each
            for (name, path), found in self._exports.items()
            if path.exists() and not has_failed(self.world.hosts[name])
            for each in found
            if each.settled_s == math.inf
        ]

    def heard(self, host: Host, generation: int) -> None:
        """Record that a replica has been in contact with a generation."""
        self._heard[host.name] = max(self._heard.get(host.name, 0), generation)

    def _check_fence(self) -> None:
        oracle = self.world.oracle
        for host in self.world.serving():
            if oracle.generation_of(host.name) < self._heard.get(host.name, 0):
                oracle.violated("fence", f"{host.name} leads although it knows of a forced switch")

    def _check_route(self) -> None:
        oracle = self.world.oracle
        route = None if self._routes is None else self._routes.group(self.broker_name)
        address = None if route is None else route.addresses.get(LEADER_ID)
        for host in self.world.serving():
            if self.addresses[host.name] == address:
                generation = oracle.generation_of(host.name)
                self._routed = max(self._routed, generation)
                if generation < self._routed:
                    oracle.violated("route", f"{host.name} has the route of a later generation")


class SiteBroker(SimulatedBroker):
    """A broker that reports its generation, and can leave its simulated log behind."""

    def _open_stores(self) -> Stores:
        stores = super()._open_stores()
        members = stores.log.members
        if members is not None and (superseded := stored_supersession(members)) is not None:
            kept = min(switch.kept.index for switch in superseded.switches)
            if stores.log.first_index > kept + 1:
                journal = Sites.of(self.world).journal
                journal.trimmed_s.append(journal.now())
        return stores

    def _finish_rejoining(self) -> None:
        directory, files = self.config.data_directory, self.host.disk.files
        if (directory / REJOIN_FILE).exists():
            self.world.trace.note(self.host.name, "rejoins with an empty log")
            self.world.oracle.forget(self.host.name)
            for path in files.paths():
                files.remove(path)
            files.sync_directory(directory / "log")
        super()._finish_rejoining()

    def _make_raft(self, log: CommitLog, machine: Any, installer: Any) -> RaftNode:
        node: Any = super()._make_raft(log, machine, installer)
        world, host, process = self.world, self.host, self.host.process
        on_origin, leave_generation = node.on_origin, node._leave_generation

        def report_generation() -> None:
            origin = node.identity.origin
            world.oracle.entered(host.name, origin.switches if origin else ())

        def noted_leave_generation() -> None:
            report_generation()
            world.trace.note(
                host.name, f"enters generation {world.oracle.generation_of(host.name)}"
            )
            leave_generation()

        def noted_on_origin(origin: GroupOrigin) -> None:
            on_origin(origin)
            # A replica that cannot store what it has heard may forget it.
            is_stored = self.failure is None or isinstance(self.failure, ReplicaSupersededError)
            if is_stored and process is not None and process.is_alive:
                Sites.of(world).heard(host, origin.switched_ms)

        report_generation()
        node.on_origin, node._leave_generation = noted_on_origin, noted_leave_generation
        return node  # type: ignore[no-any-return]
