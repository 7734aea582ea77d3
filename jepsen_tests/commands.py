"""The `dledger jepsen` commands.

`run`, `matrix` and `controls` run workloads under faults on real processes. `sim` runs the real
code on a virtual clock, network and disk, one seed at a time. `check` checks a recorded history.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cli.errors import CommandError, ExitCode, UsageError
from cli.options import JsonOption
from cli.output import print_json, print_line
from dledger.config import expand_path

if TYPE_CHECKING:
    from jepsen_tests.checkers.verdict import Verdict

if TYPE_CHECKING:
    from jepsen_tests.sim.explorer import Job, Summary
    from jepsen_tests.sim.scenario import Result

if TYPE_CHECKING:
    from jepsen_tests.hosts.capabilities import Capabilities
    from jepsen_tests.runner import RunResult

_RESULTS = Path("jepsen-results")
_REPLICA_COUNTS = (1, 3, 5)

OutOption = Annotated[
    Path,
    typer.Option("--out", metavar="DIR", parser=expand_path, help="Directory for the results."),
]
HostsOption = Annotated[
    str,
    typer.Option(
        "--hosts",
        help="How to isolate hosts: netns (root), user (a user namespace), proxy (TCP proxies; "
        "fewer faults), or auto: the first that works.",
    ),
]
SeedOption = Annotated[int, typer.Option("--seed", min=0, help="Seed of all random choices.")]


Workload = Annotated[
    str,
    typer.Option(
        "--workload",
        help=(
            "Workload to run: W1 (log) to W9 (transfers), W1-client, W1-wire, "
            "`W2-group`, `W9-postgres`, `W9-mariadb` or GRPC."
        ),
    ),
]
Nemesis = Annotated[
    str,
    typer.Option("--nemesis", metavar="F1,...", help=("Faults to inject, or none. Default: F1.")),
]
TimeS = Annotated[
    float, typer.Option("--time", metavar="SECONDS", min=1, help="Duration of the workload.")
]
Rate = Annotated[
    float, typer.Option("--rate", min=0, help="Operations per second; 0: as many as possible.")
]
Target = Annotated[
    str,
    typer.Option(
        "--target",
        help=("Target of the faults: leader, follower, minority, majority, all or client."),
    ),
]
Nameserver = Annotated[
    str,
    typer.Option(
        "--nameserver",
        metavar="HOST:PORT",
        help=("Use this running cluster instead of starting one."),
    ),
]
KeepData = Annotated[bool, typer.Option("--keep-data", help="Keep the replicas' data.")]


def run(
    workload: Workload = "W1",
    nemesis: Nemesis = "",
    time_s: TimeS = 60.0,
    seed: SeedOption = 1,
    replicas: Annotated[
        int, typer.Option("--replicas", help=("Replicas per broker group: 1, 3 or 5."))
    ] = 3,
    groups: Annotated[
        int,
        typer.Option(
            "--broker-groups", "--groups", min=1, max=8, help=("Number of broker groups.")
        ),
    ] = 1,
    rate: Rate = 3000.0,
    target: Target = "",
    nameserver: Nameserver = "",
    hosts: HostsOption = "auto",
    out: OutOption = _RESULTS,
    keep_data: KeepData = False,
    json_output: JsonOption = False,
) -> None:
    """Run one workload under faults: exit 0 valid, 4 violated, 5 unknown."""
    from jepsen_tests.hosts.shell import HarnessError
    from jepsen_tests.nemeses.registry import parse_nemeses
    from jepsen_tests.options import RunOptions
    from jepsen_tests.runner import exit_code, report_to_stderr
    from jepsen_tests.runner import run as do_run
    from jepsen_tests.workloads.registry import find_workload

    if replicas not in _REPLICA_COUNTS:
        raise UsageError(f"--replicas must be 1, 3 or 5, not {replicas}")
    try:
        nemeses = parse_nemeses(nemesis)
        find_workload(workload)
    except HarnessError as error:
        raise UsageError(str(error)) from None
    if nameserver and nemeses:
        raise UsageError(
            "--nemesis works only on clusters that the command starts: omit --nameserver"
        )
    if not nemesis and not nameserver:
        nemeses = ["F1"]
    options = RunOptions(
        workload=workload,
        nemeses=nemeses,
        time_s=time_s,
        seed=seed,
        replicas=replicas,
        groups=groups,
        rate=rate,
        target=target,
        nameserver=nameserver,
        out=out,
        keep_data=keep_data,
    )
    able = None if nameserver else _prepare(hosts)
    result = do_run(options, report_to_stderr, capabilities=able)
    _show_run(result, json_output)
    raise typer.Exit(exit_code(result))


def matrix(
    tier: Annotated[
        str, typer.Option("--tier", help="Size of the matrix: smoke (at most 6 minutes) or full.")
    ] = "smoke",
    seed: SeedOption = 1,
    hosts: HostsOption = "auto",
    out: OutOption = _RESULTS,
    json_output: JsonOption = False,
) -> None:
    """Run many workloads under many faults: exit 0 all valid, 4 one violated, 5 one unknown."""
    if tier not in ("smoke", "full"):
        raise UsageError(f"--tier must be smoke or full, not {tier}")
    able = _prepare(hosts)
    from jepsen_tests import matrix as cells
    from jepsen_tests.runner import report_to_stderr

    results = cells.run_matrix(tier, seed, out, able, report_to_stderr)
    if json_output:
        print_json({"cells": [result.to_json() for result in results]})
    else:
        _print_rows(cells.table(results))
        for result in results:
            for reason in result.reasons:
                print_line(f"{result.cell.name}: {result.outcome}: {reason}")
    raise typer.Exit(cells.matrix_exit_code(results))


def controls(
    only: Annotated[
        list[str] | None,
        typer.Option("--only", metavar="K9", help="Run only this control. Repeatable."),
    ] = None,
    seed: SeedOption = 1,
    hosts: HostsOption = "auto",
    out: OutOption = _RESULTS,
    markdown: Annotated[
        bool, typer.Option("--markdown", help="Print the results as a Markdown table.")
    ] = False,
    json_output: JsonOption = False,
) -> None:
    """Plant bugs that the checkers must find: exit 0 all caught, 4 one missed, 5 one not run."""
    from jepsen_tests import controls as planted
    from jepsen_tests.runner import report_to_stderr

    try:
        wanted = planted.chosen(only or [])
    except LookupError as error:
        raise UsageError(str(error)) from None
    able = _prepare(hosts)
    results = planted.run_controls(wanted, seed, out, able, report_to_stderr)
    if json_output:
        print_json({"controls": [result.to_json() for result in results]})
    elif markdown:
        rows = planted.table(results)
        lines = [f"| {' | '.join(row)} |" for row in rows]
        print_line("\n".join([lines[0], f"|{' --- |' * len(rows[0])}", *lines[1:]]))
    else:
        _print_rows(planted.table(results))
    raise typer.Exit(planted.exit_code(results))


def _print_rows(rows: list[tuple[str, ...]]) -> None:
    widths = [max(len(row[at]) for row in rows) for at in range(len(rows[0]))]
    for row in rows:
        print_line(
            "  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)).rstrip()
        )


def _prepare(hosts: str) -> Capabilities:
    """Probe the host's capabilities, and re-execute in a user namespace if the backend needs it."""
    from jepsen_tests.hosts.capabilities import Backend, choose_hosts, probe_capabilities
    from jepsen_tests.hosts.shell import HarnessError

    try:
        able = choose_hosts(probe_capabilities(), hosts)
    except HarnessError as error:
        raise UsageError(str(error)) from None
    if able.backend is Backend.NETNS_USER and not able.nested:
        script = 'mount -t tmpfs tmpfs /run && mkdir -p /run/netns && exec "$@"'
        again = [sys.executable, "-P", "-m", "dledger", *sys.argv[1:]]
        command = ["unshare", "-rnm", "sh", "-c", script, "sh", *again]
        try:
            os.execvp(command[0], command)  # noqa: S606
        except OSError as error:
            raise CommandError(f"cannot run unshare: {error.strerror}") from error
    return able


def _show_run(result: RunResult, json_output: bool) -> None:
    if json_output:
        print_json(result.to_json())
        return
    shown = "\n".join(result.verdict.lines()) if result.verdict is not None else ""
    if shown:
        print_line(shown)
    for reason in result.reasons:
        if reason not in shown:
            print_line(f"unknown because {reason}")
    for name, reason in result.skipped.items():
        print_line(f"not done: {name} {reason}")
    for name, value in result.figures.items():
        print_line(f"  {name}: {value}")
    print_line(f"{result.outcome.value.upper()}  {result.folder}")


Layer = Annotated[
    str,
    typer.Option(
        help="`application`: random applications and operators that combine features. "
        "`broker`: brokers, nameserver and clients. `raft`: replicated log, transport "
        "and CommitLog only, several times faster."
    ),
]
SimReplicas = Annotated[
    int | None, typer.Option(help="Replicas: 1, 3 or 5. Default: chosen by the seed.")
]
Seconds = Annotated[
    float | None, typer.Option(help="Virtual seconds under faults. Default: chosen by the seed.")
]
_PAIRS_SHOWN_MAX = 20

Shrink = Annotated[
    bool,
    typer.Option(
        "--shrink", help="Reduce the scenario of seed --first to the steps that make it fail."
    ),
]
Trace = Annotated[bool, typer.Option("--trace", help="Print the event trace of the first seed.")]
Out = Annotated[
    Path | None,
    typer.Option(
        parser=expand_path, help="Directory for the histories and traces of failing seeds."
    ),
]
Control = Annotated[
    str | None,
    typer.Option(help=("Plant a bug that the checkers must find; `list` shows the choices.")),
]


def sim(
    seeds: Annotated[int, typer.Option(help="How many seeds to run.", min=1)] = 100,
    first: Annotated[int, typer.Option(help="The first seed.", min=0)] = 0,
    jobs: Annotated[int, typer.Option(help="Number of processes.", min=1, max=64)] = 1,
    layer: Layer = "broker",
    replicas: SimReplicas = None,
    seconds: Seconds = None,
    trace: Trace = False,
    shrink: Shrink = False,
    out: Out = None,
    control: Control = None,
    json_output: JsonOption = False,
) -> None:
    """Simulate many runs: exit 0 if nothing was violated, 4 if something was, 5 if interrupted."""
    from jepsen_tests.sim.controls import CONTROLS
    from jepsen_tests.sim.explorer import Interrupted, Job, explore, replay

    if control == "list":
        print_line("\n".join(f"{name:<24} {CONTROLS[name].text}" for name in CONTROLS))
        return
    _check_usage(layer, replicas, control)
    if control is not None:
        layer = CONTROLS[control].layer
    if layer == "application" and (replicas or seconds):
        text = "--replicas and --seconds do not apply to the application layer: the seed draws them"
        raise CommandError(text, ExitCode.USAGE)
    if layer != "application" and shrink:
        raise CommandError(
            "--shrink needs --layer application, or a control of that layer", ExitCode.USAGE
        )
    job = Job(
        first=first,
        seeds=seeds,
        layer=layer,  # type: ignore[arg-type]
        replicas=replicas,
        seconds=seconds,
        jobs=jobs,
        out=out,
        control=control,
        stop_at_violation=control is not None,
    )
    if trace or shrink:
        result = replay(job, first, has_trace=trace, shrinks=shrink)
        for violation in result.violations:
            print_line(f"{violation.rule} at {violation.at_s:.3f} s: {violation.text}")
        print_line(
            f"seed {first}: {'valid' if result.is_valid else 'VIOLATED'}, digest {result.digest}"
        )
        raise typer.Exit(ExitCode.DONE if result.is_valid else ExitCode.VIOLATION)
    progress = Progress(job)
    ended = ExitCode.DONE
    try:
        summary = explore(job, progress.add)
    except Interrupted as error:
        summary, ended = error.summary, ExitCode.UNDECIDED
    progress.end()
    if json_output:
        facts = summary.to_dict(job)
        print_json({"layer": layer, "first": first, "control": control, **facts})
    else:
        _show_simulation(summary, job)
    raise typer.Exit(ExitCode.VIOLATION if summary.violating else ended)


def _check_usage(layer: str, replicas: int | None, control: str | None) -> None:
    from jepsen_tests.sim.controls import CONTROLS

    if layer not in ("raft", "broker", "application"):
        raise CommandError("--layer must be raft, broker or application", ExitCode.USAGE)
    if replicas not in (None, 1, 3, 5):
        raise CommandError("--replicas must be 1, 3 or 5", ExitCode.USAGE)
    if control is not None and control not in CONTROLS:
        raise CommandError(f"no control {control}; try --control list", ExitCode.USAGE)


class Progress:
    """A reporter of simulation progress and violations on standard error.

    On a terminal it updates one line twice a second. Otherwise it prints a line every minute.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._is_terminal = sys.stderr.isatty()
        self._every_s = 0.5 if self._is_terminal else 60.0
        self._done = 0
        self._violating = 0
        self._begin = self._shown = time.monotonic()

    def add(self, result: Result) -> None:
        """Record the result of one seed."""
        self._done += 1
        if not result.is_valid:
            self._violating += 1
            first = result.violations[0]
            self._clear()
            print(f"seed {result.seed}: {first.rule}: {first.text}"[:300], file=sys.stderr)
            print(f"  again: {self._job.replay_command(result.seed)}", file=sys.stderr, flush=True)
        now = time.monotonic()
        if now - self._shown >= self._every_s:
            self._shown = now
            rate = self._done / (now - self._begin) * 3600
            left_s = (self._job.seeds - self._done) / rate * 3600
            text = (
                f"{self._done:,}/{self._job.seeds:,} seeds, {rate:,.0f}/h, "
                f"{self._violating} violating, {left_s / 60:.1f} min left"
            )
            start, end = ("\r", "\x1b[K") if self._is_terminal else ("", "\n")
            print(f"{start}{text}", end=end, file=sys.stderr, flush=True)

    def end(self) -> None:
        """Clear the progress line."""
        self._clear()

    def _clear(self) -> None:
        if self._is_terminal:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def _show_simulation(summary: Summary, job: Job) -> None:
    facts: dict[str, Any] = summary.to_dict(job)
    if facts["seeds"] < job.seeds:
        print_line(f"ended after {facts['seeds']:,} of {job.seeds:,} seeds")
    print_line(
        f"{facts['seeds']} seeds of the {job.layer} layer: {facts['violatingSeeds']} violating; "
        f"{facts['operations']:,} operations, {facts['acknowledged']:,} acknowledged, "
        f"{facts['elections']:,} elections, {facts['snapshotsInstalled']:,} snapshots installed, "
        f"{facts['installationsFinishedByAStart']:,} of them by a start after a crash, "
        f"{facts['messagesDropped']:,} messages dropped by retention"
    )
    print_line(
        f"{facts['virtualSeconds']:,} virtual s in {facts['cpuSeconds']:,} s of processor "
        f"({facts['virtualPerCpuSecond']:g} times real time), {facts['seedsPerHour']:,} seeds/h"
    )
    if facts["skippedSeeds"]:
        print_line(
            f"{facts['skippedSeeds']:,} seeds were skipped: the control needs other features"
        )
    if job.layer == "application":
        missing = [" + ".join(pair) for pair in facts["missingPairs"]]
        print_line(
            f"{facts['exercisedPairs']:,} pairs of features met, and {len(missing):,} did not"
        )
        if missing:
            rest = " and more; --json lists all" if len(missing) > _PAIRS_SHOWN_MAX else ""
            print_line(f"not exercised together: {', '.join(missing[:_PAIRS_SHOWN_MAX])}{rest}")
    print_line("faults: " + ", ".join(f"{name} {count}" for name, count in facts["faults"].items()))
    for found in facts["violations"]:
        for violation in found["violations"]:
            print_line(
                f"seed {found['seed']} at {violation['atSeconds']:.3f} s "
                f"{violation['rule']}: {violation['text']}"
            )
        print_line(f"  again: {found['replay']}")
    if job.out is not None and summary.violating:
        print_line(f"histories and traces: {job.out}")


app = typer.Typer(help="Fault injection, simulation and history checks.", no_args_is_help=True)
app.command("run")(run)
app.command("sim")(sim)
app.command("matrix")(matrix)
app.command("controls")(controls)


@app.command("check")
def check(
    history: Annotated[
        Path, typer.Argument(parser=expand_path, help="A run's history file (JSON lines).")
    ],
    json_output: JsonOption = False,
) -> None:
    """Check a recorded history: exit 0 valid, 4 violated, 5 unknown."""
    from jepsen_tests.checkers import check_file

    try:
        verdict = check_file(history)
    except OSError as error:
        raise CommandError(f"cannot read {history}: {error.strerror}", ExitCode.USAGE) from None
    show_verdict(verdict, json_output)
    raise typer.Exit(verdict_exit_code(verdict))


def show_verdict(verdict: Verdict, json_output: bool) -> None:
    """Print a verdict as text or as one line of JSON."""
    if json_output:
        print_json(verdict.to_dict())
    else:
        print_line("\n".join(verdict.lines()))


def verdict_exit_code(verdict: Verdict) -> ExitCode:
    """Return the exit code for a verdict."""
    codes = {
        "valid": ExitCode.DONE,
        "violated": ExitCode.VIOLATION,
        "unknown": ExitCode.UNDECIDED,
    }
    return codes[verdict.outcome.value]
