"""Runner for the positive controls and generator of the table in `controls.md`.

    python -m jepsen_tests.sim.control_table [--jobs 2] [--write] [NAME...]

Each control runs on seeds 0, 1, 2, ... with the regular fault mix until a seed reports a violation.
That seed must be valid without the planted fault. The exit code is 1 if a control is not detected
within `RUNS_MAX` runs. Skipped seeds do not count, because each new feature makes more of them.
A control that needs a feature with a `first_seed` begins there.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from jepsen_tests.sim.application.features import first_seed
from jepsen_tests.sim.controls import CONTROLS
from jepsen_tests.sim.explorer import Job, run_seed

RUNS_MAX = {"raft": 400, "broker": 60, "application": 400}
_SEEDS_MAX = 1_000_000  # for a control that needs a combination of features that no seed has
TABLE = Path(__file__).with_name("controls.md")
HEAD = "| control | planted | found by | seeds | CPU s |\n| --- | --- | --- | --- | --- |\n"


@dataclass(frozen=True)
class Finding:
    """The last seed, violated rules and CPU time of the search for a control."""

    name: str
    seed: int
    rules: tuple[str, ...]  # empty if not detected
    cpu_s: float

    def row(self) -> str:
        """Return the control's table row."""
        found, seeds = ", ".join(self.rules) or "**not found**", self.seed + 1
        return (
            f"| {self.name} | {CONTROLS[self.name].text} | {found} | {seeds} | {self.cpu_s:.1f} |"
        )


def find(name: str) -> Finding:
    """Run successive seeds until the planted fault is detected."""
    cpu_s, runs = 0.0, 0
    layer, first = CONTROLS[name].layer, first_seed(CONTROLS[name].needs)
    for seed in range(first, first + _SEEDS_MAX):
        result = run_seed(Job(layer=layer, control=name), seed)
        cpu_s += result.real_s
        if not result.is_valid:
            healthy = run_seed(Job(layer=layer, control=name, is_planted=False), seed)
            if not healthy.is_valid:
                raise RuntimeError(f"seed {seed} also fails without the planted fault {name}")
            rules = dict.fromkeys(found.rule for found in result.violations)
            return Finding(name, seed, tuple(rules), cpu_s)
        runs += not result.is_skipped
        if runs == RUNS_MAX[layer]:
            break
    return Finding(name, seed, (), cpu_s)


def _rows() -> dict[str, list[str]]:
    """Return the cells of the stored table by control name."""
    rows = TABLE.read_text(encoding="utf-8").partition(HEAD)[2].splitlines()
    cells = [[cell.strip() for cell in row.strip("|").split("|")] for row in rows]
    return {row[0]: row for row in cells}


def recorded_costs() -> dict[str, tuple[int, float]]:
    """Return the recorded seed count and CPU seconds of each control."""
    return {name: (int(row[3]), float(row[4])) for name, row in _rows().items()}


def table(findings: list[Finding]) -> str:
    """Return the table, keeping the stored rows of controls that were not run."""
    rows = {name: f"| {' | '.join(cells)} |" for name, cells in _rows().items()}
    rows.update({finding.name: finding.row() for finding in findings})
    return HEAD + "".join(rows[name] + "\n" for name in CONTROLS if name in rows)


def main() -> int:
    """Run the selected controls and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--write", action="store_true", help="write the table to controls.md")
    arguments = parser.parse_args()
    names = arguments.names or list(CONTROLS)
    findings = []
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(arguments.jobs, mp_context=context) as pool:
        for finding in pool.map(find, names):
            print(finding.row(), flush=True)  # noqa: T201 - command output
            findings.append(finding)
            if arguments.write:  # at once, so that an interrupted run keeps its results
                before = TABLE.read_text(encoding="utf-8").partition(HEAD)[0]
                TABLE.write_text(before + table([finding]), encoding="utf-8")
    return int(not all(finding.rules for finding in findings))


if __name__ == "__main__":
    sys.exit(main())
