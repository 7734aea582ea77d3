"""The verdict cache, the list of equivalent mutants and the summary table."""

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
# One entry per line: `mutant  # reason why it is equivalent`
EQUIVALENTS_FILE: Final = Path(__file__).with_name("equivalent.txt")
_COLUMNS: Final = ("unit", "property", "integration", SIMULATION, HANGS, EQUIVALENT, SURVIVED)


class Results:
    """Verdicts by mutant name, backed by an append-only file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.found: dict[str, str] = {}
        if file.exists():
            for line in file.read_text().splitlines():
                name, found, of = json.loads(line)
                if digest(name.partition(" ")[0]) == of:
                    self.found[name] = found

    def add(self, verdict: Verdict) -> None:
        """Record a verdict and append it to the file."""
        self.found[verdict.mutant.name] = verdict.found
        with self._file.open("a") as file:
            line = (verdict.mutant.name, verdict.found, digest(verdict.mutant.path))
            file.write(json.dumps(line) + "\n")


def load_equivalents() -> dict[str, str]:
    """Return the names of the equivalent mutants, each with its reason."""
    lines = EQUIVALENTS_FILE.read_text().splitlines()
    return dict(line.split("  # ", 1) for line in lines if line)


def kind_of(found: str) -> str:
    """Return the table column for a verdict."""
    if found.startswith("tests/"):
        return found.split("/")[1]
    if found in (UNREACHED, SURVIVED):
        return SURVIVED
    return HANGS if found.startswith(HANGS) else found.partition("::")[0]


def table(found: Mapping[str, str], places: Sequence[str]) -> str:
    """Return a Markdown table of verdict counts per directory."""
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
    """Return the names of the mutants that no check killed."""
    return [name for name in names if kind_of(found.get(name, "")) == SURVIVED]
