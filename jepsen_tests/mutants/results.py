"""What is known of mutants: a file of verdicts that grows, a list of equal ones, and a table."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from jepsen_tests.mutants.checks import SIMULATION
from jepsen_tests.mutants.coverage import digest
from jepsen_tests.mutants.trial import NOT_APPLIED, SURVIVED, UNREACHED, Verdict

EQUIVALENT: Final = "equivalent"
HANGS: Final = "hangs"
# `mutant  # why it changes nothing that matters`, one a line
EQUAL_ONES: Final = Path(__file__).with_name("equivalent.txt")
_COLUMNS: Final = ("unit", "property", "integration", SIMULATION, HANGS, EQUIVALENT, SURVIVED)


class Results:
    """Verdicts by the names of their mutants, kept in a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.found: dict[str, str] = {}
        if file.exists():
            for line in file.read_text().splitlines():
                name, found, of = json.loads(line)
                if digest(name.partition(" ")[0]) == of:
                    self.found[name] = found

    def add(self, verdict: Verdict) -> None:
        """Keeps one more."""
        self.found[verdict.mutant.name] = verdict.found
        with self._file.open("a") as file:
            line = (verdict.mutant.name, verdict.found, digest(verdict.mutant.path))
            file.write(json.dumps(line) + "\n")


def equal_ones() -> dict[str, str]:
    """Returns the names of mutants that change nothing that matters, with the reasons."""
    lines = EQUAL_ONES.read_text().splitlines()
    return dict(line.split("  # ", 1) for line in lines if line)


def kind_of(found: str) -> str:
    """Returns the column for what has noticed a mutant."""
    if found.startswith("tests/"):
        return found.split("/")[1]
    if found in (UNREACHED, SURVIVED):
        return SURVIVED
    return HANGS if found.startswith(HANGS) else found.partition("::")[0]


def table(found: Mapping[str, str], places: Sequence[str]) -> str:
    """Returns how many were noticed by what, for each folder, as a table in Markdown."""
    lines = [f"| | {' | '.join(_COLUMNS)} | caught |", "|---" * (len(_COLUMNS) + 2) + "|"]
    for place in (*places, ""):
        kinds = Counter(kind_of(each) for name, each in found.items() if name.startswith(place))
        if kinds:
            lines.append(f"| {place or 'all'} | {_row(kinds)} |")
    return "\n".join(lines)


def _row(kinds: Counter[str]) -> str:
    wanted = kinds.total() - kinds[EQUIVALENT] - kinds[NOT_APPLIED]
    share = (wanted - kinds[SURVIVED]) / max(1, wanted)
    return " | ".join([*(str(kinds[column]) for column in _COLUMNS), f"{share:.1%}"])


def survivors(found: Mapping[str, str], names: Iterable[str]) -> list[str]:
    """Returns those of some mutants that nothing has noticed."""
    return [name for name in names if kind_of(found.get(name, "")) == SURVIVED]
