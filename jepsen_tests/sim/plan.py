"""Run plans: the sizes, latencies and fault mix derived from a seed."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal

FAULTS = (
    "kill",
    "kill-leader",
    "power",
    "power-leader",
    "power-all",
    "power-majority",
    "pause",
    "pause-leader",
    "isolate",
    "isolate-leader",
    "one-way",
    "halves",
    "bridge",
    "ring",
    "heal",
    "slow-link",
    "narrow-link",
    "reset",
    "slow-disk",
    "fail-sync",
    "disk-full",
    "crash-point",
    "clock-jump",
    "bit-flip",
    "compact",
    "transfer",
    "flood",
    "pile-up",
    "return",
)

# Fault schedules that need many conditions to coincide. They use a separate random generator (see
# `aim`), so they do not change a seed's other faults.
AIMED = "doubt"
AIMED_SHARE = 0.25
DEPOSED_SHARE = 0.25
EXTRA_FAULT_SHARES = {"hold-up": 0.15, "edited-replicas": 0.08, "stranger": 0.05, "bad-start": 0.08}
# Self-healing faults of the broker layer; also drawn separately.
STALL_SHARE = 0.25
OFF_BY_DAYS = "wrong-days"
OFF_BY_DAYS_SHARE = 0.08
RETENTION_SHARE = 0.4
STORAGE_FAULTS = ("crash-sealing", "crash-deleting", "upgrade")
STORAGE_FAULT_SHARE = 0.15
CHANGES_SHARE = 0.4
ASYNC_SHARE = 0.12
DURATION_FACTOR = 0.3
NAPS_SHARE = 0.1
ASYNC_UNSAFE_FAULTS = (
    "bad-start",
    "power",
    "power-leader",
    "power-all",
    "power-majority",
    "fail-sync",
    "bit-flip",
)

FEATURES = ("offsets", "transactions", "delays", "group")
MORE_FEATURES = ("pops", "topics")  # also drawn separately
MORE_SHARE = 0.2


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The parameters of one run, derived from a seed or written out in a test.

    Attributes:
        seed: Seed for all randomness during the run.
        replicas: Number of replicas: 1, 3 or 5.
        seconds: Virtual time under load and faults.
        weights: Relative frequency of each fault. Unlisted faults never occur.
        gap_s: Mean time between faults.
        clients: Number of writing clients.
        rate: Maximum operations per second over all clients.
        heartbeat_ms: Heartbeat interval; the other Raft timeouts are multiples of it.
        delay_s, jitter_s: Packet latency and jitter.
        sync_s: Disk sync latency.
        segment_bytes: CommitLog segment size.
        body_bytes: Maximum message body size.
        window: In-flight operations per client (broker layer).
        retries: Whether producers retry after an unknown outcome (broker layer).
        features: Optional workloads (broker layer); see `jepsen_tests.sim.workloads`.
        append_bytes_max: Maximum bytes of entries per Raft append.
        retention_s: Message retention time; 0 means unlimited (broker layer).
        snapshot_s: Interval between state snapshots (broker layer).
        flush: Flush mode, as in `broker.toml` (broker layer).
        changes_gap_s: Mean time between membership changes; 0 disables them.
        install_s: Duration of a snapshot installation.
        proposal_timeout_ms: Time after which a proposal's outcome is unknown.
    """

    seed: int
    replicas: int = 5
    seconds: float = 20.0
    weights: dict[str, float] = field(default_factory=dict)
    gap_s: float = 0.6
    clients: int = 3
    rate: float = 60.0
    heartbeat_ms: int = 75
    delay_s: float = 0.0005
    jitter_s: float = 0.0005
    sync_s: float = 0.002
    segment_bytes: int = 64 * 1024
    body_bytes: int = 600
    window: int = 4
    append_bytes_max: int = 1024 * 1024
    retention_s: float = 0.0
    snapshot_s: float = 300.0
    flush: Literal["sync", "async"] = "sync"
    retries: bool = False
    features: tuple[str, ...] = ()
    changes_gap_s: float = 0.0
    install_s: float = 0.01
    proposal_timeout_ms: int = 5_000

    @property
    def clocks_jump(self) -> bool:
        """Whether the plan has faults that move wall clocks."""
        return not {"clock-jump", OFF_BY_DAYS}.isdisjoint(self.weights)


def make_plan(
    seed: int,
    *,
    replicas: int | None = None,
    seconds: float | None = None,
) -> Plan:
    """Draw a plan by swarm testing: each seed omits most kinds of faults.

    Mixing all faults would hide bugs that need the same two faults many times.
    """
    random = Random(f"plan/{seed}")
    kinds = [name for name in FAULTS if name != "heal"]
    chosen = random.sample(kinds, random.choice((0, 1, 1, 2, 2, 2, 3, 3, 3, 4, 4, 6, 6, 10)))
    weights = {name: random.choice((1.0, 1.0, 2.0, 4.0)) for name in chosen}
    if weights:
        weights["heal"] = sum(weights.values()) * random.choice((0.2, 0.5, 1.0))
    return Plan(
        seed=seed,
        replicas=replicas or random.choice((3, 5, 5)),
        seconds=seconds or random.choice((8.0, 15.0, 25.0)),
        weights=weights,
        gap_s=random.choice((0.15, 0.4, 0.4, 0.8, 1.6)),
        clients=random.choice((1, 2, 4)),
        rate=random.choice((8.0, 20.0, 20.0, 80.0)),
        heartbeat_ms=random.choice((75, 150, 150, 300)),
        delay_s=random.choice((0.0002, 0.001, 0.005, 0.02)),
        jitter_s=random.choice((0.0, 0.0005, 0.005, 0.03)),
        sync_s=random.choice((0.0003, 0.002, 0.01, 0.04)),
        body_bytes=random.choice((10, 300, 3_000, 12_000)),
        window=random.choice((1, 2, 6)),
        append_bytes_max=random.choice((1_000, 20_000, 1024 * 1024)),
        retries=random.random() < 0.5,
        features=tuple(name for name in FEATURES if random.random() < 0.3),
        # A separate generator leaves the seed's other faults unchanged.
        changes_gap_s=Random(f"changes/{seed}").choice((0.0, 0.0, 1.0, 4.0)),
    )


def plan_for(layer: str, plan: Plan) -> Plan:
    """Add layer-specific faults and options, drawn with separate generators."""
    random = Random(f"beside/{plan.seed}")
    for name, share in EXTRA_FAULT_SHARES.items():
        if random.random() < share and plan.weights:
            weight = sum(plan.weights.values()) * random.choice((0.1, 0.5))
            plan = replace(plan, weights={**plan.weights, name: weight})
    if layer == "raft" and random.random() < NAPS_SHARE:
        return replace(plan, weights={"nap": 1.0}, changes_gap_s=0.0)
    if layer == "raft":
        return with_deposed_leaders(aim(plan))
    plan = with_storage_faults(with_resets(with_retention(shortened(plan))))
    return with_async_flush(with_install_time(with_stalls(with_lite_topics(plan))))


def with_deposed_leaders(plan: Plan) -> Plan:
    """For some seeds, add faults that depose a leader without its knowledge.

    Also draw the duration of snapshot installations.
    """
    random = Random(f"install/{plan.seed}")
    plan = replace(plan, install_s=random.choice((0.01, 0.01, 0.3, 1.5)))
    if not plan.weights or random.random() >= DEPOSED_SHARE:
        return plan
    kind = random.choice(("sever", "relapse"))
    weights = {**plan.weights, kind: sum(plan.weights.values())}
    return replace(plan, weights=weights, install_s=1.5 if kind == "relapse" else plan.install_s)


def shortened(plan: Plan) -> Plan:
    """Shorten the plan and usually use three replicas, since brokers cost more CPU.

    Most bugs show early in a run, so many short runs find more than a few long runs.
    """
    random = Random(f"brief/{plan.seed}")
    return replace(
        plan,
        seconds=round(DURATION_FACTOR * plan.seconds, 1),
        replicas=3 if random.random() < 0.85 else plan.replicas,
        clients=min(plan.clients, 2),
        rate=min(plan.rate, 20.0),
        gap_s=min(plan.gap_s, 0.8),
    )


def with_retention(plan: Plan) -> Plan:
    """Add more workloads and, for some seeds, a short retention time.

    With short retention, the plan also writes enough data for segments to be deleted, and takes
    replicas offline until they need a snapshot. Broker layer only: the raft layer compacts on
    request.
    """
    random = Random(f"retention/{plan.seed}")
    features = [name for name in MORE_FEATURES if random.random() < MORE_SHARE]
    plan = replace(
        plan,
        features=(*plan.features, *features),
        snapshot_s=random.choice((1.5, 6.0, 300.0)),
        changes_gap_s=plan.changes_gap_s if random.random() < CHANGES_SHARE else 0.0,
    )
    if random.random() >= RETENTION_SHARE:
        return plan
    weights = dict(plan.weights)
    if weights:
        weights["absence"] = sum(weights.values()) * random.choice((0.3, 1.0))
    return replace(
        plan,
        weights=weights,
        retention_s=random.choice((0.5, 0.8, 1.5)),
        body_bytes=max(plan.body_bytes, 3_000),
        rate=max(plan.rate, 20.0),
    )


def with_storage_faults(plan: Plan) -> Plan:
    """For some seeds, add crashes in storage upkeep."""
    random = Random(f"storage/{plan.seed}")
    weights, total = dict(plan.weights), sum(plan.weights.values())
    for name in STORAGE_FAULTS:
        # An older release cannot store that timers belong to a deleted topic.
        is_possible = name != "upgrade" or "topics" not in plan.features
        if random.random() < STORAGE_FAULT_SHARE and weights and is_possible:
            weights[name] = total * random.choice((0.3, 1.0))
    return replace(plan, weights=weights)


def with_resets(plan: Plan) -> Plan:
    """Add the offset reset workload for some seeds."""
    if Random(f"resets/{plan.seed}").random() >= MORE_SHARE:
        return plan
    return replace(plan, features=(*plan.features, "resets"))


def with_lite_topics(plan: Plan) -> Plan:
    """Add the workload of lite topics for some seeds."""
    if Random(f"lite/{plan.seed}").random() >= MORE_SHARE:
        return plan
    return replace(plan, features=(*plan.features, "lite"))


def with_stalls(plan: Plan) -> Plan:
    """For some seeds, add disk stalls that make proposals time out.

    The leader keeps leading, because the followers still respond. Some seeds also get a wall clock
    that is temporarily days off.
    """
    random = Random(f"stall/{plan.seed}")
    weights, total = dict(plan.weights), sum(plan.weights.values())
    timeout_ms = plan.proposal_timeout_ms
    if weights and random.random() < STALL_SHARE:
        weights["stall"] = total * random.choice((0.5, 1.0))
        timeout_ms = random.choice((150, 400, 1_000))
    if weights and random.random() < OFF_BY_DAYS_SHARE:
        weights[OFF_BY_DAYS] = total * random.choice((0.2, 0.5))
    if weights and "pops" in plan.features and random.random() < STALL_SHARE:
        weights["clock-jump"] = total  # receipt handles contain wall-clock times
    return replace(plan, weights=weights, proposal_timeout_ms=timeout_ms)


def with_install_time(plan: Plan) -> Plan:
    """Draw a snapshot installation time, up to that of a multi-gigabyte snapshot."""
    random = Random(f"install/{plan.seed}")
    return replace(plan, install_s=random.choice((0.01, 0.01, 0.5, 3.0)))


def with_async_flush(plan: Plan) -> Plan:
    """For some seeds, use `flush = "async"` with only the faults that it tolerates.

    These are process crashes, and power loss on one follower at a time while all other replicas are
    healthy; see `docs/guarantees.md`.
    """
    random = Random(f"flush/{plan.seed}")
    if random.random() >= ASYNC_SHARE:
        return plan
    if random.random() < 0.3:
        weights = {"power-follower": 1.0}
        return replace(plan, flush="async", weights=weights, delay_s=0.001, jitter_s=0.001)
    weights = {
        name: weight for name, weight in plan.weights.items() if name not in ASYNC_UNSAFE_FAULTS
    }
    return replace(plan, flush="async", weights=weights, changes_gap_s=0.0)


def aim(plan: Plan) -> Plan:
    """Add the `doubt` fault schedule for some seeds.

    The schedule needs the raft layer's clients, which can flood a leader. Appends are kept small,
    so that a replica learns the commit index before it has all committed entries.
    """
    if not plan.weights or Random(f"aim/{plan.seed}").random() >= AIMED_SHARE:
        return plan
    return replace(
        plan,
        weights={**plan.weights, AIMED: sum(plan.weights.values())},
        append_bytes_max=min(plan.append_bytes_max, 20_000),
    )
