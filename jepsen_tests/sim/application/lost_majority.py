"""The loss of a broker group's majority, and the runbook's remedy: a restore of its survivor.

The nameserver, the other broker groups and all clients keep running.
"""

from __future__ import annotations

import asyncio
from random import Random

from jepsen_tests.sim.application.backups import Backup
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import Operation
from jepsen_tests.sim.application.ledger.switches import stored_ids
from jepsen_tests.sim.application.scenario import LoseMajority
from jepsen_tests.sim.application.sites import SITE_LOST
from jepsen_tests.sim.application.switches import sever, wait_until_applied
from jepsen_tests.sim.host import Host


async def lose_majority(cluster: SimulatedCluster, backup: Backup, step: LoseMajority) -> None:
    """Run the step. It does nothing if no replica is intact, or the survivor gets damaged."""
    journal, random = cluster.journal, Random(f"majority/{cluster.scenario.seed}/{step.number}")
    intact = [
        (name, host)
        for name, world in cluster.running.items()
        for host in world.hosts.values()
        if len(world.hosts) > 1 and not host.damaged
    ]
    if not intact:
        return
    name, survivor = random.choice(intact)
    world = cluster.running[name]
    lost = [host for host in world.hosts.values() if host is not survivor]
    begin_s = await cluster.take_census()
    replicated = stored_ids(journal)
    await wait_until_applied(cluster.sites[name], [survivor])
    cluster.trace.fault("lost-majority", f"{survivor.name} survives")
    await _cause_outage(cluster, name, survivor, lost, step)
    if survivor.damaged:
        for host in lost:
            host.refused = None if host.refused == SITE_LOST else host.refused
            world.start(host)
        return
    cluster.stop_broker_group(name)
    backup.copy_survivor(name, survivor)
    last_index = backup.restore(name, None)
    journal.unreplicated |= journal.sent.keys() - replicated
    operation = Operation(action="lose-majority", begin_s=begin_s, broker_name=name)
    journal.operations.append(operation)
    world.oracle.restart()
    cluster.censuses[name].continue_from(last_index)
    cluster.start_broker_group(name)
    operation.end_s = operation.done_s = await cluster.take_census()


async def _cause_outage(
    cluster: SimulatedCluster, name: str, survivor: Host, lost: list[Host], step: LoseMajority
) -> None:
    """Let the majority go on without the survivor, and then stop it."""
    sever(cluster.network, [survivor], [host.name for host in lost])
    await asyncio.sleep(step.loss_s)
    for host in lost:
        host.refused = host.refused or SITE_LOST
        cluster.worlds[name].power_off(host)
    cluster.network.severed = set()
    cluster.network.heal()
    await asyncio.sleep(step.away_s)
