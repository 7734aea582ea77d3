"""Requests per job, per send with an id and per idle second, by the number of broker groups.

    PYTHONPATH=. python benchmarks/broker_group_costs.py                 2, 10 and 50 groups
    PYTHONPATH=. python benchmarks/broker_group_costs.py --groups 2,8 --real

The real servers and clients run in one process, on a virtual clock and network unless `--real` is
given. Every broker group has one replica and all topics, half of which are kept until consumed. The
topics are written directly to each log, and reach the catalog by ordinary reports.

The program counts the requests that brokers and nameservers receive, and subtracts those of an idle
period of the same length. The exit code is 1 if one of the first three costs is above 1.5 times
that in the first row. The others are for planning: see docs/operations/capacity.md.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import batched
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from broker.replicated.catalog_topics import reported
from broker.replicated.commands import encode_put_topic
from dledger import AsyncAdmin, AsyncProducer, AsyncSimpleConsumer, Message
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.codes import RequestCode
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from tests.support.broker_groups import BrokerGroups, broker_groups
from tests.support.virtual_time import run_simulated

PERIOD_S = 30.0  # a multiple of the long polls' and the registrations' intervals
MESSAGES = 300
WORKERS = 4
RATIO_MAX = 1.5
ROWS_PER_DELTA = 1000  # more would make each member fetch the whole catalog


class Costs(NamedTuple):
    """Numbers of requests.

    Attributes:
        idle: Per second and broker group.
        busiest: Per idle second, at the leader that receives most.
        expiring: Like `idle`, in addition, if every pass of retention finds expired messages.
        worker: Like `idle`, in addition, for each worker that waits for jobs.
        creation: Of one topic in all broker groups, with the reports and fetches.
    """

    job: float
    send_with_id: float
    idle: float
    busiest: float
    expiring: float
    worker: float
    creation: float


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
        await _store_topics(groups, ["jobs", "ids", *map("t{}".format, range(2, topic_count))])
        await period()
        idle = await period() + await period()
        _explain(f"{group_count} groups, idle for {2 * PERIOD_S:g} s", idle)
        received = Counter[int]()
        for (port, _), count in idle.items():
            received[port] += count
        del received[groups.nameservers[0].port]

        admin = await stack.enter_async_context(AsyncAdmin(**at))

        async def create(number: int) -> None:
            if number == 0:
                await admin.create_topic("brief", queue_count=1, retention_s=1)

        creating = await period(create)
        _explain("one creation", creating)

        producer = await stack.enter_async_context(AsyncProducer(**at))
        await period(lambda _: producer.send(Message("brief", b"x")))
        expiring = await period(lambda _: producer.send(Message("brief", b"x")))
        _explain(f"{MESSAGES} sends that expire", expiring)
        await period()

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
        _explain(f"{WORKERS} waiting workers", waiting)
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
        expiring=(expiring.total() - MESSAGES - idle.total() / 2) / PERIOD_S / group_count,
        worker=(waiting.total() - idle.total() / 2) / PERIOD_S / group_count / WORKERS,
        creation=creating.total() - idle.total() / 2,
    )


async def _store_topics(groups: BrokerGroups, names: list[str]) -> None:
    """Give topics to all broker groups without rounds, and wait until all copies have them."""
    leaders = [await groups.leader(name) for name in groups.running]
    configs = [
        TopicConfig(
            name=name,
            read_queue_count=1,
            write_queue_count=1,
            attributes={} if number % 2 else {KEEP_UNTIL_CONSUMED: "true"},
        )
        for number, name in enumerate(names)
    ]
    for some in batched(configs, max(1, ROWS_PER_DELTA // len(leaders)), strict=False):
        entries = [encode_put_topic(config) for config in some]
        await asyncio.gather(*(each.raft.submit(entry) for each in leaders for entry in entries))
        while not all(  # noqa: ASYNC110
            len(reported(each.store.rows, some[-1].name)) == len(leaders) for each in leaders
        ):
            await asyncio.sleep(0.5)
        gc.freeze()  # or the collector would spend most of the time on the brokers' caches
        print(f"stored {some[-1].name}", end="\r", file=sys.stderr, flush=True)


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
    print("| groups | " + " | ".join(Costs._fields) + " |")
    for count in options.groups:
        with tempfile.TemporaryDirectory(prefix="dledger-groups-") as folder:
            rows.append(costs := run(measure(Path(folder), count, options.topics)))
        print(f"| {count} | " + " | ".join(f"{each:.2f}" for each in costs) + " |", flush=True)
    return any(row[at] > RATIO_MAX * rows[0][at] for row in rows for at in range(3))


if __name__ == "__main__":
    sys.exit(main())
