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
    Bench,
    Injection,
    Nemesis,
    wire_proof,
)


def both_ways(left: Iterable[str], right: Iterable[str]) -> list[Pair]:
    """Return all directed pairs between two sets of hosts."""
    right = list(right)
    return [pair for a in left for b in right for pair in ((a, b), (b, a))]


class _Cut(Nemesis):
    """Base class for nemeses that cut a set of links."""

    def start_cut(self, bench: Bench, injection: Injection, pairs: Sequence[Pair]) -> Injection:
        injection.details["droppedBefore"] = bench.network.dropped()
        injection.details["token"] = bench.cuts.add(pairs)
        injection.details["pairs"] = len(pairs)
        return injection

    def end(self, bench: Bench, injection: Injection) -> None:
        """Heal the partition and record the dropped packets."""
        after = bench.network.dropped()
        bench.cuts.remove(injection.details.pop("token"))
        wire_proof(injection, injection.details.pop("droppedBefore"), after)


class IsolateNemesis(_Cut):
    """Isolation (F1) of the target from its peers, or also from clients and the nameserver."""

    name = "F1"
    title = "partition: isolate"
    targets = (LEADER, LEADER, FOLLOWER, MINORITY)

    def begin(self, bench: Bench) -> Injection:
        """Isolate the target."""
        group, target = bench.group(), self.choose_target(bench)
        alone = bench.pick(group, target)
        rest = [member for member in bench.cluster.replicas if member not in alone]
        everybody = bench.chance.random() < 0.5
        if everybody:
            rest += [bench.cluster.nameserver_host, *bench.client_hosts]
        variant = f"isolate {target}" + (" from all hosts" if everybody else " from its peers")
        return self.start_cut(bench, Injection(variant, alone, group), both_ways(alone, rest))


class TopologyNemesis(_Cut):
    """Partial partitions (F2): a bridge, a ring of majorities, or one-way cuts."""

    name = "F2"
    title = "partition: bridge, ring, one-way"
    targets = (LEADER, LEADER, FOLLOWER)

    def begin(self, bench: Bench) -> Injection:
        """Create a partition with a random topology."""
        group = bench.group()
        target = self.choose_target(bench)
        first = bench.pick(group, target)[0]
        others = [member for member in bench.members(group) if member != first]
        bench.chance.shuffle(others)
        # Followers do not talk to each other, so a cut has an effect only on the leader's links.
        # Sort the leader first: every topology cuts the links of `first` and `others[0]`.
        leader = bench.leader(group)
        others.sort(key=lambda member: member != leader)
        shape = bench.chance.choice(["bridge", "deaf", "mute", "ring", "half-deaf"])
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
        return self.start_cut(bench, Injection(variant, [first], group), pairs)


class ClientCutNemesis(_Cut):
    """Client partitions (F3): a client with the minority, a client alone, or the Raft port."""

    name = "F3"
    title = "partition: clients, Raft port"
    targets = (LEADER, LEADER, FOLLOWER)

    def begin(self, bench: Bench) -> Injection:
        """Create a random kind of partition."""
        group, target = bench.group(), self.choose_target(bench)
        alone = bench.pick(group, target)
        rest = [member for member in bench.cluster.replicas if member not in alone]
        client = bench.chance.choice(list(bench.client_hosts))
        others = [host for host in bench.client_hosts if host != client]
        shapes = ["client with the minority", "client alone"]
        if bench.capabilities.backend is not Backend.PROXY:
            shapes.append("raft port only")  # requires a packet filter
        shape = bench.chance.choice(shapes)
        injection = Injection(f"{shape} ({target})", [*alone], group)
        if shape == "client with the minority":
            far = [*rest, bench.cluster.nameserver_host, *others]
            injection.targets.append(client)
            return self.start_cut(bench, injection, both_ways([*alone, client], far))
        if shape == "client alone":
            injection.targets = [client]
            far = [*bench.cluster.replicas, bench.cluster.nameserver_host]
            return self.start_cut(bench, injection, both_ways([client], far))
        self.start_cut(bench, injection, [])
        bench.namespaces.cut_port(alone, RAFT_PORT)
        injection.details["port"] = RAFT_PORT
        return injection

    def end(self, bench: Bench, injection: Injection) -> None:
        """Heal the partition and unblock the Raft port."""
        super().end(bench, injection)
        if "port" in injection.details:
            bench.namespaces.cut_port([], RAFT_PORT)


class ToothlessNemesis(IsolateNemesis):
    """A partition that has no effect: the positive control K19 of the harness itself."""

    title = "partition without effect"

    def start_cut(self, bench: Bench, injection: Injection, pairs: Sequence[Pair]) -> Injection:
        """Cut a link that carries no traffic."""
        nobody = (bench.cluster.nameserver_host, bench.cluster.nameserver_host)
        return super().start_cut(bench, injection, [nobody])
