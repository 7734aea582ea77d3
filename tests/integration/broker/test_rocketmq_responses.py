"""Tests of broker responses that follow RocketMQ's behaviour for RocketMQ's clients."""

import asyncio
import json
import time

import pytest

from dledger.codes import RequestCode, ResponseCode
from dledger.message import RecallHandle, encode_properties, iter_stored
from dledger.remoting.headers import QueryMessageHeader, SendMessageHeaderV2
from tests.support.brokers import single_broker
from tests.support.foreign_client import call_as

pytestmark = pytest.mark.virtual_time


def test_a_query_by_key_returns_at_most_64_messages_to_java_clients(tmp_path):
    async def run():
        async with single_broker(tmp_path) as (_broker, client):
            for _ in range(70):
                await client.send("t", b"x", properties={"KEYS": "k"})
            header = QueryMessageHeader(topic="t", key="k", count_max=500)
            query = RequestCode.QUERY_MESSAGE
            theirs = await call_as(client.address, query, header, language="JAVA")
            ours = await client.call(query, header)
            found = [len(list(iter_stored(answer.body))) for answer in (theirs, ours)]
            assert found == [64, 70]

    asyncio.run(run())


def test_topics_and_groups_are_created_and_deleted_in_bulk(tmp_path):
    async def run():
        async with single_broker(tmp_path) as (broker, client):

            async def put(code, body):
                answer = await call_as(
                    client.address, code, body=json.dumps(body).encode(), language="JAVA"
                )
                return answer.code

            topics = [
                {"topicName": "a", "readQueueNums": 2, "writeQueueNums": 2, "perm": 6},
                {"topicName": "b", "attributes": {"+message.type": "FIFO"}},
            ]
            assert await put(RequestCode.UPDATE_AND_CREATE_TOPICS, {"topicConfigList": topics}) == 0
            assert broker.store.topic("a").read_queue_count == 2
            assert broker.store.topic("b").attributes == {"message.type": "FIFO"}
            groups = [{"groupName": "g", "retryMaxTimes": 3}, {"groupName": "h"}]
            code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUPS
            assert await put(code, {"groupConfigList": groups}) == 0
            assert broker.store.group("g").retry_max == 3
            assert broker.store.group("h") is not None
            bad = [{"topicName": "c"}, {"topicName": "no name"}]
            assert await put(RequestCode.UPDATE_AND_CREATE_TOPICS, {"topicConfigList": bad}) == 29
            assert broker.store.topic("c") is None
            static = {"topic": "c", "readQueueNums": 5, "writeQueueNums": 5, "perm": 6}
            static["topicFilterType"] = "SINGLE_TAG"
            code = RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC
            assert (await client.call(code, static, b'{"topic":"c","totalQueues":5}')).code == 0
            assert broker.store.topic("c").write_queue_count == 5
            elsewhere = {**static, "topic": "d", "readQueueNums": 0, "writeQueueNums": 0}
            assert (await client.call(code, elsewhere, b"{}")).code == 0
            assert broker.store.topic("d") is None

            code = RequestCode.DELETE_TOPIC_IN_BROKER_LIST
            assert await put(code, {"topicList": ["a", "RMQ_SYS_TRACE_TOPIC"]}) != 0
            assert broker.store.topic("a") is not None
            assert await put(code, {"topicList": ["a", "b", "a", "unknown"]}) == 0
            assert [broker.store.topic(name) for name in "ab"] == [None, None]
            code = RequestCode.DELETE_SUBSCRIPTION_GROUP_LIST
            assert await put(code, {"groupNameList": ["g", "h"], "cleanOffset": True}) == 0
            assert [broker.store.group(name) for name in "gh"] == [None, None]

    asyncio.run(run())


def test_recall_responses_depend_on_the_client_language(tmp_path):
    async def run():
        async with single_broker(tmp_path, ready_topic="SCHEDULE_TOPIC_XXXX") as (_broker, client):
            await client.create_topic("t")

            async def send(language, properties):
                header = SendMessageHeaderV2(
                    producer_group="p",
                    topic="t",
                    queue_id=0,
                    born_timestamp_ms=0,
                    properties=encode_properties(properties).decode(),
                )
                code = RequestCode.SEND_MESSAGE_V2
                return await call_as(client.address, code, header, b"x", language=language)

            by_level, by_time = {"DELAY": "18"}, {"TIMER_DELAY_SEC": "60"}
            assert "recallHandle" not in (await send("JAVA", by_level)).ext
            assert "recallHandle" in (await send("JAVA", by_time)).ext
            assert "recallHandle" in (await send("PYTHON", by_level)).ext

            async def recall(language, seconds):
                due_ms = int((time.time() + seconds) * 1000)
                handle = RecallHandle("t", "broker-a", due_ms, "unknown").encode()
                ext = {"producerGroup": "p", "topic": "t", "recallHandle": handle}
                code = RequestCode.RECALL_MESSAGE
                return await call_as(client.address, code, ext, language=language)

            recalled = await recall("JAVA", 60)
            assert recalled.code == ResponseCode.SUCCESS, "it will not come"
            assert recalled.ext == {"msgId": "unknown", "MSG_REGION": "DefaultRegion"}
            assert (await recall("JAVA", -60)).code == ResponseCode.QUERY_NOT_FOUND
            assert (await recall("PYTHON", 60)).code == ResponseCode.QUERY_NOT_FOUND

    asyncio.run(run())
