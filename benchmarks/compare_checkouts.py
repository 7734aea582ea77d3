"""Interleaved comparison of `dledger bench` on this checkout and on another.

    python benchmarks/compare_checkouts.py OTHER [--rounds 10] [CASE ...]

OTHER is a checkout, run by this interpreter. Three clusters of three replicas run throughout: two
from OTHER and one from this checkout. Each is measured with its own client, back to back, so that
machine noise affects all alike.

The output lists each round, then the ratios to OTHER's first cluster for message rate and for
client and server CPU time per message. Each ratio is a median with a 95% confidence interval. The
ratios of `control`, OTHER's second cluster, show the noise.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.checkouts import CheckoutCluster

HERE = Path(__file__).resolve().parents[1]
CASES = ("send", "read")
CLUSTERS_ROUNDS_MAX = 10  # then the clusters are recreated: a round writes 1 GB

Measured = dict[str, float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("other", type=Path, metavar="OTHER")
    parser.add_argument("cases", nargs="*", metavar="CASE", default=CASES)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--messages", type=int, default=100_000)
    options = parser.parse_intermixed_args()
    found: dict[str, list[dict[str, Measured]]] = {case: [] for case in options.cases}
    for begun in range(0, options.rounds, CLUSTERS_ROUNDS_MAX):
        rounds = min(CLUSTERS_ROUNDS_MAX, options.rounds - begun)
        with _clusters(options.other.resolve()) as sides:
            for case, measured in found.items():
                measured += _run_interleaved(case, sides, rounds, options.messages)
    for case, measured in found.items():
        for side in ("this", "control"):
            ratios = {
                key: _median_with_interval([one[side][key] / one["other"][key] for one in measured])
                for key in ("rate", "client_us", "servers_us")
            }
            print(json.dumps({"case": case, "side": side, **ratios}), flush=True)


@contextmanager
def _clusters(other: Path) -> Iterator[list[CheckoutCluster]]:
    """Run the three clusters and delete their data on exit."""
    with tempfile.TemporaryDirectory(prefix="dledger-turns-") as name, ExitStack() as stack:
        sides = []
        for side, checkout in (("other", other), ("this", HERE), ("control", other)):
            sides.append(stack.enter_context(CheckoutCluster(side, checkout, Path(name) / side)))
        yield sides


def _run_interleaved(
    case: str, sides: list[CheckoutCluster], rounds: int, messages: int
) -> Iterator[dict[str, Measured]]:
    for number in range(rounds + 1):  # round 0 is a warm-up
        first = number % len(sides)
        order = sides[first:] + sides[:first]
        found = {side.name: _measure(side, case, messages) for side in order}
        if number:
            print(json.dumps({"case": case, **found}), file=sys.stderr, flush=True)
            yield found


def _measure(side: CheckoutCluster, case: str, messages: int) -> Measured:
    """Return the message rate and the CPU time per message in microseconds."""
    found = side.bench(case, messages)
    return {
        "rate": found["messages_per_s"],
        "client_us": found["client_s"] / messages * 1e6,
        "servers_us": found["servers_s"] / messages * 1e6,
    }


def _median_with_interval(ratios: list[float]) -> list[float]:
    """Return the median and the bounds of its 95% bootstrap confidence interval."""
    draw = random.Random(1)
    drawn = sorted(median(draw.choices(ratios, k=len(ratios))) for _ in range(2000))
    return [round(value, 3) for value in (median(ratios), drawn[50], drawn[-50])]


if __name__ == "__main__":
    main()
