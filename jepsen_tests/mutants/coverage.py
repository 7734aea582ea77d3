"""Line coverage per check, used to select the checks that can kill a mutant."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from jepsen_tests.mutants.checks import Checks
from jepsen_tests.mutants.instrumentation import Marks, marking
from jepsen_tests.mutants.subprocesses import Tell, Work, work_through

_FILE_S: Final = 20.0  # CPU budget per test file; later tests in the file are skipped
_QUIET_S: Final = 600.0  # timeout per check


class Reach(NamedTuple):
    """The coverage of one check on the unmodified code.

    Attributes:
        name: Name of the check.
        seconds: CPU time of the check.
        lines: Executed line numbers by path.
    """

    name: str
    seconds: float
    lines: Mapping[str, frozenset[int]]


def reaches(
    checks: Checks, paths: Sequence[str], seeds: int, file: Path, say: Callable[[str], None]
) -> list[Reach]:
    """Return the coverage of every passing check, narrowest first.

    Narrow checks are the most likely to kill a mutant in the lines they cover. Measurements are
    cached in `file`.
    """
    groups = checks.groups(seeds)
    known = {name: told for name, told in _known(file) if name in groups}
    wanted = {name: names for name, names in groups.items() if name not in known}
    with marking(paths) as marks:
        works = [(name, _looking(checks, names, marks)) for name, names in wanted.items()]
        for number, child in enumerate(work_through(works, 1, _QUIET_S), 1):
            name = child.subject
            *told, last = child.end() or [None]
            known[name] = told
            if last is None:
                _keep(file, name, told)
            passing = sum(1 for _, _, _, found in told if not found)
            say(f"measured {number}/{len(works)} {name}: {passing} of {len(wanted[name])} pass")
    found = [
        Reach(name, seconds, {path: frozenset(each) for path, each in lines.items()})
        for told in known.values()
        for name, seconds, lines, wrong in told
        if not wrong
    ]
    return sorted(found, key=lambda each: sum(map(len, each.lines.values())))


def _looking(checks: Checks, names: Sequence[str], marks: Marks) -> Work:
    def look(tell: Tell) -> None:
        marks.take()
        left_s = _FILE_S
        for name, seconds, found in checks.run(names):
            tell((name, round(seconds, 4), marks.take(), found))
            left_s -= seconds
            if left_s < 0:
                break

    return look


def _known(file: Path) -> Iterator[tuple[str, list[Any]]]:
    """Yield the cached measurements whose source files are unchanged."""
    if file.exists():
        for line in file.read_text().splitlines():
            name, told, of = json.loads(line)
            if all(digest(path) == value for path, value in of.items()):
                yield name, told


def _keep(file: Path, name: str, told: Sequence[Any]) -> None:
    paths = {path for _, _, lines, _ in told for path in lines}
    if Path(name).exists():
        paths.add(name)
    with file.open("a") as known:
        known.write(json.dumps((name, told, {path: digest(path) for path in sorted(paths)})) + "\n")


def digest(path: str) -> int:
    """Return the CRC32 of a file, or 0 if the file does not exist."""
    return zlib.crc32(Path(path).read_bytes()) if Path(path).exists() else 0
