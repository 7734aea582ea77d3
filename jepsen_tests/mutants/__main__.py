"""Mutation testing of the code that stores and delivers messages.

    python -m jepsen_tests.mutants [--count 300] [--seed 1] [--again] [--only TEXT] [PATH...]

Results are cached in build/mutants, so a second run resumes the first. The exit code is 1 if a
mutant survives. A survivor is either equivalent to the original code or a gap in the tests.
"""

from __future__ import annotations

import argparse
import os
import sys
import zlib
from collections.abc import Sequence
from glob import glob
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from jepsen_tests.mutants.checks import Checks
    from jepsen_tests.mutants.mutations import Mutant

TARGET_PATHS: Final = (
    "dledger/raft",
    "store",
    "broker/replicated",
    "broker/pop",
    "broker/offsets",
    "broker/transactions",
    "broker/delays",
    "broker/messages",
)
_INTERNAL_ERROR: Final = 3  # pytest exit code
_RETRY_FACTOR: Final = 5
_SEEDS_MEASURED: Final = 20  # per layer; a mutant runs only the seeds that cover its line
TESTS: Final = tuple(
    f"tests/{kind}/{part}/test_*.py"
    for kind in ("unit", "property")
    for part in ("store", "raft", "broker")
)
# Integration tests, for code that is reached only over real sockets.
INTEGRATION_TESTS: Final = tuple(
    f"tests/integration/{name}.py"
    for name in (
        "broker/test_pop",
        "broker/test_delays",
        "broker/test_catch_up",
        "broker/test_resets_across_snapshots",
        "broker/test_offset_resets",
        "broker/test_transactions",
        "broker/test_topic_changes",
        "broker/test_deposed_leader",
        "cluster/test_addresses_change",
        "broker/test_admin",
        "client/test_initial_offsets",
        "grpc/test_consumers",
        "broker/test_feature_levels",
        "access/test_team_isolation",
    )
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return the exit code."""
    options = _options(arguments)
    if os.environ.get("PYTHONHASHSEED") != "0":  # makes each seed reproducible
        os.environ["PYTHONHASHSEED"] = "0"
        command = [sys.executable, "-m", "jepsen_tests.mutants", *sys.argv[1:]]
        os.execv(sys.executable, command)  # noqa: S606

    from jepsen_tests.mutants.checks import with_checks

    files = sorted(path for pattern in (*TESTS, *INTEGRATION_TESTS) for path in glob(pattern))
    survivors: list[str] = []
    status = with_checks(
        files, TARGET_PATHS, lambda checks: survivors.extend(_test_mutants(checks, options))
    )
    return status if status == _INTERNAL_ERROR else int(bool(survivors))


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m jepsen_tests.mutants", description=__doc__)
    parser.add_argument("places", nargs="*", default=TARGET_PATHS, metavar="PLACE")
    parser.add_argument("--count", type=int, default=300, help="number of mutants to sample")
    parser.add_argument("--seed", type=int, default=1, help="seed for sampling mutants")
    parser.add_argument("--seeds", type=int, default=3, help="simulation seeds per mutant")
    parser.add_argument(
        "--seconds", type=float, default=3.0, help=("CPU seconds of tests per mutant")
    )
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument(
        "--only", default="", help=("only mutants whose description contains this text")
    )
    parser.add_argument("--again", action="store_true", help="retry survivors with higher limits")
    parser.add_argument("--out", type=Path, default=Path("build/mutants"), help="cache directory")
    return parser.parse_args(arguments)


def _test_mutants(checks: Checks, options: argparse.Namespace) -> list[str]:
    """Test the mutants that have no cached verdict and return all survivors."""
    from jepsen_tests.mutants.checks import sources
    from jepsen_tests.mutants.coverage import measure_coverage
    from jepsen_tests.mutants.results import EQUIVALENT, Results, load_equivalents, survivors, table
    from jepsen_tests.mutants.trial import Limits, select_checks, verdicts

    options.out.mkdir(parents=True, exist_ok=True)
    mutants = _sample_mutants(options)
    results = Results(options.out / "verdicts.jsonl")
    known = dict(results.found)
    if options.again:
        options.seeds, options.seconds = (
            _RETRY_FACTOR * options.seeds,
            _RETRY_FACTOR * options.seconds,
        )
        for name in survivors(known, known):
            del known[name]
    known.update(dict.fromkeys(load_equivalents(), EQUIVALENT))
    wanted = [mutant for mutant in mutants if mutant.name not in known]
    print_line(f"{len(mutants)} mutants, {len(wanted)} to test")
    if wanted:
        file = options.out / "reach.jsonl"
        covering = measure_coverage(
            checks, sources(TARGET_PATHS), _SEEDS_MEASURED, file, print_line
        )
        limits = Limits(options.seeds, options.seconds)
        trials = [(mutant, select_checks(mutant, covering, limits)) for mutant in wanted]
        for number, verdict in enumerate(verdicts(checks, trials, options.jobs), 1):
            results.add(verdict)
            known[verdict.mutant.name] = verdict.found
            found = f"{verdict.found} ({verdict.seconds:.1f} s)"
            print_line(f"{number}/{len(wanted)} {verdict.mutant}: {found}")
    names = [mutant.name for mutant in mutants]
    left = survivors(known, names)
    print_line(
        "\n".join(("", *left, "", table({name: known[name] for name in names}, TARGET_PATHS)))
    )
    return left


def _sample_mutants(options: argparse.Namespace) -> list[Mutant]:
    """Sample mutants by hash, so that the sample is stable across small code changes."""
    from jepsen_tests.mutants.checks import sources
    from jepsen_tests.mutants.mutations import mutants_of

    found = [
        mutant
        for path in sources(options.places)
        for mutant in mutants_of(path, Path(path).read_text())
        if options.only in str(mutant)
    ]
    found.sort(key=lambda mutant: zlib.crc32(f"{options.seed} {mutant.name}".encode()))
    return found[: options.count]


def print_line(line: str) -> None:
    """Print a line and flush."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
