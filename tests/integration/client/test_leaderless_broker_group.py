"""Tests that a leaderless broker group does not stall consumption from other broker groups."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.message import ReceivedMessage
from tests.support.consuming import QUICK, consumer, fill
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

QUEUES = 4
SOON_S = 5.0  # a request to an unresponsive broker group takes at least 3 s to time out


@asynccontextmanager
async def two_broker_groups() -> AsyncIterator[FakeCluster]:
    """Yield a cluster of two broker groups; `lose_quorum` makes the first leaderless."""
    async with FakeCluster(group_names=("broker-a", "broker-b")) as cluster:
        cluster.create_topic("t", QUEUES)
        yield cluster


def member(cluster: FakeCluster, name: str, **changes: float) -> AsyncPushConsumer:
    """Return a consumer with client ID `name`; the last ID gets the healthy queues."""
    return consumer(cluster, session=dataclasses.replace(QUICK, client_id=name), **changes)


async def lose_quorum(cluster: FakeCluster) -> None:
    group = cluster.groups["broker-a"]
    group.leader = None
    for replica in group.replicas[:2]:
        await replica.kill()


def healthy(members: list[AsyncPushConsumer]) -> Counter[int]:
    return Counter(
        queue.queue_id
        for member in members
        for queue in member.assignment
        if queue.broker_name == "broker-b"
    )


async def test_queues_of_healthy_broker_groups_are_still_rebalanced() -> None:
    async with two_broker_groups() as cluster:
        members = [member(cluster, name) for name in "abc"]
        async with members[0]:
            async with members[1]:
                await until(lambda: all(len(m.assignment) == QUEUES for m in members[:2]))
                await lose_quorum(cluster)
            every = Counter(range(QUEUES))
            await until(lambda: healthy(members[:1]) == every, within_s=SOON_S)
            async with members[2]:
                both = [members[0], members[2]]
                await until(lambda: healthy(both) == every and healthy(both[1:]), within_s=SOON_S)


async def test_a_healthy_queue_is_committed_before_it_is_reassigned() -> None:
    async with two_broker_groups() as cluster:
        first, second = (member(cluster, name, commit_interval_s=60.0) for name in "ab")
        seen: Counter[tuple[str, int, bytes]] = Counter()

        async def handle(message: ReceivedMessage) -> None:
            seen[message.broker_name, message.queue_id, message.body] += 1

        async with first:
            await until(lambda: len(first.assignment) == 2 * QUEUES)
            await lose_quorum(cluster)
            await fill_healthy(cluster)
            running = [asyncio.create_task(first.run(handle))]
            await until(lambda: len(seen) == 80)
            await asyncio.gather(first.commit(), return_exceptions=True)
            async with second:
                running.append(asyncio.create_task(second.run(handle)))
                await until(lambda: healthy([second]), within_s=SOON_S)
                await until(lambda: len(healthy([first])) < QUEUES, within_s=SOON_S)
                await fill_healthy(cluster)
                await until(lambda: sum(seen.values()) >= 160)
                first.stop()
                second.stop()
                await asyncio.gather(*running)
        assert set(seen.values()) == {2}  # each body was sent twice; no redeliveries


async def fill_healthy(cluster: FakeCluster) -> None:
    """Send 80 messages to the healthy broker group."""
    group = cluster.groups.pop("broker-a")
    try:
        await fill(cluster, 80, QUEUES)
    finally:
        cluster.groups = {"broker-a": group, **cluster.groups}


async def test_wait_assigned_succeeds_for_a_consumer_started_during_the_outage() -> None:
    async with two_broker_groups() as cluster:
        await lose_quorum(cluster)
        async with consumer(cluster, session=QUICK) as reader:
            assert await reader.wait_assigned(SOON_S)
            assert healthy([reader]) == Counter(range(QUEUES))


async def test_commits_to_healthy_broker_groups_are_not_delayed() -> None:
    settings = {"session": QUICK, "commit_interval_s": 0.1}
    async with two_broker_groups() as cluster, consumer(cluster, **settings) as reader:
        await until(lambda: len(reader.assignment) == 2 * QUEUES)
        cluster.groups["broker-a"].offsets.clear()
        await fill(cluster, 2 * QUEUES, QUEUES)
        for _ in range(2 * QUEUES):
            assert await reader.poll(5) is not None
        await lose_quorum(cluster)
        await reader.poll(0)
        await asyncio.sleep(0.3)  # a commit to the leaderless broker group is in flight
        await fill_healthy(cluster)
        before = sum(cluster.groups["broker-b"].offsets.values())
        for _ in range(80):
            assert await reader.poll(5) is not None
        await reader.poll(0)
        group = cluster.groups["broker-b"]
        await until(lambda: sum(group.offsets.values()) == before + 80, within_s=1.0)
