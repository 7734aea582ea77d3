"""One simulation run, from plan to verdict."""

from __future__ import annotations

import asyncio
import gc
import logging
import time
import traceback
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal

from dledger.raft.engine import Engine
from jepsen_tests.history import Record
from jepsen_tests.sim.broker_layer import BrokerClients
from jepsen_tests.sim.broker_membership import BrokerOperator
from jepsen_tests.sim.broker_server import BrokerServer
from jepsen_tests.sim.history_check import check_history
from jepsen_tests.sim.loop import SimulationStuckError, VirtualLoop, run_virtual
from jepsen_tests.sim.membership import Operator
from jepsen_tests.sim.nemesis import Nemesis
from jepsen_tests.sim.oracle import Violation
from jepsen_tests.sim.plan import Plan
from jepsen_tests.sim.raft_layer import RaftClients, RaftServer
from jepsen_tests.sim.world import (
    CONVERGE_BOUND_S,
    PROGRESS_BOUND_S,
    LivenessError,
    World,
)

MESSAGE_BYTES = 400  # allowance for message headers per delivery
Layer = Literal["raft", "broker", "application"]


@dataclass(kw_only=True)
class Settings:
    """The layer to simulate, and the faulty components that a positive control plants in it."""

    layer: Layer = "raft"
    engine_class: type[Engine] = Engine
    server_class: type[Any] | None = None
    clients_class: type[Any] | None = None
    ignores_sync: bool = False
    patches: Callable[[], AbstractContextManager[None]] = nullcontext
    operator_class: type[Operator] = Operator
    write_trace: Callable[[str], None] | None = None


@dataclass(kw_only=True)
class Result:
    """The violations and statistics of a finished run."""

    seed: int
    layer: str
    violations: list[Violation] = field(default_factory=list)
    virtual_s: float = 0.0
    real_s: float = 0.0
    digest: str = ""
    acknowledged: int = 0
    operations: int = 0
    elections: int = 0
    installations: int = 0
    resumed: int = 0  # installations finished at start-up after a crash
    dropped: int = 0  # messages removed by retention or deletion
    faults: dict[str, int] = field(default_factory=dict)
    held_back: int = 0
    delivered: int = 0
    leader_s: float = 0.0  # time from healing until a leader serves
    is_skipped: bool = False  # it lacks a feature that the planted fault needs
    history: list[Record] = field(default_factory=list)
    pairs: frozenset[tuple[str, str]] = frozenset()  # of features that acted on one topic

    @property
    def is_valid(self) -> bool:
        """Whether the run had no violations."""
        return not self.violations


def run_plan(plan: Plan, settings: Settings | None = None) -> Result:
    """Run a plan on its own virtual event loop. Equal plans give equal results."""
    settings = settings or Settings()
    return run_isolated(
        plan.seed, settings, lambda loop, result: _main(loop, plan, settings, result)
    )


def run_isolated(
    seed: int,
    settings: Settings,
    main: Callable[[VirtualLoop, Result], Coroutine[Any, Any, None]],
) -> Result:
    """Run `main` on a new virtual event loop with the planted faults, and return what it fills."""
    result = Result(seed=seed, layer=settings.layer)
    begin = time.process_time()
    was_enabled, disabled_before = gc.isenabled(), logging.root.manager.disable
    gc.disable()  # collection timing is not determined by the seed
    logging.disable(logging.CRITICAL)
    try:
        with settings.patches():
            run_virtual(lambda loop: main(loop, result))
    except SimulationStuckError as error:
        result.violations.append(Violation("stuck", 0.0, str(error)))
    finally:
        logging.disable(disabled_before)
        if was_enabled:
            gc.enable()
    result.real_s = time.process_time() - begin
    return result


async def _main(loop: VirtualLoop, plan: Plan, settings: Settings, result: Result) -> None:
    if settings.layer == "broker":
        server_class, clients_class = BrokerServer, BrokerClients
    else:
        server_class, clients_class = RaftServer, RaftClients  # type: ignore[assignment]
    world = World(
        loop,
        plan,
        settings.server_class or server_class,
        engine_class=settings.engine_class,
        ignores_sync=settings.ignores_sync,
        write_trace=settings.write_trace,
    )
    clients = (settings.clients_class or clients_class)(world)
    observer = asyncio.ensure_future(world.observe())
    try:
        await _phases(world, clients, settings)
    except LivenessError as error:
        world.oracle.violated("liveness", str(error))
    except SimulationStuckError:
        raise
    except Exception as error:  # a harness or client failure invalidates the run
        where = traceback.format_exc().strip().splitlines()[-3].strip()
        world.oracle.violated("exception", f"{type(error).__name__}: {error} ({where})")
    finally:
        observer.cancel()
        for host in world.hosts.values():
            if host.is_running:
                host.app.close_files()
                host.kill()
        close = getattr(clients, "close_files", None)
        if close is not None:
            close()
    _fill(result, world, clients)


async def _phases(world: World, clients: Any, settings: Settings) -> None:
    loop, plan = world.loop, world.plan
    for host in world.hosts.values():
        world.start(host)
    prepare = getattr(clients, "prepare", None)
    await world.wait("a first leader", world.leader, world.leader_bound_s())
    if prepare is not None:
        await prepare()
    world.phase("load")
    until = loop.time() + plan.seconds
    chaos = Nemesis(world, Random(f"chaos/{plan.seed}"))
    breaking = asyncio.ensure_future(chaos.run(until))
    operator_class = settings.operator_class
    if settings.layer == "broker" and operator_class is Operator:
        operator_class = BrokerOperator
    operator = operator_class(world, Random(f"operator/{plan.seed}"))
    is_operated = plan.changes_gap_s > 0 and issubclass(
        settings.server_class or RaftServer, RaftServer | BrokerServer
    )
    changing = asyncio.ensure_future(operator.run(until)) if is_operated else None
    await clients.run(until)
    await breaking
    if changing is not None:
        await changing
    world.phase("heal")
    world.heal()
    healed = loop.time()
    await world.wait("a leader that serves", world.leader, world.leader_bound_s())
    world.leader_s = loop.time() - healed  # type: ignore[attr-defined]
    await clients.prove_progress(loop.time() + PROGRESS_BOUND_S)
    if clients.progress_at < healed:
        raise LivenessError(f"nothing acknowledged within {PROGRESS_BOUND_S} s after healing")
    settle = getattr(clients, "settle", None)
    if settle is not None:
        await settle()
    if is_operated:
        await operator.finish()
    bound_s = CONVERGE_BOUND_S + 2 * plan.install_s  # the first installation may be wasted
    await world.wait("all replicas are equal", world.converged, bound_s)
    if settings.layer == "raft" and not is_operated:
        if not plan.weights:
            check_traffic(world)
        if set(plan.weights) <= {"nap"} and world.oracle.elections > 1:
            world.oracle.violated("needless-election", "a healthy leader was replaced")
    world.phase("final")
    final = clients.final_reads()
    if final is not None:
        await final


def check_traffic(world: World) -> None:
    """Check that a fault-free run sent each entry to each follower only once."""
    log_bytes = max(host.app.log.offset_end for host in world.hosts.values())
    for pair, (deliveries, size_bytes) in world.network.traffic.items():
        bound = 1.1 * log_bytes + MESSAGE_BYTES * deliveries
        if size_bytes > bound:
            world.oracle.violated(
                "resent", f"{pair} carried {size_bytes} bytes for a log of {log_bytes}"
            )


def _fill(result: Result, world: World, clients: Any) -> None:
    loop = world.loop
    for problem in loop.problems:
        world.oracle.violated("unhandled", problem)
    world.add_faults()
    result.history = world.history
    result.virtual_s = loop.time() - world.start_s
    result.acknowledged = clients.acknowledged
    result.operations = sum(hasattr(record, "status") for record in world.history)
    result.elections = world.oracle.elections
    result.installations = world.oracle.installations
    result.resumed = sum(host.resumed for host in world.hosts.values())
    result.dropped = getattr(getattr(world, "dropped", None), "count", 0)
    result.faults = dict(sorted(world.trace.counts.items()))
    result.held_back = world.network.held_back
    result.delivered = world.network.delivered
    result.leader_s = getattr(world, "leader_s", 0.0)
    result.violations = world.oracle.violations + check_history(
        world.history,
        nodes=[host.name for host in world.healthy()],
        start_s=world.start_s,
        finished=not world.oracle.violations,
    )
    for violation in result.violations:
        world.trace.note("VIOLATION", f"{violation.rule}: {violation.text}")
    result.digest = world.trace.digest(world.network.checksum)
