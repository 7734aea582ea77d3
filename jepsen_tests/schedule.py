"""The fault schedule of a run: sequential faults, each recorded with its proof."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence

from dledger.errors import DLedgerError
from jepsen_tests.history import Note
from jepsen_tests.nemeses.base import Injection, Nemesis, NemesisContext
from jepsen_tests.run_log import RunLog

WARM_UP_S = 3.0
CALM_S = (1.5, 3.0)
QUIET_S = 3.0
OVERTIME_S = 10.0
_RECOVER_S = 20.0


class Schedule:
    """Scheduler that injects faults from the calling thread."""

    def __init__(
        self,
        context: NemesisContext,
        log: RunLog,
        nemeses: Sequence[Nemesis],
        rng: random.Random,
        report: Callable[[str], None],
        check: Callable[[], None],
    ) -> None:
        """Initialize the schedule.

        Args:
            report: Called with each line of progress output.
            check: Called frequently; raises to abort the run.
        """
        self._context = context
        self._log = log
        self._nemeses = list(nemeses)
        self._rng = rng
        self._report = report
        self._check = check
        self._injections = 0

    def run(self, until: float) -> None:
        """Inject and heal faults until the monotonic time `until`.

        A run is inconclusive unless every requested nemesis ran, so each runs at least once. If
        time is short, its fault gets the minimum duration and may start up to `OVERTIME_S` late.
        """
        self._sleep(min(WARM_UP_S, max(0.0, until - time.monotonic())))
        while self._nemeses:
            nemesis = self._next()
            hold_s = self._rng.uniform(*nemesis.hold_s)
            left_s = until - QUIET_S - time.monotonic()
            if hold_s > left_s:
                if self._injections > len(self._nemeses) or left_s < -OVERTIME_S:
                    break
                hold_s = max(nemesis.hold_s[0], left_s)
            inv = time.monotonic_ns()
            fault_id = self._inject(nemesis, hold_s, inv)
            self._recover()
            if fault_id is not None:
                self._log.leaders_after_fault(fault_id, self._new_leaders(inv))
            self._sleep(self._rng.uniform(*CALM_S))
        self._sleep(max(0.0, until - time.monotonic()))

    def _next(self) -> Nemesis:
        # Run each nemesis once, so that short runs cover all of them; then choose at random.
        self._injections += 1
        if self._injections <= len(self._nemeses):
            return self._nemeses[self._injections - 1]
        return self._rng.choice(self._nemeses)

    def _inject(self, nemesis: Nemesis, hold_s: float, inv: int) -> int | None:
        try:
            injection = nemesis.begin(self._context)
        except (DLedgerError, OSError) as error:
            self._record_error(nemesis, "could not begin", error)
            return None
        fault_id = self._log.begin_fault(nemesis.name, injection, inv)
        self._report(f"{nemesis.name} {injection.variant}: {', '.join(injection.targets)}")
        try:
            self._sleep(hold_s)
        finally:
            self._end(nemesis, injection, fault_id)
        return fault_id

    def _end(self, nemesis: Nemesis, injection: Injection, fault_id: int) -> None:
        try:
            nemesis.end(self._context, injection)
        except (DLedgerError, OSError) as error:
            injection.proof["failed"] = str(error)
            self._record_error(nemesis, "could not end", error)
        fault = self._log.end_fault(fault_id, injection)
        verdict = {True: "took effect", False: "NO EFFECT", None: "effect unproven"}[fault.bit]
        self._report(f"{nemesis.name} ended: {verdict} {fault.proof}")

    def _new_leaders(self, inv: int) -> list[str]:
        """Return the leaders elected between the start of a fault and the cluster's recovery."""
        seen = self._context.monitor.changes_within(inv, time.monotonic_ns())
        return [f"{leader.leader} (term {leader.term})" for leader in seen]

    def _recover(self) -> None:
        """Wait until the cluster serves again. On timeout, record a note and continue."""
        begin = time.monotonic()
        while time.monotonic() - begin < _RECOVER_S:
            status = self._context.cluster.status(0.3)
            if status.is_serving and self._context.monitor.knows(status):
                return
            self._sleep(0.1)
        details = {"afterSeconds": _RECOVER_S}
        self._log.note(Note(name="not serving", t=time.monotonic_ns(), details=details))
        self._report(f"NOT SERVING {_RECOVER_S:g} s after a fault")

    def _record_error(self, nemesis: Nemesis, description: str, error: Exception) -> None:
        details = {"nemesis": nemesis.name, "error": str(error)}
        self._log.note(Note(name=f"nemesis {description}", t=time.monotonic_ns(), details=details))
        self._report(f"{nemesis.name} {description}: {error}")
        self._sleep(0.5)

    def _sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self._check()
            time.sleep(min(0.2, left))
