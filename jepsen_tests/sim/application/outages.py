"""Faults that hit all replicas of a broker group at once: their drawing and their injection."""

from __future__ import annotations

from typing import Final

from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.draft import SECONDS, Draft
from jepsen_tests.sim.application.scenario import GroupOutage

KINDS: Final = (
    *("group-killed", "group-powered-off", "group-paused", "group-isolated"),
    *("group-without-peers", "group-without-nameserver"),
)
_LONG_S: Final = 15.0  # longer than any interval at which broker groups hear from each other


def draw(draft: Draft) -> None:
    """Add outages of any broker group. Most scenarios also last longer, with more sends."""
    random = draft.random
    if random.random() < 0.6:
        draft.seconds = max(draft.seconds, SECONDS + _LONG_S)
    for _ in range(random.choice((1, 1, 2, 3))):
        at_s = random.uniform(0.0, min(draft.seconds - 1.0, 1.5 * SECONDS))
        outage = {"kind": random.choice(KINDS), "seconds": random.choice((1.0, 4.0, _LONG_S))}
        draft.add(GroupOutage, at_s=at_s, broker_name=random.choice(draft.broker_names), **outage)
        for _ in range(3):
            topic = random.choice([each for each in draft.topics if each.name != "logs"])
            draft.send(topic, at_s=random.uniform(at_s, draft.seconds), size_bytes=0)


def inject(cluster: SimulatedCluster, step: GroupOutage) -> None:
    """Begin an outage. It ends by itself, or with all other faults."""
    world, network = cluster.worlds[step.broker_name], cluster.network
    cluster.trace.fault(step.kind, step.broker_name, seconds=step.seconds)
    unreachable = {
        "group-isolated": list(network.machines),
        "group-without-peers": [name for each in cluster.worlds.values() for name in each.hosts],
        "group-without-nameserver": ["ns"],
    }.get(step.kind)
    if unreachable is not None:
        for name in world.hosts:
            network.isolate(name, [each for each in unreachable if each not in world.hosts])
        network.after(step.seconds, world.heal_links)
        return
    for host in world.hosts.values():
        if not host.is_running or host.process is None:
            continue
        if step.kind == "group-paused":
            host.process.pause()
            network.after(step.seconds, host.process.resume)
        else:
            (world.kill if step.kind == "group-killed" else world.power_off)(host)
            world.restart_later(host, step.seconds)
