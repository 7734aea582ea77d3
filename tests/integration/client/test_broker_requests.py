"""Tests for the push consumer's handling of admin requests forwarded by a broker."""

import asyncio
import contextlib

import pytest

from dledger import Message
from dledger.codes import RequestCode, ResponseCode
from dledger.message import decode_stored
from dledger.model import MessageQueue
from dledger.remoting.bodies.admin import decode_running_info
from dledger.remoting.lenient_json import parse_lenient_json
from tests.support.brokers import TestClient
from tests.support.cluster import cluster
from tests.support.waiting import until
from tests.support.wire import decode_direct_result

pytestmark = pytest.mark.virtual_time


@contextlib.asynccontextmanager
async def consuming(tmp_path, handler, **settings):
    """Run a consumer on ten messages.

    Yield the consumer, its client ID, the send results and a raw client of the leader.
    """
    async with cluster(tmp_path, count=1) as group:
        await group.create_topic("t", queues=2)
        async with group.producer() as producer:
            sent = [await producer.send(Message("t", b"%d" % n), queue=n % 2) for n in range(10)]
        client = TestClient((await group.leader()).address)
        async with group.consumer(**settings) as consumer:
            running = asyncio.create_task(consumer.run(handler))
            try:
                yield consumer, consumer._session.client_id, sent, client
            finally:
                consumer.stop()
                await running
                await client.close()


async def offset_id(client, sent):
    """Return the offset message ID of a sent message."""
    ext = {"topic": "t", "key": sent.message_id, "maxNum": 1, "beginTimestamp": 0}
    ext |= {"endTimestamp": 2**62, "_UNIQUE_KEY_QUERY": "true"}
    answer = await client.call(RequestCode.QUERY_MESSAGE, ext)
    return decode_stored(answer.body).offset_message_id


def test_a_consumer_reports_its_assigned_queues_and_offsets(tmp_path):
    seen = []

    async def handler(message):
        seen.append(message.body)

    async def run():
        async with consuming(tmp_path, handler) as (_consumer, client_id, _sent, client):
            await until(lambda: len(seen) == 10, "everything is consumed")
            ext = {"consumerGroup": "cg", "clientId": client_id, "jstackEnable": "true"}
            answer = await client.call(RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
            assert answer.code == 0, answer.remark
            info = decode_running_info(answer.body)
            held = {
                queue: w.commit_offset for queue, w in info.queues.items() if queue.topic == "t"
            }
            assert held == {MessageQueue("t", "broker-a", number): 5 for number in range(2)}
            assert {each.topic for each in info.subscriptions} == {"t", "%RETRY%cg"}
            assert info.properties["PROP_CONSUMEORDERLY"] == "false"
            assert int(info.properties["PROP_CONSUMER_START_TIMESTAMP"]) > 1_700_000_000_000
            assert "MainThread" in info.stacks
            ext = {"topic": "t", "group": "cg"}
            answer = await client.call(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, ext)
            table = parse_lenient_json(answer.body)["consumerTable"][client_id]
            assert sorted(table.values()) == [5, 5]

    asyncio.run(run())


@pytest.mark.parametrize("fails", [False, True])
def test_consume_message_directly_calls_the_handler_and_keeps_the_offset(tmp_path, fails):
    seen = []

    async def handler(message):
        seen.append(message.body)
        if fails and len(seen) > 10:
            raise ValueError("not this one")

    async def run():
        async with consuming(tmp_path, handler) as (consumer, client_id, sent, client):
            await until(lambda: len(seen) == 10, "everything is consumed")
            await consumer.commit()
            ext = {"consumerGroup": "cg", "clientId": client_id}
            ext["msgId"] = await offset_id(client, sent[3])
            answer = await client.call(RequestCode.CONSUME_MESSAGE_DIRECTLY, ext)
            assert answer.code == 0, answer.remark
            result = decode_direct_result(answer.body)
            assert seen[10:] == [b"3"]
            if fails:
                assert (result.result, result.remark) == ("CR_LATER", "ValueError: not this one")
            else:
                assert (result.result, result.remark) == ("CR_SUCCESS", None)
            await consumer.commit()
            place = {"consumerGroup": "cg", "topic": "t", "queueId": 1}
            answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, place)
            assert answer.ext["offset"] == "5", "the group's offset stays"
            retry = {"topic": "%RETRY%cg"}
            answer = await client.call(RequestCode.GET_TOPIC_STATS_INFO, retry)
            assert b'"maxOffset":0' in answer.body, "nothing was handed back"

    asyncio.run(run())


def test_an_ordered_consumer_rejects_consume_message_directly(tmp_path):
    seen = []

    async def handler(message):
        seen.append(message.body)

    async def run():
        settings = {"ordered": True}
        async with consuming(tmp_path, handler, **settings) as (_consumer, client_id, sent, client):
            await until(lambda: len(seen) == 10, "everything is consumed")
            ext = {"consumerGroup": "cg", "clientId": client_id}
            ext["msgId"] = await offset_id(client, sent[0])
            answer = await client.call(RequestCode.CONSUME_MESSAGE_DIRECTLY, ext)
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert "cannot consume a message directly" in answer.remark

    asyncio.run(run())


def test_the_queue_owner_overwrites_a_late_stale_commit(tmp_path):
    """The stale commit comes from a previous owner and was delayed by a partition."""

    async def handler(_message):
        pass

    async def run():
        async with consuming(tmp_path, handler) as (_consumer, _client_id, _sent, client):
            place = {"consumerGroup": "cg", "topic": "t", "queueId": 1}

            async def is_consumed():
                answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, place)
                return answer.ext.get("offset") == "5"

            await until(is_consumed, "everything is committed")
            late = {**place, "commitOffset": 3}
            assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, late)).code == 0
            await until(is_consumed, "the owner's word counts")

    asyncio.run(run())
