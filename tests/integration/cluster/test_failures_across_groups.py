"""Retries and dead letters reach their consumers, in whichever broker group they are stored."""

import asyncio
from functools import partial
from importlib import import_module

import pytest

from dledger import AsyncAdmin, AsyncProducer, AsyncSimpleConsumer, Message, MessageQueue
from dledger.testing import AsyncLocalCluster
from tests.support.commands import run_command
from tests.support.grpc_consumer import grpc_consumer
from tests.support.waiting import until

GROUPS = ("broker-a", "broker-b")


async def dead_letter(cluster, admin, broker_name, body):
    """Make a message of the topic t a dead letter of the group g, and return its queue."""
    place = {"nameserver": cluster.nameserver}
    async with (
        AsyncProducer(**place) as producer,
        AsyncSimpleConsumer("g", subscriptions={"t": "*"}, **place) as consumer,
    ):
        await producer.send(Message("t", body), queue=MessageQueue("t", broker_name, 0))
        await consumer.reject(*await consumer.receive(1))

    async def routed():
        queues = await admin.dead_letters().queues("g")
        return [each for each in queues if each.queue.broker_name == broker_name]

    return (await until(routed))[0]


@pytest.mark.parametrize("is_reset", [False, True])
async def test_a_5x_consumer_gets_a_retry_from_a_broker_group_without_its_topic(is_reset):
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await cluster.create_topic("t", queue_count=1, groups=["broker-a"])
        queue = await dead_letter(cluster, admin, "broker-a", b"x")
        await admin.delete_topic("t")
        await cluster.create_topic("t", queue_count=1, groups=["broker-b"])
        async for letter in admin.dead_letters().read(queue):
            await admin.dead_letters().replay(letter, "group")
        source, target = (MessageQueue("%RETRY%g", name, 0) for name in GROUPS)
        if is_reset:
            await admin.move_offset("g", source, 0)
        async with grpc_consumer(int(cluster.grpc.rpartition(":")[2])) as consumer:
            assert [each.body for each in await until(consumer.receive)] == [b"x"]
            await until(lambda: admin.committed("g", source), "the original is committed")
        assert await admin.offset_max(target) == 1


async def test_a_dead_letter_topic_waits_for_a_group_of_another_broker_group():
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await cluster.create_topic("t", queue_count=1)
        audit = {"subscriptions": {"%DLQ%g": "*"}, "nameserver": cluster.nameserver}
        for name in GROUPS:
            queue = await dead_letter(cluster, admin, name, name.encode())
            if name == "broker-b":
                await admin.dead_letters().note_replayed(queue, 1)
                await cluster.advance(days=4)
            async with AsyncSimpleConsumer("audit", **audit) as consumer:
                found = await consumer.receive()
                assert [each.body for each in found] == [name.encode()]
                await consumer.ack_all(found)


async def test_a_5x_consumer_leaves_the_retry_of_another_topic_to_its_subscriber():
    async with AsyncLocalCluster(1) as cluster, AsyncAdmin(nameserver=cluster.nameserver) as admin:
        for topic in ("t", "other"):
            await cluster.create_topic(topic, queue_count=1)
        queue = await dead_letter(cluster, admin, "broker-a", b"x")
        async for letter in admin.dead_letters().read(queue):
            await admin.dead_letters().replay(letter, "group")
        async with grpc_consumer(int(cluster.grpc.rpartition(":")[2])) as consumer:
            consumer.topic = "other"
            assert await consumer.receive(invisible_s=0.1) == []
            consumer.topic = "t"
            assert [each.body for each in await until(consumer.receive)] == [b"x"]


async def test_a_retry_does_not_move_to_the_subscribers_of_another_topic():
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await cluster.create_topic("t", queue_count=1, groups=["broker-a"])
        await cluster.create_topic("other", queue_count=1, groups=["broker-b"])
        queue = await dead_letter(cluster, admin, "broker-a", b"x")
        async for letter in admin.dead_letters().read(queue):
            await admin.dead_letters().replay(letter, "group")
        port_a, port_b = (int(each.rpartition(":")[2]) for each in cluster.grpc.split(";"))
        async with grpc_consumer(port_b) as consumer:
            consumer.topic = "other"
            for _ in range(5):
                assert await consumer.receive(poll_s=0.1) == []
        async with grpc_consumer(port_a) as consumer:
            assert [each.body for each in await consumer.receive()] == [b"x"]


async def test_a_dead_letter_topic_waits_for_a_group_of_a_retired_broker_group():
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await cluster.create_topic("t", queue_count=1)
        queue = await dead_letter(cluster, admin, "broker-a", b"x")
        await admin.dead_letters().note_replayed(queue, 1)
        audit = {"subscriptions": {"%DLQ%g": "*"}, "nameserver": cluster.nameserver}
        async with AsyncSimpleConsumer("audit", **audit) as consumer:
            await consumer.ack_all(await consumer.receive())
        retire = "broker-group", "retire", "broker-a", "--grace", 0
        await asyncio.to_thread(run_command, *retire, nameserver=cluster.nameserver)
        assert "audit" in (await admin.retention().waiting_for("%DLQ%g"))["broker-b"]
        await cluster.stop("broker-a-0")
        forget = "broker-group", "forget", "broker-a"
        await asyncio.to_thread(run_command, *forget, nameserver=cluster.nameserver)
        await cluster.add_group(1)

        async def is_awaited():
            return "audit" in (await admin.retention().waiting_for("%DLQ%g")).get("broker-c", ())

        await until(is_awaited, "a later broker group waits too")


async def test_no_retry_moves_into_a_retired_broker_group():
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await cluster.create_topic("t", queue_count=1)
        queue = await dead_letter(cluster, admin, "broker-b", b"x")
        await admin.dead_letters().note_replayed(queue, 1)
        audit = {"subscriptions": {"%DLQ%g": "*"}, "nameserver": cluster.nameserver}
        async with AsyncSimpleConsumer("audit", **audit) as consumer:
            await consumer.reject(*await consumer.receive())
        await admin.retention().release("%DLQ%g", "audit")  # or the topic would be handed over
        run = partial(asyncio.to_thread, run_command, nameserver=cluster.nameserver)
        await run("broker-group", "retire", "broker-b", "--grace", 0)
        await cluster.create_topic("later")
        await run("dlq", "replay", "audit")
        async with grpc_consumer(int(cluster.grpc.rpartition(":")[2])) as consumer:
            consumer.group, consumer.topic = "audit", "%DLQ%g"
            for _ in range(5):
                assert await consumer.receive(poll_s=0.1) == []
        retries = MessageQueue("%RETRY%audit", "broker-a", 0)
        assert await admin.offset_max(retries) == 1
        assert not await admin.committed("audit", retries)


async def test_retries_of_a_dropped_topic_do_not_hold_up_the_others(monkeypatch):
    export = import_module("dledger.testing.server_loader.broker.migration.export")
    monkeypatch.setattr(export, "BATCH_COUNT_MAX", 2)
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        place = {"nameserver": cluster.nameserver}
        topics = ["old"] * 5 + ["t"]
        for topic in ("old", "t"):
            await cluster.create_topic(topic, queue_count=1, groups=["broker-a"])
        both = {"old": "*", "t": "*"}
        async with (
            AsyncProducer(**place) as producer,
            AsyncSimpleConsumer("g", subscriptions=both, **place) as consumer,
        ):
            for topic in topics:
                await producer.send(Message(topic, topic.encode()))
                await consumer.reject(*await consumer.receive(1))
        await admin.delete_topic("t")
        await cluster.create_topic("t", queue_count=1, groups=["broker-b"])
        [queue] = await until(lambda: admin.dead_letters().queues("g"))
        async for letter in admin.dead_letters().read(queue):
            await admin.dead_letters().replay(letter, "group")
        port_a, port_b = (int(each.rpartition(":")[2]) for each in cluster.grpc.split(";"))
        async with grpc_consumer(port_b) as consumer:
            assert [each.body for each in await until(consumer.receive)] == [b"t"]
        source = MessageQueue("%RETRY%g", "broker-a", 0)

        async def is_committed():
            return await admin.committed("g", source) == len(topics)

        await until(is_committed)
        async with grpc_consumer(port_a) as consumer:
            consumer.topic = "old"
            assert [each.body for each in await consumer.receive()] == [b"old"] * 5
