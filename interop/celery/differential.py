"""Play random Celery scenarios on dledger and on RabbitMQ, and compare the outcomes.

    python -m interop.celery.differential [--seeds 1 2 3] [--rounds 2]

Compares each task's final state and number of runs, queue lengths, purge counts and the order of
priorities. Needs micromamba, to install RabbitMQ and Redis. A round takes about half a minute.
Exit codes: 0 if all differences are in `scenarios.KNOWN`, 1 otherwise.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.machine import interrupt_on_sigterm
from interop.celery.scenarios import KNOWN, Step, scenario
from interop.celery.servers import Dledger, RabbitMQ, Redis


def play(seed: int, rounds: int, broker: str, backend: str) -> dict[str, Any]:
    """Return the observations of one scenario on one broker."""
    settings = {"BROKER": broker, "BACKEND": backend, "SCENARIO": f"s{seed}-", "C_FORCE_ROOT": "1"}
    command = [sys.executable, "-m", "interop.celery.player", str(seed), str(rounds)]
    output = subprocess.check_output(command, env={**os.environ, **settings})
    seen: dict[str, Any] = json.loads(output)
    return seen


def compare(steps: list[Step], theirs: dict[str, Any], ours: dict[str, Any]) -> Counter[str]:
    """Count the observations as `same`, `unexpected` or a known difference. Print surprises."""
    by_name = {step.name: step for step in steps}
    counts: Counter[str] = Counter()
    for name, expected in theirs.items():
        step, found = by_name[name.partition(" ")[0]], ours[name]
        states = KNOWN.get(step.difference)
        if found == expected:
            counts["same"] += 1
        elif states and expected[0] in states[0] and found[0] in states[1]:
            counts[step.difference] += 1
        else:
            counts["unexpected"] += 1
            print(f"{name}: RabbitMQ {expected}, dledger {found}: {step}")
    return counts


def main() -> int:
    """Compare the scenarios and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--rounds", type=int, default=2, help="worker starts per scenario")
    given = parser.parse_args()
    interrupt_on_sigterm()
    total: Counter[str] = Counter()
    with (
        tempfile.TemporaryDirectory(prefix="dledger-celery-") as folder,
        Redis(Path(folder, "redis")) as redis,
        RabbitMQ(Path(folder, "rabbitmq")) as rabbitmq,
        Dledger(Path(folder, "dledger")) as dledger,
        ThreadPoolExecutor() as threads,
    ):
        brokers, backends = [rabbitmq.url, dledger.url], [redis.url, redis.url[:-1] + "1"]
        for seed in dict.fromkeys(given.seeds):
            theirs, ours = threads.map(partial(play, seed, given.rounds), brokers, backends)
            counts = compare(scenario(seed, given.rounds), theirs, ours)
            print(f"seed {seed}: {dict(counts)}", flush=True)
            total += counts
    print(f"all seeds: {dict(total)}")
    return 1 if total["unexpected"] else 0


if __name__ == "__main__":
    sys.exit(main())
