"""Link nemesis (F6): packet loss, rate limits, delay, reordering and corruption."""

from __future__ import annotations

from jepsen_tests.hosts.capabilities import Backend, Capabilities
from jepsen_tests.hosts.link_shape import LinkShape
from jepsen_tests.hosts.network import Pair
from jepsen_tests.nemeses.base import ALL, FOLLOWER, LEADER, Injection, Nemesis, NemesisContext

_LOSS_PERCENT = (5, 10, 20, 30)
_RATES = ("256kbit", "1mbit", "3mbit")
_LOSS, _RATE, _DELAY, _REORDER, _CORRUPTION, _ALL = (
    "loss",
    "rate limit",
    "delay",
    "duplicates and reordering",
    "damage",
    "everything",
)
# The frame counters that must all increase for the fault to have taken effect.
_EVIDENCE = {
    _DELAY: ("delayed",),
    _REORDER: ("duplicated", "overtook"),
    _CORRUPTION: ("corrupted",),
    _ALL: ("delayed", "lost", "duplicated"),
}


class LinkNemesis(Nemesis):
    """Faulty links (F6) from the target and, half of the time, also to the target.

    Cycles in random order through packet loss, a rate limit, a delay of 20-100 ms with jitter,
    duplication with reordering, bit flips (which checksums turn into loss), and a combination.
    Proof: the counters of affected packets.
    """

    name = "F6"
    title = "packet loss, delay, rate limits, reordering"
    targets = (LEADER, LEADER, FOLLOWER, ALL)
    hold_s = (4.0, 7.0)

    def __init__(self) -> None:
        self._kinds: list[str] = []

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return why namespaces, `tbf` or raw sockets are unavailable, or ""."""
        if capabilities.backend is Backend.PROXY:
            return "needs namespaces"
        return capabilities.tbf or capabilities.packet

    def begin(self, context: NemesisContext) -> Injection:
        """Apply the next kind of fault to the target's links."""
        group, target = context.group(), self.choose_target(context)
        chosen = context.pick(group, target)
        network = context.namespaces
        kind = self._next_kind(context)
        if kind == _LOSS:
            percent = context.rng.choice(_LOSS_PERCENT)
            injection = Injection(f"{percent} % loss from {target}", chosen, group, {"kind": kind})
            injection.details["lost"] = network.lost()
            network.set_loss(chosen, percent)
            return injection
        if kind == _RATE:
            rate = context.rng.choice(_RATES)
            for replica in chosen:
                network.set_rate(replica, rate)
            return Injection(f"{rate} from {target}", chosen, group, {"kind": kind})
        shape = _draw_shape(context, kind)
        both = context.rng.random() < 0.5
        links = dict.fromkeys(_pairs(context, chosen, both=both), shape)
        details = {"kind": kind, "before": network.link_counts()}
        network.set_links(links, str(context.rng.getrandbits(32)))
        where = "to and from" if both else "from"
        injection = Injection(f"{kind} {where} {target}", chosen, group, details)
        injection.proof["shape"] = {name: n for name, n in shape.to_json().items() if n}
        return injection

    def _next_kind(self, context: NemesisContext) -> str:
        if not self._kinds:
            self._kinds = [_LOSS, _RATE, *_EVIDENCE]
            context.rng.shuffle(self._kinds)
        return self._kinds.pop()

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Heal the links and record the packet counters."""
        network = context.namespaces
        kind = injection.details.pop("kind")
        if kind == _LOSS:
            lost = network.lost() - injection.details.pop("lost")
            network.set_loss((), 0)
            injection.proof["packetsLost"] = lost
            injection.took_effect = lost > 0
            return
        if kind in _EVIDENCE:
            counts = network.link_counts()
            counts.subtract(injection.details.pop("before"))
            network.set_links({}, "")
            injection.proof["frames"] = {name: n for name, n in counts.items() if n}
            injection.took_effect = all(counts[name] > 0 for name in _EVIDENCE[kind])
            return
        held = 0
        for replica in injection.targets:
            drops, overlimits = network.queue_drops(replica)
            held += drops + overlimits
            network.set_rate(replica, "")
        injection.proof["packetsHeldBack"] = held
        injection.took_effect = held > 0


def _draw_shape(context: NemesisContext, kind: str) -> LinkShape:
    rng = context.rng
    delay_ms = rng.uniform(20, 100)
    jitter_ms = delay_ms * rng.uniform(0.1, 0.9)
    if kind == _DELAY:
        return LinkShape(delay_ms=delay_ms, jitter_ms=jitter_ms)
    if kind == _REORDER:
        # Only frames in flight can be overtaken, so add a small delay.
        duplicate, reorder = rng.uniform(0.02, 0.1), rng.uniform(0.05, 0.25)
        return LinkShape(delay_ms=10, jitter_ms=5, duplicate=duplicate, reorder=reorder)
    if kind == _CORRUPTION:
        return LinkShape(corrupt=rng.uniform(0.01, 0.1))
    return LinkShape(
        delay_ms=20, jitter_ms=10, loss=0.05, duplicate=0.05, reorder=0.05, corrupt=0.01
    )


def _pairs(context: NemesisContext, chosen: list[str], *, both: bool) -> list[Pair]:
    """Return the directed links between `chosen` and all other replicas and clients."""
    partners = [*context.cluster.replicas, *context.client_hosts]
    pairs = {(one, other) for one in chosen for other in partners if one != other}
    if both:
        pairs |= {(other, one) for one, other in pairs}
    return sorted(pairs)
