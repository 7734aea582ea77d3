"""Copies of a message with a property value that only other clients can send."""

import pytest

from broker.messages.dead_letters import send_back
from dledger import AsyncAdmin, AsyncSimpleConsumer, GroupConfig, ReceivedMessage
from dledger.codes import RequestCode
from dledger.remoting.headers import SendMessageHeaderV2, to_ext
from dledger.testing import AsyncLocalCluster
from tests.support.waiting import until


@pytest.mark.parametrize("cause", ["expired", "rejected", "retry limit"])
async def test_a_value_with_the_separator_is_dead_lettered_and_replayed(cause):
    async def letters():
        return [letter for queue in await dead.queues("g") async for letter in dead.read(queue)]

    async def fail():
        for message in await consumer.receive(wait_s=0, invisible_s=60):
            if cause == "rejected":
                await consumer.reject(message)
            else:
                await consumer.change_invisible_duration(message, 0)
        return await letters()

    header = SendMessageHeaderV2(
        producer_group="p",
        topic="t",
        queue_id=0,
        sys_flag=0,
        born_timestamp_ms=1,
        flag=0,
        properties="row\x01a\x01b\x02",
    )
    async with AsyncLocalCluster(1) as cluster, AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await admin.create_topic("t", queue_count=1, ttl_s=3600, dead_letter_expired=True)
        await admin.create_group(GroupConfig(name="g", retry_max=0))
        await admin._session.call_leader(
            "broker-a", RequestCode.SEND_MESSAGE_V2, to_ext(header), b"x"
        )
        if cause == "expired":
            await cluster.advance(hours=2)
        dead, place = admin.dead_letters(), {"nameserver": cluster.nameserver}
        async with AsyncSimpleConsumer("g", subscriptions={"t": "*"}, **place) as consumer:
            [letter] = await until(fail)
            await dead.replay(letter, "topic")
            [replayed] = await consumer.receive()
    assert replayed.properties["row"] == "a\x01b"


@pytest.mark.parametrize(("value", "topic"), [("a,b", "%RETRY%g"), ("a\x01b", "%DLQ%g")])
def test_a_retry_that_cannot_be_scheduled_becomes_a_dead_letter(value, topic):
    message = ReceivedMessage(
        topic="t", body=b"", properties={"row": value}, store_host="127.0.0.1:1"
    )
    back = send_back(
        message, GroupConfig(name="g"), delay_level=0, reconsume_max=None, reason="", now_ms=1
    )
    assert back.topic == topic
