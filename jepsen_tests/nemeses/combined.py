"""Combined nemesis (F14): overlapping faults and shifting majorities."""

from __future__ import annotations

import time

from dledger.errors import DLedgerError
from jepsen_tests.hosts.capabilities import Capabilities
from jepsen_tests.nemeses.base import LEADER, Injection, Nemesis, NemesisContext
from jepsen_tests.nemeses.disks import PowerNemesis
from jepsen_tests.nemeses.links import LinkNemesis
from jepsen_tests.nemeses.partitions import IsolateNemesis, TopologyNemesis, both_ways
from jepsen_tests.nemeses.processes import KillNemesis, PauseNemesis

_SECOND_AFTER_S = 0.7
_PILE_UP_S = 1.0


class MixNemesis(Nemesis):
    """Two overlapping faults (F14); every third injection is a majority shift instead.

    A majority shift has three steps:

    1. The leader is partitioned from its peers but not from clients, so uncommitted writes
       accumulate in its log.
    2. A new leader commits writes together with the third replica.
    3. The new leader loses power and the partition heals. The old leader and the third replica
       now form the majority, and only the third replica has the acknowledged writes.
    """

    name = "F14"
    title = "two faults at once; shifting majorities"
    targets = (LEADER,)
    needs_images = True
    hold_s = (3.0, 5.0)

    def __init__(self) -> None:
        self._injections = 0

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return why disk images are unavailable, or ""."""
        return capabilities.loop

    def begin(self, context: NemesisContext) -> Injection:
        """Inject two random faults or start a majority shift."""
        self._injections += 1
        if self._injections % 3 == 1:
            return self._begin_majority_shift(context)
        kinds: list[type[Nemesis]] = [
            IsolateNemesis,
            TopologyNemesis,
            KillNemesis,
            PauseNemesis,
            LinkNemesis,
            PowerNemesis,
        ]
        first, second = (kind() for kind in context.rng.sample(kinds, 2))
        parts = [(first, first.begin(context))]
        time.sleep(_SECOND_AFTER_S)
        try:
            parts.append((second, second.begin(context)))
        except DLedgerError:
            # For example, the first fault left no leader to target. Continue with one fault.
            parts[0][1].details["alone"] = True
        return Injection(
            " + ".join(f"{n.name} {i.variant}" for n, i in parts),
            sorted({target for _, i in parts for target in i.targets}),
            parts[0][1].group,
            {"parts": parts},
        )

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Heal the faults in reverse order, or complete the majority shift."""
        if "dance" in injection.details:
            self._end_majority_shift(context, injection)
            return
        parts = injection.details.pop("parts")
        for nemesis, part in reversed(parts):
            nemesis.end(context, part)
            injection.proof[nemesis.name] = {"bit": part.took_effect, **part.proof}
        for replica in context.cluster.replicas:
            context.cluster.start(replica)
        injection.took_effect = all(part.took_effect for _, part in parts)

    # --- majority shift ---

    def _begin_majority_shift(self, context: NemesisContext) -> Injection:
        group = context.group()
        old = context.leader(group)
        seen = context.monitor.current(group)
        peers = [member for member in context.members(group) if member != old]
        injection = Injection("majority shift", [old], group, {"dance": old})
        injection.details["droppedBefore"] = context.network.dropped()
        injection.details["token"] = context.cuts.add(both_ways([old], peers))
        term = seen.term if seen is not None else 0
        new = context.cluster.wait_leader_change(group, term, 5.0)
        injection.details["new"] = new.id if new is not None else None
        time.sleep(_PILE_UP_S)
        return injection

    def _end_majority_shift(self, context: NemesisContext, injection: Injection) -> None:
        details = injection.details
        old, new = details.pop("dance"), details.pop("new")
        dropped = context.network.dropped() - details.pop("droppedBefore")
        injection.proof = {"packetsDropped": dropped, "newLeader": new}
        if new is None:
            context.cuts.remove(details.pop("token"))
            injection.took_effect = False
            return
        injection.targets.append(new)
        power = PowerNemesis()
        loss = _cut_power(context, power, new, injection.group)
        context.cuts.remove(details.pop("token"))
        third = context.cluster.wait_leader_change(injection.group, 0, 6.0)
        injection.proof |= loss.proof
        injection.proof["thenLed"] = third.id if third is not None else None
        injection.proof["oldLeader"] = old
        power.end(context, loss)
        injection.took_effect = dropped > 0 and loss.took_effect is True


def _cut_power(context: NemesisContext, power: PowerNemesis, replica: str, group: str) -> Injection:
    return power.begin_on(context, [replica], Injection(f"power loss of {replica}", [], group))
