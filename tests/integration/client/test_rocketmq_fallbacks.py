"""Tests for the client's fallbacks when a broker rejects or misinterprets newer requests.

The fake broker reproduces behaviour observed in Apache RocketMQ 4.9.4 (interop/apache).
"""

import asyncio
import contextlib

import pytest

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, PushConsumerConfig, SessionConfig
from dledger.client.consumer.filters import Sql
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.push_consumer import PushConsumer
from dledger.codes import PROBE_GROUP, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ClientClosedError,
    InvalidParameterError,
    MessageRejectedError,
    NotFoundError,
)
from dledger.message import Message
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.bodies.lists import encode_kv_table
from tests.support.fake_cluster import FakeCluster

pytestmark = pytest.mark.virtual_time

QUICK = SessionConfig(request_timeout_s=1.0, connect_timeout_s=1.0, operation_timeout_s=3.0)


@contextlib.asynccontextmanager
async def foreign(version="V4_9_4", online=False):
    """Yield a fake RocketMQ cluster, its only replica and an admin client."""

    def refuse(code):
        return lambda connection, command: connection.reply(command, code, remark="refused")

    async with FakeCluster(replica_count=1) as cluster:
        cluster.create_topic("t", 2)
        [replica] = cluster.group.replicas
        told = encode_kv_table({"brokerVersionDesc": version})
        replica._on_get_broker_runtime_info = lambda connection, command: connection.reply(
            command, 0, None, None, told
        )
        replica._on_get_topic_config = refuse(ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        replica._on_invoke_broker_to_reset_offset = refuse(ResponseCode.CONSUMER_NOT_ONLINE)
        replica._on_get_consumer_connection_list = refuse(
            ResponseCode.SUCCESS if online else ResponseCode.CONSUMER_NOT_ONLINE
        )
        members = replica._on_get_consumer_list_by_group
        nobody = refuse(ResponseCode.SYSTEM_ERROR)
        replica._on_get_consumer_list_by_group = lambda connection, command: (
            nobody if command.ext["consumerGroup"] == PROBE_GROUP else members
        )(connection, command)
        replica._on_check_client_config = refuse(ResponseCode.SUBSCRIPTION_PARSE_FAILED)
        async with (
            AsyncProducer("p", nameserver=cluster.nameserver) as producer,
            AsyncAdmin(nameserver=cluster.nameserver, config=AdminConfig(session=QUICK)) as admin,
        ):
            for number in range(6):
                await producer.send(Message("t", b"%d" % number), queue=number % 2)
            yield cluster, replica, admin


def queue(number):
    return MessageQueue("t", "broker-a", number)


async def test_a_unique_key_is_looked_up_after_an_unmarked_error_for_the_offset():
    async with foreign() as (cluster, replica, admin):
        replica._on_view_message_by_id = lambda connection, command: connection.reply(
            command, ResponseCode.SYSTEM_ERROR, remark="can not find message by the offset"
        )
        key = next(iter(cluster.group.messages())).unique_key
        assert (await admin.message(key, "t")).message_id == key
        with pytest.raises(NotFoundError):
            await admin.message("0" * 32, "t")


async def test_topic_lookup_works_without_get_topic_config():
    async with foreign() as (_, _, admin):
        assert (await admin.topic("t"))["broker-a"].write_queue_count == 2


async def test_offsets_of_an_offline_consumer_group_are_reset_by_committing():
    async with foreign() as (_, _, admin):
        moved = await admin.reset_offsets("g", "t", ConsumeFrom.LATEST)
        assert moved == {queue(0): 3, queue(1): 3}
        assert await admin.committed("g", queue(1)) == 3
        assert await admin.reset_offsets("g", "t", ConsumeFrom.EARLIEST) == {
            queue(0): 0,
            queue(1): 0,
        }
        assert await admin.committed("g", queue(1)) == 0


async def test_a_single_queue_reset_is_not_sent_to_a_broker_that_ignores_queue_ids():
    async with foreign() as (_, replica, admin):
        await admin.move_offset("g", queue(1), 2)
        assert await admin.committed("g", queue(1)) == 2
        assert await admin.committed("g", queue(0)) is None
        assert RequestCode.INVOKE_BROKER_TO_RESET_OFFSET not in replica.requests
    async with foreign(online=True) as (_, replica, admin):
        with pytest.raises(InvalidParameterError, match="online"):
            await admin.move_offset("g", queue(1), 2)
        assert await admin.committed("g", queue(1)) is None
        assert RequestCode.INVOKE_BROKER_TO_RESET_OFFSET not in replica.requests
    async with foreign(version="V5_1_4") as (_, replica, admin):
        await admin.move_offset("g", queue(1), 2)
        assert RequestCode.INVOKE_BROKER_TO_RESET_OFFSET in replica.requests


async def test_a_delay_the_broker_would_ignore_is_rejected_before_sending():
    for version, refuses in (("V4_9_4", True), ("V5_1_4", False)):
        async with (
            foreign(version=version) as (cluster, replica, _),
            AsyncProducer("p", nameserver=cluster.nameserver) as producer,
        ):
            sends = replica.requests.count(RequestCode.SEND_MESSAGE_V2)
            if refuses:
                with pytest.raises(MessageRejectedError, match="DELAY"):
                    await producer.send(Message("t", b"x"), delay=7)
            else:
                await producer.send(Message("t", b"x"), delay=7)
            sent = replica.requests.count(RequestCode.SEND_MESSAGE_V2) - sends
            assert sent == (0 if refuses else 1)
            await producer.send(Message("t", b"x", properties={"DELAY": "3"}))


async def test_rocketmq_gets_delayed_messages_one_by_one():
    async with foreign(version="V5_1_4") as (cluster, replica, _):
        async with AsyncProducer("p", nameserver=cluster.nameserver) as producer:
            for _ in range(2):  # before and after the version is known
                sends = [producer.send(Message("t", b"x"), queue=1, delay=7) for _ in range(5)]
                offsets = [result.queue_offset for result in await asyncio.gather(*sends)]
                assert offsets == list(range(offsets[0], offsets[0] + 5))
        assert RequestCode.SEND_BATCH_MESSAGE not in replica.requests


@pytest.mark.steady_time
async def test_a_consumer_is_closed_if_the_broker_rejects_its_filter():
    """The consumer must release its connections, and a second start must fail."""

    async with foreign() as (cluster, _, _):
        consumer = AsyncPushConsumer(
            "g",
            subscriptions={"t": Sql("a >")},
            nameserver=cluster.nameserver,
            config=PushConsumerConfig(session=QUICK),
        )
        with pytest.raises(BrokerResponseError):
            await consumer.start()
        with pytest.raises(ClientClosedError):
            await consumer.start()
        await consumer.close()

        def in_a_thread():
            front = PushConsumer(
                "g", subscriptions={"t": Sql("a >")}, nameserver=cluster.nameserver
            )
            with pytest.raises(BrokerResponseError):
                front.start()
            assert not front._loop.is_running
            front.close()

        await asyncio.to_thread(in_a_thread)
