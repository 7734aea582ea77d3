"""CPU time per message on the work-queue paths, as ratios to batched sends with a push consumer.

    python benchmarks/path_costs.py                          about three minutes
    python benchmarks/path_costs.py --rows lite,retry --rounds 5
    python benchmarks/path_costs.py --other CHECKOUT
    python benchmarks/path_costs.py --restored               the cost of offsets with a base

A message is 1 KiB, and is both sent and consumed through three replicas. The paths take turns, so
that other load on the machine affects all alike. The batched path always runs. Results are medians
over the rounds; each ratio is taken within a round.

CHECKOUT is run by this interpreter, with a cluster and a client of its own. It takes its turn at
each path directly before or after this checkout.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks import machine
from benchmarks.checkouts import CheckoutCluster
from benchmarks.path_cost_support import client
from benchmarks.path_cost_support.client import BASELINE, ROWS

PROCESSES = ("servers", "client")

Round = dict[tuple[str, str], dict[str, float]]  # µs per message, by (checkout, row) and process


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--rows", type=_chosen, default=list(ROWS), metavar="NAME,...", help=", ".join(ROWS)
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--turn-s", type=float, default=3.0, help="duration of one measurement")
    parser.add_argument("--other", type=Path, metavar="CHECKOUT", help="compare with a checkout")
    parser.add_argument(
        "--restored", action="store_true", help="restore this cluster first, but not the other"
    )
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds {options.rounds} is invalid: pass 1 or more")
    checkouts = {"this": machine.ROOT} | ({"other": machine.ROOT} if options.restored else {})
    if options.other:
        if not (options.other / "dledger" / "__init__.py").is_file():
            parser.error(f"{options.other} is not a checkout of dledger")
        checkouts["other"] = options.other.resolve()
    machine.interrupt_on_sigterm()
    rounds = _measure(checkouts, options.rows, options.rounds, options.turn_s, options.restored)
    for side, checkout in checkouts.items():
        print(f"\n{side}: {checkout}\n{table(rounds, side, options.rows)}")


def _chosen(text: str) -> list[str]:
    """Parse `--rows`; return the names in table order, with the baseline."""
    names = {BASELINE, *(name.strip() for name in text.split(","))}
    if unknown := sorted(names - ROWS.keys()):
        raise argparse.ArgumentTypeError(
            f"unknown row {unknown[0]!r}: expected one of {', '.join(ROWS)}"
        )
    return [name for name in ROWS if name in names]


def _measure(
    checkouts: dict[str, Path], rows: list[str], count: int, turn_s: float, is_restored: bool
) -> list[Round]:
    rounds: list[Round] = [{} for _ in range(count)]
    with tempfile.TemporaryDirectory(prefix="dledger-costs-") as folder, ExitStack() as stack:
        sides = [
            stack.enter_context(CheckoutCluster(name, checkout, Path(folder) / name))
            for name, checkout in checkouts.items()
        ]
        if is_restored:
            sides[0].restore()
        targets = {side: [side.nameserver, *map(str, side.replica_pids())] for side in sides}
        for found in rounds:
            for row in rows:
                for side in sides:
                    output = side.python(client.__file__, row, str(turn_s), *targets[side])
                    found[side.name, row] = json.loads(output)
                    print(side.name, row, output, end="", file=sys.stderr, flush=True)
            sides.reverse()
    return rounds


def table(rounds: list[Round], side: str, rows: list[str]) -> str:
    """Format one checkout's costs, with their ratios to the baseline and to the other checkout."""
    is_compared = side == "this" and ("other", BASELINE) in rounds[0]
    ratio_titles = ["÷ batched", "÷ other"] if is_compared else ["÷ batched"]
    titles = [title for process in PROCESSES for title in (f"{process} µs", *ratio_titles)]
    lines = [f"{'Path':34}" + "".join(f"{title:>11}" for title in titles)]
    for row in rows:
        line = f"{ROWS[row].title:34}"
        for process in PROCESSES:
            line += f"{median(each[side, row][process] for each in rounds):11,.0f}"
            line += f"{_ratio(rounds, process, (side, row), (side, BASELINE)):11.1f}"
            if is_compared:
                line += f"{_ratio(rounds, process, (side, row), ('other', row)):11.2f}"
        lines.append(line)
    return "\n".join(lines)


def _ratio(rounds: list[Round], process: str, of: tuple[str, str], to: tuple[str, str]) -> float:
    return median(each[of][process] / each[to][process] for each in rounds)


if __name__ == "__main__":
    main()
