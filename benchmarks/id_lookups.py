"""Server CPU time per send with a deduplication id, as a ratio to a send without.

    python benchmarks/id_lookups.py [--groups 1 2 8] [--replicas 1]

Each cluster has one topic in all its broker groups. Messages of 1 KiB are sent one at a time, and
as a stream. The CPU time is that of all brokers, and rounds with and without ids alternate.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.effectively_once import BODY, one_by_one, stream
from benchmarks.machine import describe, facts, interrupt_on_sigterm
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import AsyncAdmin, AsyncProducer, Message


def cpu_s(pids: list[int]) -> float:
    """Return the CPU time of some processes. The clock IDs are those of `clock_getcpuclockid`."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


async def measure(nameserver: str, pids: list[int], rounds: int, label: dict[str, int]) -> None:
    async with AsyncAdmin(nameserver=nameserver) as admin:
        await admin.create_topic("sends", queue_count=1)
    message = Message("sends", BODY)
    async with AsyncProducer(nameserver=nameserver) as producer:
        for case, count in ((one_by_one, 400), (stream, 20_000)):
            await case(producer, message, count // 4, True)
            costs: dict[bool, list[float]] = {False: [], True: []}
            took_s = []
            for number in range(rounds):
                for has_ids in (number % 2 == 0, number % 2 != 0):
                    before_s, began_s = cpu_s(pids), time.perf_counter()
                    await case(producer, message, count, has_ids)
                    costs[has_ids].append(1e6 * (cpu_s(pids) - before_s) / count)
                    took_s += [time.perf_counter() - began_s] * has_ids
            ratios = [ids / plain for plain, ids in zip(costs[False], costs[True], strict=True)]
            found = {
                "plain_us": round(median(costs[False]), 1),
                "with_id_us": round(median(costs[True]), 1),
                "ratios": [round(f(ratios), 2) for f in (min, median, max)],
                "ids_per_second": round(count / median(took_s)),
            }
            print(json.dumps({**label, "case": case.__name__, **found}), flush=True)
        assert not producer.statistics().failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--groups", type=int, nargs="+", default=[1, 2, 8])
    parser.add_argument("--replicas", type=int, default=1, help="in each broker group")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    interrupt_on_sigterm()
    print(describe(facts()))
    for groups in options.groups:
        shape = {"groups": groups, "replicas": options.replicas}
        base = free_port_base(1 + 3 * groups * options.replicas)
        spec = ClusterSpec(groups=groups, replicas=options.replicas, port_base=base)
        with tempfile.TemporaryDirectory() as name, LocalCluster(Path(name), spec) as cluster:
            names = [plan.name for plan in cluster.plans() if plan.name.startswith("broker")]
            pids = [pid for each in names if (pid := cluster.pid(each)) is not None]
            assert len(pids) == groups * options.replicas
            uvloop.run(measure(cluster.nameserver, pids, options.rounds, shape))


if __name__ == "__main__":
    main()
