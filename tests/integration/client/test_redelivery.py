"""Tests for redelivery and dead-lettering of failed messages in the push consumer."""

from __future__ import annotations

import asyncio
import datetime
from collections import Counter
from pathlib import Path

import pytest

from dledger.client.config import ProducerConfig, PushConsumerConfig, SessionConfig
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.consumer.redelivery import delay_level
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.push_consumer import PushConsumer
from dledger.errors import ConfigError, InvalidParameterError
from dledger.message import Message, ReceivedMessage, Rejection
from dledger.model import ConsumeFrom, MessageModel
from tests.support.fake_cluster import FakeCluster

pytestmark = pytest.mark.virtual_time

QUICK = SessionConfig(request_timeout_s=1.0, connect_timeout_s=1.0, operation_timeout_s=1.0)


def push(
    cluster: FakeCluster,
    message_model: MessageModel = MessageModel.CLUSTERING,
    *,
    ordered: bool = False,
    **settings: object,
) -> AsyncPushConsumer:
    settings = {"suspend_s": 0.3, "redelivery_min_s": 0.02, "redelivery_max_s": 0.1, **settings}
    return AsyncPushConsumer(
        "cg",
        subscriptions={"t": "*"},
        nameserver=cluster.nameserver,
        consume_from=ConsumeFrom.EARLIEST,
        message_model=message_model,
        ordered=ordered,
        config=PushConsumerConfig(session=QUICK, **settings),  # type: ignore[arg-type]
    )


async def fill(cluster: FakeCluster, count: int) -> None:
    cluster.create_topic("t", 2)
    async with AsyncProducer(
        "pg", nameserver=cluster.nameserver, config=ProducerConfig(session=QUICK)
    ) as producer:
        await asyncio.gather(
            *(producer.send(Message("t", b"%d" % n), queue=n % 2) for n in range(count))
        )


def offsets(cluster: FakeCluster) -> dict[tuple[str, int], int]:
    return {key[1:]: value for key, value in cluster.group.offsets.items()}


@pytest.mark.parametrize("how", ["exception", "nack"])
def test_a_failed_message_is_redelivered_under_its_original_topic(how: str) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 20)
            attempts: Counter[bytes] = Counter()
            seen: list[ReceivedMessage] = []

            async def handler(message: ReceivedMessage) -> None:
                seen.append(message)
                attempts[message.body] += 1
                if message.body == b"7" and attempts[b"7"] < 3:
                    if how == "exception":
                        raise ValueError("not yet")
                    message.nack(0.5, reason="not yet")
                if sum(attempts.values()) == 22:
                    consumer.stop()

            async with asyncio.timeout(20), push(cluster, reconsume_max=5) as consumer:
                await consumer.run(handler)
            assert attempts == {b"%d" % n: 3 if n == 7 else 1 for n in range(20)}
            assert {message.topic for message in seen} == {"t"}
            assert [m.reconsume_times for m in seen if m.body == b"7"] == [0, 1, 2]
            # The failure does not hold back the offsets, and the retry topic is committed too.
            assert offsets(cluster) == {("t", 0): 10, ("t", 1): 10, ("%RETRY%cg", 0): 2}
            first, _ = cluster.group.sent_back
            assert (first.group, first.max_reconsume_times) == ("cg", 5)
            if how == "nack":
                assert (first.delay_level, first.delay_ms, first.reason) == (1, 500, "not yet")
            else:
                assert (first.delay_level, first.delay_ms) == (0, None)
                assert first.reason == "ValueError: not yet"

    asyncio.run(main())


@pytest.mark.parametrize(
    ("own", "of_the_group", "calls"),
    [(2, 5, 3), (0, 5, 1), (None, 1, 2)],
    ids=["own maximum", "none at all", "maximum of the group"],
)
def test_an_ordered_consumer_dead_letters_a_message_that_always_fails(
    own: int | None, of_the_group: int, calls: int
) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 8)
            cluster.group.retry_max = of_the_group
            seen: dict[int, list[bytes]] = {0: [], 1: []}

            async def handler(message: ReceivedMessage) -> None:
                seen[message.queue_id].append(message.body)
                if message.body == b"3":
                    raise ValueError("never")
                if message.body in (b"6", b"7") and {b"6", b"7"} <= {*seen[0], *seen[1]}:
                    consumer.stop()

            async with (
                asyncio.timeout(30),
                push(cluster, ordered=True, reconsume_max=own) as consumer,
            ):
                await consumer.run(handler)
            assert seen == {0: [b"0", b"2", b"4", b"6"], 1: [b"1", *[b"3"] * calls, b"5", b"7"]}
            assert cluster.group.bodies("%DLQ%cg", 0) == [b"3"]
            assert offsets(cluster) == {("t", 0): 4, ("t", 1): 4}

    asyncio.run(main())


def test_an_iterating_consumer_can_nack_and_dead_letter() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 10)
            bodies: list[bytes] = []
            async with asyncio.timeout(30), push(cluster) as consumer:
                async for message in consumer.messages(idle_timeout_s=2):
                    bodies.append(message.body)
                    if message.body == b"3":
                        message.nack(dead_letter=True, reason="never")
                    if message.body == b"4" and not message.reconsume_times:
                        message.nack(datetime.timedelta(milliseconds=1))
            assert Counter(bodies) == {b"%d" % n: 2 if n == 4 else 1 for n in range(10)}
            assert cluster.group.bodies("%DLQ%cg", 0) == [b"3"]
            assert offsets(cluster)["t", 1] == 5

    asyncio.run(main())


def test_a_message_is_redelivered_locally_if_send_back_fails() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            cluster.group.refuse_send_back = "scripted"
            attempts: Counter[bytes] = Counter()

            async def handler(message: ReceivedMessage) -> None:
                attempts[message.body] += 1
                if message.body == b"1" and attempts[b"1"] < 4:
                    raise ValueError("not yet")
                if sum(attempts.values()) == 7:
                    consumer.stop()

            async with asyncio.timeout(30), push(cluster, commit_interval_s=0.02) as consumer:
                await consumer.run(handler)
            assert attempts == {b"0": 1, b"1": 4, b"2": 1, b"3": 1}
            assert offsets(cluster) == {("t", 0): 2, ("t", 1): 2}
            assert cluster.group.sent_back == []

    asyncio.run(main())


def test_a_message_the_broker_no_longer_has_is_resent_to_the_retry_topic() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            cluster.group.create_topic("%RETRY%cg", 1)
            cluster.group.refuse_send_back = "look message by offset failed, 0"
            seen: list[tuple[str, bytes, int]] = []

            async def handler(message: ReceivedMessage) -> None:
                seen.append((message.topic, message.body, message.reconsume_times))
                if len(seen) == 5:
                    consumer.stop()
                if message.body == b"1" and not message.reconsume_times:
                    raise ValueError("half a character: \ud83d")

            async with asyncio.timeout(30), push(cluster) as consumer:
                await consumer.run(handler)
            assert seen.count(("t", b"1", 1)) == 1
            assert offsets(cluster) == {("t", 0): 2, ("t", 1): 2, ("%RETRY%cg", 0): 1}

    asyncio.run(main())


def test_an_unprintable_or_unencodable_exception_still_causes_redelivery() -> None:
    class Silent(Exception):
        def __str__(self) -> str:
            raise ValueError("no words")

    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 2)
            errors = {b"0": Silent(), b"1": ValueError("half a character: \ud83d")}

            async def handler(message: ReceivedMessage) -> None:
                if not message.reconsume_times:
                    raise errors[message.body]
                del errors[message.body]
                if not errors:
                    consumer.stop()

            async with asyncio.timeout(30), push(cluster) as consumer:
                await consumer.run(handler)
            reasons = {header.reason for header in cluster.group.sent_back}
            assert reasons == {"Silent", "ValueError: half a character: ?"}

    asyncio.run(main())


@pytest.mark.steady_time
def test_nack_delays_are_validated_and_mapped_to_delay_levels() -> None:
    message = ReceivedMessage(topic="t", body=b"")
    for delay in (-1, float("nan"), datetime.timedelta(days=-1)):
        with pytest.raises(InvalidParameterError):
            message.nack(delay)
    assert message.rejection is None
    levels = {None: 0, 0: 1, 1000: 1, 1001: 2, 10_000: 3, 7_200_000: 18, 10**9: 18}
    for delay_ms, level in levels.items():
        assert delay_level(Rejection(delay_ms=delay_ms)) == level
    assert delay_level(Rejection(delay_ms=5, dead_letter=True)) == -1


# --- broadcast ----------------------------------------------------------------------------------

BROADCAST = MessageModel.BROADCASTING


def test_each_broadcast_consumer_gets_all_messages_and_resumes_locally(tmp_path: Path) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 30)
            directory = str(tmp_path)

            async def read(consumer: AsyncPushConsumer) -> Counter[bytes]:
                return Counter([m.body async for m in consumer.messages(idle_timeout_s=2)])

            for expected in (30, 0):
                async with (
                    asyncio.timeout(20),
                    push(cluster, BROADCAST, offset_directory=directory) as one,
                    push(cluster, BROADCAST, offset_directory=directory) as two,
                ):
                    got = await asyncio.gather(read(one), read(two))
                    assert len(one.assignment) == 2
                for bodies in got:
                    assert sum(bodies.values()) == len(bodies) == expected
            assert offsets(cluster) == {}  # no offsets on the brokers

    asyncio.run(main())
    assert sorted(path.name for path in tmp_path.glob("*.json")) == ["cg.2.json", "cg.json"]


def test_a_failed_broadcast_message_is_redelivered_locally(tmp_path: Path) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            attempts: Counter[bytes] = Counter()

            async def handler(message: ReceivedMessage) -> None:
                attempts[message.body] += 1
                if message.body == b"1" and attempts[b"1"] < 3:
                    raise ValueError("not yet")
                if sum(attempts.values()) == 6:
                    consumer.stop()

            settings = {"offset_directory": str(tmp_path)}
            async with asyncio.timeout(30), push(cluster, BROADCAST, **settings) as consumer:
                await consumer.run(handler)
            assert attempts[b"1"] == 3
            assert cluster.group.sent_back == []

    asyncio.run(main())


def test_a_damaged_offset_file_is_not_overwritten(tmp_path: Path) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            path = tmp_path / "cg.json"
            for content in (b"{", b'{"version": 2, "offsets": []}'):
                path.write_bytes(content)
                consumer = push(cluster, BROADCAST, offset_directory=str(tmp_path))
                with pytest.raises(ConfigError, match=r"cg\.json"):
                    await consumer.start()
                await consumer.close()
                assert path.read_bytes() == content

    asyncio.run(main())


@pytest.mark.steady_time
def test_the_blocking_consumer_accepts_the_broadcasting_model(tmp_path: Path) -> None:
    config = PushConsumerConfig(offset_directory=str(tmp_path))
    consumer = PushConsumer(
        "cg",
        subscriptions={"t": "*"},
        nameserver="127.0.0.1:1",
        message_model=BROADCAST,
        config=config,
    )
    assert consumer._inner.reader._message_model is BROADCAST
