"""The nemesis, which injects a plan's faults at random times and targets.

A fault named "a-b" in a plan is implemented by the method `_a_b`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from random import Random
from typing import TYPE_CHECKING, Any, cast

from dledger.errors import DLedgerError
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.loop import Process
from jepsen_tests.sim.machine_faults import MachineFaults
from jepsen_tests.sim.membership import RAFT_PORT
from jepsen_tests.sim.trace import LINKS

if TYPE_CHECKING:
    from jepsen_tests.sim.world import World


PORT_TAKEN = "another service occupies its port"  # value of `Host.refused`


class _FaultPhaseEndedError(Exception):
    """The fault phase has ended, which aborts the running fault schedule."""


def serves(host: Host) -> bool:
    """Return whether a host has a running, unpaused Raft node."""
    return host.is_running and not host.is_paused and host.app.node is not None


def _is_installing(host: Host) -> bool:
    """Return whether a replica is currently installing a snapshot."""
    incoming = host.app.node._engine._incoming if serves(host) else None
    return incoming is not None and incoming.installing


class ForeignService(asyncio.Protocol):
    """A foreign service that sends more data than any Raft handshake contains."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send HTTP error responses immediately."""
        cast("asyncio.Transport", transport).write(b"HTTP/1.1 400 Bad Request\r\n" * 400)


class Nemesis(MachineFaults):
    """The task that injects faults and heals some of them."""

    def __init__(self, world: World, random: Random, until: float = 0.0) -> None:
        """`until` is the virtual time at which fault schedules end."""
        self._world = world
        self._random = random
        self._until = until
        self._schedule: asyncio.Task[None] | None = None
        self._is_suspended = False  # a schedule has suspended the other faults

    async def run(self, until: float) -> None:
        """Inject faults until the virtual time `until`."""
        self._until = until
        random, plan = self._random, self._world.plan
        kinds = sorted(plan.weights)
        weights = [plan.weights[kind] for kind in kinds]
        while kinds:
            await asyncio.sleep(random.expovariate(1.0 / plan.gap_s))
            if self._world.loop.time() >= until:
                return
            if not self._is_suspended:
                self.apply(random.choices(kinds, weights)[0])

    def apply(self, kind: str, victim: str | None = None) -> None:
        """Inject one fault, choosing the target host unless `victim` is given."""
        leading = kind.endswith("-leader")
        host = self._world.hosts[victim] if victim else self._pick(leading=leading)
        if host is None:
            return
        name = kind.removesuffix("-leader").replace("-", "_")
        getattr(self, f"_{name}")(host)

    def _pick(self, *, leading: bool) -> Host | None:
        world = self._world
        leader = world.leader()
        if leading:
            return leader
        return self._random.choice(list(world.hosts.values()))

    # --- processes and power -----------------------------------------------------------------

    def _kill(self, host: Host) -> None:
        if host.is_running:
            self._fault("kill", host.name, until=host.name)
            self._world.kill(host)
            self._world.restart_later(host, self._random.choice((0.05, 0.3, 2.0)))

    def _power(self, host: Host) -> None:
        if host.is_on:
            self._fault("power", host.name, until=host.name)
            self._world.power_off(host)
            self._world.restart_later(host, self._random.choice((0.1, 0.5, 3.0)))

    def _bad_start(self, host: Host) -> None:
        """Cut a host's power, then crash its process during startup."""
        if host.is_on and not host.refused:
            operations = self._random.randrange(1, 25)
            self._fault("bad-start", f"{host.name} at operation {operations}", until=host.name)
            self._world.power_off(host)
            self._world.crash_at(host, operations, power=False)
            self._world.restart_later(host, 0.1)

    def _power_all(self, _host: Host) -> None:
        self._fault("power-all", "every machine")
        for host in self._world.hosts.values():
            if host.is_on:
                self._world.power_off(host)
            self._world.restart_later(host, self._random.choice((0.1, 0.5, 3.0)))

    def _power_majority(self, host: Host) -> None:
        """Cut power to a majority, including the leader, after the next acknowledgement."""
        self._fault("power-majority", "after the next acknowledgement")
        world = self._world
        seconds = [self._random.choice((0.1, 0.5, 3.0)) for _ in world.hosts]
        others = list(world.hosts.values())
        self._random.shuffle(others)

        def off() -> None:
            leader = world.leader() or host
            victims = [leader, *(other for other in others if other is not leader)]
            for victim, delay_s in zip(victims[: len(victims) // 2 + 1], seconds, strict=False):
                world.trace.note("FAULT", f"power-majority: {victim.name}")
                if victim.is_on:
                    world.power_off(victim)
                world.restart_later(victim, delay_s)

        world.at_acknowledgement(off)

    def _pause(self, host: Host) -> None:
        process = host.process
        if process is not None and process.is_alive and not process.is_paused:
            seconds = self._random.choice((0.2, 0.7, 2.0, 4.0))
            self._fault("pause", f"{host.name} for {seconds} s", seconds=seconds)
            process.pause()
            self._world.loop.call_later(seconds, process.resume)

    def _hold_up(self, host: Host) -> None:
        """Stall a process inside a callback, between two clock readings."""
        if host.is_running and not host.is_paused:
            readings = self._random.choice((1, 2, 3, 5, 9, 30))
            seconds = self._random.choice((0.1, 0.5, 1.0, 3.0))
            self._fault("hold-up", f"{host.name} at reading {readings} for {seconds} s")
            host.preempt_at(readings, seconds)

    def _crash_point(self, host: Host) -> None:
        if not host.is_running:
            return
        operations = self._random.randrange(1, 40)
        power = self._random.random() < 0.5 and self._world.plan.flush == "sync"
        self._fault("crash-point", f"{host.name} at its {operations}th disk operation, {power=}")
        self._world.crash_at(host, operations, power=power)

    def _edited_replicas(self, host: Host) -> None:
        """Remove peers from one host's `[[replicas]]` and restart its process."""
        others = [name for name in self._names() if name != host.name]
        host.edited = sorted([host.name, *self._random.sample(others, len(others) // 2)])
        self._fault("edited-replicas", f"{host.name}: {host.edited}")
        self._world.kill(host)
        self._world.restart_later(host, 0.1)

    def _nap(self, _host: Host) -> None:
        """Pause one follower, either inside a callback or between callbacks."""
        leader, hosts = self._world.leader(), list(self._world.hosts.values())
        if leader is None or any(host.is_paused or host.clock.before_reading for host in hosts):
            return
        host = self._random.choice([host for host in hosts if host is not leader])
        if self._random.random() < 0.5:
            self._pause(host)
        else:
            self._hold_up(host)

    def _stranger(self, host: Host) -> None:
        """Kill a replica and let a foreign service occupy its Raft port for a while."""
        world = self._world
        if host.refused:
            return
        self._fault("stranger", host.name, until=host.name)
        world.kill(host)
        host.refused = PORT_TAKEN
        if not host.is_on:
            world.network.power_on(host.name)
        foreign_service = Process(world.loop, host.name, f"{host.name}-stranger")
        world.network.listen(foreign_service, ForeignService, RAFT_PORT)
        host.foreign_service = foreign_service

        def leave() -> None:
            if host.foreign_service is foreign_service:  # not evicted yet
                world.evict(host)
                if host.refused == PORT_TAKEN:
                    host.refused = None
                    world.start(host)

        world.network.after(self._random.choice((0.3, 1.5)), leave)

    def _power_follower(self, _host: Host) -> None:
        """Cut power to one follower, provided that all followers are up to date."""
        world = self._world
        leader = world.leader()
        if leader is None:
            return
        committed = leader.app.node.commit_index
        others = [host for host in world.hosts.values() if host is not leader]
        if all(serves(host) and host.app.log.last_index >= committed for host in others):
            self._power(self._random.choice(others))

    # --- network -----------------------------------------------------------------------------

    def _names(self) -> list[str]:
        return list(self._world.hosts)

    def _all_machines(self) -> list[str]:
        """Return the names of all machines, including clients and nameservers."""
        return list(self._world.network.machines)

    def _cut_between(self, one: list[str], other: list[str]) -> None:
        for a in one:
            for b in other:
                if a != b:
                    self._world.network.cut(a, b)
                    self._world.network.cut(b, a)

    def _isolate(self, host: Host) -> None:
        others = self._all_machines() if self._random.random() < 0.5 else self._names()
        self._fault("isolate", f"{host.name} from {len(others) - 1}", until=LINKS)
        self._world.network.isolate(host.name, others)

    def _one_way(self, host: Host) -> None:
        other = self._random.choice([name for name in self._names() if name != host.name])
        pairs = [(host.name, other), (other, host.name)]
        if self._random.random() < 0.5:
            pairs = pairs[:1]
            if self._random.random() < 0.5:
                pairs = [(host.name, name) for name in self._names() if name != host.name]
        self._fault("one-way", " ".join(f"{a}>{b}" for a, b in pairs), until=LINKS)
        for pair in pairs:
            self._world.network.cut(*pair)

    def _halves(self, _host: Host) -> None:
        names = self._all_machines()
        self._random.shuffle(names)
        at = self._random.randrange(1, len(names))
        self._fault("halves", f"{names[:at]} | {names[at:]}", until=LINKS)
        self._cut_between(names[:at], names[at:])

    def _bridge(self, host: Host) -> None:
        names = [name for name in self._names() if name != host.name]
        self._random.shuffle(names)
        half = len(names) // 2
        self._fault("bridge", f"{names[:half]} - {host.name} - {names[half:]}", until=LINKS)
        self._cut_between(names[:half], names[half:])

    def _ring(self, _host: Host) -> None:
        names = self._names()
        self._random.shuffle(names)
        self._fault("ring", " ".join(names), until=LINKS)
        count = len(names)
        for at, name in enumerate(names):
            near = {names[at - 1], names[(at + 1) % count], name}
            self._cut_between([name], [other for other in names if other not in near])

    def _heal(self, _host: Host) -> None:
        self._fault("heal", "links and disks")
        self._world.calm()

    def _slow_link(self, host: Host) -> None:
        delay = self._random.choice((0.02, 0.08, 0.25))
        self._fault("slow-link", f"{host.name} {delay} s", until=LINKS)
        for pair, link in self._world.network.links.items():
            if host.name in pair and pair[0] != pair[1] and self._random.random() < 0.7:
                link.delay_s, link.jitter_s = delay, delay * self._random.choice((0.0, 0.5, 2.0))

    def _narrow_link(self, host: Host) -> None:
        rate = self._random.choice((20_000.0, 200_000.0))
        self._fault("narrow-link", f"{host.name} {rate:.0f} bytes/s", until=LINKS)
        for pair, link in self._world.network.links.items():
            if host.name in pair and pair[0] != pair[1] and self._random.random() < 0.7:
                link.rate = rate

    def _reset(self, host: Host) -> None:
        other = self._random.choice([name for name in self._all_machines() if name != host.name])
        count = self._world.network.reset_connections(host.name, other)
        self._fault("reset", f"{host.name} - {other}: {count} connection ends")

    def _sever(self, host: Host) -> None:
        """Reset the leader's connections to all replicas and block new connections.

        The followers assume that the leader has crashed and elect a successor before its next
        heartbeat.
        """
        leader = self._world.leader() or host
        self._fault("sever", leader.name, until=LINKS)
        for name in self._names():
            if name != leader.name:
                self._world.network.reset_connections(leader.name, name)
        self._world.network.isolate(leader.name, self._names())

    # --- the log -----------------------------------------------------------------------------

    def _compact(self, host: Host) -> None:
        hosts = [host] if self._random.random() < 0.3 else list(self._world.hosts.values())
        keep = self._random.choice((0, 0, 5, 40))
        dropped = [other.app.compact(keep) if serves(other) else 0 for other in hosts]
        self._fault("compact", f"{[other.name for other in hosts]}: {dropped} segments")

    def _transfer(self, host: Host) -> None:
        leader = self._world.leader()
        if leader is None or leader is host or leader.process is None:
            return
        self._fault("transfer", f"{leader.name} to {host.name}")
        node = leader.app.node

        async def transfer() -> None:
            with contextlib.suppress(DLedgerError):
                await node.transfer_leadership(host.name)

        leader.process.spawn(transfer())

    def _flood(self, _host: Host) -> None:
        for leader in self._world.serving():
            if not leader.is_paused:
                count = self._random.choice((20, 60))
                self._fault("flood", f"{leader.name} {count}")
                self._world.flood(leader, count)

    # --- fault schedules -------------------------------------------------------------------

    def _pile_up(self, _host: Host) -> None:
        """Isolate a leader with a long uncommitted tail; the rest proceed and compact."""
        self._start_schedule(self._pile_up_steps())

    def _return(self, _host: Host) -> None:
        """Re-elect a deposed leader while responses from its old term are in flight."""
        self._start_schedule(self._return_steps())

    def _doubt(self, _host: Host) -> None:
        """Leave a replica with committed and conflicting entries it cannot tell apart."""
        self._start_schedule(self._doubt_steps())

    def _relapse(self, _host: Host) -> None:
        """Kill a leader during a snapshot installation, then re-elect and isolate it."""

        async def alone() -> None:
            self._is_suspended = True
            try:
                await self._relapse_steps()
            finally:
                self._is_suspended = False

        self._start_schedule(alone())

    def _absence(self, _host: Host) -> None:
        """Take a replica offline beyond the retention time and disrupt its catch-up."""
        self._start_schedule(self._absence_steps())

    def _start_schedule(self, steps: Coroutine[Any, Any, None]) -> None:
        """Start a fault schedule unless another is running."""
        if self._schedule is None or self._schedule.done():
            self._schedule = asyncio.ensure_future(self._run_schedule(steps))
        else:
            steps.close()

    async def _run_schedule(self, steps: Coroutine[Any, Any, None]) -> None:
        with contextlib.suppress(_FaultPhaseEndedError):
            await steps

    async def _sleep_heartbeats(self, low: float, high: float) -> None:
        """Sleep for a random number of heartbeat intervals."""
        await self._sleep(self._random.uniform(low, high) * self._world.plan.heartbeat_ms / 1000)

    async def _sleep(self, seconds: float) -> None:
        """Sleep, then abort the schedule if the fault phase has ended.

        Schedules must not sleep in any other way: a fault injected after the final heal would never
        be healed.
        """
        await asyncio.sleep(seconds)
        if self._world.loop.time() >= self._until:
            raise _FaultPhaseEndedError

    def _pick_leader_and_follower(self) -> tuple[Host, str, list[str]] | None:
        """Return the leader, a random follower and the remaining replicas."""
        leader = self._world.leader()
        if leader is None:
            return None
        others = [name for name in self._names() if name != leader.name]
        follower = others.pop(self._random.randrange(len(others)))
        return leader, follower, others

    async def _pile_up_steps(self) -> None:
        random, world = self._random, self._world
        found = self._pick_leader_and_follower()
        if found is None:
            return
        leader, follower, others = found
        minority = [leader.name, follower] if random.random() < 0.4 and len(others) > 1 else []
        minority = minority or [leader.name]
        count = random.choice((20, 60, 160))
        self._fault("pile-up", f"{count} on {minority}", until=LINKS)
        world.flood(leader, random.choice((0, 10)))
        await self._sleep_heartbeats(0.0, 0.1)
        self._cut_between(minority, [name for name in self._names() if name not in minority])
        world.flood(leader, count)
        await self._sleep_heartbeats(9.0, 20.0)
        new = world.leader()
        if new is not None and new is not leader:
            world.flood(new, random.choice((0, 5, 60, 60)))
            await self._sleep_heartbeats(0.5, 4.0)
        if random.random() < 0.7:
            for host in world.hosts.values():
                if host.name not in minority and serves(host):
                    host.app.compact(0)
        self._fault("heal", "after a pile-up")
        world.heal_links()

    async def _return_steps(self) -> None:
        random, world = self._random, self._world
        found = self._pick_leader_and_follower()
        if found is None:
            return
        leader, follower, others = found
        self._fault("return", f"{leader.name} with {follower}", until=LINKS)
        link = world.network.links[follower, leader.name]
        link.delay_s = random.uniform(22.0, 34.0) * world.plan.heartbeat_ms / 1000
        self._cut_between([leader.name, follower], others)
        world.flood(leader, random.choice((20, 60)))
        await self._sleep_heartbeats(8.0, 10.0)
        # The majority has a new leader, whose entries replace the old leader's tail.
        world.heal_links()
        await self._sleep_heartbeats(0.5, 2.0)
        # Partition the replicas so that only the old leader can win an election.
        second = world.leader()
        if second is None or second is leader:
            return
        world.network.isolate(second.name, self._names())
        around = [name for name in self._names() if name not in (leader.name, second.name)]
        for name in around:
            self._cut_between([name], around)
        world.network.cut(leader.name, follower)
        for _ in range(12):
            await self._sleep_heartbeats(1.0, 1.0)
            if leader in world.serving():
                break
        # New entries reach at most one follower; the delayed responses could fake a quorum.
        for name in [name for name in around if name != follower][1:]:
            world.network.cut(leader.name, name)
        world.flood(leader, random.choice((1, 10)))
        await self._sleep_heartbeats(4.0, 16.0)
        self._fault("heal", "after a return")
        world.heal_links()
        world.network.calm()

    async def _doubt_steps(self) -> None:
        random, world = self._random, self._world
        leader = world.leader()
        if leader is None:
            return
        tail = random.choice((20, 40))
        self._fault("doubt", f"{leader.name} with a tail of {tail}", until=LINKS)
        # These entries reach every replica but no disk, so they are not yet committed.
        beat_s = world.plan.heartbeat_ms / 1000
        for host in world.hosts.values():
            host.disk.extra_sync_s = 4 * beat_s
        world.flood(leader, random.choice((15, 30)))
        await self._sleep_heartbeats(1.0, 2.0)
        # The tail stays on the old leader, which never learns of the earlier commit.
        rest = [name for name in self._names() if name != leader.name]
        self._cut_between([leader.name], rest)
        world.flood(leader, tail)
        for host in world.hosts.values():
            host.disk.extra_sync_s = 0.0
        await self._sleep_heartbeats(10.0, 16.0)
        new = world.leader()
        if new is not None and new is not leader:
            world.flood(new, 2 * tail)
            await self._sleep_heartbeats(1.0, 3.0)
            if random.random() < 0.5:  # forces repair by snapshot
                for name in rest:
                    if serves(world.hosts[name]):
                        world.hosts[name].app.compact(0)
        # Drop buffered messages, which would reveal the conflict in order, from the tail's end.
        for name in rest:
            world.network.reset_connections(leader.name, name)
        self._fault("heal", "after a doubt")
        world.heal_links()
        await self._sleep_heartbeats(4.0, 8.0)

    async def _relapse_steps(self) -> None:
        world = self._world
        found = self._pick_leader_and_follower()
        if found is None:
            return
        leader, follower, others = found
        self._fault("relapse", f"{leader.name}, {follower} gets a snapshot", until=LINKS)
        world.network.isolate(follower, self._names())
        await self._sleep_heartbeats(0.0, 1.0)
        world.flood(leader, 160)
        world.ask(leader, 200)  # advances the read round beyond that of the next incarnation
        await self._sleep_heartbeats(5.0, 10.0)
        for name in (leader.name, *others):
            if serves(world.hosts[name]):
                world.hosts[name].app.compact(0)
        # Drop buffered appends, which would make the snapshot unnecessary.
        for name in (leader.name, *others):
            world.network.reset_connections(name, follower)
        world.heal_links()
        for _ in range(30):
            await self._sleep_heartbeats(0.5, 1.0)
            if _is_installing(world.hosts[follower]):
                break
        world.kill(leader)
        world.restart_later(leader, 0.05)
        for _ in range(30):
            await self._sleep_heartbeats(1.0, 1.0)
            if world.leader() is leader:
                break
            self._transfer(leader)
        await self._sleep(world.plan.install_s)
        # Late responses have arrived. The isolated leader must still confirm its reads.
        self._fault("isolate", f"{leader.name} after a relapse", until=LINKS)
        world.network.isolate(leader.name, self._names())
        for _ in range(14):
            await self._sleep_heartbeats(1.0, 1.0)
            new = world.leader()
            if new is not None and new is not leader:
                world.flood(new, 3)  # clients of the old leader have not switched yet
        self._fault("heal", "after a relapse")
        world.heal_links()

    async def _absence_steps(self) -> None:
        random, world = self._random, self._world
        leader = world.leader()
        if leader is None:
            return
        host = random.choice([host for host in world.hosts.values() if host is not leader])
        # Stale in-memory state after a snapshot shows only if the process survives.
        deadly = 0.3 if "resets" in world.plan.features else 0.7
        is_dead = random.random() < deadly
        self._fault("absence", f"{host.name}, {is_dead=}", until=host.name if is_dead else LINKS)
        if is_dead:
            world.kill(host)
        else:
            world.network.isolate(host.name, self._all_machines())
        self._is_suspended = True
        world.absent = host.name
        for _ in range(4):
            for other in world.serving()[:1]:
                world.flood(other, 16)
            # Wait until retention stops waiting for this replica and deletes messages.
            await self._sleep(0.6 * world.plan.retention_s + 0.2)
        self._is_suspended = False
        if random.random() < deadly:
            # Catching up takes dozens of disk operations: files, marker, log and state.
            power = random.random() < 0.5 and world.plan.flush == "sync"
            world.crash_at(host, random.randrange(1, 150), power=power)
        world.start(host)
        if not is_dead:
            # Drop buffered appends, which would make the snapshot unnecessary.
            for name in self._names():
                if name != host.name:
                    world.network.reset_connections(name, host.name)
            self._fault("heal", "after an absence")
            world.heal_links()
        if "resets" in world.plan.features:
            # Make the replica leader to expose state left over from before the snapshot.
            for _ in range(40):
                await self._sleep_heartbeats(1.0, 1.0)
                if world.leader() is host:
                    break
                self._transfer(host)
        world.absent = ""
