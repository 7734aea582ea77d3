"""Comparison of dledger with other replicated brokers, measured one at a time.

    make bench-peers                            about an hour; to build/peers.json
    build/peers/venv/bin/python benchmarks/peers/run.py --quick      smoke test
    ... run.py --peer rabbitmq --peer dledger   only these peers
    ... run.py --work-queue                     only the work-queue cases
    ... run.py --from build/peers.json --write  write saved results to the docs

Exit code: 0 if every available peer was measured, 1 if a case failed, 2 for a usage error.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks import disk_ceiling, machine
from benchmarks.peers import report, rows, summary
from benchmarks.peers.cases import QUICK, WINDOW, Round, Sizes, print_progress
from benchmarks.peers.peer import Peer
from benchmarks.peers.report import Results, Sample
from interop.table import rewrite

PAGE = Path(__file__).with_name("README.md")
MANUAL_PAGE = machine.ROOT / "docs" / "performance.md"
OUT = machine.ROOT / "build" / "peers.json"
WORK_QUEUE_OUT = OUT.with_name("peers-work-queue.json")
# Peer name -> "module:class". Imported lazily, since a client may not be installed.
PEERS = {
    "dledger": "benchmarks.peers.dledger_cluster:Dledger",
    "dledger-handlers": "benchmarks.peers.dledger_cluster:DledgerHandlers",
    "rabbitmq": "benchmarks.peers.rabbitmq:RabbitMQ",
    "kafka": "benchmarks.peers.kafka:Kafka",
    "kafka-synced": "benchmarks.peers.kafka:KafkaSynced",
    "nats-synced": "benchmarks.peers.nats_jetstream:NatsSynced",
    "nats-confirmed": "benchmarks.peers.nats_jetstream:NatsConfirmed",
    "nats": "benchmarks.peers.nats_jetstream:NatsDebian",
    "redis": "benchmarks.peers.redis_streams:RedisStreams",
    "apache": "benchmarks.peers.apache_rocketmq:ApacheRocketMQ",
}
LIMIT_FACTS = {"title": "limit program", "consensus": "none", "synced": "a majority's"}


def load(name: str) -> Peer | str:
    """Return a peer, or the reason why it cannot run here."""
    module, _, kind = PEERS[name].partition(":")
    try:
        peer: Peer = getattr(importlib.import_module(module), kind)()
    except ImportError as error:
        return f"{error}: run benchmarks/peers/setup.sh"
    return peer.missing() or peer


def measure(
    names: list[str],
    sizes: Sizes,
    minutes: float,
    keep: Callable[[Results], None] = lambda _: None,
) -> Results:
    """Measure the peers one at a time, reversing their order in every other round.

    No round is started that would probably end more than `minutes` from now. `keep` is called with
    the results after each round.
    """
    results = Results()
    peers: dict[str, Peer] = {}
    for name in names:
        found = load(name)
        if isinstance(found, str):
            results.problems.append(f"{name}: cannot run here: {found}")
            print_progress(results.problems[-1])
            continue
        peers[name] = found
        results.facts[name] = {
            "title": found.title,
            "version": found.version(),
            "consensus": found.consensus,
            "synced": found.synced,
            "client": found.client,
            "acks": found.acks,
        }
    results.facts[rows.LIMIT] = LIMIT_FACTS
    began = time.monotonic()
    for number in range(sizes.rounds):
        used = time.monotonic() - began
        if number and used + used / number > minutes * 60:
            results.problems.append(
                f"only {number} of {sizes.rounds} rounds fit {minutes:g} minutes"
            )
            break
        results.rounds += 1
        order = list(peers) if number % 2 == 0 else list(reversed(peers))
        print_progress(f"round {number + 1} of {sizes.rounds}: {', '.join(order)}")
        for name in order:
            Round(name, peers[name], sizes, results).run()
        if not sizes.work_queue_only:
            ceiling = disk_ceiling.measure(sizes.limit_megabytes, 64 * 1024, WINDOW * 1024)
            results.samples.append(Sample(rows.LIMIT, *rows.LARGE, ceiling["messages_1k_per_s"]))
        keep(results)
    return results


def run_all(options: argparse.Namespace) -> dict[str, Any]:
    """Run the selected benchmarks, save the results after each round and return them."""
    about, began = machine.facts(), time.monotonic()
    content: dict[str, Any] = {}

    def keep(results: Results) -> None:
        content.update(
            machine=about,
            rounds=results.rounds,
            minutes=round((time.monotonic() - began) / 60, 1),
            work_queue_only=options.work_queue,
            problems=results.problems,
            lines=report.lines(results),
        )
        if options.json:
            options.json.parent.mkdir(parents=True, exist_ok=True)
            options.json.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n")

    sizes = dataclasses.replace(
        Sizes(), rounds=options.rounds, kills=options.kills, backlog=options.backlog
    )
    sizes = QUICK if options.quick else sizes
    sizes = dataclasses.replace(sizes, work_queue_only=options.work_queue)
    keep(measure(options.peer or list(PEERS), sizes, options.minutes, keep))
    return content


def main() -> int:
    """Measure, print the tables, save the JSON and optionally update the docs."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--peer", action="append", choices=PEERS, help=("peer to measure (default: all)")
    )
    parser.add_argument("--quick", action="store_true", help="smoke test with small sizes")
    parser.add_argument(
        "--work-queue",
        action="store_true",
        help=f"measure and write only the work-queue cases; results go to {WORK_QUEUE_OUT.name}",
    )
    parser.add_argument("--rounds", type=int, default=Sizes.rounds)
    parser.add_argument(
        "--backlog",
        type=int,
        default=Sizes.backlog,
        help="timed messages of the consumer with prefetch; the 32 workers get a quarter",
    )
    parser.add_argument("--kills", type=int, default=Sizes.kills, help="leader kills per round")
    parser.add_argument(
        "--minutes",
        type=float,
        default=90.0,
        help=("start no round that would end after this many minutes"),
    )
    parser.add_argument(
        "--json", type=Path, help=f"result file (default: {OUT}; none with --quick)"
    )
    parser.add_argument(
        "--from", dest="earlier", type=Path, help=("report saved results; run nothing")
    )
    parser.add_argument("--write", action="store_true", help="write the tables to the docs")
    options = parser.parse_args()
    if options.backlog < QUICK.backlog:
        parser.error(f"backlog {options.backlog} is too small: pass at least {QUICK.backlog}")
    if not options.quick:
        options.json = options.json or (WORK_QUEUE_OUT if options.work_queue else OUT)
    machine.interrupt_on_sigterm()
    if options.earlier:
        content = json.loads(options.earlier.read_text())
    else:
        content = run_all(options)
    table = report.markdown(content["lines"], content["problems"])
    about = f"Medians of {content['rounds']} rounds on {machine.environment(content['machine'])}."
    work_queue = f"{summary.work_queue_table(content['lines'])}\n\n{about}"
    print(f"{table}\n\n{work_queue}")
    if options.write:
        rewrite(MANUAL_PAGE, {summary.WORK_QUEUE: work_queue})
    if options.write and not content.get("work_queue_only"):
        rewrite(PAGE, {report.MARKER: f"{about}\n\n{table}"})
        rewrite(MANUAL_PAGE, {"machine": about, **summary.tables(content["lines"])})
    return int(any(": failed: " in problem for problem in content["problems"]))


if __name__ == "__main__":
    sys.exit(main())
