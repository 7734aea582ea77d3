"""Membership changes that run concurrently with the other faults.

One replica at a time is removed, wiped and added back as a new incarnation, immediately or after a
delay. The changes use `RaftNode.changes`, as the CLI does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import TYPE_CHECKING, Any

from dledger.errors import DLedgerError
from dledger.raft.member_configuration import Configuration
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.list_snapshots import SnapshotStorage

if TYPE_CHECKING:
    from jepsen_tests.sim.world import World

RAFT_PORT = 10_912
NOT_A_MEMBER = "not a member of the group"
_RETRY_S = 0.1
_RESPONSE_TIMEOUT_S = 6.0
REJOIN_BOUND_S = 20.0


class Operator:
    """A simulated operator that removes and rebuilds replicas."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random

    async def run(self, until: float) -> None:
        """Rebuild random replicas until `until`; one replica may be left removed."""
        world, gap_s = self._world, self._world.plan.changes_gap_s
        while world.loop.time() < until:
            await asyncio.sleep(self._random.expovariate(1.0 / gap_s))
            if world.loop.time() >= until:
                return
            host = self._random.choice(list(world.hosts.values()))
            stay_away_s = self._random.choice((0.0, 0.0, 0.5, 2.0))
            if any(other.damaged for other in world.hosts.values() if other is not host):
                continue  # undetected corruption elsewhere would make this a second loss
            await self.rebuild(host, until, stay_away_s)
            if world.outside:
                return  # `finish` adds the replica back after healing

    async def rebuild(self, host: Host, until: float, stay_away_s: float = 0.0) -> None:
        """Remove, wipe and re-add a replica, giving up at `until`."""
        world = self._world
        world.trace.fault("rebuild", f"{host.name}, away for {stay_away_s} s")
        world.outside.add(host.name)
        was_refused, host.refused = host.refused, NOT_A_MEMBER
        if self._random.random() < 0.5:
            world.kill(host)  # otherwise it runs until it learns of its removal
        if not await self._leave(host, until):
            # The removal may still have committed; if so, the replica learns that and stays out.
            host.refused = was_refused
            world.outside.discard(host.name)
            if not was_refused:
                world.restart_later(host, 0.0)
            return
        world.kill(host)
        await asyncio.sleep(stay_away_s)
        await self.rejoin(host, until)

    async def _leave(self, host: Host, until: float) -> bool:
        found = await self._apply_change(
            lambda node: node.changes.remove(host.name), self._is_out, host, until
        )
        return found is not None

    async def rejoin(self, host: Host, until: float) -> None:
        """Add a removed replica back with empty storage and wait until it is a voter."""
        world = self._world
        raft_address = f"{host.address}:{RAFT_PORT}"
        # Use only the leader: a lagging replica may still list the old incarnation.
        joined = await self._apply_change(
            lambda node: node.changes.add(host.name, self.address(host), raft_address),
            self._is_in,
            host,
            until,
        )
        if joined is None:
            return
        self.wipe(host)
        self.invite(host, joined)
        world.start(host)
        while not self._votes(host):
            if world.loop.time() >= until:
                return
            await asyncio.sleep(_RETRY_S)
        world.outside.discard(host.name)

    def address(self, host: Host) -> str:
        """Return the replica's client address."""
        return f"{host.address}:{RAFT_PORT}"

    def invite(self, host: Host, joined: Configuration) -> None:
        """Give a wiped host the configuration that it joins."""
        host.joining = joined  # type: ignore[attr-defined]

    def wipe(self, host: Host) -> None:
        """Erase all data of a host."""
        world = self._world
        world.kill(host)
        host.disk.replace(type(host.disk.files)(capacity_bytes=host.disk.files.capacity_bytes))
        host.shelf = SnapshotStorage()  # type: ignore[attr-defined]
        host.list_state = (-1, None)  # type: ignore[attr-defined]
        host.damaged = []
        host.refused = None
        world.oracle.forget(host.name)

    async def finish(self) -> None:
        """Add all removed replicas back after the other faults are healed."""
        world = self._world
        deadline = world.loop.time() + REJOIN_BOUND_S
        for name in sorted(world.outside):
            host = world.hosts[name]
            if self._newest().member(name) is not None and not self._votes(host):
                # After an interrupted rebuild, this incarnation may have lost durable state.
                host.refused = NOT_A_MEMBER
                await self._leave(host, deadline)
            if not self._votes(host):
                await self.rejoin(host, deadline)

    # --- requests to the leader ------------------------------------------------------------

    def _newest(self) -> Configuration:
        """Return the leader's configuration, or else the newest on a running replica."""
        leader = self._world.leader()
        if leader is not None:
            return leader.app.node.configuration  # type: ignore[no-any-return]
        nodes = [h.app.node for h in self._world.hosts.values() if h.is_running and h.app.node]
        known: list[Configuration] = [node.configuration for node in nodes]
        return max(known, key=lambda found: found.index, default=Configuration(members=()))

    def _is_out(self, found: Configuration, host: Host) -> bool:
        return found.member(host.name) is None

    def _is_in(self, found: Configuration, host: Host) -> bool:
        return found.member(host.name) is not None

    def _votes(self, host: Host) -> bool:
        node = host.app.node if host.is_running else None
        leader = self._world.leader()
        if node is None or leader is None:
            return False
        found = leader.app.node.configuration.member(host.name)
        return (
            found is not None and found.is_voter and node.identity.incarnation == found.incarnation
        )

    async def _apply_change(
        self,
        change: Callable[[Any], Coroutine[Any, Any, Configuration]],
        is_done: Callable[[Configuration, Host], bool],
        host: Host,
        until: float,
    ) -> Configuration | None:
        """Retry a change until it commits; return the configuration, or None on timeout."""
        world = self._world
        outcome: list[Configuration] = []

        async def attempt(node: Any) -> None:
            try:
                found, is_settled = await node.changes.outcome()
                if is_settled and is_done(found, host):
                    outcome.append(found)
                elif is_settled:
                    await change(node)
            except DLedgerError:
                pass  # the next attempt checks the outcome

        while not outcome and world.loop.time() < until:
            leader = world.leader()
            if leader is not None and leader.process is not None:
                task = leader.process.spawn(attempt(leader.app.node))
                await asyncio.wait({task}, timeout=_RESPONSE_TIMEOUT_S)
            if not outcome:
                await asyncio.sleep(_RETRY_S)
        return outcome[0] if outcome else None
