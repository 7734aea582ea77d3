"""Experiment: memory while clients, consumer groups and topics come and go."""

from __future__ import annotations

import asyncio
import os
import statistics
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.growth_experiments.clusters import cluster_of
from benchmarks.growth_experiments.results import Check, Outcome, Plot, Point, Series, Setup
from cli.cluster import LocalCluster
from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    ConsumeFrom,
    Message,
    ProducerConfig,
    SessionConfig,
    SimpleConsumerConfig,
)

CONCURRENCY = 5
STEPS = 6
GROWTH_MB_MAX = 3.0  # per 1,000 cycles, while caches of a few thousand entries fill
# The log's cache would take thousands of cycles to fill, and the routes five minutes to expire.
SETTINGS = {"store": {"tail_cache_bytes": 256 * 1024}}
SESSION = SessionConfig(route_poll_s=0.1)


@dataclass(frozen=True)
class Churn:
    """Long-lived clients, and the cycle in which they use a short-lived topic."""

    nameserver: str
    admin: AsyncAdmin
    producer: AsyncProducer
    consumer: AsyncSimpleConsumer

    async def run(self, numbers: Iterable[int]) -> None:
        """Run one cycle per number, several at a time."""
        left = iter(numbers)

        async def work() -> None:
            for number in left:
                await self._cycle(f"churn-{number}", is_ordered=number % 2 == 0)

        await asyncio.gather(*(work() for _ in range(CONCURRENCY)))

    async def _cycle(self, name: str, *, is_ordered: bool) -> None:
        """Create, use and delete a topic, two consumer groups and three clients."""
        nameserver, subscriptions = self.nameserver, {name: "*"}
        await self.admin.create_topic(name, queue_count=2)
        await self.consumer.subscribe(name)
        await self.producer.send(Message(name, b"first"))
        async with AsyncProducer(name, nameserver=nameserver) as producer:
            await producer.send(Message(name, b"second"))
        async with AsyncPushConsumer(
            f"{name}-pull",
            subscriptions=subscriptions,
            nameserver=nameserver,
            consume_from=ConsumeFrom.EARLIEST,
            ordered=is_ordered,
        ) as pulling:
            async for _ in pulling:
                break
        async with AsyncSimpleConsumer(
            f"{name}-pop", subscriptions=subscriptions, nameserver=nameserver
        ) as popping:
            for message in await popping.receive():
                await popping.ack(message)
        await self.consumer.unsubscribe(name)
        for group in (f"{name}-pull", f"{name}-pop"):
            await self.admin.delete_group(group)
            await self.admin.delete_topic(f"%RETRY%{group}")
        await self.admin.delete_topic(name)


@asynccontextmanager
async def churning(nameserver: str) -> AsyncIterator[Churn]:
    """Start the long-lived clients."""
    async with AsyncAdmin(nameserver=nameserver) as admin:
        await admin.create_topic("lasting")
        async with (
            AsyncProducer(
                nameserver=nameserver, config=ProducerConfig(session=SESSION)
            ) as producer,
            AsyncSimpleConsumer(
                "lasting",
                subscriptions={"lasting": "*"},
                nameserver=nameserver,
                config=SimpleConsumerConfig(session=SESSION),
            ) as consumer,
        ):
            yield Churn(nameserver, admin, producer, consumer)


def churn(setup: Setup) -> Outcome:
    """Measure the memory of each server and of a long-lived client, by the number of cycles."""
    with cluster_of(setup, disk_bytes=1e8, settings=SETTINGS) as cluster:
        points = asyncio.run(_measure(cluster, setup))
    checks = [
        Check(name=f"{name}: MB per 1,000 cycles", value=_slope(series), goal=GROWTH_MB_MAX)
        for name, series in points.items()
    ]
    plot = Plot(
        name="churn-memory",
        title="Memory while clients, groups and topics come and go",
        x_label="cycles",
        y_label="MB, without mapped files",
        series=[Series(name=name, points=series) for name, series in points.items()],
        over_time=True,
    )
    return Outcome(plots=[plot], checks=checks)


async def _measure(cluster: LocalCluster, setup: Setup) -> dict[str, list[Point]]:
    step = CONCURRENCY if setup.quick else 150
    status = await asyncio.to_thread(cluster.status)
    group = status.groups[0]
    follower = next(replica.id for replica in group.replicas if replica.id != group.leader)
    pids = {
        "leader": cluster.pid(str(group.leader)),
        "follower": cluster.pid(follower),
        "nameserver": cluster.pid(cluster.layout.nameservers[0].id),
        "client": os.getpid(),
    }
    points: dict[str, list[Point]] = {name: [] for name in pids}
    async with churning(cluster.nameserver) as cycles:
        for done in range(step, step * STEPS + 1, step):
            await cycles.run(range(done - step, done))
            for name, pid in pids.items():
                points[name].append(Point(x=done, y=_anonymous_mb(pid)))
            setup.print_progress(f"{done} cycles")
    return points


def _anonymous_mb(pid: int | None) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) * 1024 / 1e6


def _slope(points: list[Point]) -> float:
    """Return the growth per 1,000 cycles, without the first point, which includes the warm-up."""
    line = statistics.linear_regression([p.x for p in points[1:]], [p.y for p in points[1:]])
    return round(line.slope * 1000, 1)
