"""Requests per job, per send with an id and per idle second, by the number of broker groups.

    PYTHONPATH=. python benchmarks/broker_group_costs.py                 2, 10 and 50 groups
    PYTHONPATH=. python benchmarks/broker_group_costs.py --groups 2,8 --real

The real servers and clients run in one process, on a virtual clock and network unless `--real` is
given. Every broker group has one replica and all topics, half of which are kept until consumed. The
program counts the requests that brokers and nameservers receive, and subtracts those of an idle
period of the same length. The exit code is 1 if a cost is above 1.5 times that in the first row.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from dledger import AsyncAdmin, AsyncProducer, AsyncSimpleConsumer, Message
from dledger.codes import RequestCode
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from tests.support.broker_groups import broker_groups
from tests.support.virtual_time import run_simulated

PERIOD_S = 30.0  # a multiple of the long polls' and the registrations' intervals
MESSAGES = 300
WORKERS = 4
RATIO_MAX = 1.5


class Costs(NamedTuple):
    """Numbers of requests. `idle` is per second and broker group, `busiest` what one receives."""

    job: float
    send_with_id: float
    idle: float
    busiest: float


type Counts = Counter[tuple[int, int]]  # by the server's port and the request code


async def measure(directory: Path, group_count: int, topic_count: int) -> Costs:
    """Start a cluster, and count its requests."""
    counts: Counts = Counter()
    handle = Connection._on_request

    def counted(connection: Connection, command: Command) -> None:
        counts[connection._server.port, command.code] += 1
        handle(connection, command)

    async def period(action: Callable[[int], Awaitable[object]] | None = None) -> Counts:
        """Return the requests of one period, over which the actions are spread."""
        loop = asyncio.get_running_loop()
        counts.clear()
        began_s = loop.time()
        for number in range(MESSAGES):
            if action is not None:
                await action(number)
            await asyncio.sleep(began_s + (number + 1) * PERIOD_S / MESSAGES - loop.time())
        return counts.copy()

    names = [f"broker-{number:03}" for number in range(group_count)]
    async with AsyncExitStack() as stack:
        stack.enter_context(mock.patch.object(Connection, "_on_request", counted))
        stack.enter_context(mock.patch.object(Connection, "_try_fast_path", lambda *_: False))
        groups = await stack.enter_async_context(broker_groups(directory, *names))
        await groups.owner()
        at = {"nameserver": groups.addresses}
        topics = ["jobs", "ids", *map("t{}".format, range(2, topic_count))]
        async with AsyncAdmin(**at) as admin:
            for number, topic in enumerate(topics):
                await admin.create_topic(topic, queue_count=1, keep_until_consumed=number % 2 == 0)
        await period()
        idle = await period() + await period()
        _explain(f"{group_count} groups, idle for {2 * PERIOD_S:g} s", idle)
        received = Counter[int]()
        for (port, _), count in idle.items():
            received[port] += count
        del received[groups.nameservers[0].port]

        producer = await stack.enter_async_context(AsyncProducer(**at))

        await period(lambda number: producer.send(Message("ids", b"x"), dedup_id=f"a{number}"))
        with_ids = await period(lambda it: producer.send(Message("ids", b"x"), dedup_id=f"b{it}"))
        _explain(f"{MESSAGES} sends with ids", with_ids)

        done: list[object] = []
        workers = [
            AsyncSimpleConsumer("w", subscriptions={"jobs": "*"}, **at) for _ in range(WORKERS)
        ]
        for worker in workers:
            await stack.enter_async_context(worker)
        runs = asyncio.gather(*(worker.run(done.append) for worker in workers))
        await period(lambda _: producer.send(Message("jobs", b"x")))
        waiting = await period()
        done.clear()
        working = await period(lambda _: producer.send(Message("jobs", b"x")))
        _explain(f"{MESSAGES} jobs", working)
        for worker in workers:
            worker.stop()
        await runs
        assert len(done) == MESSAGES, f"{len(done)} of {MESSAGES} jobs were done"
    return Costs(
        job=(working.total() - waiting.total()) / MESSAGES,
        send_with_id=(with_ids.total() - idle.total() / 2) / MESSAGES,
        idle=idle.total() / (2 * PERIOD_S) / group_count,
        busiest=max(received.values(), default=0) / (2 * PERIOD_S),
    )


def _explain(title: str, counts: Counts) -> None:
    by_code = Counter[str]()
    for (_, code), count in counts.items():
        by_code[RequestCode(code).name] += count
    print(title, dict(by_code.most_common(8)), file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--groups", type=lambda text: [*map(int, text.split(","))], default=[2, 10, 50]
    )
    parser.add_argument("--topics", type=int, default=1000)
    parser.add_argument("--real", action="store_true", help="use real time and sockets")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    run, rows = asyncio.run if options.real else run_simulated, []
    print("| Broker groups | Per job | Per send with an id | Idle, per group and s | Busiest |")
    for count in options.groups:
        with tempfile.TemporaryDirectory(prefix="dledger-groups-") as folder:
            rows.append(costs := run(measure(Path(folder), count, options.topics)))
        print(f"| {count} | " + " | ".join(f"{each:.2f}" for each in costs) + " |", flush=True)
    return any(row[at] > RATIO_MAX * rows[0][at] for row in rows for at in range(3))


if __name__ == "__main__":
    sys.exit(main())
