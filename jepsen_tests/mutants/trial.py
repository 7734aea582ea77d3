"""Mutant trials: apply a mutant in a forked process and run the checks that cover it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from jepsen_tests.mutants.checks import SIMULATION, Checks
from jepsen_tests.mutants.coverage import Reach
from jepsen_tests.mutants.instrumentation import replace_code
from jepsen_tests.mutants.mutations import Mutant, changed_tree
from jepsen_tests.mutants.subprocesses import Tell, Work, allow, work_through

SURVIVED: Final = "survived"
UNREACHED: Final = "nothing reaches it"
NOT_APPLIED: Final = "could not be made"


class Limits(NamedTuple):
    """The budget for one mutant.

    Attributes:
        seeds: Number of simulation seeds.
        seconds: Total CPU time of the tests, as measured on the unmodified code.
    """

    seeds: int
    seconds: float


class Verdict(NamedTuple):
    """The outcome of one trial.

    Attributes:
        mutant: The mutant that was tested.
        found: The check that killed the mutant, or one of the constants above.
        seconds: CPU time of the checks that ran, as measured on the unmodified code.
    """

    mutant: Mutant
    found: str
    seconds: float


def chosen(mutant: Mutant, reaches: Iterable[Reach], limits: Limits) -> list[Reach]:
    """Return the first checks that cover the mutant's lines and fit the budget."""
    lines = range(mutant.line, mutant.last_line + 1)
    found = []
    seconds, seeds = limits.seconds, limits.seeds
    for each in reaches:
        if each.lines.get(mutant.path, _NONE).isdisjoint(lines):
            continue
        if each.name.startswith(SIMULATION):
            seeds -= 1
            if seeds >= 0:
                found.append(each)
        elif each.seconds < seconds:
            seconds -= each.seconds
            found.append(each)
    return found


_NONE: Final[frozenset[int]] = frozenset()


def verdicts(
    checks: Checks, trials: Iterable[tuple[Mutant, Sequence[Reach]]], jobs: int
) -> Iterator[Verdict]:
    """Run the trials and yield each verdict as soon as it is available."""
    works = []
    seconds = {}
    for mutant, reaching in trials:
        seconds.update({each.name: each.seconds for each in reaching})
        if reaching:
            works.append((mutant, _trial(checks, mutant, reaching)))
        else:
            yield Verdict(mutant, UNREACHED, 0.0)
    for child in work_through(works, jobs):
        *ran, found = child.end() or ["before the first check"]
        if found is None:  # the child completed; its last report is the verdict
            found = ran.pop()
        else:
            ran.append(found)
            found = f"hangs or crashes: {found}"
        yield Verdict(child.subject, found, sum(seconds.get(name, 0.0) for name in ran))


def _trial(checks: Checks, mutant: Mutant, reaching: Sequence[Reach]) -> Work:
    def work(tell: Tell) -> None:
        try:
            put_in(mutant)
        except (ValueError, SyntaxError, LookupError):
            tell(NOT_APPLIED)
            return
        allow(reaching[0].seconds)
        tell(reaching[0].name)
        for at, (_, _, found) in enumerate(checks.run([each.name for each in reaching]), 1):
            if found:
                tell(found)
                return
            if at < len(reaching):
                allow(reaching[at].seconds)
                tell(reaching[at].name)
        tell(SURVIVED)

    return work


def put_in(mutant: Mutant) -> None:
    """Apply a mutant to the live functions of this process.

    Raises:
        ValueError, SyntaxError, LookupError: The mutant cannot be applied.
    """
    tree = changed_tree(Path(mutant.path).read_text(), mutant)
    replaced = replace_code({mutant.path: tree})
    if mutant.function not in {function.__qualname__ for function, _ in replaced}:
        raise LookupError(mutant.function)
