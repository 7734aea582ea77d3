"""One run of a scenario: its steps, then the drain, then the verdict."""

from __future__ import annotations

import asyncio
import itertools
import traceback
from random import Random

from broker.catalog.service import SILENCE_S
from jepsen_tests.sim.application import outages, upgrades
from jepsen_tests.sim.application import scenario as steps
from jepsen_tests.sim.application.celery_application import CeleryApplication
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.ledger import rules, switches
from jepsen_tests.sim.application.ledger.journal import ALWAYS, LOSING
from jepsen_tests.sim.application.members import Member
from jepsen_tests.sim.application.operator import Operator
from jepsen_tests.sim.application.pairs import Pair, exercised_pairs
from jepsen_tests.sim.application.progress import Progress, ProgressError
from jepsen_tests.sim.application.scenario import BROKER_NAMES, Scenario
from jepsen_tests.sim.application.senders import Senders
from jepsen_tests.sim.loop import SimulationStuckError, VirtualLoop
from jepsen_tests.sim.nemesis import Nemesis
from jepsen_tests.sim.scenario import Result, Settings, run_isolated
from jepsen_tests.sim.world import CONVERGE_BOUND_S, LivenessError

_CATALOG_S = SILENCE_S + CONVERGE_BOUND_S  # a fetch may be waiting on a dead connection


def run_scenario(scenario: Scenario, settings: Settings | None = None) -> Result:
    """Run a scenario on its own virtual event loop. Equal scenarios give equal results."""
    chosen = settings or Settings(layer="application")
    return run_isolated(
        scenario.seed, chosen, lambda loop, result: Run(loop, scenario, chosen).run(result)
    )


class Run:
    """The application, the operator and the nemeses of a scenario."""

    def __init__(self, loop: VirtualLoop, scenario: Scenario, settings: Settings) -> None:
        self._loop = loop
        self._scenario = scenario
        cluster = self._cluster = SimulatedCluster(loop, scenario, settings)
        self._journal = cluster.journal
        self._violated = cluster.worlds[BROKER_NAMES[0]].oracle.violated
        self._senders = Senders(cluster)
        self._members = {
            group.name: [Member(cluster, group, number) for number in range(len(group.members))]
            for group in scenario.groups
        }
        self._celery = CeleryApplication(cluster)
        self._operator = Operator(cluster, self._senders, self._members, self._celery)
        self._pairs: frozenset[Pair] = frozenset()

    async def run(self, result: Result) -> None:
        """Run the scenario and fill the result."""
        with self._cluster.opened():
            try:
                await self._phases()
            except LivenessError as error:
                self._violated("liveness", str(error))
            except ProgressError as error:
                self._violated(*error.args)
            except SimulationStuckError:
                raise
            except Exception as error:  # a harness or client failure invalidates the run
                where = traceback.extract_tb(error.__traceback__)[-1]
                text = f"{type(error).__name__}: {error} ({where.filename}:{where.lineno})"
                self._violated("exception", text)
            finally:
                for member in self._all_members():
                    member.kill()
                self._senders.close()
        self._fill(result)

    async def _phases(self) -> None:
        cluster, operator = self._cluster, self._operator
        names = BROKER_NAMES[: self._scenario.cluster.broker_groups]
        await operator.wait(operator.process.spawn(cluster.start(names)))
        await operator.wait(operator.process.spawn(operator.set_up()))
        self._senders.start()
        upgrading = operator.process.spawn(upgrades.run(cluster))
        operating = await self._run_steps()
        cluster.heal()
        for member in self._all_members():
            member.start()
        self._celery.start_workers()
        await operator.wait(upgrading)
        await operator.wait(operating)
        await operator.wait(operator.process.spawn(operator.finish()))
        await operator.wait(operator.process.spawn(operator.resume()))
        for member in self._all_members():
            member.start()  # a release may have stopped it
        await self._senders.wait_idle()
        await self._celery.wait_idle()
        if self._journal.find(*LOSING, during=ALWAYS):
            await operator.wait(operator.process.spawn(cluster.take_census()))
            switches.void_lost(self._journal)
        self._journal.drain_s = self._journal.now()
        progress = Progress(cluster, self._senders, self._celery, operator)
        await progress.drain()
        self._pairs = exercised_pairs(self._journal)
        proofs = (
            progress.prove_tools,
            progress.prove_sends,
            progress.prove_routing,
            progress.prove_size_limit,
        )
        for prove in (*proofs, progress.prove_cleanup, progress.prove_team):
            if self._is_violated():
                return
            await prove()
        if not self._is_violated():
            await self._compare_replicas()

    def _is_violated(self) -> bool:
        broken = rules.violations(self._journal)
        for rule, text in broken:
            self._violated(rule, text)
        return bool(broken)

    def _all_members(self) -> list[Member]:
        return list(itertools.chain.from_iterable(self._members.values()))

    # --- The steps ----------------------------------------------------------------------------

    async def _run_steps(self) -> asyncio.Task[None]:
        """Run the steps until the scenario's end, and return the task of the operator's."""
        loop, scenario = self._loop, self._scenario
        begin_s = loop.time()
        self._cluster.trace.note("WORLD", "the steps begin")
        randoms = {name: Random() for name in BROKER_NAMES}
        nemeses = {
            name: Nemesis(world, randoms[name], begin_s + scenario.seconds)
            for name, world in self._cluster.worlds.items()
        }
        operating = self._operator.process.spawn(self._run_operator_steps(begin_s))
        for step in scenario.steps:
            await asyncio.sleep(begin_s + step.at_s - loop.time())
            if isinstance(step, steps.Send):
                self._senders.send(step)
            elif isinstance(step, steps.Publish | steps.QueueStep):
                self._celery.begin(step)
            elif isinstance(step, steps.StartMember):
                self._members[step.group][step.member].start()
            elif isinstance(step, steps.StopMember):
                member = self._members[step.group][step.member]
                self._operator.process.spawn(member.stop(is_killed=step.is_killed))
                self._journal.done.append(step)
            elif isinstance(step, steps.Fault) and step.broker_name in self._cluster.running:
                if isinstance(step, steps.GroupOutage):
                    outages.inject(self._cluster, step)
                else:
                    randoms[step.broker_name].seed(f"fault/{scenario.seed}/{step.number}")
                    nemeses[step.broker_name].apply(step.kind)
                self._journal.done.append(step)
        await asyncio.sleep(begin_s + scenario.seconds - loop.time())
        return operating

    async def _run_operator_steps(self, begin_s: float) -> None:
        for step in self._scenario.steps:
            if isinstance(step, steps.OperatorStep):
                await asyncio.sleep(begin_s + step.at_s - self._loop.time())
                await self._operator.run(step)
                self._journal.done.append(step)

    # --- The verdict --------------------------------------------------------------------------

    async def _compare_replicas(self) -> None:
        first, is_settled = self._cluster.worlds[BROKER_NAMES[0]], self._cluster.catalog.is_settled
        await first.wait("the catalog has one owner and equal copies", is_settled, _CATALOG_S)
        for name, world in self._cluster.running.items():
            if self._scenario.cluster.standbys:
                is_settled = self._cluster.sites[name].is_settled
                await world.wait("only the active site votes", is_settled, CONVERGE_BOUND_S)
            await world.wait("all replicas are equal", world.converged, CONVERGE_BOUND_S)
            hosts = world.healthy()
            if len(hosts) > 1 and not any(host.damaged for host in hosts):
                digests = {host.name: host.app.broker.store.digest() for host in hosts}
                if len(set(digests.values())) > 1:
                    self._violated("state-digest", f"replicas differ: {digests}")

    def _fill(self, result: Result) -> None:
        cluster, sent = self._cluster, self._journal.sent.values()
        for problem in self._loop.problems:
            self._violated("unhandled", problem)
        oracles = [world.oracle for world in cluster.worlds.values()]
        result.violations = [violation for oracle in oracles for violation in oracle.violations]
        for violation in result.violations:
            cluster.trace.note("VIOLATION", f"{violation.rule}: {violation.text}")
        result.virtual_s = self._journal.now()
        result.acknowledged = sum(each.status == "acknowledged" for each in sent)
        result.operations = len(sent) + sum(map(len, self._journal.deliveries.values()))
        result.elections = sum(oracle.elections for oracle in oracles)
        result.installations = sum(oracle.installations for oracle in oracles)
        result.dropped = sum(census.count for census in cluster.censuses.values())
        result.faults = dict(sorted(cluster.trace.counts.items()))
        result.held_back = cluster.network.held_back
        result.delivered = cluster.network.delivered
        result.pairs = self._pairs
        # Not the bytes themselves: `doctor` reads real paths and memory sizes.
        result.digest = cluster.trace.digest(cluster.network.delivered)
