"""Tests of a single broker's offset, topic, consumer group, query and heartbeat requests."""

import asyncio
import contextlib

import msgspec
import pytest

from dledger.codes import EXT_FORWARDED, EXT_LANGUAGE, RequestCode, ResponseCode
from dledger.message import iter_stored, parse_offset_message_id
from dledger.model import GroupConfig, MessageQueue
from dledger.remoting.bodies.clients import decode_connection_list
from dledger.remoting.bodies.config_tables import (
    decode_group_config,
    decode_group_table,
    decode_topic_config,
    decode_topic_table,
    encode_group_config,
)
from dledger.remoting.bodies.lists import (
    decode_consumer_ids,
    decode_group_list,
    decode_kv_table,
    decode_topic_list,
)
from dledger.remoting.bodies.queue_stats import decode_consume_stats, decode_topic_stats
from dledger.remoting.headers import PullMessageHeader
from tests.support.brokers import TestClient, single_broker
from tests.support.foreign_client import call_as
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def commit(client, group, topic, queue_id, offset):
    return await client.call(
        RequestCode.UPDATE_CONSUMER_OFFSET,
        {"consumerGroup": group, "topic": topic, "queueId": queue_id, "commitOffset": offset},
    )


async def stored_offset(client, group, topic, queue_id, **more):
    ext = {"consumerGroup": group, "topic": topic, "queueId": queue_id, **more}
    answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, ext)
    return int(answer.ext["offset"]) if answer.code == 0 else answer.code


async def test_consumer_offsets_are_stored_and_may_go_back(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t")
        # As in RocketMQ while a queue's first message is in memory, the default offset is 0.
        assert await stored_offset(client, "g", "t", 0) == 0
        assert await stored_offset(client, "g", "t", 0, setZeroIfNotFound="false") == 22
        assert (await commit(client, "g", "t", 0, 7)).code == 0
        assert await stored_offset(client, "g", "t", 0) == 7
        assert (await commit(client, "g", "t", 0, 3)).code == 0
        assert await stored_offset(client, "g", "t", 0) == 3


async def test_offset_commits_are_batched_into_few_entries(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t")
        for queue_id in range(4):  # the first commits also start the queues' histories
            await commit(client, "g", "t", queue_id, 1)
        before = broker.raft.applied_index
        answers = await asyncio.gather(*(commit(client, "g", "t", n % 4, n) for n in range(200)))
        assert {answer.code for answer in answers} == {0}
        assert broker.raft.applied_index - before <= 5
        assert [await stored_offset(client, "g", "t", q) for q in range(4)] == [
            196,
            197,
            198,
            199,
        ]


async def test_offsets_in_oneway_commits_and_pulls_are_stored(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t")
        await commit(client, "g", "t", 1, 0)
        ext = {"consumerGroup": "g", "topic": "t", "queueId": 0, "commitOffset": 5}
        await client.remoting.send_oneway(client.address, RequestCode.UPDATE_CONSUMER_OFFSET, ext)

        async def arrived():
            return await stored_offset(client, "g", "t", 0) == 5

        await until(arrived, "the one-way commit")
        await client.pull("t", queue_id=1, sys_flag=5, commit_offset=9)

        async def carried():
            return await stored_offset(client, "g", "t", 1) == 9

        await until(carried, "the commit in the pull")


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("g", "absent", 0, 1), ResponseCode.TOPIC_NOT_EXIST),
        (("g", "t", 4, 1), ResponseCode.INVALID_PARAMETER),
        (("g", "t", -1, 1), ResponseCode.INVALID_PARAMETER),
        (("g", "t", 0, -1), ResponseCode.INVALID_PARAMETER),
        (("bad group", "t", 0, 1), ResponseCode.INVALID_PARAMETER),
    ],
)
async def test_invalid_commits_are_rejected(tmp_path, arguments, code):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t")
        answer = await commit(client, *arguments)
        assert (answer.code, answer.ext["dlOutcome"]) == (code, "refused")


async def test_groups_are_not_created_when_auto_creation_is_off(tmp_path):
    async with single_broker(tmp_path, auto_create_groups=False) as (broker, client):
        await client.create_topic("t")
        assert (await commit(client, "g", "t", 0, 1)).code == 26
        assert (await client.pull("t")).code == 26
        await client.heartbeat("c1", "g", {"t": "*"})
        assert broker.store.group("g") is None
        body = encode_group_config(GroupConfig(name="g"))
        code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        assert (await client.call(code, None, body)).code == 0
        assert (await commit(client, "g", "t", 0, 1)).code == 0


async def test_queue_offsets_are_queried_by_bound_and_by_timestamp(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t")

        async def ask(code, name="offset", **more):
            answer = await client.call(code, {"topic": "t", "queueId": 0, **more})
            assert answer.code == 0, answer.remark
            return int(answer.ext[name])

        earliest = RequestCode.GET_EARLIEST_MESSAGE_STORE_TIME
        assert await ask(earliest, "timestamp") == -1
        for number in range(5):
            await client.send("t", b"%d" % number)
            before = broker._clock.wall_ms()
            await until(lambda before=before: broker._clock.wall_ms() > before, "the clock moves")
        pulled = list(iter_stored((await client.pull("t")).body))
        times = [message.store_timestamp_ms for message in pulled]
        assert len(set(times)) == 5
        assert await ask(RequestCode.GET_MAX_OFFSET) == 5
        assert await ask(RequestCode.GET_MIN_OFFSET) == 0
        assert await ask(earliest, "timestamp") == times[0]
        search = RequestCode.SEARCH_OFFSET_BY_TIMESTAMP
        assert [await ask(search, timestamp=t) for t in times] == [0, 1, 2, 3, 4]
        assert await ask(search, timestamp=times[-1] + 1) == 5
        assert await ask(search, timestamp=0) == 0
        assert await ask(search, timestamp=times[2], boundaryType="UPPER") == 2
        assert await ask(search, timestamp=0, boundaryType="UPPER") == 0
        missing = await client.call(search, {"topic": "t", "queueId": 99, "timestamp": 0})
        assert missing.code == 29


async def test_messages_are_found_by_offset_and_key(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        sent = await client.send("t", b"1", properties={"KEYS": "a b", "UNIQ_KEY": "K1"})
        await client.send("t", b"2", properties={"KEYS": "b", "UNIQ_KEY": "K2"})
        _, _, offset = parse_offset_message_id(sent.ext["msgId"])
        view = await client.call(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": offset})
        assert [m.body for m in iter_stored(view.body)] == [b"1"]
        for wrong in (offset + 1, offset - 1, 0, 2**40):
            answer = await client.call(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": wrong})
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert answer.ext["dlOutcome"] == "refused"

        async def query(key, **more):
            ext = {
                "topic": "t",
                "key": key,
                "maxNum": 32,
                "beginTimestamp": 0,
                "endTimestamp": 2**63 - 1,
                **more,
            }
            answer = await client.call(RequestCode.QUERY_MESSAGE, ext)
            if answer.code:
                return answer.code
            assert int(answer.ext["indexLastUpdatePhyoffset"]) > 0
            return [message.body for message in iter_stored(answer.body)]

        assert await query("a") == [b"1"]
        assert await query("b") == [b"2", b"1"]
        assert await query("b", maxNum=1) == [b"2"]
        assert await query("K2", _UNIQUE_KEY_QUERY="true") == [b"2"]
        assert await query("K2") == 22
        assert await query("a", _UNIQUE_KEY_QUERY="true") == 22
        assert await query("b", endTimestamp=5) == 22
        assert await query("") == 29


async def test_a_message_embedded_in_a_body_cannot_be_viewed_by_offset(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        first = await client.send("t", b"original")
        stored = (await client.pull("t")).body
        second = await client.send("t", stored)
        _, _, offset = parse_offset_message_id(second.ext["msgId"])
        inside = offset + 88
        answer = await client.call(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": inside})
        assert answer.code == ResponseCode.SYSTEM_ERROR
        assert first.code == 0


async def test_topics_are_created_changed_described_and_deleted(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t", queues=3)
        await client.create_topic("t", queues=6)
        config = await client.call(RequestCode.GET_TOPIC_CONFIG, {"topic": "t", "lo": "true"})
        assert decode_topic_config(config.body).write_queue_count == 6
        await client.send("t", b"x", queue_id=5)
        stats = await client.call(RequestCode.GET_TOPIC_STATS_INFO, {"topic": "t"})
        offsets = decode_topic_stats(stats.body).offsets
        assert len(offsets) == 6
        assert offsets[MessageQueue("t", "broker-a", 5)].offset_max == 1
        assert offsets[MessageQueue("t", "broker-a", 5)].last_update_timestamp_ms > 0
        table = await client.call(RequestCode.GET_ALL_TOPIC_CONFIG)
        topics = decode_topic_table(table.body).topics
        assert {"t", "TBW102", "broker-a", "DefaultCluster", "SELF_TEST_TOPIC"} <= set(topics)
        assert topics["TBW102"].permission == 7
        system = await client.call(RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER)
        assert "TBW102" in decode_topic_list(system.body).topics
        for _ in range(2):
            answer = await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
            assert answer.code == 0
        gone = await client.call(RequestCode.GET_TOPIC_CONFIG, {"topic": "t"})
        assert gone.code == ResponseCode.TOPIC_NOT_EXIST
        assert (await client.pull("t")).code == ResponseCode.TOPIC_NOT_EXIST
        # A re-created topic starts at offset 0.
        sent = await client.send("t", b"new")
        assert sent.ext["queueOffset"] == "0"


@pytest.mark.parametrize(
    "fields",
    [
        {"topic": "bad name"},
        {"topic": "TBW102"},
        {"topic": "broker-a"},
        {"readQueueNums": "0"},
        {"writeQueueNums": "1025"},
        {"perm": "8"},
        {"topicFilterType": "NEITHER"},
        {"attributes": "message.type=FIFO"},
        {"attributes": "+=x"},
    ],
)
async def test_invalid_topics_are_rejected(tmp_path, fields):
    async with single_broker(tmp_path) as (_broker, client):
        ext = {
            "topic": "t",
            "readQueueNums": "4",
            "writeQueueNums": "4",
            "perm": "6",
            "topicFilterType": "SINGLE_TAG",
            **fields,
        }
        answer = await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)
        assert (answer.code, answer.ext["dlOutcome"]) == (29, "refused")


async def test_system_topics_are_not_deleted(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        answer = await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "TBW102"})
        assert answer.code == 29
        assert broker.store.topic("TBW102") is not None


async def test_groups_are_created_described_and_deleted(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t", queues=2)
        put = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        body = encode_group_config(GroupConfig(name="g", retry_max=3))
        assert (await client.call(put, None, body)).code == 0
        one = await client.call(RequestCode.GET_SUBSCRIPTION_GROUP_CONFIG, {"group": "g"})
        assert decode_group_config(one.body).retry_max == 3
        table = await client.call(RequestCode.GET_ALL_SUBSCRIPTION_GROUP_CONFIG)
        assert "g" in decode_group_table(table.body).groups
        await client.send("t", b"x")
        await client.send("t", b"y")
        await commit(client, "g", "t", 0, 1)
        stats = await client.call(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g"})
        offsets = decode_consume_stats(stats.body).offsets
        assert len(offsets) == 2
        queue = offsets[MessageQueue("t", "broker-a", 0)]
        assert (queue.broker_offset, queue.consumer_offset) == (2, 1)
        assert queue.last_timestamp_ms > 0
        who = await client.call(RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": "t"})
        assert decode_group_list(who.body) == ["g"]
        ext = {"groupName": "g", "cleanOffset": "true"}
        delete = RequestCode.DELETE_SUBSCRIPTION_GROUP
        assert (await client.call(delete, ext)).code == 0
        gone = await client.call(RequestCode.GET_SUBSCRIPTION_GROUP_CONFIG, {"group": "g"})
        assert gone.code == 26
        assert await stored_offset(client, "g", "t", 0, setZeroIfNotFound="false") == 22
        bad = await client.call(put, None, b'{"groupName":"bad group"}')
        assert bad.code == 29
        torn = await client.call(put, None, b"{")
        assert torn.code != 0


def test_rocketmqs_tools_change_only_the_attributes_they_name(tmp_path):
    async def attributes(client):
        one = await client.call(RequestCode.GET_SUBSCRIPTION_GROUP_CONFIG, {"group": "g"})
        return decode_group_config(one.body).attributes

    async def run():
        async with single_broker(tmp_path) as (_broker, client):
            put = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
            ours = GroupConfig(name="g", attributes={"subscription.guard": "refuse", "a": "1"})
            assert (await client.call(put, None, encode_group_config(ours))).code == 0
            for changes, left in (
                ({}, {"subscription.guard": "refuse", "a": "1"}),
                ({"+b": "2", "-a": ""}, {"subscription.guard": "refuse", "b": "2"}),
            ):
                body = encode_group_config(GroupConfig(name="g", attributes=changes))
                assert (await call_as(client.address, put, None, body, language="JAVA")).code == 0
                assert await attributes(client) == left
            assert (await client.call(put, None, b'{"groupName":"g"}')).code == 0
            assert await attributes(client) == {}, "our own clients say what they are to be"
            for text, is_valid in (("5", True), ("many", False)):
                signed = GroupConfig(name="g", attributes={"+quota.messages_per_second": text})
                response = await client.call(put, None, encode_group_config(signed))
                assert (response.code == 0) == is_valid
                assert await attributes(client) == {"quota.messages_per_second": "5"}

    asyncio.run(run())


async def test_heartbeats_register_members_and_notify_the_group(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t")
        answer = await client.heartbeat("c1", "g", {"t": "a"}, producers=["p"])
        assert answer.ext["IS_SUPPORT_HEART_BEAT_V2"] == "true"
        assert answer.version >= 401
        await until(lambda: broker.store.group("g"), "the group is created")
        await until(lambda: broker.store.topic("%RETRY%g"), "its retry topic is created")
        changed = (RequestCode.NOTIFY_CONSUMER_IDS_CHANGED, {"consumerGroup": "g"})
        await until(lambda: changed in client.pushed, "c1 hears of itself")
        client.pushed.clear()

        other = TestClient(client.address)
        await other.heartbeat("c2", "g", {"t": "a"})
        await until(lambda: changed in client.pushed, "c1 hears of c2")
        listed = await client.call(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
        assert decode_consumer_ids(listed.body) == ["c1", "c2"]
        connections = await client.call(
            RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "g"}
        )
        decoded = decode_connection_list(connections.body)
        assert [c.client_id for c in decoded.connections] == ["c1", "c2"]
        assert decoded.subscriptions["t"].expression == "a"
        producers = await client.call(
            RequestCode.GET_PRODUCER_CONNECTION_LIST, {"producerGroup": "p"}
        )
        assert [c.client_id for c in decode_connection_list(producers.body).connections] == ["c1"]
        client.pushed.clear()
        await other.close()
        await until(lambda: changed in client.pushed, "c1 hears that c2 has gone")
        ext = {"clientID": "c1", "consumerGroup": "g", "producerGroup": "p"}
        assert (await client.call(RequestCode.UNREGISTER_CLIENT, ext)).code == 0
        for code, field, expected in (
            (RequestCode.GET_CONSUMER_LIST_BY_GROUP, "consumerGroup", 1),
            (RequestCode.GET_CONSUMER_CONNECTION_LIST, "consumerGroup", 206),
            (RequestCode.GET_PRODUCER_CONNECTION_LIST, "producerGroup", 1),
        ):
            assert (await client.call(code, {field: "g"})).code == expected


async def test_pulls_use_the_subscription_of_the_heartbeat(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.send("t", b"1", properties={"TAGS": "a"})
        await client.send("t", b"2", properties={"TAGS": "b"})
        unknown = await client.pull("t", sys_flag=0)
        assert unknown.code == ResponseCode.SUBSCRIPTION_NOT_EXIST
        await client.heartbeat("c1", "g", {"t": "b"}, version=5)
        pulled = await client.pull("t", sys_flag=0, sub_version=5)
        assert [m.body for m in iter_stored(pulled.body)] == [b"2"]
        newer = await client.pull("t", sys_flag=0, sub_version=6)
        assert newer.code == ResponseCode.SUBSCRIPTION_NOT_LATEST
        other = await client.pull("SELF_TEST_TOPIC", sys_flag=0)
        assert other.code == ResponseCode.SUBSCRIPTION_NOT_EXIST
        # A Java 5.x pull can precede its heartbeat by 30 s. That client filters tags itself.
        header = PullMessageHeader(
            consumer_group="g",
            topic="t",
            queue_id=0,
            queue_offset=0,
            message_count_max=32,
            sub_version=6,
        )
        code = RequestCode.PULL_MESSAGE
        java = await call_as(client.address, code, header, language="JAVA")
        assert [m.body for m in iter_stored(java.body)] == [b"1", b"2"]
        go = await call_as(client.address, code, header, language="GO")
        assert go.code == ResponseCode.SUBSCRIPTION_NOT_LATEST
        await client.heartbeat("c1", "g", {"t": "a > 1"}, version=7, expression_type="SQL92")
        header = msgspec.structs.replace(header, sub_version=8)
        java = await call_as(client.address, code, header, language="JAVA")
        assert java.code == ResponseCode.SUBSCRIPTION_NOT_LATEST


async def test_a_forwarded_pull_does_not_get_another_members_filter(tmp_path):
    async with single_broker(tmp_path) as (broker, client), contextlib.AsyncExitStack() as stack:

        async def join(tag):
            member = TestClient(broker.address)
            stack.push_async_callback(member.close)
            await member.heartbeat(tag, "g", {"t": tag}, message_model="BROADCASTING")

        def pull(language):
            return client.pull("t", sys_flag=0, ext={EXT_FORWARDED: "1", EXT_LANGUAGE: language})

        for tag in "ab":
            await client.send("t", tag.encode(), properties={"TAGS": tag})
        await join("a")
        assert [m.body for m in iter_stored((await pull("GO")).body)] == [b"a"]
        await join("b")
        assert [m.body for m in iter_stored((await pull("JAVA")).body)] == [b"a", b"b"]
        assert (await pull("GO")).code == ResponseCode.SUBSCRIPTION_NOT_EXIST


@pytest.mark.parametrize(
    "body",
    [b"", b"{}", b"[]", b'{"clientID":""}', b'{"clientID":"c","producerDataSet":[{}]}', b"\xff"],
)
async def test_invalid_heartbeats_are_rejected(tmp_path, body):
    async with single_broker(tmp_path) as (broker, client):
        answer = await client.call(RequestCode.HEART_BEAT, None, body)
        assert answer.code != 0
        assert answer.ext["dlOutcome"] == "refused"
        assert broker._services.context.clients.statistics().member_count == 0


async def test_check_client_config_validates_the_expression_type(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        for kind, code in (("TAG", 0), ("XPATH", 1)):
            body = msgspec.json.encode(
                {"clientId": "c", "group": "g", "subscriptionData": {"expressionType": kind}}
            )
            answer = await client.call(RequestCode.CHECK_CLIENT_CONFIG, None, body)
            assert answer.code == code


async def test_the_broker_reports_runtime_info_and_settings(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.send("t", b"x")
        info = await client.call(RequestCode.GET_BROKER_RUNTIME_INFO)
        table = decode_kv_table(info.body)
        assert table["replicaId"] == "broker-a-0"
        assert table["raftRole"] == "leader"
        assert table["raftServing"] == "true"
        assert table["raftLeader"] == "broker-a-0"
        assert int(table["appliedIndex"]) == broker.raft.applied_index
        assert int(table["logBytes"]) > 0
        assert int(table["pid"]) > 0
        assert table["msgPutTotalTodayNow"] == "1"
        config = await client.call(RequestCode.GET_BROKER_CONFIG)
        assert "store.flush=sync\n" in config.body.decode()
        assert "counter" in config.ext["version"]
