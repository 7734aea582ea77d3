"""Partition nemeses (F1, F2, F3). The proof of each fault is its count of dropped packets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from jepsen_tests.hosts.addressing import RAFT_PORT
from jepsen_tests.hosts.capabilities import Backend
from jepsen_tests.hosts.network import Pair
from jepsen_tests.nemeses.base import (
    FOLLOWER,
    LEADER,
    MINORITY,
    Injection,
    Nemesis,
    NemesisContext,
    record_dropped_packets,
)


def both_ways(left: Iterable[str], right: Iterable[str]) -> list[Pair]:
    """Return all directed pairs between two sets of hosts."""
    right = list(right)
    return [pair for a in left for b in right for pair in ((a, b), (b, a))]


class _Cut(Nemesis):
    """Base class for nemeses that cut a set of links."""

    def start_cut(
        self, context: NemesisContext, injection: Injection, pairs: Sequence[Pair]
    ) -> Injection:
        injection.details["droppedBefore"] = context.network.dropped()
        injection.details["token"] = context.cuts.add(pairs)
        injection.details["pairs"] = len(pairs)
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Heal the partition and record the dropped packets."""
        after = context.network.dropped()
        context.cuts.remove(injection.details.pop("token"))
        record_dropped_packets(injection, injection.details.pop("droppedBefore"), after)


class IsolateNemesis(_Cut):
    """Isolation (F1) of the target from its peers, or also from clients and the nameserver."""

    name = "F1"
    title = "partition: isolate"
    targets = (LEADER, LEADER, FOLLOWER, MINORITY)

    def begin(self, context: NemesisContext) -> Injection:
        """Isolate the target."""
        group, target = context.group(), self.choose_target(context)
        alone = context.pick(group, target)
        rest = [member for member in context.cluster.replicas if member not in alone]
        all_hosts = context.rng.random() < 0.5
        if all_hosts:
            rest += [context.cluster.nameserver_host, *context.client_hosts]
        variant = f"isolate {target}" + (" from all hosts" if all_hosts else " from its peers")
        return self.start_cut(context, Injection(variant, alone, group), both_ways(alone, rest))


class TopologyNemesis(_Cut):
    """Partial partitions (F2): a bridge, a ring of majorities, or one-way cuts."""

    name = "F2"
    title = "partition: bridge, ring, one-way"
    targets = (LEADER, LEADER, FOLLOWER)

    def begin(self, context: NemesisContext) -> Injection:
        """Create a partition with a random topology."""
        group = context.group()
        target = self.choose_target(context)
        first = context.pick(group, target)[0]
        others = [member for member in context.members(group) if member != first]
        context.rng.shuffle(others)
        # Followers do not talk to each other, so a cut has an effect only on the leader's links.
        # Sort the leader first: every topology cuts the links of `first` and `others[0]`.
        leader = context.leader(group)
        others.sort(key=lambda member: member != leader)
        shape = context.rng.choice(["bridge", "deaf", "mute", "ring", "half-deaf"])
        pairs: list[Pair]
        if shape == "bridge":
            # The middle host reaches both sides, which cannot reach each other.
            middle = others.pop()
            half = len(others) // 2
            left, right = [first, *others[:half]], others[half:]
            pairs = both_ways(left, right)
            variant = f"bridge over {middle}"
        elif shape == "ring" and len(others) >= 4:
            ring = [first, *others]
            size = len(ring)
            pairs = [
                (a, b)
                for i, a in enumerate(ring)
                for j, b in enumerate(ring)
                if (i - j) % size not in (0, 1, size - 1)
            ]
            variant = "ring of majorities"
        elif shape == "deaf":
            pairs = [(other, first) for other in others]
            variant = f"{target} receives from no peer"
        elif shape == "half-deaf":
            pairs = [(others[0], first)]
            variant = f"{target} does not receive from {others[0]}"
        else:
            pairs = [(first, other) for other in others]
            variant = f"{target} sends to no peer"
        return self.start_cut(context, Injection(variant, [first], group), pairs)


class ClientCutNemesis(_Cut):
    """Client partitions (F3): a client with the minority, a client alone, or the Raft port."""

    name = "F3"
    title = "partition: clients, Raft port"
    targets = (LEADER, LEADER, FOLLOWER)

    def begin(self, context: NemesisContext) -> Injection:
        """Create a random kind of partition."""
        group, target = context.group(), self.choose_target(context)
        alone = context.pick(group, target)
        rest = [member for member in context.cluster.replicas if member not in alone]
        client = context.rng.choice(list(context.client_hosts))
        others = [host for host in context.client_hosts if host != client]
        shapes = ["client with the minority", "client alone"]
        if context.capabilities.backend is not Backend.PROXY:
            shapes.append("raft port only")  # requires a packet filter
        shape = context.rng.choice(shapes)
        injection = Injection(f"{shape} ({target})", [*alone], group)
        if shape == "client with the minority":
            far = [*rest, context.cluster.nameserver_host, *others]
            injection.targets.append(client)
            return self.start_cut(context, injection, both_ways([*alone, client], far))
        if shape == "client alone":
            injection.targets = [client]
            far = [*context.cluster.replicas, context.cluster.nameserver_host]
            return self.start_cut(context, injection, both_ways([client], far))
        self.start_cut(context, injection, [])
        context.namespaces.cut_port(alone, RAFT_PORT)
        injection.details["port"] = RAFT_PORT
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Heal the partition and unblock the Raft port."""
        super().end(context, injection)
        if "port" in injection.details:
            context.namespaces.cut_port([], RAFT_PORT)


class IneffectiveNemesis(IsolateNemesis):
    """A partition that has no effect: the positive control K19 of the harness itself."""

    title = "partition without effect"

    def start_cut(
        self, context: NemesisContext, injection: Injection, pairs: Sequence[Pair]
    ) -> Injection:
        """Cut a link that carries no traffic."""
        unused_link = (context.cluster.nameserver_host, context.cluster.nameserver_host)
        return super().start_cut(context, injection, [unused_link])
