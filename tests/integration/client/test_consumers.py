"""Tests for the push and pull consumers against a fake cluster on real sockets."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Any

import pytest

from dledger.client.config import (
    PullConsumerConfig,
    PushConsumerConfig,
)
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.codes import RequestCode
from dledger.errors import (
    ClientClosedError,
    ConfigError,
    OffsetOutOfRangeError,
    RequestTimeoutError,
    RouteNotFoundError,
)
from dledger.message import Message, ReceivedMessage
from dledger.model import ConsumeFrom, MessageQueue
from tests.support.consuming import LONG_TIMEOUTS, QUICK, SENDING, read
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

QUEUE = MessageQueue("t", "broker-a", 0)


def push(
    cluster: FakeCluster,
    *,
    group: str = "cg",
    expression: str = "*",
    start: ConsumeFrom = ConsumeFrom.EARLIEST,
    **settings: object,
) -> AsyncPushConsumer:
    settings = {"suspend_s": 0.3, "redelivery_min_s": 0.02, "redelivery_max_s": 0.1, **settings}
    return AsyncPushConsumer(
        group,
        subscriptions={"t": expression},
        nameserver=cluster.nameserver,
        consume_from=start,
        config=PushConsumerConfig(session=LONG_TIMEOUTS, **settings),  # type: ignore[arg-type]
    )


async def fill(
    cluster: FakeCluster, count: int, *, queues: int = 4, tag: str = "", start: int = 0
) -> None:
    cluster.create_topic("t", queues)
    async with AsyncProducer("pg", nameserver=cluster.nameserver, config=SENDING) as producer:
        await asyncio.gather(
            *(
                producer.send(Message("t", b"%d" % n, tags=tag), queue=n % queues)
                for n in range(start, start + count)
            )
        )


def offsets(cluster: FakeCluster, group: str = "cg") -> dict[int, int]:
    return {
        queue_id: offset
        for (name, _, queue_id), offset in cluster.group.offsets.items()
        if name == group
    }


# --- push: delivery -------------------------------------------------------------------------------


def test_iteration_delivers_everything_in_order_and_commits_it() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 2000)
            async with asyncio.timeout(60), push(cluster) as consumer:
                received = await read(consumer, 2000)
            for queue_id in range(4):
                of_queue = [m.queue_offset for m in received if m.queue_id == queue_id]
                assert of_queue == list(range(500))
            assert offsets(cluster) == dict.fromkeys(range(4), 500)

    asyncio.run(main())


def test_a_new_member_resumes_from_the_committed_offsets() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 100)
            seen: list[bytes] = []
            for count in (30, 70):
                async with asyncio.timeout(60), push(cluster) as consumer:
                    async for message in consumer:
                        seen.append(message.body)
                        count -= 1
                        if not count:
                            break
            assert Counter(seen) == Counter(b"%d" % n for n in range(100))

    asyncio.run(main())


def test_an_exception_in_the_loop_does_not_lose_the_message() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 10, queues=1)
            with pytest.raises(ZeroDivisionError):
                async with push(cluster) as consumer:
                    async for message in consumer:
                        if message.queue_offset == 4:
                            raise ZeroDivisionError
            assert offsets(cluster) == {0: 4}
            async with asyncio.timeout(60), push(cluster) as consumer:
                message = await consumer.poll(20)
                assert message is not None
                assert message.queue_offset == 4
                await consumer.commit()
                assert offsets(cluster) == {0: 5}

    asyncio.run(main())


@pytest.mark.parametrize("concurrency", [1, 8])
def test_a_failed_message_is_redelivered_locally(concurrency: int) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 50)
            attempts: Counter[bytes] = Counter()
            done: set[bytes] = set()

            async def handler(message: ReceivedMessage) -> None:
                attempts[message.body] += 1
                assert message.reconsume_times == attempts[message.body] - 1
                await asyncio.sleep(0)
                if message.body == b"7" and attempts[message.body] < 4:
                    raise ValueError("not yet")
                done.add(message.body)

            settings = {"commit_interval_s": 0.05, "failed_messages": "local"}
            async with asyncio.timeout(60), push(cluster, **settings) as consumer:
                task = asyncio.create_task(consumer.run(handler, concurrency=concurrency))
                await until(lambda: attempts[b"7"] >= 1 and len(done) >= 49)
                # Message 7 is offset 1 of queue 3; the committed offset must not pass it.
                await until(lambda: offsets(cluster).get(0) == 13)
                if b"7" not in done:
                    assert offsets(cluster).get(3, 0) <= 1
                await until(lambda: len(done) == 50)
                consumer.stop()
                await task
            assert attempts[b"7"] == 4
            assert sum(attempts.values()) == 53
            assert sum(offsets(cluster).values()) == 50

    asyncio.run(main())


def test_close_waits_for_handlers_and_commits_what_they_finished() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 10, queues=1)
            begun: list[int] = []
            finished: list[int] = []
            may_end = asyncio.Event()

            async def slow(message: ReceivedMessage) -> None:
                begun.append(message.queue_offset)
                await may_end.wait()
                finished.append(message.queue_offset)

            consumer = push(cluster)
            await consumer.start()
            task = asyncio.create_task(consumer.run(slow, concurrency=2))
            await until(lambda: len(begun) == 2)
            closing = asyncio.create_task(consumer.close())
            done, _ = await asyncio.wait([closing], timeout=0.1)
            assert not done
            may_end.set()
            await closing
            await task
            assert finished == [0, 1]
            assert offsets(cluster) == {0: 2}
            assert not any(replica.clients["cg"] for replica in cluster.group.replicas)
            with pytest.raises(ClientClosedError):
                await consumer.poll(0.1)
            with pytest.raises(ClientClosedError):
                await consumer.start()
            with pytest.raises(ClientClosedError):
                aiter(consumer)
            await consumer.close()

    asyncio.run(main())


def test_only_subscribed_tags_are_delivered_and_the_rest_is_committed() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 20, tag="Aa")
            await fill(cluster, 20, tag="BB", start=100)  # the same hash as Aa
            await fill(cluster, 20, tag="other", start=200)
            settings = {"expression": "Aa || never", "commit_interval_s": 0.05}
            async with asyncio.timeout(60), push(cluster, **settings) as consumer:
                assert [m.tags for m in await read(consumer, 20)] == ["Aa"] * 20
                await until(lambda: sum(offsets(cluster).values()) == 60)

    asyncio.run(main())


def test_prefetching_stops_at_the_queue_message_limit() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 3000, queues=1)
            async with push(cluster, queue_messages_max=200, pull_count_max=50) as consumer:
                await consumer.wait_assigned()
                pulls = cluster.group.replicas[0].requests
                await until(lambda: pulls.count(RequestCode.PULL_MESSAGE) >= 4)
                await asyncio.sleep(0.1)  # time for dozens of pulls without the limit
                assert pulls.count(RequestCode.PULL_MESSAGE) == 4
                async for message in consumer:
                    if message.queue_offset == 2999:
                        break
            assert offsets(cluster) == {0: 3000}

    asyncio.run(main())


# --- push: initial offsets ------------------------------------------------------------------------


def test_latest_commits_the_end_offset_as_the_initial_offset() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 40)
            async with push(cluster, start=ConsumeFrom.LATEST) as consumer:
                assert await consumer.wait_assigned()
                assert await consumer.poll(0.1) is None
            # Although nothing was read, messages sent between members must not be skipped.
            await fill(cluster, 4, start=40)
            async with push(cluster, start=ConsumeFrom.LATEST) as consumer:
                bodies = {m.body for m in await read(consumer, 4)}
            assert bodies == {b"40", b"41", b"42", b"43"}

    asyncio.run(main())


def test_a_consumer_can_start_at_a_timestamp() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 8)
            cluster.now_ms += 1000
            await fill(cluster, 8, start=8)
            async with push(
                cluster, start=ConsumeFrom.TIMESTAMP, consume_timestamp_ms=cluster.now_ms
            ) as consumer:
                bodies = {m.body for m in await read(consumer, 8)}
            assert bodies == {b"%d" % n for n in range(8, 16)}

    asyncio.run(main())


def test_an_expired_offset_is_replaced_by_the_minimum_offset() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 20, queues=1)
            cluster.group.offsets["cg", "t", 0] = 3
            cluster.group.first_offset["t", 0] = 10
            async with asyncio.timeout(60), push(cluster) as consumer:
                message = await consumer.poll(20)
                assert message is not None
                assert message.queue_offset == 10
            assert ("cg", "t", 0, 10) in cluster.group.commits

    asyncio.run(main())


# --- push: rebalancing and failover ---------------------------------------------------------------


def test_members_share_the_queues_and_take_over_from_each_other() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 8)
            members = [push(cluster) for _ in range(3)]
            for member in members:
                await member.start()

            def owners(of: list[AsyncPushConsumer]) -> Counter[int]:
                return Counter(queue.queue_id for member in of for queue in member.assignment)

            every = Counter(range(8))
            await until(lambda: all(m.assignment for m in members) and owners(members) == every)
            assert sorted(len(member.assignment) for member in members) == [2, 3, 3]
            await members.pop(0).close()
            await until(lambda: owners(members) == every)
            await fill(cluster, 80, queues=8)
            bodies: list[bytes] = []

            async def take(member: AsyncPushConsumer) -> None:
                async for message in member:
                    bodies.append(message.body)

            tasks = [asyncio.create_task(take(member)) for member in members]
            await until(lambda: len(bodies) >= 80)
            for member in members:
                member.stop()
            await asyncio.gather(*tasks)
            assert sorted(bodies) == sorted(b"%d" % n for n in range(80))
            for member in members:
                await member.close()
            assert offsets(cluster) == dict.fromkeys(range(8), 10)

    asyncio.run(main())


def joined_commits(monkeypatch: pytest.MonkeyPatch, together: int) -> Counter[int]:
    """Block commits until `together` are in flight; return the commit counts per queue."""
    counts: Counter[int] = Counter()
    enough = asyncio.Event()
    commit = Offsets.commit

    async def held(
        self: Offsets, group: str, queue: MessageQueue, offset: int, **more: Any
    ) -> None:
        counts[queue.queue_id] += 1
        if counts.total() >= together:
            enough.set()
        await enough.wait()
        await commit(self, group, queue, offset, **more)

    monkeypatch.setattr(Offsets, "commit", held)
    return counts


def test_a_member_initializes_assigned_queues_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 300)
            joined_commits(monkeypatch, 100)
            async with push(cluster) as consumer:
                await until(lambda: len(consumer.assignment) == 300)

    asyncio.run(main())


def test_pull_positions_are_committed_concurrently_and_only_if_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 300, queues=300)
            counts = joined_commits(monkeypatch, 100)
            async with AsyncPullConsumer(
                "cg",
                nameserver=cluster.nameserver,
                config=PullConsumerConfig(session=LONG_TIMEOUTS),
            ) as consumer:
                queues = await consumer.queues("t")
                for queue in queues:
                    consumer.seek(queue, 1)
                async with asyncio.timeout(60):
                    assert await consumer.commit() == dict.fromkeys(queues, 1)
                assert offsets(cluster) == dict.fromkeys(range(300), 1)
                consumer.seek(queues[0], 0)
                assert len(await consumer.commit()) == 300
                assert offsets(cluster) == {0: 0, **dict.fromkeys(range(1, 300), 1)}
                assert counts == {0: 2, **dict.fromkeys(range(1, 300), 1)}
                # An explicitly named queue is committed even if its position is unchanged.
                await consumer.commit(queues[5])
                await consumer.commit(queues[6], 0)
                await consumer.commit()
                assert counts[5] == 2 and counts[6] == 3
                assert offsets(cluster)[6] == 1

    asyncio.run(main())


def test_an_offset_whose_commit_failed_is_committed_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            async with AsyncPullConsumer(
                "cg",
                nameserver=cluster.nameserver,
                config=PullConsumerConfig(session=LONG_TIMEOUTS),
            ) as consumer:
                for queue in await consumer.queues("t"):
                    consumer.seek(queue, 1)
                commit = Offsets.commit

                async def failing(
                    self: Offsets, group: str, queue: MessageQueue, offset: int
                ) -> None:
                    if queue.queue_id == 2:
                        raise RequestTimeoutError("as if nobody answered")
                    await commit(self, group, queue, offset)

                with monkeypatch.context() as patch:
                    patch.setattr(Offsets, "commit", failing)
                    with pytest.raises(RequestTimeoutError):
                        await consumer.commit()
                assert offsets(cluster) == {0: 1, 1: 1, 3: 1}
                await consumer.commit()
                assert offsets(cluster) == dict.fromkeys(range(4), 1)

    asyncio.run(main())


def test_failover_neither_skips_nor_duplicates_messages() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            group = cluster.group
            await fill(cluster, 400)
            seen: list[tuple[int, int]] = []
            async with asyncio.timeout(60), push(cluster, commit_interval_s=0.05) as consumer:
                async for message in consumer:
                    seen.append((message.queue_id, message.queue_offset))
                    if len(seen) == 200:
                        group.leader, group.stale_leader_hint = None, group.replicas[0].address
                        await group.replicas[0].kill()
                        asyncio.get_running_loop().call_later(0.3, group.elect, 2)
                    if len(seen) == 300:
                        await until(lambda: group.leader == 2)
                        await fill(cluster, 400, start=400)
                    if len(seen) == 800:
                        break
            assert len(set(seen)) == 800
            assert offsets(cluster) == dict.fromkeys(range(4), 200)
            assert len(group.replicas[2].clients["cg"]) == 0  # unregistered at the new leader

    asyncio.run(main())


def test_a_member_registers_again_with_a_restarted_replica() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            async with push(cluster) as consumer:
                follower = cluster.group.replicas[1]
                await until(lambda: len(follower.clients["cg"]) == 1)
                await follower.kill()
                await follower.start()
                await until(lambda: len(follower.clients["cg"]) == 1)
                assert consumer.assignment

    asyncio.run(main())


def test_a_consumer_can_start_before_its_topic_exists() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            async with asyncio.timeout(60), push(cluster) as consumer:
                await fill(cluster, 4)
                bodies = [await consumer.poll(20) for _ in range(4)]
            assert all(bodies)

    asyncio.run(main())


@pytest.mark.steady_time
def test_invalid_subscriptions_are_rejected() -> None:
    with pytest.raises(ConfigError):
        AsyncPushConsumer("g", subscriptions={}, nameserver="h:1")
    with pytest.raises(ConfigError):
        AsyncPushConsumer("g", subscriptions={"t": "a||"}, nameserver="h:1")


# --- pull ---------------------------------------------------------------------------------------


def pull(cluster: FakeCluster, **settings: object) -> AsyncPullConsumer:
    return AsyncPullConsumer(
        "cg",
        nameserver=cluster.nameserver,
        config=PullConsumerConfig(session=LONG_TIMEOUTS),
        **settings,  # type: ignore[arg-type]
    )


def test_pulling_moves_a_position_that_can_be_committed() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 40)
            async with asyncio.timeout(60), pull(cluster) as consumer:
                queues = await consumer.queues("t")
                assert [queue.queue_id for queue in queues] == [0, 1, 2, 3]
                messages = await consumer.pull(QUEUE, count_max=4)
                assert [m.queue_offset for m in messages] == [0, 1, 2, 3]
                assert await consumer.position(QUEUE) == 4
                assert await consumer.committed(QUEUE) is None
                assert await consumer.commit() == {QUEUE: 4}
                assert await consumer.committed(QUEUE) == 4
                consumer.seek(QUEUE, 8)
                assert [m.queue_offset for m in await consumer.pull(QUEUE)] == [8, 9]
                assert await consumer.pull(QUEUE, timeout_s=0) == []
                assert await consumer.pull(QUEUE, timeout_s=0.05) == []
                assert (await consumer.offset_min(QUEUE), await consumer.offset_max(QUEUE)) == (
                    0,
                    10,
                )
            async with pull(cluster) as consumer:
                assert await consumer.position(QUEUE) == 4

    asyncio.run(main())


def test_a_pull_waits_for_the_next_message() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            async with (
                asyncio.timeout(60),
                pull(cluster, consume_from=ConsumeFrom.LATEST) as consumer,
            ):
                task = asyncio.create_task(consumer.pull(QUEUE, timeout_s=30))
                requests = cluster.group.replicas[0].requests
                await until(lambda: RequestCode.PULL_MESSAGE in requests)
                await fill(cluster, 4, start=4)
                assert [m.body for m in await task] == [b"4"]

    asyncio.run(main())


def test_an_out_of_range_pull_reports_the_queue_bounds() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 40)
            async with pull(cluster) as consumer:
                consumer.seek(QUEUE, 99)
                with pytest.raises(OffsetOutOfRangeError) as caught:
                    await consumer.pull(QUEUE)
                assert (caught.value.requested, caught.value.offset_max) == (99, 10)
                with pytest.raises(RouteNotFoundError):
                    await consumer.queues("unknown")
            with pytest.raises(ClientClosedError):
                await consumer.queues("t")

    asyncio.run(main())


def test_followers_serve_pulls_while_there_is_no_leader() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 40)
            async with asyncio.timeout(60), pull(cluster) as consumer:
                first = await consumer.pull(QUEUE, count_max=5)
                cluster.group.leader = None
                await cluster.group.replicas[0].kill()
                rest = await consumer.pull(QUEUE)
                assert [m.queue_offset for m in first + rest] == list(range(10))

    asyncio.run(main())


# --- long polls at a deposed leader ---------------------------------------------------------------


@pytest.mark.parametrize("how", ["mute", "holds_pulls"])
def test_a_long_poll_moves_from_a_deposed_leader_to_the_new_leader(how: str) -> None:
    """The old leader is frozen, or is partitioned from its peers but not from the client."""

    async def main() -> None:
        async with FakeCluster() as cluster:
            group = cluster.group
            await fill(cluster, 1, queues=1)
            config = PullConsumerConfig(session=QUICK)
            consumer = AsyncPullConsumer("cg", nameserver=cluster.nameserver, config=config)
            async with consumer:
                assert await consumer.pull(QUEUE)
                waiting = asyncio.ensure_future(consumer.pull(QUEUE, timeout_s=60))
                await until(lambda: group.replicas[0].requests[-1] == RequestCode.PULL_MESSAGE)
                setattr(group.replicas[0], how, True)
                group.elect(1)
                async with asyncio.timeout(50):  # shorter than the long-poll timeout
                    await fill(cluster, 1, queues=1, start=1)
                    [message] = await waiting
                assert message.body == b"1"
                assert RequestCode.PULL_MESSAGE in group.replicas[1].requests

    asyncio.run(main())


def test_long_polls_are_not_reissued_while_the_leader_is_healthy() -> None:
    """The client sends one probe per second, regardless of the number of long polls."""

    async def main() -> None:
        async with FakeCluster() as cluster:
            replica = cluster.group.replicas[0]
            cluster.create_topic("t", 8)
            cluster.create_topic("%RETRY%cg", 1)
            async with push(cluster, suspend_s=60.0) as consumer:
                await until(lambda: replica.requests.count(RequestCode.PULL_MESSAGE) == 9)
                before = len(replica.requests)
                began = time.monotonic()
                await until(lambda: len(replica.requests) >= before + 3)
                assert time.monotonic() - began > 1.9
                assert set(replica.requests[before:]) == {RequestCode.GET_CONSUMER_LIST_BY_GROUP}
                assert consumer.assignment

    asyncio.run(main())
