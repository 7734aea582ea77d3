"""Line coverage per check, used to select the checks that can kill a mutant."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from jepsen_tests.mutants.checks import Checks
from jepsen_tests.mutants.instrumentation import Probes, instrumented
from jepsen_tests.mutants.subprocesses import Reporter, Work, run_forked

_FILE_S: Final = 20.0  # CPU budget per test file; later tests in the file are skipped
_TIMEOUT_S: Final = 600.0  # timeout per check


class Coverage(NamedTuple):
    """The coverage of one check on the unmodified code.

    Attributes:
        name: Name of the check.
        seconds: CPU time of the check.
        lines: Executed line numbers by path.
    """

    name: str
    seconds: float
    lines: Mapping[str, frozenset[int]]


def measure_coverage(
    checks: Checks, paths: Sequence[str], seeds: int, file: Path, print_line: Callable[[str], None]
) -> list[Coverage]:
    """Return the coverage of every passing check, narrowest first.

    Narrow checks are the most likely to kill a mutant in the lines they cover. Measurements are
    cached in `file`.
    """
    groups = checks.groups(seeds)
    known = {name: reports for name, reports in _read_cache(file) if name in groups}
    wanted = {name: names for name, names in groups.items() if name not in known}
    with instrumented(paths) as marks:
        works = [(name, _measurement(checks, names, marks)) for name, names in wanted.items()]
        for number, child in enumerate(run_forked(works, 1, _TIMEOUT_S), 1):
            name = child.subject
            *reports, last = child.end() or [None]
            known[name] = reports
            if last is None:
                _write_cache(file, name, reports)
            passing = sum(1 for _, _, _, found in reports if not found)
            print_line(
                f"measured {number}/{len(works)} {name}: {passing} of {len(wanted[name])} pass"
            )
    found = [
        Coverage(name, seconds, {path: frozenset(each) for path, each in lines.items()})
        for reports in known.values()
        for name, seconds, lines, wrong in reports
        if not wrong
    ]
    return sorted(found, key=lambda each: sum(map(len, each.lines.values())))


def _measurement(checks: Checks, names: Sequence[str], marks: Probes) -> Work:
    def measure(report: Reporter) -> None:
        marks.take()
        left_s = _FILE_S
        for name, seconds, found in checks.run(names):
            report((name, round(seconds, 4), marks.take(), found))
            left_s -= seconds
            if left_s < 0:
                break

    return measure


def _read_cache(file: Path) -> Iterator[tuple[str, list[Any]]]:
    """Yield the cached measurements whose source files are unchanged."""
    if file.exists():
        for line in file.read_text().splitlines():
            name, reports, of = json.loads(line)
            if all(digest(path) == value for path, value in of.items()):
                yield name, reports


def _write_cache(file: Path, name: str, reports: Sequence[Any]) -> None:
    paths = {path for _, _, lines, _ in reports for path in lines}
    if Path(name).exists():
        paths.add(name)
    with file.open("a") as known:
        known.write(
            json.dumps((name, reports, {path: digest(path) for path in sorted(paths)})) + "\n"
        )


def digest(path: str) -> int:
    """Return the CRC32 of a file, or 0 if the file does not exist."""
    return zlib.crc32(Path(path).read_bytes()) if Path(path).exists() else 0
