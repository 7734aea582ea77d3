"""Tests of the broker requests that admin tools and dashboards send, and their errors."""

import asyncio
import json
import logging
import shutil

import pytest
from pytest import approx

from dledger.attributes import QUOTA_MESSAGES
from dledger.codes import AUTO_CREATE_TOPIC, RequestCode, ResponseCode
from dledger.model import GroupConfig, MessageQueue
from dledger.remoting.bodies.admin import decode_differences, encode_client_offsets
from dledger.remoting.bodies.config_tables import encode_group_config
from dledger.remoting.bodies.lists import decode_kv_table, decode_topic_list
from dledger.remoting.bodies.queue_stats import decode_consume_stats, decode_topic_stats
from dledger.remoting.lenient_json import parse_lenient_json
from tests.support.brokers import TestClient, broker_group, serving_leader, single_broker
from tests.support.clocks import FreezableClock
from tests.support.waiting import until
from tests.support.wire import decode_broker_statistics

pytestmark = pytest.mark.virtual_time


async def filled(client, topic="t", count=5, group="g"):
    """Create a topic, send messages to queue 0 and commit offset 3 for the group."""
    await client.create_topic(topic, queues=2)
    for number in range(count):
        answer = await client.send(
            topic, b"x" * 100, properties={"TAGS": "even" if number % 2 == 0 else "odd"}
        )
        assert answer.code == 0, answer.remark
    await client.pull(topic, group=group)
    ext = {"consumerGroup": group, "topic": topic, "queueId": 0, "commitOffset": 3}
    await until(lambda: committed(client, ext), "the offset is stored")


async def committed(client, ext):
    return (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0


async def table(client):
    return decode_kv_table((await client.call(RequestCode.GET_BROKER_RUNTIME_INFO)).body)


async def test_runtime_info_has_rates_and_totals(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await filled(client)
        found = await table(client)
        assert found["msgPutTotalTodayNow"] == "5"
        assert found["msgGetTotalTodayNow"] == "5"
        assert len(found["putTps"].split()) == 3
        assert float(found["putTps"].split()[0]) > 0
        # mqadmin before 5.0 reads this misspelled key and fails without it.
        assert found["getTransferedTps"] == found["getTransferredTps"]
        assert float(found["getTotalTps"].split()[2]) > 0


def test_runtime_info_has_all_keys_that_the_exporter_parses(tmp_path):
    """RocketMQ's exporter skips a broker if any key is missing."""
    numbers = """
        msgPutTotalTodayNow sendThreadPoolQueueHeadWaitTimeMills msgGetTotalTodayNow bootTimestamp
        queryThreadPoolQueueHeadWaitTimeMills queryThreadPoolQueueSize msgPutTotalYesterdayMorning
        msgGetTotalYesterdayMorning pullThreadPoolQueueSize commitLogMinOffset dispatchMaxBuffer
        pullThreadPoolQueueHeadWaitTimeMills brokerVersion pageCacheLockTimeMills commitLogMaxOffset
        getMessageEntireTimeMax msgPutTotalTodayMorning putMessageTimesTotal msgGetTotalTodayMorning
        sendThreadPoolQueueSize startAcceptSendRequestTimeStamp putMessageEntireTimeMax
        earliestMessageTimeStamp remainTransientStoreBufferNumbs queryThreadPoolQueueCapacity
        dispatchBehindBytes putMessageSizeTotal sendThreadPoolQueueCapacity
        pullThreadPoolQueueCapacity
    """

    async def run():
        async with single_broker(tmp_path) as (broker, client):
            before_ms = broker._clock.wall_ms()
            await filled(client)
            found = await table(client)
            values = {name: int(found[name]) for name in numbers.split()}
            now_ms = broker._clock.wall_ms()
            assert before_ms <= values["earliestMessageTimeStamp"] <= now_ms
            assert (values["putMessageTimesTotal"], values["putMessageSizeTotal"]) == (5, 500)
            usage = shutil.disk_usage(tmp_path)
            used = approx(usage.used / (usage.used + usage.free), abs=0.02)  # as in `df`
            for name in ("consumeQueueDiskRatio", "commitLogDiskRatio"):
                assert float(found[name]) == used
            assert float(found["remainHowManyDataToFlush"].split(" ")[0]) >= 0
            words = found["commitLogDirCapacity"].split(" ")
            total, free = (
                float(words[at]) * 1024 ** " KMGT".index(words[at + 1][0]) for at in (2, 6)
            )
            assert (total, free) == (approx(usage.total, rel=0.1), approx(usage.free, rel=0.1))
            classes = dict(
                text.replace("[", "").replace("]", "").split(":")
                for text in found["putMessageDistributeTime"].split(" ")
            )
            assert len(classes) == 13
            assert sum(map(int, classes.values())) == 5

    asyncio.run(run())


@pytest.mark.parametrize(
    ("name", "key", "total"),
    [
        ("TOPIC_PUT_NUMS", "t", 5),
        ("TOPIC_PUT_SIZE", "t", 500),
        ("GROUP_GET_NUMS", "t@g", 5),
        ("BROKER_PUT_NUMS", "DefaultCluster", 5),
        ("BROKER_GET_NUMS", "DefaultCluster", 5),
    ],
)
async def test_statistics_are_queried_by_name(tmp_path, name, key, total):
    async with single_broker(tmp_path) as (_broker, client):
        await filled(client)
        ext = {"statsName": name, "statsKey": key}
        answer = await client.call(RequestCode.VIEW_BROKER_STATS_DATA, ext)
        assert answer.code == 0, answer.remark
        found = decode_broker_statistics(answer.body)
        assert found.minute.sum == found.hour.sum == found.day.sum == total
        assert found.minute.tps > 0
        raw = parse_lenient_json(answer.body)
        assert set(raw) == {"statsMinute", "statsHour", "statsDay"}
        assert set(raw["statsDay"]) == {"sum", "tps", "avgpt"}


async def test_an_unknown_statistic_is_an_error(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        for name, key in (
            ("TOPIC_PUT_NUMS", "nothing"),
            ("NO_SUCH", "t"),
            ("GROUP_GET_NUMS", ""),
        ):
            ext = {"statsName": name, "statsKey": key}
            answer = await client.call(RequestCode.VIEW_BROKER_STATS_DATA, ext)
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert "not exist" in answer.remark


async def test_topic_and_consume_stats_report_rates_and_offsets(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await filled(client)
        answer = await client.call(RequestCode.GET_TOPIC_STATS_INFO, {"topic": "t"})
        assert decode_topic_stats(answer.body).put_tps > 0
        answer = await client.call(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g"})
        stats = decode_consume_stats(answer.body)
        assert stats.consume_tps > 0
        first = stats.offsets[MessageQueue("t", "broker-a", 0)]
        assert (first.consumer_offset, first.pull_offset, first.broker_offset) == (3, 5, 5)
        second = stats.offsets[MessageQueue("t", "broker-a", 1)]
        assert (second.consumer_offset, second.pull_offset) == (0, 0)
        answer = await client.call(RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "false"})
        body = parse_lenient_json(answer.body)
        assert (body["totalDiff"], body["totalInflightDiff"]) == (2, 2)
        assert list(body["consumeStatsList"][0]) == ["g"]
        assert body["brokerAddr"] == client.address


def test_consume_stats_omit_topics_that_a_group_was_released_from(tmp_path):
    async def lags(client, topic=""):
        ext = {"consumerGroup": "g", "topic": topic}
        answer = await client.call(RequestCode.GET_CONSUME_STATS, ext)
        return sorted({queue.topic for queue in decode_consume_stats(answer.body).offsets})

    async def run():
        async with single_broker(tmp_path) as (_broker, client):
            for topic in ("t", "u"):
                await client.create_topic(topic, queues=1)
                ext = {"consumerGroup": "g", "topic": topic, "queueId": 0, "commitOffset": 0}
                await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)
            assert await lags(client) == ["t", "u"]
            await client.heartbeat("c", "g", {"u": "*"})
            assert await lags(client) == ["t", "u"]
            await client.call(RequestCode.RELEASE_TOPIC, {"topic": "t", "group": "g"})
            assert (await lags(client), await lags(client, "t")) == (["u"], ["t"])

    asyncio.run(run())


async def test_time_spans_and_consume_queue_entries_are_reported(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await filled(client)
        answer = await client.call(
            RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "t", "group": "g"}
        )
        spans = parse_lenient_json(answer.body)["consumeTimeSpanSet"]
        assert [span["messageQueue"]["queueId"] for span in spans] == [0, 1]
        first = spans[0]
        assert 0 < first["minTimeStamp"] <= first["consumeTimeStamp"] <= first["maxTimeStamp"]
        assert spans[1]["delayTime"] == 0
        await client.heartbeat("c1", "g", {"t": "even"})
        ext = {"topic": "t", "queueId": 0, "index": 1, "count": 2, "consumerGroup": "g"}
        body = json.loads((await client.call(RequestCode.QUERY_CONSUME_QUEUE, ext)).body)
        assert (body["minQueueIndex"], body["maxQueueIndex"]) == (0, 5)
        assert [row["eval"] for row in body["queueData"]] == [False, True]
        assert body["subscriptionData"]["subString"] == "even"
        ext["queueId"] = 9
        assert (await client.call(RequestCode.QUERY_CONSUME_QUEUE, ext)).code == 29
        ext = {"topic": "none", "group": "g"}
        assert (await client.call(RequestCode.QUERY_CONSUME_TIME_SPAN, ext)).code == 17


async def test_subscriptions_producers_and_offsets_are_listed(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await filled(client)
        await client.heartbeat("c1", "g", {"other": "a || b"}, producers=["p1", "p2"])
        answer = await client.call(RequestCode.QUERY_TOPICS_BY_CONSUMER, {"group": "g"})
        assert decode_topic_list(answer.body).topics == ["other", "t"]
        ext = {"group": "g", "topic": "other"}
        answer = await client.call(RequestCode.QUERY_SUBSCRIPTION_BY_CONSUMER, ext)
        assert parse_lenient_json(answer.body)["subscriptionData"]["subString"] == "a || b"
        answer = await client.call(RequestCode.GET_ALL_PRODUCER_INFO)
        producers = parse_lenient_json(answer.body)["data"]
        assert set(producers) == {"p1", "p2"}
        assert producers["p1"][0]["clientId"] == "c1"
        answer = await client.call(RequestCode.GET_ALL_CONSUMER_OFFSET)
        assert parse_lenient_json(answer.body)["offsetTable"]["t@g"] == {"0": 3}


async def test_a_topic_quota_rejects_sends_and_names_the_limit(tmp_path):
    async with single_broker(tmp_path, clock=FreezableClock()) as (broker, client):
        ext = {
            "topic": "t", "defaultTopic": "TBW102", "readQueueNums": 1, "writeQueueNums": 1,
            "perm": 6, "topicFilterType": "SINGLE_TAG", "topicSysFlag": 0, "order": "false",
            "attributes": f"+{QUOTA_MESSAGES}=3",
        }  # fmt: skip
        assert (await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)).code == 0
        broker._clock.hold()
        answers = [await client.send("t", b"x") for _ in range(5)]
        refused = answers[3:]
        busy = ResponseCode.SYSTEM_BUSY
        assert [answer.code for answer in answers] == [0, 0, 0, busy, busy]
        assert "topic t: quota.messages_per_second = 3" in refused[0].remark
        assert refused[0].ext["dlOutcome"] == "refused"
        assert int((await table(client))["quotaRefused"]) == len(refused)
        half = {"TRAN_MSG": "true", "PGROUP": "p"}
        answer = await client.send("t", b"x", properties=half, sys_flag=4)
        assert answer.code == ResponseCode.SYSTEM_BUSY, "a transaction is no way around it"
        ext["attributes"] = f"+{QUOTA_MESSAGES}=-3"
        answer = await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)
        assert answer.code == ResponseCode.INVALID_PARAMETER


async def test_a_group_quota_slows_pulls(tmp_path):
    async with single_broker(tmp_path, clock=FreezableClock()) as (broker, client):
        await filled(client)
        broker._clock.hold()
        group = GroupConfig(name="g", attributes={QUOTA_MESSAGES: "2"})
        code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        assert (await client.call(code, None, encode_group_config(group))).code == 0
        assert (await client.pull("t")).code == 0
        answer = await client.pull("t")
        assert answer.code == ResponseCode.FLOW_CONTROL
        assert "group g: quota.messages_per_second = 2" in answer.remark
        bad = encode_group_config(GroupConfig(name="g", attributes={QUOTA_MESSAGES: "much"}))
        assert (await client.call(code, None, bad)).code == ResponseCode.INVALID_PARAMETER


async def differences(client):
    answer = await client.call(RequestCode.GET_SUBSCRIPTION_DIFFERENCES)
    assert answer.code == 0, answer.remark
    return decode_differences(answer.body)


async def test_subscription_conflicts_are_reported(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        other = TestClient(client.address)
        await client.heartbeat("c1", "g", {"t": "a"})
        assert (await differences(client)).groups == {}
        await other.heartbeat("c2", "g", {"t": "b"})
        found = await differences(client)
        wanted = [(member.client_id, member.topics) for member in found.groups["g"]]
        assert wanted == [("c1", {"t": "a"}), ("c2", {"t": "b"})]
        assert found.detected == 1
        assert (await table(client))["subscriptionDifferences"] == "1"
        await other.close()
        await until(lambda: no_difference(client), "the member has left")


async def no_difference(client):
    return not (await differences(client)).groups


async def test_a_group_can_reject_conflicting_subscriptions(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        group = GroupConfig(name="g", attributes={"subscription.guard": "refuse"})
        assert (await client.call(code, None, encode_group_config(group))).code == 0
        await client.heartbeat("c1", "g", {"t": "a"})
        other = TestClient(client.address)
        with pytest.raises(AssertionError, match=r"subscription\.guard=refuse"):
            await other.heartbeat("c2", "g", {"t": "b"})
        assert (await differences(client)).refused == 1
        await other.heartbeat("c2", "g", {"t": "a"})
        await other.close()
        bad = GroupConfig(name="g", attributes={"subscription.guard": "maybe"})
        answer = await client.call(code, None, encode_group_config(bad))
        assert answer.code == ResponseCode.INVALID_PARAMETER


async def settings(client):
    answer = await client.call(RequestCode.GET_BROKER_CONFIG)
    return dict(line.split("=", 1) for line in answer.body.decode().splitlines())


async def change(client, text):
    return await client.call(RequestCode.UPDATE_BROKER_CONFIG, None, text.encode())


async def test_replica_settings_take_effect_immediately_and_can_be_reset(tmp_path):
    level = logging.getLogger().level
    try:
        async with single_broker(tmp_path) as (_broker, client):
            assert (await change(client, "limits.pull_count_max=2")).code == 0
            assert (await settings(client))["limits.pull_count_max"] == "2"
            await filled(client)
            pulled = await client.pull("t")
            assert pulled.ext["nextBeginOffset"] == "2"
            assert (await change(client, "log_level=ERROR")).code == 0
            assert logging.getLogger().level == logging.ERROR
            assert (await change(client, "limits.pull_count_max=default")).code == 0
            assert (await settings(client))["limits.pull_count_max"] == "4096"
    finally:
        logging.getLogger().setLevel(level)


async def test_default_queue_count_updates_the_auto_create_template(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        for text, count in (("2", 2), ("default", 8)):
            assert (await change(client, f"default_queue_count={text}")).code == 0
            template = broker.store.topic(AUTO_CREATE_TOPIC)
            assert (template.read_queue_count, template.write_queue_count) == (count, count)


async def test_a_raised_groups_max_also_applies_to_heartbeats(tmp_path):
    async with single_broker(tmp_path, limits={"groups_max": 1}) as (_broker, client):
        await client.heartbeat("c1", "one", {"t": "*"})
        with pytest.raises(AssertionError, match="groups_max = 1"):
            await client.heartbeat("c2", "two", {"t": "*"})
        assert (await change(client, "limits.groups_max=2")).code == 0
        await client.heartbeat("c2", "two", {"t": "*"})


async def test_an_invalid_change_is_rejected_and_lists_the_mutable_settings(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        before = await settings(client)
        for text in ("store.segment_bytes=1", "x", "auto_create_topics=2", "", "a=\xff"):
            answer = await client.call(
                RequestCode.UPDATE_BROKER_CONFIG, None, text.encode("latin-1")
            )
            assert answer.code == ResponseCode.INVALID_PARAMETER, text
        answer = await change(client, "store.segment_bytes=1")
        assert "store.retention_hours" in answer.remark
        assert await settings(client) == before


async def test_broker_group_settings_apply_on_every_replica(tmp_path):
    async with broker_group(tmp_path) as brokers:
        leader = await serving_leader(brokers)
        follower = next(b for b in brokers.values() if b is not leader)
        # The follower forwards the request to the leader.
        client = TestClient(follower.address)
        assert (await change(client, "auto_create_topics=false")).code == 0
        for broker in brokers.values():
            each = TestClient(broker.address)

            async def holds(each=each):
                return (await settings(each))["auto_create_topics"] == "false"

            await until(holds, "the setting holds")
            await each.close()
        assert (await client.send("unknown", b"x")).code == ResponseCode.TOPIC_NOT_EXIST
        await client.close()


def test_broker_group_settings_survive_a_restart(tmp_path):
    async def first():
        async with single_broker(tmp_path) as (_broker, client):
            assert (await change(client, "young_queue_bytes=7")).code == 0

    async def second():
        async with single_broker(tmp_path) as (_broker, client):
            assert (await settings(client))["young_queue_bytes"] == "7"
            assert (await change(client, "young_queue_bytes=default")).code == 0
            assert (await settings(client))["young_queue_bytes"] == str(1024**3)

    asyncio.run(first())
    asyncio.run(second())


class Consumer(TestClient):
    """A consumer that records the broker's requests and responds unless it is silent."""

    __test__ = False

    def __init__(self, address, silent=False):
        super().__init__(address)
        self.silent = silent
        self.asked = []

    def _on_request(self, connection, command):
        if command.is_oneway:  # a membership notification, which can arrive at any time
            return
        self.asked.append((command.code, dict(command.ext), bytes(command.body)))
        if self.silent:
            return
        if command.code == RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT:
            offsets = {MessageQueue("t", "broker-a", 0): 4}
            connection.reply(command, body=encode_client_offsets(offsets))
        else:
            connection.reply(command, body=b'{"from":"the client"}')


async def test_client_queries_are_relayed_to_the_consumer(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await filled(client)
        sent = await client.send("t", b"this one")
        before = Consumer(client.address, silent=True)  # a stale connection of the same client
        await before.heartbeat("c1", "g", {"t": "*"})
        consumer = Consumer(client.address)
        await consumer.heartbeat("c1", "g", {"t": "*"})
        ext = {"consumerGroup": "g", "clientId": "c1", "jstackEnable": "true"}
        answer = await client.call(RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
        assert (answer.code, answer.body) == (0, b'{"from":"the client"}')
        assert consumer.asked[-1][1]["jstackEnable"] == "true"
        ext = {"consumerGroup": "g", "clientId": "c1", "msgId": sent.ext["msgId"]}
        answer = await client.call(RequestCode.CONSUME_MESSAGE_DIRECTLY, ext)
        assert answer.code == 0, answer.remark
        _, header, body = consumer.asked[-1]
        assert header["brokerName"] == "broker-a"
        assert b"this one" in body
        ext = {"topic": "t", "group": "g"}
        answer = await client.call(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, ext)
        (key,) = parse_lenient_json(answer.body)["consumerTable"]["c1"]
        assert json.loads(key)["queueId"] == 0
        await consumer.close()
        assert before.asked == []
        await before.close()


def test_client_queries_handle_offline_and_silent_consumers(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.clients.consumer_relay.RESPONSE_TIMEOUT_S", 0.1)
    monkeypatch.setattr("broker.clients.consumer_relay.STATUS_TIMEOUT_S", 0.1)

    async def run():
        async with single_broker(tmp_path) as (_broker, client):
            await filled(client)
            ext = {"consumerGroup": "g", "clientId": "c1"}
            answer = await client.call(RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert "not online" in answer.remark
            status = {"topic": "t", "group": "g"}
            answer = await client.call(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, status)
            assert answer.code == ResponseCode.CONSUMER_NOT_ONLINE
            silent = Consumer(client.address, silent=True)
            await silent.heartbeat("c1", "g", {"t": "*"})
            answer = await client.call(RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
            assert answer.code == ResponseCode.CONSUME_MESSAGE_TIMEOUT
            answer = await client.call(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, status)
            assert parse_lenient_json(answer.body)["consumerTable"] == {}
            for bad in ("", "nonsense", "7F00000100002A9F00000000000000FF"):
                ext["msgId"] = bad
                answer = await client.call(RequestCode.CONSUME_MESSAGE_DIRECTLY, ext)
                assert answer.code in (ResponseCode.INVALID_PARAMETER, ResponseCode.QUERY_NOT_FOUND)
            await silent.close()

    asyncio.run(run())
