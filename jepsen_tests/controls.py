"""Positive controls with real processes: each plants a fault that a run must detect.

They show that the checkers can fail. `dledger jepsen controls` runs them. The simulator has its own
controls (`sim.controls`), and the checkers' unit tests use edited histories.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_tests.checkers import Outcome
from jepsen_tests.hosts.capabilities import Capabilities
from jepsen_tests.options import RunOptions
from jepsen_tests.planted_faults import stock_library
from jepsen_tests.run_result import RunResult
from jepsen_tests.runner import attempt, run

STOCK = "list"  # pseudo-workload that tests unmodified pysyncobj


@dataclass(frozen=True)
class Control:
    """A planted fault and the run that must detect it.

    Attributes:
        name: The control's code, which also selects the planted fault.
        title: The anomaly that the fault causes.
        planted: A description of the faulty component.
        workload, nemeses, target, time_s: The parameters of the run.
        rules: The rules of which one must be violated. If `expected` is `unknown`, the
            accepted reason codes.
        fast: Whether the test suite runs this control.
    """

    name: str
    title: str
    planted: str
    workload: str
    rules: tuple[str, ...]
    nemeses: tuple[str, ...] = ()
    target: str = ""
    time_s: float = 10.0
    expected: Outcome = Outcome.VIOLATED
    fast: bool = False


CONTROLS: Sequence[Control] = (
    Control(
        "K1",
        "acknowledged before a quorum",
        "engine that commits entries as soon as the leader has written them",
        "W1",
        ("C1", "C4", "C5"),
        ("F1",),
        "leader",
        20,
    ),
    Control(
        "K2",
        "stale local reads",
        "node without a read barrier that steps down only after a minute",
        "W1",
        ("C4",),
        ("F1",),
        "leader",
        14,
    ),
    Control(
        "K3",
        "term and vote forgotten at a restart",
        (f"unmodified pysyncobj {stock_library.VERSION}, with its own journal and transport"),
        STOCK,
        ("C1", "C4", "C5"),
        ("kills",),
        time_s=8,
    ),
    Control(
        "K6",
        "sync swallowed",
        "disk that syncs a file only once",
        "W1",
        ("C1", "C4", "C5"),
        ("F10",),
        "all",
        20,
    ),
    Control(
        "K9",
        "idempotence lost at fail-over",
        "appender that knows only the producers of its own term",
        "W2",
        ("C2",),
        ("F4",),
        "leader",
        20,
    ),
    Control(
        "K12",
        "time-out reported as failure",
        "client that records indeterminate operations as failed",
        "W1",
        ("C3",),
        ("F5",),
        "leader",
        14,
    ),
    Control(
        "K13",
        "offset committed before processing",
        "consumer that commits a message's offset before processing it",
        "W3",
        ("D2",),
        time_s=4,
        fast=True,
    ),
    Control(
        "K14",
        "forgotten offsets",
        "offsets kept only in the memory of the replica that received them",
        "W3",
        ("M2", "D2"),
        ("F4",),
        "leader",
        14,
    ),
    Control(
        "K15",
        "two owners of an ordered queue",
        "lock table that grants every request",
        "W2-GROUP",
        ("D4",),
        time_s=20,
    ),
    Control(
        "K15-locks",
        "a lock granted twice",
        "lock table that grants every request",
        "W7",
        ("W",),
        time_s=2,
        fast=True,
    ),
    Control(
        "K16",
        "rolled back, and delivered",
        "transaction service that treats one rollback in twenty as a commit",
        "W4",
        ("D5",),
        time_s=5,
    ),
    Control(
        "K16-half",
        "half message visible",
        "transaction service that stores one half message in twenty in its topic too",
        "W4",
        ("D5",),
        time_s=5,
    ),
    Control(
        "K17",
        "early delay",
        "timers whose clock is 0.7 s ahead",
        "W5",
        ("D6",),
        time_s=5,
    ),
    Control(
        "K18",
        "torn batch",
        "appender that stores a batch message by message",
        "W1",
        ("C4",),
        time_s=3,
        fast=True,
    ),
    Control(
        "K21",
        "a group skips messages in new queues",
        "broker that starts a group at the present end of a topic's new queues",
        "W8",
        ("D1",),
        time_s=10,
    ),
    Control(
        "K22",
        "offsets of a deleted topic apply to its successor",
        "re-created topics that restart at offset 0",
        "W8",
        ("D1",),
        time_s=15,
    ),
    Control(
        "K23",
        "transfers posted twice",
        "pipeline without deduplication ids and ack-and-send",
        "W9",
        ("E1",),
        ("F1", "F3", "F4"),
        time_s=30,
    ),
    Control(
        "K24",
        "transfers written to the database twice",
        "last stage without an inbox",
        "W9-POSTGRES",
        ("E1",),
        ("F15", "F16"),
        time_s=15,
    ),
    Control(
        "K19",
        "a fault without effect",
        "cut between hosts that never talk",
        "W1",
        ("no-bite",),
        ("F1",),
        time_s=9,
        expected=Outcome.UNKNOWN,
    ),
    Control(
        "K20",
        "dead clients",
        "timeout of 0.5 ms for every request",
        "W1",
        ("few-acks",),
        ("F1",),
        time_s=9,
        expected=Outcome.UNKNOWN,
    ),
)


@dataclass(frozen=True)
class ControlResult:
    """The result of one control.

    Attributes:
        caught_by: The rule or reason code that detected the fault, or "" if it was missed.
        text: The verdict's explanation.
        seconds: The duration of the whole run, including `control.time_s` of load.
        was_run: Whether the run could be completed on this machine.
    """

    control: Control
    caught_by: str
    text: str
    seconds: float
    folder: str = ""
    was_run: bool = True

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return {
            "control": self.control.name,
            "title": self.control.title,
            "planted": self.control.planted,
            "workload": self.control.workload,
            "nemeses": list(self.control.nemeses),
            "run": self.was_run,
            "caught": bool(self.caught_by),
            "caughtBy": self.caught_by,
            "text": self.text,
            "seconds": round(self.seconds, 1),
            "loadSeconds": self.control.time_s,
            "folder": self.folder,
        }


def chosen(only: Sequence[str]) -> list[Control]:
    """Return the named controls, or all controls if `only` is empty.

    Raises:
        LookupError: A name is unknown.
    """
    known = {control.name.upper(): control for control in CONTROLS}
    unknown = [name for name in only if name.upper() not in known]
    if unknown:
        raise LookupError(f"unknown control {unknown[0]}: expected one of {', '.join(known)}")
    return [known[name.upper()] for name in only] or list(CONTROLS)


def run_controls(
    controls: Sequence[Control],
    seed: int,
    out: Path,
    capabilities: Capabilities,
    report: Callable[[str], None],
) -> list[ControlResult]:
    """Run controls sequentially.

    Raises:
        RunStoppedError: A signal stopped the run.
    """
    results: list[ControlResult] = []
    for number, control in enumerate(controls, start=1):
        report(f"=== {number}/{len(controls)} {control.name} {control.title}")
        results.append(_run_one(control, seed, out, capabilities, report))
        result = results[-1]
        outcome = f"caught by {result.caught_by}" if result.caught_by else f"MISSED {result.text}"
        report(f"=== {control.name}: {outcome}")
    return results


def _run_one(
    control: Control,
    seed: int,
    out: Path,
    capabilities: Capabilities,
    report: Callable[[str], None],
) -> ControlResult:
    options = RunOptions(
        workload=control.workload,
        nemeses=list(control.nemeses),
        time_s=control.time_s,
        seed=seed,
        target=control.target,
        plant=control.name,
        label=control.name,
        out=out,
    )

    def work() -> RunResult:
        if control.workload == STOCK:
            return _run_stock(control, out, report)
        return run(options, report, capabilities=capabilities)

    done = attempt(work)
    if done.result is None:
        return ControlResult(control, "", done.problem, done.seconds, was_run=False)
    caught_by, text = _caught(control, done.result)
    return ControlResult(control, caught_by, text, done.seconds, str(done.result.folder))


def _run_stock(control: Control, out: Path, report: Callable[[str], None]) -> RunResult:
    folder = (out / f"{time.strftime('%Y%m%d-%H%M%S')}-{control.name}").absolute()
    out.mkdir(parents=True, exist_ok=True)
    verdict = stock_library.run_stock(folder, stock_library.interpreter(out.absolute()), report)
    return RunResult(folder=folder, outcome=verdict.outcome, verdict=verdict)


def exit_code(results: Sequence[ControlResult]) -> int:
    """Return 4 if a control was missed, else 5 if a control could not run, else 0."""
    if any(result.was_run and not result.caught_by for result in results):
        return 4
    return 0 if all(result.was_run for result in results) else 5


def _caught(control: Control, result: RunResult) -> tuple[str, str]:
    """Return the expected rule that detected the fault, or "", and an explanation."""
    verdict = result.verdict
    if verdict is None:
        return "", "; ".join(result.reasons)
    if control.expected is Outcome.UNKNOWN:
        found = [(reason.code, reason.text) for reason in verdict.reasons]
    else:
        found = [(v.rule, f"{v.kind}: {v.text}") for v in verdict.violations]
    for rule, text in found:
        if rule in control.rules and result.outcome is control.expected:
            return rule, text
    others = ", ".join(sorted({rule for rule, _ in found}))
    return "", f"{result.outcome.value}; {others or 'nothing'} instead of {control.rules}"


def table(results: Sequence[ControlResult]) -> list[tuple[str, ...]]:
    """Return the summary table: a header row and one row per control."""
    rows: list[tuple[str, ...]] = [
        ("control", "planted how", "run", "caught by", "load, s", "in all, s")
    ]
    for result in results:
        control = result.control
        faults = "+".join(control.nemeses) or "no fault"
        kind = result.text.partition(":")[0] if result.caught_by else result.text
        caught = f"{result.caught_by} {kind}" if result.caught_by else f"MISSED ({kind})"
        if not result.was_run:
            caught = f"not run: {result.text}"
        if control.expected is Outcome.UNKNOWN and result.caught_by:
            caught = f"`unknown`: {result.caught_by}"
        rows.append(
            (
                f"{control.name} {control.title}",
                control.planted,
                f"{control.workload} {faults}",
                caught,
                f"{control.time_s:g}",
                f"{result.seconds:.0f}",
            )
        )
    return rows
