"""A switch between the sites: the operator's command, and the faults that are aimed at it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from random import Random
from typing import Final

from dledger.client.admin.client import AsyncAdmin
from dledger.errors import DLedgerError
from jepsen_tests.sim.application.cluster import MACHINES, SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import Operation
from jepsen_tests.sim.application.scenario import ForceSwitch, Outage, SupersedeSwitch, SwitchSite
from jepsen_tests.sim.application.sites import SITE_LOST, Sites, has_failed
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.nemesis import serves
from jepsen_tests.sim.network import Network

_COMMAND_TIMEOUT_S: Final = 20.0
_POLL_S: Final = 0.05
_UNREACHABLE: Final = {
    "isolated": ("ns", *MACHINES),
    "with-clients": ("ns",),
}

Repeat = Callable[[Callable[[], Awaitable[object]]], Awaitable[object]]


class Switch:
    """One step of a scenario. `repeat` runs a command until it succeeds."""

    def __init__(
        self, cluster: SimulatedCluster, admin: AsyncAdmin, step: SwitchSite, repeat: Repeat
    ) -> None:
        self._cluster = cluster
        self._journal = cluster.journal
        self._admin = admin
        self._step = step
        self._repeat = repeat
        self._random = Random(f"switch/{cluster.scenario.seed}/{step.number}")
        self._groups = [cluster.sites[name] for name in cluster.running]
        self._old = [host for sites in self._groups for host in sites.active]
        self._new = [host for sites in self._groups for host in sites.passive]
        self._doomed: list[Host] = []

    async def run(self) -> None:
        """Run the step."""
        if isinstance(self._step, ForceSwitch):
            await self._force(self._step)
        elif isinstance(self._step, SupersedeSwitch):
            await self._supersede()
        else:
            await self._switch_as_planned()

    async def _switch_as_planned(self) -> None:
        self._cluster.trace.fault("planned-switch", " ".join(host.name for host in self._new))
        operation = Operation(action="switch", begin_s=self._journal.now())
        self._aim_crashes(self._old + self._new, operations_max=30)
        await self._command(force=False, interrupt_s=self._random.uniform(0.0, 1.0))
        self._end(operation)

    async def _force(self, step: ForceSwitch) -> None:
        since_ms = self._cluster.clock.wall_ms()
        await self._wait_until_replicated()
        is_overruled = step.is_overruled and self._journal.has_steady_clocks
        for sites in self._groups if is_overruled else ():
            sites.overruled = {host.name for host in sites.passive}
        self._cluster.trace.fault("forced-switch", f"the active site is {step.outage}")
        operation = Operation(action="force-switch", begin_s=self._journal.now())
        await self._cut_standbys_off(step.lag_s)
        self._begin_outage(step)
        elections = [
            asyncio.create_task(_hold_elections(sites, sites.active, step.elections))
            for sites in self._groups
        ]
        self._aim_crashes(self._new, operations_max=20)
        await self._command(force=True, interrupt_s=self._random.uniform(2.5, 3.5))
        await asyncio.sleep(step.away_s)
        for task in elections:
            task.cancel()
        if is_overruled:
            await self._overrule(since_ms)
        await self._end_outage(step)
        await self._end_forced(operation)

    async def _overrule(self, since_ms: int) -> None:
        """Lose the new site too, and let the old one supersede the switch that it has missed."""
        network = self._cluster.network
        self._cluster.trace.fault("overruled-switch", "the new site is lost too")
        self._stop_active("killed")
        network.severed = {pair for pair in network.severed if {*pair}.isdisjoint(MACHINES)}
        self._sever(self._old, ["ns"])
        network.heal()
        self._start_passive()
        self._aim_crashes(self._old, operations_max=60)
        await self._command(force=True, interrupt_s=self._random.uniform(0, 3), since_ms=since_ms)
        self._old, self._new = self._new, self._old

    async def _supersede(self) -> None:
        await self._wait_until_replicated()
        self._cluster.trace.fault("superseding-switch", " ".join(host.name for host in self._new))
        operation = Operation(action="force-switch", begin_s=self._journal.now())
        self._aim_crashes(self._new, operations_max=60)
        since_ms = self._cluster.clock.wall_ms() - self._random.choice((0, 500, 5000))
        interrupt_s = self._random.uniform(0.0, 3.0)
        await self._command(force=True, interrupt_s=interrupt_s, since_ms=since_ms)
        await self._end_forced(operation)

    async def _end_forced(self, operation: Operation) -> None:
        await _until(lambda: all(sites.is_settled() for sites in self._groups))
        for sites in self._groups:
            sites.record_exports()
            sites.overruled = set()
        self._end(operation)

    def _end(self, operation: Operation) -> None:
        operation.end_s = operation.done_s = self._journal.now()
        self._journal.operations.append(operation)
        for host in self._doomed:
            host.disk.crash_in = 0

    async def _command(
        self, *, force: bool, interrupt_s: float, since_ms: int | None = None
    ) -> None:
        async def switch(sites: Sites) -> None:
            # A leader refuses a time that its clock has yet to reach.
            slow_ms = max(0, *(-host.clock.offset_ms for host in sites.active))
            await self._admin.sites().switch(
                sites.broker_name,
                sites.addresses,
                [host.name for host in sites.active],
                force=force,
                supersede_since_ms=None if since_ms is None else since_ms - slow_ms,
                allow_early_deletion=True,
                timeout_s=_COMMAND_TIMEOUT_S,
                report=partial(self._cluster.trace.note, "operator"),
            )

        for sites in self._groups:
            sites.active, sites.passive = sites.passive, sites.active
            if self._step.is_interrupted:
                with contextlib.suppress(TimeoutError, DLedgerError):
                    await asyncio.wait_for(switch(sites), interrupt_s)
            await self._repeat(partial(switch, sites))

    def _aim_crashes(self, hosts: Sequence[Host], operations_max: int) -> None:
        """Let replicas crash at one of their next disk operations."""
        for sites in self._groups:
            own = [host for host in hosts if host.name in sites.world.hosts]
            for host in self._random.sample(own, min(len(own), self._step.crashes)):
                operations = self._random.randint(1, operations_max)
                power = self._random.random() < 0.5
                text = f"{host.name} at disk operation {operations}, {power=}"
                self._cluster.trace.fault("crash-switching", text)
                sites.world.crash_at(host, operations, power=power)
                self._doomed.append(host)

    # --- The outage ---------------------------------------------------------------------------

    async def _wait_until_replicated(self) -> None:
        """Wait until the standbys have the operator's earlier commands, so that none is lost."""
        for sites in self._groups:
            await wait_until_applied(sites, sites.passive)

    async def _cut_standbys_off(self, lag_s: float) -> None:
        """Cut them off one after the other, so that their logs differ."""
        for host in self._random.sample(self._new, len(self._new)):
            self._sever([host], [each.name for each in self._old])
            await asyncio.sleep(lag_s / 4 / len(self._new))
        await asyncio.sleep(lag_s * 3 / 4)

    def _begin_outage(self, step: ForceSwitch) -> None:
        self._sever(self._old, _UNREACHABLE.get(step.outage, ()))
        self._stop_active(step.outage)

    def _stop_active(self, outage: Outage) -> None:
        for sites in self._groups:
            stop = {"killed": sites.world.kill, "powered-off": sites.world.power_off}
            for host in sites.active if outage in stop else ():
                host.refused = host.refused or SITE_LOST
                stop[outage](host)

    def _start_passive(self) -> None:
        for sites in self._groups:
            for host in sites.passive:
                if host.refused == SITE_LOST:
                    host.refused = None
                    sites.world.restart_later(host, self._random.choice((0.0, 0.0, 2.0)))

    async def _end_outage(self, step: ForceSwitch) -> None:
        network = self._cluster.network
        self._cluster.trace.note("WORLD", "the lost site returns")
        self._aim_crashes(self._old, operations_max=60)
        network.severed = {
            pair for pair in network.severed if {*pair}.isdisjoint({"ns", *MACHINES})
        }
        network.heal()
        self._start_passive()
        await asyncio.sleep(step.link_s)
        self._cluster.trace.note("WORLD", "the link between the sites returns")
        network.severed = set()
        network.heal()

    def _sever(self, hosts: Iterable[Host], machines: Iterable[str]) -> None:
        sever(self._cluster.network, hosts, machines)


def sever(network: Network, hosts: Iterable[Host], machines: Iterable[str]) -> None:
    """Cut links, so that the end of another fault does not restore them."""
    for host, machine in itertools.product(hosts, machines):
        network.severed |= {(host.name, machine), (machine, host.name)}
        network.isolate(host.name, [machine])


async def wait_until_applied(sites: Sites, hosts: Iterable[Host]) -> None:
    """Wait until some replicas have applied all that their broker group has committed."""
    await _until(sites.is_settled)
    index = max(host.app.node.commit_index for host in filter(serves, sites.active))
    for host in hosts:
        await _until(partial(_has_applied, host, index))


async def _hold_elections(sites: Sites, hosts: Sequence[Host], count: int) -> None:
    """Raise the term of a site by transfers of the leadership, or by restarts of a lone voter."""

    async def transfer(host: Host) -> None:
        with contextlib.suppress(DLedgerError):
            await host.app.node.transfer_leadership()

    def leaders() -> list[Host]:
        return [host for host in hosts if serves(host) and host.app.node.is_serving]

    for _ in range(count):
        await _until(leaders)
        leader = leaders()[0]
        if len(hosts) > 1 and leader.process is not None:
            leader.process.spawn(transfer(leader))
        else:
            sites.world.kill(leader)
            sites.world.restart_later(leader, 0.0)
        await asyncio.sleep(2 * _POLL_S)


def _has_applied(host: Host, index: int) -> bool:
    if not serves(host):
        return has_failed(host)
    return bool(host.app.node.applied_index >= index and host.app.node.position.is_usable)


async def _until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - no event reports the state of another process
        await asyncio.sleep(_POLL_S)
