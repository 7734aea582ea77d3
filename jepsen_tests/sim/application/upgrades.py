"""Rolling upgrades and rollbacks, as in `docs/operations/upgrade.md`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from broker.replicated.feature_levels import NEWEST
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.draft import Draft
from jepsen_tests.sim.application.scenario import Install
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.world import CONVERGE_BOUND_S, World

# The features that cannot start at an old level, or that change the replicas during the upgrade.
_BEFORE_5: Final = (
    "rollback",
    "protection",
    "damage",
    "replace-replica",
    "restore",
    "forced-switch",
)
_BEFORE_4: Final = ("message-size-limit", "team-quota", "planned-switch", "upgrade-from-4")
EXCLUDED: Final = {3: _BEFORE_5 + _BEFORE_4, 4: _BEFORE_5}  # by the old level
_POLL_S: Final = 0.1
_STOP_S: Final = 10.0  # after which a replica is killed


def draw(level: int) -> Callable[[Draft], None]:
    """Return a draw of an upgrade from a feature level, one broker group after the other."""

    def draw_upgrade(draft: Draft) -> None:
        random = draft.random
        replicas = max(draft.cluster.replicas, random.choice((1, 3, 3)))
        draft.change_cluster(old_level=(level,), replicas=(replicas,))
        installs: list[tuple[str, int, bool]] = []
        for name in random.sample(draft.broker_names, len(draft.broker_names)):
            count = draft.cluster.of(name).replicas + draft.cluster.of(name).standbys
            tried = random.sample(range(count), random.randrange(count) * (random.random() < 0.5))
            installs += [(name, at, is_rollback) for is_rollback in (False, True) for at in tried]
            installs += [(name, at, False) for at in random.sample(range(count), count)]
        times = sorted(random.uniform(1.0, draft.seconds) for _ in installs)
        for at_s, (name, at, is_rollback) in zip(times, installs, strict=True):
            draft.add(Install, at_s=at_s, broker_name=name, replica=at, is_rollback=is_rollback)

    return draw_upgrade


async def run(cluster: SimulatedCluster) -> None:
    """Run the installations of a scenario, upgrade what they leave, and wait for the new level."""
    scenario, loop, begin_s = cluster.scenario, cluster.loop, cluster.loop.time()
    if not scenario.cluster.old_level:
        return
    for step in scenario.steps:
        if isinstance(step, Install) and step.broker_name in cluster.worlds:
            await asyncio.sleep(begin_s + step.at_s - loop.time())
            hosts = list(cluster.worlds[step.broker_name].hosts.values())
            level = scenario.cluster.old_level if step.is_rollback else NEWEST
            await _install(cluster, step.broker_name, hosts[step.replica % len(hosts)], level)
            cluster.journal.done.append(step)
    await asyncio.sleep(begin_s + scenario.seconds - loop.time())
    for name, world in cluster.worlds.items():
        for host in world.hosts.values():
            await _install(cluster, name, host, NEWEST)
    for name, world in cluster.worlds.items():

        def is_raised(name: str = name) -> bool:
            return name not in cluster.running or cluster.releases[name].reached_level() == NEWEST

        await world.wait(f"{name} has the newest level", is_raised, CONVERGE_BOUND_S)


async def _install(cluster: SimulatedCluster, name: str, host: Host, level: int) -> None:
    """Restart a replica with another release, once all replicas have caught up."""
    world, levels = cluster.worlds[name], cluster.releases[name].levels
    is_too_late = level < min(levels.values())  # a rollback needs a replica that is still old
    if level == levels[host.name] or is_too_late:
        return
    await _wait_for_replicas(cluster, name)
    if host.is_running and host.process is not None:
        await asyncio.wait({host.process.spawn(_stop(world, host))}, timeout=_STOP_S)
    world.kill(host)
    cluster.trace.fault("install", f"{host.name} gets level {level:d}")
    levels[host.name] = level
    world.start(host)
    await _wait_for_replicas(cluster, name)


async def _stop(world: World, host: Host) -> None:
    await host.app.broker.stop()
    world.kill(host)


async def _wait_for_replicas(cluster: SimulatedCluster, name: str) -> None:
    """Wait until all replicas of a running broker group have applied a new commit index."""
    world, index = cluster.worlds[name], 0
    while name in cluster.running:
        if (leader := world.leader()) is not None:
            index = index or leader.app.node.commit_index
            nodes = [host.app.node if host.is_running else None for host in world.hosts.values()]
            if all(node is not None and node.applied_index >= index for node in nodes):
                return
        await asyncio.sleep(_POLL_S)
