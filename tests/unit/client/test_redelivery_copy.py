"""Tests of the copy that a consumer sends for a failed message that the broker has deleted."""

from unittest.mock import AsyncMock

from dledger import ReceivedMessage
from dledger.client.consumer.redelivery import BrokerRedelivery, Rejection
from dledger.message.records import Content


async def test_the_copy_has_the_body_from_before_the_hooks():
    session = AsyncMock()
    message = ReceivedMessage(topic="t", body=b"encrypted", flag=1, store_host="127.0.0.1:1")
    message.original = Content.of(message)
    message.body, message.flag = b"plain", 0
    redelivery = BrokerRedelivery(session, "g", reconsume_max=None, timeout_s=1)
    assert await redelivery._send_copy(message, "broker-a", Rejection(dead_letter=True))
    assert session.call_leader.await_args.args[3] == b"encrypted"
    assert session.call_leader.await_args.args[2].flag == 1
