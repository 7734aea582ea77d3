"""Tests of clients while a broker group is down, a topic changes or a quota applies."""

import asyncio
import time
import uuid

import msgspec
import pytest

from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncSimpleConsumer,
    Message,
    Producer,
    ProducerConfig,
    SimpleConsumerConfig,
)
from dledger.attributes import QUOTA_MESSAGES
from dledger.codes import RequestCode
from dledger.errors import BrokerResponseError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import MessageType, QueuePermission
from dledger.remoting.nameserver_headers import DeleteTopicInNameserverHeader
from dledger.testing import LocalCluster
from tests.support.realistic_cluster import PRIORITIES, RealisticCluster
from tests.support.sending_ways import grpc_client
from tests.support.waiting import until

PATIENT = ProducerConfig(send_timeout_s=60, attempt_timeout_s=30)


@pytest.fixture(scope="module")
def plain():
    """One broker group that registers only when something changes."""
    with LocalCluster(replicas=1, settings={"timing": {"register_interval_s": 100.0}}) as cluster:
        yield cluster


@pytest.fixture
def topic():
    return f"t-{uuid.uuid4().hex[:8]}"


def writable(route):
    allowed = (QueuePermission.WRITE, QueuePermission.READ_WRITE)
    return [
        (each.broker.name, each.id) for each in route.message_queues if each.permission in allowed
    ]


async def test_every_way_avoids_a_broker_group_that_goes_down():
    with RealisticCluster(groups=[1, 3]) as cluster:
        place = {"nameserver": cluster.nameserver}
        cluster.create_topic("rpc")
        cluster.create_topic("jobs", attributes=PRIORITIES)
        config = SimpleConsumerConfig(leader_wait_s=2)
        async with (
            AsyncProducer("p", config=PATIENT, **place) as producer,
            AsyncSimpleConsumer("s", subscriptions={"rpc": "*"}, **place) as service,
            AsyncSimpleConsumer("w", subscriptions={"jobs": "*"}, config=config, **place) as worker,
        ):
            for name in ("rpc", "jobs"):  # the producer knows both leaders
                assert len(await producer.queues(name)) == 8
            if not cluster.is_group_down:
                # The producer must see the connection close. A send in doubt stays with its group.
                await asyncio.to_thread(cluster.lose_majority)

            for _ in range(10):
                result = await producer.send(Message("jobs", b"x"), priority=2)
                assert (result.queue.broker_name, result.queue.queue_id) == ("broker-a", 2)
            for _ in range(30):
                await producer.send_oneway(Message("jobs", b"x"), priority=1)
            # Waiting `leader_wait_s` in every second call would take 40 s.
            async with asyncio.timeout(30):
                for _ in range(40):
                    [job] = await worker.receive(1)
                    await worker.ack(job)

            for _ in range(4):
                asking = asyncio.create_task(producer.request(Message("rpc", b"?"), timeout_s=30))
                [request] = await service.receive()
                assert await producer.reply(request, b"!")
                assert (await asking).body == b"!"

            cluster.mend()
            back = (await producer.queues("jobs"))[-1]
            await producer.send(Message("jobs", b"back"), queue=back)
            assert [job.body for job in await worker.receive(wait_s=60)] == [b"back"]


async def test_a_5x_producer_keeps_the_queues_of_an_order_topic():
    with RealisticCluster(groups=[1, 1]) as cluster:
        order = {"broker-a": 2, "broker-b": 1}
        cluster.manage(lambda admin: admin.topology().set_order("t", order))
        cluster.create_topic("t", queue_count=4)
        fixed = [("broker-a", 0), ("broker-a", 1), ("broker-b", 0)]
        cluster.mend()
        async with grpc_client(cluster) as client:

            async def route():
                return await client.done("QueryRoute", topic=pb.Resource(name="t"))

            async def has_all_queues():
                return len((await route()).message_queues) == 8

            await until(has_all_queues)
            assert writable(await route()) == fixed
            cluster.lose_majority()

            async def has_lost_a_group():
                return len((await route()).message_queues) == 5

            await until(has_lost_a_group)
            assert writable(await route()) == fixed


async def test_a_5x_consumer_sees_the_shard_key_as_message_group():
    with RealisticCluster(replicas=1) as cluster:
        cluster.create_topic("t", groups=["broker-a"])
        async with AsyncProducer("p", nameserver=cluster.nameserver) as producer:
            await producer.send(Message("t", b"x"), shard_key="zoë")
            await producer.send(Message("t", b"x"), shard_key="zoë")  # on the encoder's fast path
            await producer.send_batch([Message("t", b"x")] * 2, shard_key="zoë")
        async with grpc_client(cluster) as client:
            _, *found, _ = await client.answers(
                "ReceiveMessage",
                group=pb.Resource(name="g"),
                message_queue=pb.MessageQueue(topic=pb.Resource(name="t")),
                batch_size=32,
                invisible_duration=pb.Duration(seconds=60),
                long_polling_timeout=pb.Duration(seconds=5),
            )
    seen = [answer.message.system_properties for answer in found]
    assert [(each.message_group, each.message_type) for each in seen] == [
        ("zoë", MessageType.FIFO)
    ] * 4


async def test_replies_to_requesters_that_have_gone_return_false_without_waiting(plain, topic):
    place = {"nameserver": plain.nameserver}
    plain.create_topic(topic)
    async with (
        AsyncProducer("p", **place) as producer,
        AsyncSimpleConsumer(topic, subscriptions={topic: "*"}, **place) as service,
    ):
        async with AsyncProducer("web", **place) as gone:
            asking = asyncio.create_task(gone.request(Message(topic, b"?"), timeout_s=900))
            [request] = await service.receive(wait_s=60)
            asking.cancel()
        # The broker waits 1.5 s for a client that might still register: 150 s, if it always did.
        async with asyncio.timeout(30):
            for number in range(50):
                assert await producer.reply(request, b"!") is False
                changes = {"REPLY_TO_CLIENT": f"gone-{number}", "TTL": "1"}
                expired = msgspec.structs.replace(request, properties=request.properties | changes)
                assert await producer.reply(expired, b"!") is False


async def test_a_topic_that_was_recreated_during_its_deletion_gets_its_route_back(plain, topic):
    plain.create_topic(topic)
    async with AsyncAdmin(nameserver=plain.nameserver) as admin:
        # The last step of a deletion, after a send has created the topic again.
        header = DeleteTopicInNameserverHeader(topic=topic)
        await admin._session.request_all_nameservers(RequestCode.DELETE_TOPIC_IN_NAMESRV, header)

        async def has_route():
            return topic in await admin.topics()

        await until(has_route)


@pytest.mark.parametrize("options", [{}, {"shard_key": "o"}, {"priority": 15}], ids=str)
def test_a_producer_follows_a_topic_that_is_recreated_with_fewer_queues(plain, topic, options):
    plain.create_topic(topic, queue_count=16)
    with Producer("p", nameserver=plain.nameserver, config=PATIENT) as producer:
        producer.send(Message(topic, b"x"), **options)
        plain.delete_topic(topic)
        plain.create_topic(topic, queue_count=2)
        queues = {producer.send(Message(topic, b"x"), **options).queue.queue_id for _ in range(16)}
    assert queues <= {0, 1}


@pytest.mark.parametrize("options", [{}, {"shard_key": "k"}], ids=str)
async def test_automatic_batches_shrink_to_the_quota(plain, topic, options):
    plain.create_topic(topic, queue_count=1, groups=["broker-a"])
    async with (
        AsyncAdmin(nameserver=plain.nameserver) as admin,
        AsyncProducer("p", nameserver=plain.nameserver, config=PATIENT) as producer,
    ):
        await admin.inspector().change_topic(topic, {QUOTA_MESSAGES: "100"})
        began = time.monotonic()
        results = await asyncio.gather(
            *(producer.send(Message(topic, b"x"), **options) for _ in range(250))
        )
        assert time.monotonic() - began >= 1.49  # 100 at once, and 150 at 100 a second
        assert [result.queue_offset for result in results] == list(range(250))
        with pytest.raises(BrokerResponseError, match="send batches of 50") as rejected:
            await producer.send_batch([Message(topic, b"x")] * 201, **options)
        assert rejected.value.definite
