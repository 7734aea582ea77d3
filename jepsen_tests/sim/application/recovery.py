"""`dledger site recover`, run with the command's own code after the old site has returned."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from random import Random
from typing import Any, Final

from cli.errors import CommandError
from cli.operations import site_recovery
from cli.operations.site_recovery import Recovery
from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.errors import DLedgerError
from dledger.message import Message
from jepsen_tests.sim.application import tools
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import Exported
from jepsen_tests.sim.application.scenario import SEGMENT_BYTES, RecoverMessages
from jepsen_tests.sim.application.sites import has_failed
from jepsen_tests.sim.application.switches import Repeat
from jepsen_tests.sim.regression_controls import patched

_SEND_TIMEOUT_S: Final = 3.0
_FIRST_KILL_S: Final = 0.02
_KILLS_MAX: Final = 12
_REFUSED_RUNS_MAX: Final = 3  # a limit may never make room, as in a topic that nobody reads
_LIMITS: Final = (
    *("[BACKLOG]", "[QUOTA]", "disk full", "kept share", "must stay", "message.bytes.max"),
    *("limits.dedup_ids_max", "timers.pending_max"),
)


class Recover:
    """One step of a scenario. `make_room` removes what may have caused an error."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        step: RecoverMessages,
        repeat: Repeat,
        make_room: Callable[[CommandError], Awaitable[None]],
    ) -> None:
        self._cluster = cluster
        self._journal = cluster.journal
        self._step = step
        self._repeat = repeat
        self._make_room = make_room
        self._random = Random(f"recover/{cluster.scenario.seed}/{step.number}")
        self._runs = itertools.count()
        self._refused_runs = 0
        self._refusing: set[str] = set()  # the topics that the last run has left unfinished

    async def run(self) -> None:
        """Follow the manual, and ask `doctor` before and after each command."""
        await tools.run_doctor(self._cluster)
        with patched((site_recovery, "AsyncProducer", self._producer))():
            if not self._step.discards:
                await self._send()
            if self._unsettled() and not self._refusing:
                await self._discard()  # after a send, only retries and dead letters are left

    async def _send(self) -> None:
        for each in self._unsettled():
            each.may_be_sent = not each.is_retry
        await self._command(discards=False)
        sent = [it for it in self._unsettled() if it.may_be_sent and it.topic not in self._refusing]
        for each in sent:
            each.is_recovered, each.settled_s = True, self._journal.now()
        await tools.run_doctor(self._cluster)
        await self._send_ids_again({each.id for each in sent if not each.is_delivered_copy})

    async def _discard(self) -> None:
        self._cluster.trace.fault("discard", f"{len(self._unsettled())} exported lines")
        await self._command(discards=True)
        for each in self._unsettled():
            each.settled_s = self._journal.now()
        await tools.run_doctor(self._cluster)

    def _unsettled(self) -> list[Exported]:
        return [
            it for name in self._cluster.running for it in self._cluster.sites[name].unsettled()
        ]

    async def _command(self, *, discards: bool) -> None:
        """Run the command until it succeeds. An interrupted one is killed later each time."""
        kill_s = _FIRST_KILL_S
        for _ in range(_KILLS_MAX if self._step.is_interrupted else 0):
            process = self._cluster.process("operator")
            task = process.spawn(self._attempt(discards))
            await asyncio.wait({task}, timeout=kill_s)
            if task.done():
                break
            self._cluster.trace.fault("interrupted-recovery", f"after {kill_s:.3f} s")
            process.kill()
            self._cluster.network.process_died(process)
            kill_s *= self._random.uniform(1.0, 1.8)
        await self._repeat(lambda: self._run_to_end(discards))

    async def _attempt(self, discards: bool) -> None:
        with contextlib.suppress(DLedgerError, CommandError):
            await self._run_once(discards)

    async def _run_to_end(self, discards: bool) -> None:
        failures = (await self._run_once(discards)).failures
        if named := [name for name, errors in failures.items() if "pass --topic" in errors[0]]:
            failures = {name: failures[name] for name in failures if name not in named}
            failures |= (await self._run_once(discards, named)).failures
        self._refusing = {*failures}
        is_refused = all(any(it in errors[0] for it in _LIMITS) for errors in failures.values())
        self._refused_runs += is_refused
        if failures and not (is_refused and self._refused_runs >= _REFUSED_RUNS_MAX):
            await self._make_room(error := CommandError(f"sends have failed: {failures}"))
            raise error

    async def _run_once(self, discards: bool, topics: Collection[str] = ()) -> Recovery:
        cluster = self._cluster
        hosts = (host for world in cluster.running.values() for host in world.hosts.values())
        failed = {host.name for host in hosts if has_failed(host)}
        config = AdminConfig(session=cluster.session(f"recover@{next(self._runs)}"))
        admin = AsyncAdmin(nameserver=NAMESERVER_ADDRESS, config=config, clock=cluster.clock)
        async with admin:
            recovery = await Recovery.of(admin, topics)
            await recovery.tally(lambda _fields: None)
            if discards:
                await recovery.discard()
            elif recovery.unchecked.keys() <= failed or not failed:
                await recovery.send(
                    [NAMESERVER_ADDRESS], lambda _text: None, is_forced=bool(failed)
                )
        if recovery.sent:
            cluster.trace.fault("recovery", f"{recovery.sent} sent, {recovery.duplicates} known")
        if unchecked := recovery.unchecked.keys() - failed:
            raise CommandError(f"{sorted(unchecked)} may have further lost messages")
        return recovery

    def _producer(self, group: str, *, config: ProducerConfig, **arguments: Any) -> AsyncProducer:
        cluster = self._cluster
        session = cluster.session(f"recover-{self._step.number}@{next(self._runs)}")
        config = replace(config, send_timeout_s=_SEND_TIMEOUT_S, batch_bytes_max=SEGMENT_BYTES // 2)
        return AsyncProducer(
            group,
            config=replace(config, session=session),
            clock=cluster.clock,
            unique_keys=cluster.unique_keys(),
            **arguments,
        )

    async def _send_ids_again(self, ids: set[str]) -> None:
        """Send other content under recovered deduplication ids. The rule `intact` would find it."""
        records = [it for it in self._journal.sent.values() if it.id in ids and not it.is_scheduled]
        producer = self._producer("shop", config=ProducerConfig(), nameserver=NAMESERVER_ADDRESS)
        async with producer:
            for sent in (it for it in records if it.kind in ("dedup-id", "outbox")):
                message = Message(sent.topic, f"{sent.id}\nits id was forgotten".encode())
                if self._journal.scenario.topic(sent.topic).kind == "lite":
                    message = message.with_lite_topic(sent.key)
                with contextlib.suppress(DLedgerError):
                    await producer.send(message, dedup_id=sent.id)
