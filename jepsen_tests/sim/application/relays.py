"""The relays of the outbox, which sometimes die after they have claimed or sent rows."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final

from dledger.outbox.budget import Budget
from dledger.outbox.relay import AsyncRelay
from dledger.outbox.rows import Claim, Failure, Origin
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.outbox_table import OutboxTable, TableStore
from jepsen_tests.sim.loop import Process

_POLL_S: Final = 0.3
_HOLD_S: Final = 2.0
_RESTART_S: Final = 0.3
_DIES: Final = 0.2  # at each claim or report of rows


class Relay:
    """One relay. Each start is a new process. It is its own `AsyncOutboxStore`."""

    errors: tuple[type[Exception], ...] = ()  # the database never fails

    def __init__(
        self,
        cluster: SimulatedCluster,
        table: OutboxTable,
        name: str,
        producer_arguments: Callable[[str], dict[str, Any]],
    ) -> None:
        self._cluster = cluster
        self._table = table
        self._name = name
        self._producer_arguments = producer_arguments
        self._random = Random(f"{name}/{cluster.scenario.seed}")
        self._store = TableStore(table)
        self._process: Process | None = None

    def restart(self) -> None:
        """Start the relay in a new process."""
        self._kill()
        self._store = TableStore(self._table)
        self._process = self._cluster.process("producer")
        self._process.spawn(self._run())

    async def _run(self) -> None:
        count_max = self._random.choice((2, 500))
        arguments = self._producer_arguments(self._name)
        relay = AsyncRelay(self, count_max=count_max, poll_s=_POLL_S, hold_s=_HOLD_S, **arguments)
        await relay.start()
        await relay.run()

    def _kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            self._cluster.network.process_died(process)

    async def claim(
        self, count_max: int, now_ms: int, until_ms: int, *, budget: Budget | None = None
    ) -> Claim:
        """Hold and return rows."""
        claim = self._store.claim(count_max, now_ms, until_ms, budget=budget)
        if claim:
            await self._die_sometimes("before sending")
        return claim

    async def finish(
        self,
        sent: Sequence[int],
        failures: Sequence[Failure],
        skipped: Sequence[int],
        *,
        origins: Mapping[int, Origin] | None = None,
    ) -> set[int]:
        """Record the outcomes of rows."""
        if sent:
            await self._die_sometimes("before deleting")
        return self._store.finish(sent, failures, skipped, origins=origins)

    async def _die_sometimes(self, moment: str) -> None:
        if self._cluster.journal.drain_s == math.inf and self._random.random() < _DIES:
            self._cluster.trace.note(self._name, f"dies {moment}")
            self._kill()
            self._cluster.network.after(_RESTART_S, self.restart)
            await asyncio.Future()  # a killed process never runs again
