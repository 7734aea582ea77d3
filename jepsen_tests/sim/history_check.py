"""Verification of a run's history with the log checker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from jepsen_tests.checkers import check_records
from jepsen_tests.history import AnyRecord, Meta, Record
from jepsen_tests.sim.oracle import Violation

# A partitioned consumer keeps its queues, so ownership may overlap for the longest partition.
TWO_OWNERS_MS = 60_000


def check_history(
    history: Sequence[Record], *, nodes: list[str], start_s: float, finished: bool
) -> list[Violation]:
    """Return the violations in a history.

    Args:
        history: All client operations and observations.
        nodes: The replicas that must have a final read.
        start_s: The virtual time at which the run started.
        finished: Whether the run reached its final reads; if not, none are required.
    """
    meta = Meta(
        workload="W1",
        nodes=nodes if finished else [],
        final_read_required=finished,
        two_owners_ms=TWO_OWNERS_MS,
    )
    records = cast("list[AnyRecord]", [meta, *history])
    verdict: Any = check_records(records)
    found = []
    for violation in verdict.violations:
        witnesses = [verdict.witnesses.get(number) for number in violation.witnesses]
        times = [record.inv for record in witnesses if hasattr(record, "inv")]
        at_s = max(times) / 1e9 - start_s if times else 0.0
        text = f"{violation.kind} in {violation.subject}: {violation.text}"
        found.append(Violation(violation.rule, round(at_s, 4), text))
    return found
