"""What `dledger bench` says of this checkout and of another one, in turns.

    python benchmarks/compare_checkouts.py OTHER [--rounds 10] [--messages 100000] [CASE ...]

OTHER is a checkout, run by this Python. It has two clusters, this one has one, of three replicas
each; all run all the time. Each is measured by its own client, right after the others, so
that the machine's moods are those of all. Prints each round, and the ratios to OTHER's first
cluster: messages a second, and processor time a message, of the client and of the servers; each as
its median with the bounds that 95 of 100 repetitions would keep to. The ratios of `control`,
OTHER's second cluster, say what such a figure is worth.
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

from benchmarks.checkouts import Side

HERE = Path(__file__).resolve().parents[1]
CASES = ("send", "read")
CLUSTERS_ROUNDS_MAX = 10  # then new ones take their place: a round leaves 1 GB on the disk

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
                measured += _in_turns(case, sides, rounds, options.messages)
    for case, measured in found.items():
        for side in ("this", "control"):
            ratios = {
                key: _middle([one[side][key] / one["other"][key] for one in measured])
                for key in ("rate", "client_us", "servers_us")
            }
            print(json.dumps({"case": case, "side": side, **ratios}), flush=True)


@contextmanager
def _clusters(other: Path) -> Iterator[list[Side]]:
    """Runs one of each side; their data go with them."""
    with tempfile.TemporaryDirectory(prefix="dledger-turns-") as name, ExitStack() as stack:
        sides = []
        for side, checkout in (("other", other), ("this", HERE), ("control", other)):
            sides.append(stack.enter_context(Side(side, checkout, Path(name) / side)))
        yield sides


def _in_turns(
    case: str, sides: list[Side], rounds: int, messages: int
) -> Iterator[dict[str, Measured]]:
    for number in range(rounds + 1):  # the first one warms up
        first = number % len(sides)
        order = sides[first:] + sides[:first]
        found = {side.name: _measure(side, case, messages) for side in order}
        if number:
            print(json.dumps({"case": case, **found}), file=sys.stderr, flush=True)
            yield found


def _measure(side: Side, case: str, messages: int) -> Measured:
    """Returns messages a second, and the processor time of a message in microseconds."""
    found = side.bench(case, messages)
    return {
        "rate": found["messages_per_s"],
        "client_us": found["client_s"] / messages * 1e6,
        "servers_us": found["servers_s"] / messages * 1e6,
    }


def _middle(ratios: list[float]) -> list[float]:
    """Returns the median, and between which two it lies in 95 of 100 samples drawn from these."""
    draw = random.Random(1)
    drawn = sorted(median(draw.choices(ratios, k=len(ratios))) for _ in range(2000))
    return [round(value, 3) for value in (median(ratios), drawn[50], drawn[-50])]


if __name__ == "__main__":
    main()
