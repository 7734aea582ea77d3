"""Fault injection that kills workers during the load and starts replacements."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Collection

from jepsen_tests.nemeses.base import Injection
from jepsen_tests.run_log import RunLog
from jepsen_tests.worker_pool import WorkerPool, WorkerProcess
from jepsen_tests.workloads.plan import WorkerPlan

_FIRST_INDEX, _INDEX_MAX = 20, 89


class ClientKiller:
    """Nemesis that periodically kills a random worker and replaces it."""

    def __init__(
        self,
        pool: WorkerPool,
        log: RunLog,
        kinds: Collection[str],
        rng: random.Random,
        plan: Callable[[str, int, str], WorkerPlan],
        gap_s: tuple[float, float],
    ) -> None:
        """Schedule the first kill.

        Args:
            log: Records each kill as a fault.
            kinds: The activities whose workers may be killed.
            plan: Builds a replacement's plan from (kind, index, host).
            gap_s: The range of the time between two kills.
        """
        self._pool = pool
        self._log = log
        self._kinds = kinds
        self._rng = rng
        self._plan = plan
        self._next_index = itertools.count(_FIRST_INDEX)
        self._gap_s = gap_s
        self._due = time.monotonic() + rng.uniform(*gap_s)

    def tick(self) -> WorkerProcess | None:
        """Kill a worker if a kill is due, and return its replacement. Call frequently."""
        if not self._kinds or time.monotonic() < self._due:
            return None
        self._due = time.monotonic() + self._rng.uniform(*self._gap_s)
        candidates = [w for w in self._pool.workers if w.is_running and w.plan.kind in self._kinds]
        index = next(self._next_index)
        if not candidates or index > _INDEX_MAX:
            return None
        victim = self._rng.choice(candidates)
        injection = Injection(f"kill {victim.plan.kind}", [victim.plan.host])
        fault_id = self._log.begin_fault("client-kill", injection, time.monotonic_ns())
        victim.kill()
        injection.proof["gone"] = injection.took_effect = not victim.is_running
        injection.proof["pid"] = victim.pid
        self._log.end_fault(fault_id, injection)
        plan = self._plan(victim.plan.kind, index, victim.plan.host)
        return self._pool.replace(victim, plan)
