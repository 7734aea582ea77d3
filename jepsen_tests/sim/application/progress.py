"""The progress that a cluster must make once all faults have ended and all consumers run."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from dledger.errors import DLedgerError
from jepsen_tests.sim.application import teams, tools
from jepsen_tests.sim.application.celery_application import CeleryApplication
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.ledger import outcomes, routing, rules
from jepsen_tests.sim.application.ledger.journal import ROLLED_BACK, Sent
from jepsen_tests.sim.application.operator import Operator
from jepsen_tests.sim.application.scenario import (
    DAY_S,
    SEGMENT_BYTES,
    DeleteDeadLetters,
    Diagnose,
    Publish,
    RaiseIdLimit,
    RaiseTeamQuota,
    Send,
    SkipTime,
    Step,
)
from jepsen_tests.sim.application.senders import Senders
from jepsen_tests.sim.machine_faults import WRONG_HOURS
from jepsen_tests.sim.world import World

DRAIN_BOUND_S: Final = 75.0  # the lock of a killed ordered consumer lasts 60 s
BOUND_S: Final = 30.0
CLEANUP_BOUND_S: Final = 120.0  # a pass deletes up to 64 segments, and each can take a second
_POLL_S: Final = 0.25
_POLLS_PER_REMEDY: Final = 20
_SKIP_INTERVAL_S: Final = 5.0
_SLOW_POLL_S: Final = 1.0
_CLOCK_ERROR_S: Final = 3600.0  # more than all clock jumps of a run
_BEYOND_RETENTION_S: Final = 40 * DAY_S
_LOG_SLACK_BYTES: Final = 3 * SEGMENT_BYTES  # one segment is active
_FIRST_NUMBER: Final = 1000  # above those of the scenario's steps


class ProgressError(Exception):
    """A phase has taken too long. The arguments are the rule's name and the obstacle."""


class Progress:
    """The phases after a scenario's last step. Each raises `ProgressError` if it takes too long."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        senders: Senders,
        celery: CeleryApplication,
        operator: Operator,
    ) -> None:
        self._cluster = cluster
        self._scenario = cluster.scenario
        self._journal = cluster.journal
        self._senders = senders
        self._celery = celery
        self._operator = operator
        self._numbers = itertools.count(_FIRST_NUMBER)

    async def drain(self) -> None:
        """Wait until nothing is owed. Skip to the end of long delays when only those remain.

        The ledger reports what is still owed afterwards.
        """
        cluster, journal = self._cluster, self._journal
        await asyncio.sleep(cluster.network.quiet_at + 1.0 - cluster.loop.time())
        if not journal.has_steady_clocks:
            for world in cluster.running.values():
                await world.wait("no clock is days off", partial(_has_right_days, world), BOUND_S)
            await self._skip_time(self._lateness_s(0.0) if self._has_delays() else _CLOCK_ERROR_S)
        # The census cannot read a restored log while its leader repairs it.
        deadline_s = journal.now() + BOUND_S
        while journal.now() < deadline_s and any(
            copy.removal and copy.removal.cause == "restore"
            for sent in journal.sent.values()
            for copy in journal.originals(sent)
        ):
            await asyncio.sleep(_SLOW_POLL_S)
            await self._operator.wait(self._operator.process.spawn(cluster.take_census()))
        await self._wait_for_deliveries()

    def _lateness_s(self, sent_s: float) -> float:
        """Return the most that the wrong clock of its leader can add to a message's delay."""
        if self._journal.has_steady_clocks:
            return 0.0
        is_days = "wrong-days" in self._scenario.faults and sent_s <= self._journal.drain_s
        return _CLOCK_ERROR_S + WRONG_HOURS * 3600 * is_days

    def _has_delays(self) -> bool:
        """Return whether there may be delayed messages, which push consumers' retries are too."""
        journal = self._journal
        return any(sent.delay_s for sent in journal.sent.values()) or any(
            each.troubles and self._scenario.group(each.group).kind == "push"
            for each in itertools.chain.from_iterable(journal.deliveries.values())
        )

    async def _wait_for_deliveries(self) -> None:
        while True:
            is_drained = await self._is_drained(skips_delays=True)
            if is_drained:
                await self._skip_delays()
                is_drained = await self._is_drained(skips_delays=False)
            await self._operator.wait(self._operator.process.spawn(self._cluster.take_census()))
            # The census can find an output of a retry that was not owed, stored just now.
            if not is_drained or not any(self._waiting(skips_delays=False)):
                break
        if rows := self._senders.waiting_rows:
            raise ProgressError("outbox", f"the outbox still has {', '.join(rows)}")

    async def _skip_delays(self) -> None:
        if (delay_s := max(map(self._delay_left_s, self._journal.sent.values()), default=0)) > 0:
            await self._skip_time(math.ceil(delay_s))

    def _delay_left_s(self, sent: Sent) -> float:
        journal = self._journal
        may_repeat = sent.kind == "dedup-id"  # its second send may have come after its window
        if sent.status == "refused" or not sent.delay_s:
            return 0.0
        if journal.originals(sent) and not may_repeat:
            return 0.0
        delay_s = sent.delay_s + self._lateness_s(sent.begin_s)
        return delay_s - journal.elapsed_min(min(sent.end_s, journal.now()), journal.now())

    async def _is_drained(self, *, skips_delays: bool) -> bool:
        """Wait until nothing is owed. Give up if no less is owed after `DRAIN_BOUND_S`."""
        journal, count_before = self._journal, math.inf
        while (count := sum(1 for _ in self._waiting(skips_delays))) < count_before:
            count_before, deadline_s = count, journal.now() + DRAIN_BOUND_S
            for polls in itertools.count(1):
                if not any(self._waiting(skips_delays)):
                    return True
                if journal.now() >= deadline_s:
                    break
                if polls % _POLLS_PER_REMEDY == 0:
                    await self._make_room()
                await asyncio.sleep(_POLL_S)
        return False

    def _waiting(self, skips_delays: bool) -> Iterator[str]:
        """Yield the id of each message for each delivery or send that is still due."""
        journal = self._journal
        yield from self._senders.waiting_rows
        yield from (task.id for _, task in routing.owed(journal))
        owed = (sent for _, sent in outcomes.owed(journal))
        for sent in itertools.chain(owed, outcomes.missing(journal)):
            if not skips_delays or self._delay_left_s(sent) <= 0:
                yield sent.id

    async def _make_room(self) -> None:
        """Free what consumers cannot free: dead letters, deduplication ids, quotas and timers."""
        cluster, operator = self._scenario.cluster, self._operator
        if self._scenario.faults:  # a pause with an unknown outcome may have arrived late
            await operator.wait(operator.process.spawn(operator.resume()))
        if cluster.disk_bytes:
            await self._operate(DeleteDeadLetters(at_s=0.0, number=next(self._numbers)))
        if cluster.ids_max:
            await self._operate(RaiseIdLimit(at_s=0.0, number=next(self._numbers)))
        if cluster.team_quota:
            await self._operate(RaiseTeamQuota(at_s=0.0, number=next(self._numbers)))
        # One second's delayed messages can exceed their share of so small a disk, and fill it.
        if cluster.timers_max or (cluster.disk_bytes and self._senders.waiting_rows):
            await self._skip_delays()

    async def prove_tools(self) -> None:
        """Require that `consumer why` finds no lag, and that `doctor` finds no problem."""
        admin = self._operator.admin

        async def backlogs() -> str:
            for group in self._scenario.groups:
                if causes := await tools.backlog_causes(self._cluster, admin, group.name):
                    return causes[0]
            return ""

        async def problems() -> str:
            found = (await tools.run_doctor(self._cluster)).problems
            return next((text for check, text in found if not self._is_expected(check)), "")

        await self._make_room()
        await self._require("no-lag", backlogs, DRAIN_BOUND_S)
        await self._require("healthy", problems, BOUND_S)
        await self._operate(Diagnose(at_s=0.0, number=next(self._numbers)))
        await self._wait_for_deliveries()  # a retry that was not owed may have sent an output

    def _is_expected(self, check: str) -> bool:
        """Return whether a problem can outlast the faults."""
        worlds = self._cluster.running.values()
        if any(host.refused for world in worlds for host in world.hosts.values()):
            return True  # a damaged replica has stopped
        is_split = any(len(group.topics) > 1 for group in self._scenario.groups)
        return check == "subscriptions" and is_split

    async def prove_sends(self) -> None:
        """Require that each consumed topic accepts a send, and the first one every kind of send."""
        scenario = self._scenario
        topics = [each.name for each in scenario.topics if scenario.is_consumed(each.name)]
        wanted = [Send(at_s=0.0, number=0, topic=name) for name in topics]
        for step in scenario.steps if wanted else ():
            if isinstance(step, Send):
                wanted.append(
                    replace(wanted[0], kind=step.kind, delay_s=min(step.delay_s, _POLL_S))
                )
        wanted = list(dict.fromkeys(wanted))

        async def refusal() -> str:
            sends = [self._senders.send(replace(s, number=next(self._numbers))) for s in wanted]
            await self._senders.wait_idle()
            errors = [sent.error if sent.error != ROLLED_BACK else "" for [sent] in sends]
            wanted[:] = itertools.compress(wanted, errors)
            return next(filter(None, errors), "")

        await self._require("sends-accepted", refusal, BOUND_S)
        await self._wait_for_deliveries()

    async def prove_routing(self) -> None:
        """Require that Celery's exchanges accept tasks, which show the bindings that are left."""
        published = (step for step in self._scenario.steps if isinstance(step, Publish))
        wanted = sorted({(step.exchange, step.routing_key) for step in published})

        async def refusal() -> str:
            count_before = len(self._journal.tasks)
            for exchange, key in wanted:
                number = next(self._numbers)
                self._celery.begin(
                    Publish(at_s=0.0, number=number, exchange=exchange, routing_key=key)
                )
            await self._celery.wait_idle()
            tasks = list(self._journal.tasks.values())[count_before:]
            return next((task.error for task in tasks if task.error), "")

        if wanted:
            await self._require("sends-accepted", refusal, BOUND_S)
            await asyncio.sleep(_SLOW_POLL_S)  # for a task that should not arrive
            await self._wait_for_deliveries()

    async def prove_size_limit(self) -> None:
        """Require that the logs are within their size limit, apart from what must stay."""
        cluster, limit = self._cluster, self._scenario.cluster.retention_bytes

        async def excess() -> str:
            for name, world in cluster.running.items():
                kept_bytes = outcomes.kept_bytes_max(self._journal, name)
                if (log_bytes := _log_bytes(world)) > limit + 2 * kept_bytes + _LOG_SLACK_BYTES:
                    return (
                        f"{name} has {log_bytes:,} bytes of log, of which {kept_bytes:,} are kept"
                    )
            return ""

        if limit:
            await self._require("size-limit", excess, CLEANUP_BOUND_S)

    async def prove_cleanup(self) -> None:
        """Require that the logs return to their documented size after all retention times."""

        journal, skipped_s = self._journal, -math.inf

        async def excess() -> str:
            nonlocal skipped_s
            # Late sends and compaction write segments that are younger than the last skip.
            if journal.now() - skipped_s >= _SKIP_INTERVAL_S:
                skipped_s = journal.now()
                await self._skip_time(_BEYOND_RETENTION_S)
            if text := next(rules.leftovers(journal), ""):
                return text
            for name, world in self._cluster.running.items():
                stored_bytes = self._cluster.censuses[name].stored_bytes
                if (log_bytes := _log_bytes(world)) > 2 * stored_bytes + _LOG_SLACK_BYTES:
                    return f"{name} has {log_bytes:,} bytes of log for {stored_bytes:,} of messages"
            return ""

        await self._require("disk-use", excess, CLEANUP_BOUND_S)
        await self._wait_for_deliveries()

    async def prove_team(self) -> None:
        """Require that every broker group has the team, and counts nothing that is gone."""
        admin, scenario = self._operator.admin, self._scenario
        if scenario.cluster.team_quota:
            await self._require("team-usage", lambda: teams.discrepancy(admin, scenario), BOUND_S)

    async def _require(
        self, rule: str, obstacle: Callable[[], Awaitable[str]], bound_s: float
    ) -> None:
        """Call a function as the operator until it returns no obstacle."""

        async def attempt() -> str:
            try:
                return await obstacle()
            except DLedgerError as error:
                return str(error)

        operator, deadline_s = self._operator, self._journal.now() + bound_s
        while text := await operator.wait(operator.process.spawn(attempt())):
            if self._journal.now() >= deadline_s:
                raise ProgressError(rule, f"{bound_s:g} s after the drain: {text}")
            await asyncio.sleep(_SLOW_POLL_S)

    async def _skip_time(self, seconds: float) -> None:
        await self._operate(SkipTime(at_s=0.0, number=next(self._numbers), seconds=seconds))

    async def _operate(self, step: Step) -> None:
        await self._operator.wait(self._operator.process.spawn(self._operator.run(step)))


def _has_right_days(world: World) -> bool:
    return all(abs(host.clock.offset_ms) < 1000 * _CLOCK_ERROR_S for host in world.hosts.values())


def _log_bytes(world: World) -> int:
    """Return the size of the largest log on the disks of a broker group."""
    logs = [host.app.log for host in world.healthy()]
    return max((log.offset_end - log.offset_min for log in logs if log is not None), default=0)
