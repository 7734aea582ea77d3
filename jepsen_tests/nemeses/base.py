"""The nemesis base class, its context, target selection and fault records."""

from __future__ import annotations

import itertools
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from jepsen_tests.databases import DatabaseServer
from jepsen_tests.hosts.capabilities import Capabilities
from jepsen_tests.hosts.cluster import ClusterUnderTest
from jepsen_tests.hosts.network import NamespaceNetwork, Network, Pair
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.hosts.volumes import ImageVolumes
from jepsen_tests.nemeses.leader_monitor import LeaderMonitor

LEADER, FOLLOWER, MINORITY, MAJORITY, ALL = "leader", "follower", "minority", "majority", "all"
CLIENT = "client"  # a client process; only some nemeses support this target
TARGETS = (LEADER, FOLLOWER, MINORITY, MAJORITY, ALL, CLIENT)


class CutTable:
    """The union of the network cuts of concurrent nemeses."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._cuts: dict[int, frozenset[Pair]] = {}
        self._ids = itertools.count(1)

    def add(self, pairs: Iterable[Pair]) -> int:
        """Add cuts and return a token for `remove`."""
        token = next(self._ids)
        self._cuts[token] = frozenset(pairs)
        self._apply()
        return token

    def remove(self, token: int) -> None:
        """Heal the cuts added under `token`, except those that another token also covers."""
        self._cuts.pop(token, None)
        self._apply()

    def clear(self) -> None:
        """Heal all cuts."""
        self._cuts.clear()
        self._apply()

    def _apply(self) -> None:
        self._network.cut(frozenset().union(*self._cuts.values()))


@dataclass
class NemesisContext:
    """The cluster, network and clients that nemeses act on.

    Attributes:
        run_id: Included in the name of every resource that this run creates.
        client_hosts: The hosts on which the workers run.
        worker_pids: Returns the pids of the running workers, by host.
        target: The target of every injection, or "" to let each nemesis choose at random.
        database: The workload's database server, if it has one.
    """

    cluster: ClusterUnderTest
    network: Network
    capabilities: Capabilities
    monitor: LeaderMonitor
    rng: random.Random
    run_id: str
    client_hosts: Sequence[str]
    worker_pids: Callable[[], Mapping[str, int]]
    target: str = ""
    database: DatabaseServer | None = None
    cuts: CutTable = field(init=False)

    def __post_init__(self) -> None:
        self.cuts = CutTable(self.network)

    def group(self) -> str:
        """Return a random broker group."""
        return self.rng.choice(self.cluster.plan.group_names())

    def members(self, group: str) -> list[str]:
        """Return a broker group's replicas."""
        return self.cluster.plan.replica_ids(group)

    def leader(self, group: str) -> str:
        """Return a broker group's leader.

        Raises:
            HarnessError: The group has no leader.
        """
        leader = self.cluster.leader(group)
        if leader is None:
            raise HarnessError(f"cannot choose a target: {group} has no leader")
        return leader

    def pick(self, group: str, target: str) -> list[str]:
        """Return the replicas for a target; for `majority` and `all`, the leader comes first."""
        members = self.members(group)
        leader = self.leader(group)
        others = [member for member in members if member != leader]
        self.rng.shuffle(others)
        size = len(members)
        match target:
            case "leader":
                return [leader]
            case "follower":
                return others[:1]
            case "minority":
                candidates = [leader, *others]
                self.rng.shuffle(candidates)
                return candidates[: max(1, (size - 1) // 2)]
            case "majority":
                return [leader, *others[: size // 2]]
            case "all":
                return [leader, *others]
        if target == CLIENT:
            raise HarnessError("this nemesis cannot target a client")
        raise HarnessError(f"unknown target {target}: expected one of {', '.join(TARGETS)}")

    @property
    def namespaces(self) -> NamespaceNetwork:
        """The namespace network, for nemeses that need more than cuts."""
        if not isinstance(self.network, NamespaceNetwork):
            raise HarnessError("needs network namespaces")
        return self.network

    @property
    def images(self) -> ImageVolumes:
        """The disk images, for nemeses that require them."""
        if not isinstance(self.cluster.volumes, ImageVolumes):
            raise HarnessError("needs disk images")
        return self.cluster.volumes


@dataclass
class Injection:
    """One injected fault. `proof` and `took_effect` are final after `Nemesis.end`."""

    variant: str
    targets: list[str]
    group: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    proof: dict[str, Any] = field(default_factory=dict)
    took_effect: bool | None = None


class Nemesis(ABC):
    """A family of faults. Call `begin`, wait, then call `end`; one injection at a time."""

    name: ClassVar[str]
    title: ClassVar[str]
    targets: ClassVar[tuple[str, ...]] = (LEADER, FOLLOWER)
    needs_images: ClassVar[bool] = False
    needs_clock: ClassVar[bool] = False
    hold_s: ClassVar[tuple[float, float]] = (2.5, 4.5)
    settings: ClassVar[Mapping[str, Mapping[str, Any]]] = {}  # required in each `broker.toml`

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return why this nemesis cannot run on this machine, or "" if it can."""
        return ""

    def choose_target(self, context: NemesisContext) -> str:
        """Return the target of the next injection."""
        if context.target:
            return context.target
        return context.rng.choice(self.targets)

    @abstractmethod
    def begin(self, context: NemesisContext) -> Injection:
        """Inject the fault.

        Raises:
            HarnessError: The injection failed and was rolled back.
        """

    @abstractmethod
    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Heal the fault and set `injection.proof` and `injection.took_effect`."""


def record_dropped_packets(injection: Injection, before: int, after: int) -> None:
    """Record the number of dropped packets as proof that a partition took effect."""
    injection.proof["packetsDropped"] = after - before
    injection.took_effect = after > before
