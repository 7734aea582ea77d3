"""A client that is refused for its filter makes no member of the group skip a message."""

import asyncio
import json

import pytest

from dledger import Admin, GroupConfig, Message, Producer, PullConsumer
from dledger.codes import RequestCode, ResponseCode
from dledger.grpc.codes import Code
from dledger.message import iter_stored
from dledger.testing import LocalCluster
from tests.support.brokers import TestClient as Client
from tests.support.brokers import single_broker
from tests.support.grpc_consumer import grpc_consumer
from tests.support.pop_client import Popper

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("way", ["pull", "pop", "grpc"])
async def test_a_refused_client_that_goes_on_reading_skips_nothing(tmp_path, way):
    async with single_broker(tmp_path, grpc_port=0) as (broker, member):
        await member.create_topic("t", queues=1)
        group = json.dumps({"groupName": "g", "attributes": {"subscription.guard": "refuse"}})
        await member.call(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, None, group.encode())
        await member.heartbeat("one", "g", {"t": "A"})
        for tag in "AB":
            await member.send("t", tag.encode(), properties={"TAGS": tag})
        other = Client(broker._services.context.address)
        async with grpc_consumer(broker.grpc_port) as consumer:
            try:
                with pytest.raises(AssertionError, match="refuses a member"):
                    await other.heartbeat("two", "g", {"t": "B"}, version=2)
                if way == "grpc":
                    first, *_ = await consumer.call(consumer.receive_request(expression="B"))
                    assert first.status.code != Code.OK
                    assert "another filter needs another group" in first.status.message
                elif way == "pop":
                    response = await Popper(other, "t").ask(expression="B")
                    assert response.code == ResponseCode.ILLEGAL_OPERATION
                else:
                    response = await other.pull("t", expression="B")
                    assert response.code == ResponseCode.ILLEGAL_OPERATION
            finally:
                await other.close()
            pulled = await member.pull("t", sys_flag=0, sub_version=1)
            assert [message.body for message in iter_stored(pulled.body)] == [b"A"]
            assert [message.body for message in await consumer.receive(expression="A")] == [b"A"]


async def test_a_member_that_changes_its_filter_skips_nothing(tmp_path):
    async with single_broker(tmp_path) as (broker, member):
        await member.create_topic("t", queues=1)
        group = json.dumps({"groupName": "g", "attributes": {"subscription.guard": "refuse"}})
        await member.call(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, None, group.encode())
        await member.heartbeat("one", "g", {"t": "A"})
        await member.send("t", b"A", properties={"TAGS": "A"})
        other = Client(broker._services.context.address)
        try:
            await other.heartbeat("two", "g", {"t": "A"})
            response = await Popper(other, "t").ask(expression="B")
            assert response.code == ResponseCode.ILLEGAL_OPERATION
            assert len(await Popper(other, "t").pop(expression="A")) == 1
            await other.heartbeat("two", "g", {"t": "B"}, version=2)
            response = await other.pull("t", sys_flag=0, sub_version=2)
            assert response.code == ResponseCode.ILLEGAL_OPERATION
        finally:
            await other.close()


@pytest.mark.real_time
def test_pull_consumers_admit_each_other_but_no_pop_with_a_filter():
    async def pop_code(address):
        client = Client(address)
        try:
            return (await Popper(client, "t").ask(expression="B")).code
        finally:
            await client.close()

    with LocalCluster(replicas=1) as cluster:
        at = {"nameserver": cluster.nameserver}
        with Admin(**at) as admin, Producer("p", **at) as producer:
            admin.create_topic("t", queue_count=2)
            address = admin.cluster().brokers["broker-a"].addresses[0]
            admin.create_group(GroupConfig(name="g", attributes={"subscription.guard": "refuse"}))
            for queue in (queues := admin.queues("t")):
                producer.send(Message("t", b"x", tags="A"), queue=queue)
        with PullConsumer("g", **at) as first, PullConsumer("g", **at) as second:
            for consumer, queue in zip((first, second), queues, strict=True):
                assert len(consumer.pull(queue, expression="A", timeout_s=10)) == 1
            assert asyncio.run(pop_code(address)) == ResponseCode.ILLEGAL_OPERATION
