"""Tests of Python and RocketMQ-style clients while broker processes are killed or suspended."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.admin import Admin
from dledger.client.sync.producer import Producer
from dledger.client.sync.push_consumer import PullConsumer, PushConsumer
from dledger.codes import RequestCode
from dledger.message import Message, iter_stored
from dledger.model import ConsumeFrom, MessageQueue
from tests.support.brokers import TestClient
from tests.support.loop_time import LoopTime, loop_time, running_time
from tests.support.ports import free_port_base
from tests.support.process_cluster import address_of, followers, wait_leader, whole

QUEUE = MessageQueue("t", "broker-a", 0)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    settings = {"store": {"segment_bytes": 4 * 1024 * 1024}}
    spec = ClusterSpec(port_base=free_port_base(), settings=settings)
    with LocalCluster(tmp_path / "data", spec) as made:
        with Admin(nameserver=made.nameserver) as admin:
            admin.create_topic("t", queue_count=4)
        yield made


def numbers(stop: int, start: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(start, stop)]


def produce(cluster: LocalCluster, bodies: list[bytes], queue: int | None = 0) -> None:
    with Producer("p", nameserver=cluster.nameserver) as producer:
        futures = [producer.submit(Message("t", body), queue=queue) for body in bodies]
        for future in futures:
            future.result(60)


# --- long polls ---------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_long_polling_consumers_move_to_the_next_leader(
    cluster: LocalCluster, number: signal.Signals
) -> None:
    """Their pulls wait up to 15 s and 20 s at the old leader, which never responds."""

    async def scenario() -> tuple[float, float]:
        push = AsyncPushConsumer(
            "push",
            subscriptions={"t": "*"},
            nameserver=cluster.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
        )
        pull = AsyncPullConsumer("pull", nameserver=cluster.nameserver)
        producer = AsyncProducer("p", nameserver=cluster.nameserver)
        async with push, pull, producer, loop_time() as clock:
            await producer.send(Message("t", b"before"), queue=0)
            assert (await push.poll(60)).body == b"before"
            [message] = await pull.pull(QUEUE)
            assert message.body == b"before"
            waiting = asyncio.ensure_future(_timed_pull(pull, clock))
            taking = asyncio.ensure_future(_timed_poll(push, clock))
            await asyncio.sleep(1.2)
            leader = await asyncio.to_thread(wait_leader, cluster)
            await asyncio.to_thread(cluster.kill, leader, number)
            try:
                await producer.send(Message("t", b"after"), queue=0)
                sent = clock.seconds
                pulled, pushed = await asyncio.gather(waiting, taking)
                return pulled - sent, pushed - sent
            finally:
                if number == signal.SIGSTOP:
                    cluster.kill(leader, signal.SIGCONT)

    pulled_s, pushed_s = asyncio.run(scenario())
    assert pulled_s < 5
    assert pushed_s < 5


async def _timed_pull(consumer: AsyncPullConsumer, clock: LoopTime) -> float:
    [message] = await consumer.pull(QUEUE)
    assert message.body == b"after"
    return clock.seconds


async def _timed_poll(consumer: AsyncPushConsumer, clock: LoopTime) -> float:
    message = await consumer.poll(40)
    assert message is not None
    assert message.body == b"after"
    return clock.seconds


def test_a_suspended_follower_does_not_delay_consumers(cluster: LocalCluster) -> None:
    produce(cluster, [b"x"])
    follower = followers(cluster, wait_leader(cluster))[0]
    cluster.kill(follower, signal.SIGSTOP)
    try:
        push = PushConsumer(
            "push",
            subscriptions={"t": "*"},
            nameserver=cluster.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
        )
        with running_time() as clock, push:
            assert push.poll(60).body == b"x"
            push_s = clock.seconds
        with (
            running_time() as clock,
            PullConsumer("pull", nameserver=cluster.nameserver) as pull,
        ):
            assert pull.pull(QUEUE)
            pull.commit()
            pull_s = clock.seconds
    finally:
        cluster.kill(follower, signal.SIGCONT)
    assert push_s < 2.5  # the request timeout is 3 s
    assert pull_s < 2.5


# --- committed offsets --------------------------------------------------------------------------


def test_a_pull_consumer_resumes_at_the_committed_offset(cluster: LocalCluster) -> None:
    """Commit half of the messages, kill the leader and continue with a new consumer."""
    bodies = numbers(2000)
    produce(cluster, bodies)
    with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
        first: list[bytes] = []
        while len(first) < 1000:
            count = min(100, 1000 - len(first))
            first += [m.body for m in consumer.pull(QUEUE, count_max=count, timeout_s=5)]
        consumer.commit()
        consumer.pull(QUEUE, count_max=50, timeout_s=5)  # read, and not committed
        cluster.kill(wait_leader(cluster))
    with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
        assert consumer.committed(QUEUE) == 1000
        second: list[bytes] = []
        while len(second) < 1000:
            second += [m.body for m in consumer.pull(QUEUE, timeout_s=5)]
    assert first + second == bodies


def test_a_push_consumer_resumes_at_the_committed_offset(cluster: LocalCluster) -> None:
    bodies = numbers(2000)
    produce(cluster, bodies, queue=None)

    def consumer() -> PushConsumer:
        return PushConsumer(
            "g",
            subscriptions={"t": "*"},
            nameserver=cluster.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
            # Disable periodic commits.
            config=PushConsumerConfig(commit_interval_s=3600),
        )

    with consumer() as first:
        half = [m.body for m in itertools.islice(first.messages(idle_timeout_s=60), 1000)]
        first.commit()
        cluster.kill(wait_leader(cluster))
        # Closing commits all processed messages, including the last, at the new leader.
    with consumer() as second:
        rest = [m.body for m in itertools.islice(second.messages(idle_timeout_s=60), 1000)]
        rest += [m.body for m in second.messages(idle_timeout_s=1)]
    assert len(half) == 1000
    copies = Counter(half + rest)
    assert sorted(copies, key=int) == bodies
    assert set(half) & set(rest) == set(), "what was committed came again"


# --- two members --------------------------------------------------------------------------------


def test_two_members_share_the_queues_while_leaders_die(cluster: LocalCluster) -> None:
    """A member joins and leaves around failovers, and every message is delivered."""

    async def consume(consumer: AsyncPushConsumer, seen: list[bytes]) -> None:
        async for message in consumer:
            seen.append(message.body)

    def member() -> AsyncPushConsumer:
        return AsyncPushConsumer(
            "g",
            subscriptions={"t": "*"},
            nameserver=cluster.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
            config=PushConsumerConfig(commit_interval_s=0.2, rebalance_interval_s=5),
        )

    async def balanced(*members: AsyncPushConsumer) -> None:
        async with asyncio.timeout(60):
            while True:
                held = [queue for each in members for queue in each.assignment]
                if len(held) == 4 == len(set(held)) and all(each.assignment for each in members):
                    return
                await asyncio.sleep(0.02)

    async def scenario() -> tuple[list[bytes], list[bytes], int]:
        one, two = member(), member()
        seen_one: list[bytes] = []
        seen_two: list[bytes] = []
        sent = 0
        async with AsyncProducer("p", nameserver=cluster.nameserver) as producer:

            async def send(count: int) -> None:
                nonlocal sent
                bodies = numbers(sent + count, sent)
                sent += count
                sends = [producer.send(Message("t", b), queue=n % 4) for n, b in enumerate(bodies)]
                await asyncio.gather(*sends)

            async with one:
                tasks = [asyncio.ensure_future(consume(one, seen_one))]
                await send(500)
                async with two:
                    tasks.append(asyncio.ensure_future(consume(two, seen_two)))
                    await balanced(one, two)
                    leader = await asyncio.to_thread(wait_leader, cluster)
                    await asyncio.to_thread(cluster.kill, leader)
                    await send(500)
                    await balanced(one, two)
                    await asyncio.to_thread(cluster.start_one, leader)
                    await asyncio.to_thread(cluster.wait, whole)
                    await send(500)
                    async with asyncio.timeout(60):
                        while len({*seen_one, *seen_two}) < sent:
                            await asyncio.sleep(0.02)
                    assert seen_two, "the second member had a share"
                    second_leader = await asyncio.to_thread(wait_leader, cluster)
                    await asyncio.to_thread(cluster.kill, second_leader)
                await balanced(one)
                await send(500)
                async with asyncio.timeout(60):
                    while len({*seen_one, *seen_two}) < sent:
                        await asyncio.sleep(0.02)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return seen_one, seen_two, sent

    seen_one, seen_two, sent = asyncio.run(scenario())
    assert {*seen_one, *seen_two} == set(numbers(sent))


# --- clients unaware of Raft --------------------------------------------------------------------


def test_a_follower_serves_clients_with_a_stale_route(cluster: LocalCluster) -> None:
    """Like RocketMQ's clients, use SEND_MESSAGE_V2 and PULL_MESSAGE without `dlNoForward`."""

    async def scenario() -> None:
        leader = wait_leader(cluster)
        one = followers(cluster, leader)[0]
        client = TestClient(address_of(cluster, one))
        try:
            answer = await client.send("t", b"forwarded")
            assert (answer.code, answer.ext["queueId"], answer.ext["queueOffset"]) == (0, "0", "0")
            assert answer.ext["msgId"]
            assert "dlLeader" not in answer.ext
            answer = await client.pull("t", 0, wait_ms=5000)
            assert [message.body for message in iter_stored(answer.body)] == [b"forwarded"]
            await client.heartbeat("client-1", "g", {"t": "*"})
            answer = await client.call(
                RequestCode.UPDATE_CONSUMER_OFFSET,
                {"consumerGroup": "g", "topic": "t", "queueId": "0", "commitOffset": "1"},
            )
            assert answer.code == 0
            # A long poll at the follower gets a message appended by the leader.
            waiting = asyncio.ensure_future(client.pull("t", 1, wait_ms=15_000, group="g"))
            await asyncio.sleep(0.2)
            answer = await client.send("t", b"again")
            assert answer.code == 0
            answer = await waiting
            assert [message.body for message in iter_stored(answer.body)] == [b"again"]
            # A request during an election waits for the new leader.
            await asyncio.to_thread(cluster.kill, leader)
            answer = await client.send("t", b"during")
            assert answer.code == 0, answer.remark
            answer = await client.call(
                RequestCode.QUERY_CONSUMER_OFFSET,
                {"consumerGroup": "g", "topic": "t", "queueId": "0"},
            )
            assert (answer.code, answer.ext["offset"]) == (0, "1")
            refused = await client.send("t", b"no", ext={"dlNoForward": "1"})
            assert refused.code in (0, 14)
        finally:
            await client.close()

    asyncio.run(scenario())


def test_a_follower_responds_promptly_when_the_leader_is_suspended(cluster: LocalCluster) -> None:
    async def scenario() -> None:
        leader = wait_leader(cluster)
        client = TestClient(address_of(cluster, followers(cluster, leader)[0]))
        try:
            assert (await client.send("t", b"before")).code == 0
            await asyncio.to_thread(cluster.kill, leader, signal.SIGSTOP)
            try:
                async with loop_time() as clock:
                    answer = await client.send("t", b"during")
                    assert clock.seconds < 4.5  # `forward_timeout_s` is 5
                assert answer.code == 0 or answer.ext["dlOutcome"] == "unknown"
                assert (await client.send("t", b"after")).code == 0
            finally:
                cluster.kill(leader, signal.SIGCONT)
        finally:
            await client.close()

    asyncio.run(scenario())
