"""Runner for many seeds, in worker processes with a fixed hash seed."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from jepsen_tests.history import HistoryWriter, Meta
from jepsen_tests.sim.application.features import draw_scenario, is_focused
from jepsen_tests.sim.application.pairs import Pair, missing_pairs
from jepsen_tests.sim.application.run import run_scenario
from jepsen_tests.sim.application.scenario import Scenario
from jepsen_tests.sim.application.shrink import shrink
from jepsen_tests.sim.controls import CONTROLS
from jepsen_tests.sim.plan import make_plan, plan_for
from jepsen_tests.sim.scenario import Layer, Result, Settings, run_plan

# Seeds per chunk, and chunks in flight per worker: enough to keep the workers busy, yet few enough
# to stop quickly.
CHUNK = 2
AHEAD = 2
_ENVIRONMENT = {
    "PYTHONHASHSEED": "0",  # makes set iteration order deterministic
    # Make glibc keep freed memory for the next run, saving thousands of page faults.
    "MALLOC_TRIM_THRESHOLD_": str(256 << 20),
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
}


@dataclass(frozen=True, kw_only=True)
class Job:
    """A range of seeds and the options to run them with."""

    first: int = 0
    seeds: int = 100
    layer: Layer = "broker"
    replicas: int | None = None
    seconds: float | None = None
    jobs: int = 1
    out: Path | None = None  # directory for the history and trace of failing runs
    control: str | None = None
    is_planted: bool = True  # False runs the control's plans without its fault
    stop_at_violation: bool = False

    def replay_command(self, seed: int) -> str:
        """Return the command line that replays a seed."""
        words = ["dledger jepsen sim --layer", self.layer, "--first", str(seed)]
        if self.replicas is not None:
            words += ["--replicas", str(self.replicas)]
        if self.seconds is not None:
            words += ["--seconds", f"{self.seconds:g}"]
        if self.control is not None:
            words += ["--control", self.control]
        return " ".join([*words, "--shrink" if self.layer == "application" else "--trace"])


@dataclass(kw_only=True)
class Summary:
    """Totals over all seeds of a job."""

    seeds: int = 0
    skipped: int = 0
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    wall_s: float = 0.0
    acknowledged: int = 0
    operations: int = 0
    elections: int = 0
    installations: int = 0
    resumed: int = 0
    dropped: int = 0
    held_back: int = 0
    leader_s_max: float = 0.0
    faults: dict[str, int] = field(default_factory=dict)
    violating: list[Result] = field(default_factory=list)
    pairs: set[Pair] = field(default_factory=set)

    def add(self, result: Result) -> None:
        """Add the result of one run."""
        self.seeds += 1
        self.skipped += result.is_skipped
        self.virtual_s += result.virtual_s
        self.cpu_s += result.real_s
        self.acknowledged += result.acknowledged
        self.operations += result.operations
        self.elections += result.elections
        self.installations += result.installations
        self.resumed += result.resumed
        self.dropped += result.dropped
        self.held_back += result.held_back
        self.leader_s_max = max(self.leader_s_max, result.leader_s)
        for name, count in result.faults.items():
            self.faults[name] = self.faults.get(name, 0) + count
        self.pairs |= result.pairs
        if not result.is_valid:
            self.violating.append(result)

    def to_dict(self, job: Job) -> dict[str, Any]:
        """Return the summary as a JSON-compatible dict."""
        pairs = {"exercisedPairs": len(self.pairs), "missingPairs": missing_pairs(self.pairs)}
        return {
            **(pairs if job.layer == "application" else {}),
            "seeds": self.seeds,
            "skippedSeeds": self.skipped,
            "violatingSeeds": len(self.violating),
            "virtualSeconds": round(self.virtual_s, 1),
            "cpuSeconds": round(self.cpu_s, 1),
            "wallSeconds": round(self.wall_s, 1),
            "virtualPerCpuSecond": round(self.virtual_s / max(self.cpu_s, 1e-9), 1),
            "seedsPerHour": round(self.seeds / max(self.wall_s, 1e-9) * 3600),
            "acknowledged": self.acknowledged,
            "operations": self.operations,
            "elections": self.elections,
            "snapshotsInstalled": self.installations,
            "installationsFinishedByAStart": self.resumed,
            "messagesDropped": self.dropped,
            "heldBack": self.held_back,
            "longestWithoutLeaderSeconds": round(self.leader_s_max, 3),
            "faults": dict(sorted(self.faults.items())),
            "violations": [
                {
                    "seed": result.seed,
                    "digest": result.digest,
                    "replay": job.replay_command(result.seed),
                    "violations": [
                        {"rule": found.rule, "atSeconds": found.at_s, "text": found.text}
                        for found in result.violations
                    ],
                }
                for result in self.violating
            ],
        }


class Interrupted(Exception):
    """A signal stopped the exploration; `summary` has the partial results."""

    def __init__(self, summary: Summary) -> None:
        super().__init__(f"interrupted after {summary.seeds} seeds")
        self.summary = summary


def explore(job: Job, on_result: Callable[[Result], None] | None = None) -> Summary:
    """Run seeds `first` to `first + seeds - 1` in `jobs` processes.

    SIGINT and SIGTERM cancel the pending seeds and shut down all workers.

    Raises:
        Interrupted: A signal was received. The exception carries the partial results.
    """
    summary = Summary()
    begin = time.monotonic()
    end = job.first + job.seeds
    starts = iter(range(job.first, end, CHUNK))
    with _worker_environment():
        pool = ProcessPoolExecutor(job.jobs, mp_context=multiprocessing.get_context("spawn"))
    interrupted = False
    with pool, _sigterm_as_interrupt():
        pending: set[Future[list[Result]]] = set()
        wanted = job.jobs * AHEAD
        while True:
            try:
                while len(pending) < wanted and (start := next(starts, None)) is not None:
                    with _worker_environment(), _sigint_blocked():  # workers start on submit
                        pending.add(pool.submit(run_seeds, job, start, min(start + CHUNK, end)))
                if not pending:
                    break
                for future in wait(pending, return_when=FIRST_COMPLETED).done:
                    pending.discard(future)
                    if not future.cancelled():
                        _take(future, summary, on_result)
            except KeyboardInterrupt:
                interrupted = True
            if interrupted or (job.stop_at_violation and summary.violating):
                wanted = 0
                for future in pending:
                    future.cancel()
    summary.violating.sort(key=lambda result: result.seed)
    summary.wall_s = time.monotonic() - begin
    if interrupted:
        raise Interrupted(summary)
    return summary


@contextmanager
def _sigint_blocked() -> Iterator[None]:
    """Block SIGINT in child processes started in this context, even during startup.

    The terminal signals the whole process group, but only the parent should react.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # inherited
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _take(
    future: Future[list[Result]], summary: Summary, on_result: Callable[[Result], None] | None
) -> None:
    for result in future.result():
        summary.add(result)
        if on_result is not None:
            on_result(result)


@contextmanager
def _sigterm_as_interrupt() -> Iterator[None]:
    """Treat SIGTERM like SIGINT. No effect outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def run_seeds(job: Job, start: int, stop: int) -> list[Result]:
    """Run a range of seeds in a worker."""
    results = []
    for seed in range(start, stop):
        result = run_seed(job, seed)
        if not result.is_valid and job.out is not None:
            save(job, result)
        result.history = []
        results.append(result)
        if job.stop_at_violation and not result.is_valid:
            break
    return results


def run_seed(job: Job, seed: int, write_trace: Callable[[str], None] | None = None) -> Result:
    """Run one seed."""
    settings = _settings(job, write_trace)
    if job.layer == "application":
        if job.control is not None and not is_focused(seed, CONTROLS[job.control].needs):
            return Result(seed=seed, layer=job.layer, is_skipped=True)
        return run_scenario(draw_scenario(seed), settings)
    plan = plan_for(job.layer, make_plan(seed))
    plan = replace(
        plan, replicas=job.replicas or plan.replicas, seconds=job.seconds or plan.seconds
    )
    if job.control is not None:
        # controls.md is measured without membership changes, and with lite topics only if aimed.
        features = tuple(name for name in plan.features if name != "lite")
        plan = CONTROLS[job.control].aim(replace(plan, changes_gap_s=0.0, features=features))
    return run_plan(plan, settings)


def _settings(job: Job, write_trace: Callable[[str], None] | None = None) -> Settings:
    settings = Settings(layer=job.layer, write_trace=write_trace)
    if job.control is not None and job.is_planted:
        CONTROLS[job.control].plant(settings)
    return settings


def replay(job: Job, seed: int, *, has_trace: bool = True, shrinks: bool = False) -> Result:
    """Replay a seed in a fresh process, which prints the trace and any scenario.

    With `shrinks`, it replays the smallest scenario that breaks the same rule.
    """
    with _worker_environment(), _sigint_blocked():
        pool = multiprocessing.get_context("spawn").Pool(1, _exit_on_sigterm)
    with pool, _sigterm_as_interrupt():  # leaving the pool terminates its worker
        return pool.apply(_replay, (job, seed, has_trace, shrinks))


def _exit_on_sigterm() -> None:
    """Let a terminated run remove its files."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))


def _replay(job: Job, seed: int, has_trace: bool, shrinks: bool) -> Result:
    write_trace = _print if has_trace else None
    if job.layer != "application":
        return replace(run_seed(job, seed, write_trace), history=[])
    scenario = draw_scenario(seed)
    if shrinks:
        scenario = shrink(scenario, partial(run_scenario, settings=_settings(job)), _report_size)
    _print("\n".join(scenario.describe()))
    return run_scenario(scenario, _settings(job, write_trace))


def _report_size(scenario: Scenario) -> None:
    text = (
        f"still fails with {len(scenario.steps)} steps and {len(scenario.groups)} consumer groups"
    )
    print(text, file=sys.stderr, flush=True)  # noqa: T201 - progress of the command


def _print(line: str) -> None:
    print(line, flush=True)  # noqa: T201 - command output


def save(job: Job, result: Result) -> None:
    """Write the history and trace of a failing run."""
    if job.out is None:
        return
    folder = job.out / f"{job.layer}-seed-{result.seed}"
    folder.mkdir(parents=True, exist_ok=True)
    with HistoryWriter(folder / "history.jsonl") as writer:
        writer.write(Meta(workload="sim", seed=result.seed))
        for record in result.history:
            writer.write(record)
    if job.layer == "application":
        lines = draw_scenario(result.seed).describe()
        (folder / "scenario.txt").write_text("".join(f"{line}\n" for line in lines))
    with (folder / "trace.txt").open("w") as file:
        run_seed(job, result.seed, write_trace=lambda line: _write(file, line))


def _write(file: Any, line: str) -> None:
    file.write(line + "\n")


@contextmanager
def _worker_environment() -> Iterator[None]:
    """Set `_ENVIRONMENT` for child processes started in this context."""
    before = {name: os.environ.get(name) for name in _ENVIRONMENT}
    os.environ.update(_ENVIRONMENT)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
