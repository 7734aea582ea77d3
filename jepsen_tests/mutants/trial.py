"""Tries mutants: puts each into a copy of this process and runs what reaches its line."""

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
    """How much is done for one mutant.

    Attributes:
        seeds: Of the simulation.
        seconds: Processor time of all tests, as they are without it.
    """

    seeds: int
    seconds: float


class Verdict(NamedTuple):
    """What came out.

    Attributes:
        mutant: Which.
        found: What has noticed it, or one of the constants above.
        seconds: Processor time of all that ran, if the mutant has not changed that.
    """

    mutant: Mutant
    found: str
    seconds: float


def chosen(mutant: Mutant, reaches: Iterable[Reach], limits: Limits) -> list[Reach]:
    """Returns the first checks that run a mutant's line."""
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
    """Yields what notices each mutant, as that is known."""
    works = []
    seconds = {}
    for mutant, reaching in trials:
        seconds.update({each.name: each.seconds for each in reaching})
        if reaching:
            works.append((mutant, _trial(checks, mutant, reaching)))
        else:
            yield Verdict(mutant, UNREACHED, 0.0)
    for child in work_through(works, jobs):
        *ran, found = child.end() or ["at once"]
        if found is None:  # it has told all, its verdict last
            found = ran.pop()
        else:
            ran.append(found)
            found = f"hangs, or ends the process: {found}"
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
    """Replaces the code of a mutant's function in this process, wherever it is used.

    Raises:
        ValueError, SyntaxError, LookupError: That cannot be done.
    """
    tree = changed_tree(Path(mutant.path).read_text(), mutant)
    replaced = replace_code({mutant.path: tree})
    if mutant.function not in {function.__qualname__ for function, _ in replaced}:
        raise LookupError(mutant.function)
