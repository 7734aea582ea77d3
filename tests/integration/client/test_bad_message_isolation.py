"""Tests that consumers isolate a message that fails to decode or process from its batch."""

import asyncio
import json

import pytest

from dledger import (
    Admin,
    AsyncAdmin,
    AsyncProducer,
    AsyncPullConsumer,
    AsyncSimpleConsumer,
    GroupConfig,
    Message,
    MessageQueue,
    SimpleConsumer,
)
from dledger.client.producer import encoding
from dledger.codes import MessageFlag
from dledger.testing import AsyncLocalCluster, LocalCluster
from tests.support.consuming import committed, consumer, running, sync_consumer
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until, wait_until

BAD = 7
GOOD = [number for number in range(16) if number != BAD]


def from_json(work):
    for message in work.messages:
        message.body = json.loads(message.body)


async def send_bodies(nameserver):
    async with AsyncProducer(nameserver=nameserver) as producer:
        await producer.send_batch(
            [Message("t", b"{oops" if number == BAD else b"%d" % number) for number in range(16)]
        )


async def test_receive_omits_only_the_message_that_fails_in_a_hook(caplog):
    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("t", queue_count=1)
        await send_bodies(cluster.nameserver)
        given = {"subscriptions": {"t": "*"}, "nameserver": cluster.nameserver}
        async with AsyncSimpleConsumer("g", hooks=[from_json], **given) as reader:
            messages = await reader.receive(16, invisible_s=600)
            assert [message.body for message in messages] == GOOD
            assert await reader.ack_all(messages) == [None] * 15
        assert "JSONDecodeError" in caplog.text
        assert f"offset={BAD}" in caplog.text


def test_receive_dead_letters_only_the_message_that_fails_in_a_hook():
    with LocalCluster(replicas=1) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1)
        admin.create_group(GroupConfig(name="g", retry_max=1))
        asyncio.run(send_bodies(cluster.nameserver))
        given = {"subscriptions": {"t": "*"}, "nameserver": cluster.nameserver}
        with SimpleConsumer("g", hooks=[from_json], **given) as reader:
            messages = reader.receive(16, invisible_s=2)
            assert reader.ack_all(messages) == [None] * 15

            def dead_letter_count():
                assert reader.receive(16, invisible_s=0.05, wait_s=0) == []
                if "%DLQ%g" not in admin.topics():
                    return 0
                return sum(bounds.offset_max for bounds in admin.bounds("%DLQ%g"))

            wait_until(dead_letter_count)
            assert dead_letter_count() == 1


@pytest.mark.virtual_time
async def test_pull_returns_the_messages_before_the_one_that_fails_in_a_hook():
    async with FakeCluster() as cluster:
        cluster.create_topic("t", 1)
        await send_bodies(cluster.nameserver)
        queue = MessageQueue("t", "broker-a", 0)
        async with AsyncPullConsumer(
            "g", nameserver=cluster.nameserver, hooks=[from_json]
        ) as reader:
            assert [message.body for message in await reader.pull(queue)] == GOOD[:BAD]
            with pytest.raises(json.JSONDecodeError):
                await reader.pull(queue)
            assert await reader.commit() == {queue: BAD}
            reader.seek(queue, BAD + 1)
            assert [message.body for message in await reader.pull(queue)] == GOOD[BAD:]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.virtual_time
async def test_a_failed_batch_uses_no_retries_of_its_good_messages(ordered):
    async with FakeCluster() as cluster:
        cluster.create_topic("t", 1)
        await send_bodies(cluster.nameserver)
        processed = []

        def insert(messages):
            processed.extend((message.body, message.reconsume_times) for message in messages)

        async with consumer(cluster, hooks=[from_json], ordered=ordered, reconsume_max=0) as reader:
            task = asyncio.create_task(reader.run_batches(insert, count_max=16, wait_s=600))
            await until(lambda: len(processed) == 15 and cluster.group.sent_back)
            reader.stop()
            await task
        assert processed == [(number, 0) for number in GOOD]
        assert committed(cluster) == {0: 16}


def test_a_failed_batch_of_several_queues_is_split_in_a_synchronous_consumer():
    with running(12, 3) as cluster:
        calls = []
        with sync_consumer(cluster) as reader:

            def insert(messages):
                calls.append([(int(message.body), message.reconsume_times) for message in messages])
                if len(calls) == 1:
                    raise ValueError("no such column")
                if len(calls) == 13:
                    reader.stop()

            reader.run_batches(insert, count_max=12, wait_s=600)
        assert sorted(calls[1:]) == [[(number, 0)] for number in range(12)]
        assert not cluster.group.sent_back


async def test_a_lookup_by_key_returns_a_corrupt_compressed_body_as_stored(monkeypatch):
    monkeypatch.setattr(
        encoding, "compress_body", lambda _body: (b"corrupt", int(MessageFlag.COMPRESSED))
    )
    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("t", queue_count=1)
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            await producer.send(Message("t", b"good", keys=["k"]))
            corrupt = await producer.send(Message("t", b"x" * 100_000, keys=["k"]))
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            in_topic = await admin.messages_by_key("t", "k")
            anywhere = (await admin.waiting().find("k")).found["broker-a"]
            by_id = await admin.message(corrupt.offset_message_id)
        for found in (in_topic, anywhere):
            assert sorted(message.body for message in found) == [b"corrupt", b"good"]
        assert by_id.body == b"corrupt"
