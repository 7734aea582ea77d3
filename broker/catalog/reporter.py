"""The reports by which a member's facts about topics enter the catalog. Leader only.

A report expects the rows of the member's copy, so a delayed one cannot replace a later one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from itertools import batched
from typing import Final

import msgspec

from broker.catalog.own_facts import OwnFacts
from broker.catalog.service import Catalog
from broker.context import BrokerContext
from broker.replicated import catalog_topics as table
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.catalog_table import read_row
from broker.scheduling.time_slices import paced
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.catalog import Change, MemberState, Outcome
from dledger.errors import ChangeRefusedError, DLedgerError, InvalidParameterError
from dledger.topic_facts import Facts

TASK: Final = "report-topics"
GAP_S: Final = 0.1  # the changes of this time share a report
RETRY_S: Final = 5.0
FULL_S: Final = 60.0  # between the attempts for a topic that has found no room
ROWS_PER_CHANGE: Final = 100


def check_report(member: str, change: Change) -> None:
    """Raise `InvalidParameterError` unless a member may write these rows, and all can read them."""
    for key in change.values:
        if key.startswith(table.FACTS) and table.split_key(key)[1] != member:
            raise InvalidParameterError(f"{member} cannot change the row {key[:80]!r}")
    table.check_rows(change.values)


class Reporter(Service):
    """The writer of this member's rows. As the owner, it also removes those of forgotten ones."""

    def __init__(self, context: BrokerContext, catalog: Catalog, own: OwnFacts) -> None:
        self._context = context
        self._catalog = catalog
        self._own = own
        self._refused_s: dict[str, float] = {}  # by topic: when the catalog had no room for it
        self._lock = asyncio.Lock()
        self._wanted = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        own.observers.append(lambda _: self._wanted.set())

    async def report(self) -> None:
        """Report all facts now, and sync. A sole or forgotten member reports nothing.

        Raises:
            DLedgerError: As for `Catalog.change`.
        """
        async with self._lock:
            since_s = self._context.clock.monotonic() - FULL_S
            self._refused_s = {it: at_s for it, at_s in self._refused_s.items() if at_s > since_s}
            while self._may_report() and (found := await self._due()):
                self._own.in_flight |= found.keys()
                is_written = await self._write(self._context.config.broker_name, found)
                self._own.in_flight -= found.keys()
                if is_written:
                    return

    def on_serving(self, term: int) -> None:
        """Start the leader's task."""
        self._task = self._context.tasks.spawn(self._run(), TASK)

    def on_stopped_serving(self) -> None:
        """Stop the leader's task."""
        if self._task is not None:
            self._task.cancel()

    def on_applied(self, effects: AppliedEffects) -> None:
        """Look again if the members or their states may have changed."""
        if effects.catalog or effects.fence:
            self._wanted.set()

    async def _due(self) -> dict[str, Facts]:
        found = await self._own.unreported()
        return {topic: facts for topic, facts in found.items() if topic not in self._refused_s}

    async def _run(self) -> None:
        while True:
            self._wanted.clear()
            try:
                await self.report()
                await self._remove_forgotten()
            except FATAL_ERRORS:
                raise
            except DLedgerError:  # `CatalogFindings` reports a silent owner
                pause_s: float | None = RETRY_S
            else:
                pause_s = FULL_S if self._refused_s else None
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wanted.wait(), pause_s)
            await asyncio.sleep(GAP_S)

    def _may_report(self) -> bool:
        context, peers = self._context, self._catalog.peers
        last = table.reported_by(context.store.rows, table.COMPLETE, context.config.broker_name)
        is_registered = any(context.counters.nameservers.values())
        if last and last.generation > peers.generation() and not is_registered:
            raise ChangeRefusedError("a later generation of this broker group has reported")
        return len(peers.members()) > 1 and peers.status().state is not MemberState.FORGOTTEN

    async def _remove_forgotten(self) -> None:
        peers, rows = self._catalog.peers, self._context.store.rows
        for name, state in peers.members().items() if peers.status().is_owner else ():
            if state is MemberState.FORGOTTEN and table.reported_by(rows, table.COMPLETE, name):
                topics = sorted(await self._own.all_topics(), reverse=True)
                stated = [it async for it in paced(topics) if table.reported_by(rows, it, name)]
                await self._write(name, dict.fromkeys(stated, Facts()))

    async def _write(
        self, member: str, facts: Mapping[str, Facts], count_max: int = ROWS_PER_CHANGE
    ) -> bool:
        """Write rows in their order. Return False if the copy was outdated."""
        rows, health = self._context.store.rows, self._context.tasks.health
        for topics in batched(facts, count_max, strict=False):
            values = {table.key_of(topic, member): _encode(facts[topic]) for topic in topics}
            table.check_rows(values)  # no handler checks those of the owner
            expected = {key: read_row(rows, key).version for key in values}
            outcome = await self._catalog.change(Change(values, expected))
            if outcome is Outcome.CONFLICT:
                return False
            if outcome is Outcome.WRITTEN:
                health.record_success(TASK)
            elif len(topics) == 1:
                self._refused_s[topics[0]] = self._context.clock.monotonic()
                health.record_failure(TASK, f"the catalog has no room for topic {topics[0]}")
            elif not await self._write(member, {it: facts[it] for it in topics}, len(topics) // 2):
                return False
        return True


def _encode(facts: Facts) -> bytes | None:
    return None if facts.is_like(Facts()) else msgspec.msgpack.encode(facts)
