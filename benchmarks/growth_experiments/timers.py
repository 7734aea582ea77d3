"""Experiment: the cost of delayed messages by their number, and the effect of a burst on others."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from benchmarks import machine
from benchmarks.growth_experiments.clusters import WatchedCluster, cluster_of
from benchmarks.growth_experiments.instrumented_broker import CLOCK_FILE
from benchmarks.growth_experiments.results import Check, Outcome, Plot, Point, Series, Setup
from benchmarks.growth_experiments.retention import pauses_of
from cli.cluster import LocalCluster
from dledger import AsyncAdmin, AsyncProducer, AsyncSimpleConsumer, Message
from dledger.codes import RequestCode
from dledger.message import UniqueKeyGenerator
from dledger.remoting.client import ClientConfig, RemotingClient
from jepsen_tests.hosts.skewed_clock import set_offset_ms

BURST, OTHER, DELETED = "burst", "other", "deleted"
BODY = bytes(100)
WINDOW = 1000
DELAY_S = 3600  # skipped by moving the broker's clock
OTHER_COUNT = 20
OTHER_INTERVAL_S = 0.02
COST_RATIO_MAX = 1.25
LATE_MS_MAX = 250.0
STALL_MS_MAX = 50.0


@dataclass(frozen=True, kw_only=True)
class Figures:
    """The measurements for one number of delayed messages."""

    store_us: float
    deliver_us: float
    other_late_ms: float
    delete_stall_ms: float


def timers(setup: Setup) -> Outcome:
    """Store delayed messages, deliver them all at once, and delete a topic with as many."""
    counts = [100, 1000] if setup.quick else [10_000, 10 * setup.messages]
    found = {}
    for count in counts:
        with cluster_of(
            setup, disk_bytes=1e8 + 3000 * count, kind=WatchedCluster, replicas=1
        ) as cluster:
            found[count] = asyncio.run(_measure(cluster, count))
        setup.print_progress(f"{count:,} delayed messages: {found[count]}")
    few, many = found.values()
    cost = Plot(
        name="timers-cost",
        title="Delayed messages of 100 bytes, one replica",
        x_label="delayed messages",
        y_label="processor time per message, µs",
        series=[
            Series(name="store", points=[Point(x=n, y=f.store_us) for n, f in found.items()]),
            Series(name="deliver", points=[Point(x=n, y=f.deliver_us) for n, f in found.items()]),
        ],
    )
    goals = {
        "cost of storing, most to fewest": (many.store_us / few.store_us, COST_RATIO_MAX),
        "cost of delivering, most to fewest": (many.deliver_us / few.deliver_us, COST_RATIO_MAX),
        "lateness of another topic in the burst, ms": (many.other_late_ms, LATE_MS_MAX),
        "longest stall after deleting the topic, ms": (many.delete_stall_ms, STALL_MS_MAX),
    }
    checks = [Check(name=name, value=round(v, 2), goal=goal) for name, (v, goal) in goals.items()]
    return Outcome(plots=[cost], checks=checks)


async def _measure(cluster: LocalCluster, count: int) -> Figures:
    [status] = cluster.status().groups[0].replicas
    replica, address, nameserver = status.id, status.address, cluster.nameserver
    pid = cluster.pid(replica) or 0
    async with (
        AsyncAdmin(nameserver=nameserver) as admin,
        AsyncProducer(nameserver=nameserver) as producer,
    ):
        for topic in (BURST, OTHER, DELETED):
            await admin.create_topic(topic, queue_count=1)
        due_s = round(time.time()) + DELAY_S
        begun_s = machine.processor_s(pid)
        await _send(address, BURST, count, due_s)
        store_s = machine.processor_s(pid) - begun_s
        for number in range(OTHER_COUNT):
            at_s = due_s + (number + 1) * OTHER_INTERVAL_S
            await producer.send(Message(OTHER, b"%d" % (at_s * 1000)), deliver_at=at_s)

        # The broker notices a step of its clock within a second.
        offset_ms = int((due_s - 1.5 - time.time()) * 1000)
        set_offset_ms(cluster.directory / replica / CLOCK_FILE, offset_ms)
        await asyncio.sleep(1.45)
        begun_s = machine.processor_s(pid)
        await _wait_for_burst(admin, count)
        deliver_s = machine.processor_s(pid) - begun_s
        late_ms = await _lateness_ms(nameserver)

        await _send(address, DELETED, count, due_s + DELAY_S)
        await asyncio.sleep(2)  # stalls are recorded by the second
        begun_s = time.monotonic()
        await admin.delete_topic(DELETED)
        await asyncio.sleep(2 + deliver_s)  # removing the messages costs less than delivering them
    pauses = pauses_of(cluster, replica, begun_s - 1, time.monotonic())
    return Figures(
        store_us=round(store_s / count * 1e6, 1),
        deliver_us=round(deliver_s / count * 1e6, 1),
        other_late_ms=late_ms,
        delete_stall_ms=max(pause.own_ms for pause in pauses),
    )


async def _send(address: str, topic: str, count: int, due_s: float) -> None:
    """Send as many producers would. One producer has only one such request in flight per queue."""
    client, unique_key, left = (
        RemotingClient(ClientConfig()),
        UniqueKeyGenerator(),
        iter(range(count)),
    )
    header = {"a": "bench", "b": topic, "c": "TBW102", "d": 1, "e": 0, "f": 0, "g": 0, "h": 0}

    async def send_in_sequence() -> None:
        for _ in left:
            properties = f"UNIQ_KEY\x01{unique_key()}\x02TIMER_DELIVER_MS\x01{due_s * 1000:.0f}\x02"
            response = await client.request(
                address,
                RequestCode.SEND_MESSAGE_V2,
                {**header, "i": properties},
                BODY,
                timeout_s=60,
            )
            if response.code:
                raise RuntimeError(f"a send failed: {response.remark}")

    try:
        await asyncio.gather(*(send_in_sequence() for _ in range(WINDOW)))
    finally:
        await client.close()


async def _wait_for_burst(admin: AsyncAdmin, count: int) -> None:
    [queue] = await admin.queues(BURST)
    async with asyncio.timeout(30 + count / 1000):
        while await admin.offset_max(queue) < count:  # noqa: ASYNC110 - in another process
            await asyncio.sleep(0.05)


async def _lateness_ms(nameserver: str) -> int:
    """Return the longest time from the due time to the delivery of the other topic's messages."""
    late_ms: list[int] = []
    async with AsyncSimpleConsumer(
        OTHER, subscriptions={OTHER: "*"}, nameserver=nameserver
    ) as consumer:
        async with asyncio.timeout(60):
            while len(late_ms) < OTHER_COUNT:
                for message in await consumer.receive():
                    late_ms.append(message.store_timestamp_ms - int(message.body))
                    await consumer.ack(message)
    return max(late_ms)
