"""Remoting bodies: encoding, and lenient decoding of the JSON that Java servers write."""

from __future__ import annotations

import json
import zlib

import pytest

from dledger.errors import MalformedBodyError
from dledger.model import GroupConfig, MessageQueue, TopicConfig
from dledger.remoting.bodies import admin
from dledger.remoting.bodies.clients import (
    ConnectionInfo,
    ConnectionList,
    ConsumerData,
    HeartbeatData,
    LockBatchBody,
    SubscriptionData,
    decode_connection_list,
    decode_heartbeat,
    decode_lock_batch,
    decode_locked_queues,
    encode_connection_list,
    encode_heartbeat,
    encode_lock_batch,
    encode_locked_queues,
)
from dledger.remoting.bodies.config_tables import (
    DataVersion,
    GroupTable,
    RegisterBrokerBody,
    TopicTable,
    decode_data_version,
    decode_group_config,
    decode_group_table,
    decode_topic_config,
    decode_topic_table,
    encode_data_version,
    encode_group_config,
    encode_group_table,
    encode_topic_config,
    encode_topic_table,
)
from dledger.remoting.bodies.lists import (
    TopicList,
    decode_consumer_ids,
    decode_group_list,
    decode_kv_table,
    decode_topic_list,
    encode_consumer_ids,
    encode_group_list,
    encode_kv_table,
    encode_topic_list,
)
from dledger.remoting.bodies.pop import decode_request_mode
from dledger.remoting.bodies.queue_stats import (
    ConsumeStats,
    OffsetWrapper,
    TopicOffset,
    TopicStats,
    decode_consume_stats,
    decode_offset_table,
    decode_topic_stats,
    encode_consume_stats,
    encode_offset_table,
    encode_topic_stats,
)
from dledger.remoting.bodies.registration import decode_register_broker, encode_register_broker
from dledger.remoting.bodies.routes import (
    BrokerData,
    QueueData,
    TopicRouteData,
    decode_cluster_info,
    decode_topic_route,
    encode_broker_member_group,
    encode_cluster_info,
    encode_topic_route,
)
from dledger.remoting.lenient_json import parse_lenient_json
from tests.support.wire import decode_broker_member_group, decode_direct_result

# --- lenient JSON -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('{0:"a",2:"b"}', {"0": "a", "2": "b"}),
        ('{-1:1,"x":[{3:null}]}', {"-1": 1, "x": [{"3": None}]}),
        ('{{"topic":"T","queueId":1}:7}', {'{"topic":"T","queueId":1}': 7}),
        ('{ {"a":{1:2}} : [ ] , b : {} }', {'{"a":{"1":2}}': [], "b": {}}),
        ('{1:1.5e3,2:-7,3:true,4:false,5:"\\u00e9\\n"}',
         {"1": 1500.0, "2": -7, "3": True, "4": False, "5": "é\n"}),
        ('{[1]:2}', {"[1]": 2}),
        ("[]", []),
        ("5", 5),
    ],
)  # fmt: skip
def test_keys_may_be_unquoted(text, value):
    assert parse_lenient_json(text.encode()) == value


@pytest.mark.parametrize(
    "text",
    [
        "", "{", "{1", "{1:", "{1:2", "{1:2,", "{1:2,}", "{1:2 3}", "{1 2}", "{:1}", "{1:x}",
        "[1,", "[1 2]",
        "{1:2}x", "{'a':1}", '{1:"', '{1:"\\x"}', "{1:+1}", "{1:nan}",
    ],
)  # fmt: skip
def test_invalid_json_is_rejected(text):
    with pytest.raises(MalformedBodyError):
        parse_lenient_json(text.encode())


@pytest.mark.parametrize("opening", [b"[", b"{1:", b"{", b"{{1:", b'{"a":['])
def test_deep_nesting_is_rejected(opening):
    with pytest.raises(MalformedBodyError):
        parse_lenient_json(opening * 100_000)


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("你".encode("gbk"), "\ufffd\ufffd"),
        (rb"cut \ud83d", "cut \ufffd"),
        (rb"\ude00\ud83d\ude00\ud83d", "\ufffd\U0001f600\ufffd"),
        (rb"\\ud83d \ud83d", "\\ud83d \ufffd"),
    ],
)
def test_invalid_characters_are_replaced(written, read):
    assert parse_lenient_json(b'{"a":"%b"}' % written) == {"a": read}
    heartbeat = decode_heartbeat(b'{"clientID":"%b"}' % written)
    assert heartbeat.client_id == read
    assert decode_consumer_ids(encode_consumer_ids([heartbeat.client_id])) == [read]


# --- heartbeat ----------------------------------------------------------------------------------

HEARTBEAT = b"""{"clientID":"10.0.0.9@4711#88","heartbeatFingerprint":0,"withoutSub":false,
 "producerDataSet":[{"groupName":"pg"}],
 "consumerDataSet":[{"groupName":"cg","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING",
   "consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","unitMode":false,
   "subscriptionDataSet":[{"topic":"T","subString":"TagA || TagB","tagsSet":["TagA","TagB"],
     "codeSet":[2598919,2598920],"subVersion":1700000000000,"expressionType":"TAG",
     "classFilterMode":false}]}]}"""


def test_cpp_heartbeats_use_numeric_enums():
    heartbeat = decode_heartbeat(
        b'{"clientID":"c","consumerDataSet":[{"groupName":"g","consumeType":1,"messageModel":1,'
        b'"consumeFromWhere":4,"subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}'
    )
    (consumer,) = heartbeat.consumers
    assert (consumer.consume_type, consumer.message_model, consumer.consume_from) == (
        "CONSUME_PASSIVELY",
        "CLUSTERING",
        "CONSUME_FROM_FIRST_OFFSET",
    )
    with pytest.raises(MalformedBodyError, match="messageModel has no value 7"):
        decode_heartbeat(b'{"clientID":"c","consumerDataSet":[{"groupName":"g","messageModel":7}]}')


def test_other_enumerations_may_be_numbers_too():
    assert decode_request_mode(b'{"consumerGroup":"g","topic":"t","mode":1}').mode == "POP"
    assert decode_direct_result(b'{"consumeResult":1}').result == "CR_LATER"
    assert decode_topic_config(b'{"topicName":"t","topicFilterType":1}').filter_type == "MULTI_TAG"


def test_heartbeat():
    heartbeat = decode_heartbeat(HEARTBEAT)
    assert heartbeat == HeartbeatData(
        client_id="10.0.0.9@4711#88",
        producers=["pg"],
        consumers=[
            ConsumerData(
                group="cg",
                subscriptions=[
                    SubscriptionData(
                        topic="T",
                        expression="TagA || TagB",
                        tags=["TagA", "TagB"],
                        codes=[2598919, 2598920],
                        version=1700000000000,
                    )
                ],
            )
        ],
    )
    assert json.loads(encode_heartbeat(heartbeat)) == json.loads(HEARTBEAT)


def test_heartbeat_of_an_old_client():
    heartbeat = decode_heartbeat(
        b'{"clientID":"c","producerDataSet":null,"consumerDataSet":[{"groupName":"g",'
        b'"subscriptionDataSet":[{"topic":"T","subString":"*","tagsSet":null,"codeSet":null,'
        b'"subVersion":"5","expressionType":null}]}]}'
    )
    [consumer] = heartbeat.consumers
    assert heartbeat.producers == []
    assert consumer.subscriptions == [SubscriptionData(topic="T", version=5)]


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"[]", b'{"clientID":5}', b'{"clientID":"c","consumerDataSet":[{}]}']
)
def test_bad_heartbeats(data):
    with pytest.raises(MalformedBodyError) as caught:
        decode_heartbeat(data)
    assert caught.value.definite


# --- routes -------------------------------------------------------------------------------------

ROUTE = TopicRouteData(
    broker_datas=[
        BrokerData(
            cluster="C", broker_name="broker-a", addresses={0: "10.0.0.1:1", 2: "10.0.0.2:1"}
        )
    ],
    queue_datas=[QueueData(broker_name="broker-a", topic_flags=1)],
)


def test_route_encoding_is_compatible_with_all_clients():
    assert json.loads(encode_topic_route(ROUTE)) == {
        "brokerDatas": [
            {
                "brokerAddrs": {"0": "10.0.0.1:1", "2": "10.0.0.2:1"},
                "brokerName": "broker-a",
                "cluster": "C",
                "enableActingMaster": False,
            }
        ],
        "filterServerTable": {},
        "queueDatas": [
            {
                "brokerName": "broker-a",
                "perm": 6,
                "readQueueNums": 4,
                "writeQueueNums": 4,
                "topicSysFlag": 1,
                "topicSynFlag": 1,
            }
        ],
    }
    assert decode_topic_route(encode_topic_route(ROUTE)) == ROUTE


def test_order_configuration_of_a_route():
    route = TopicRouteData(order_topic_conf="broker-a:4")
    assert b"orderTopicConf" in encode_topic_route(route)
    assert decode_topic_route(encode_topic_route(route)) == route


def test_route_from_a_rocketmq_nameserver():
    route = decode_topic_route(
        b'{"brokerDatas":[{"brokerAddrs":{0:"10.0.0.1:1",2:"10.0.0.2:1"},"brokerName":"broker-a",'
        b'"cluster":"C","zoneName":null}],"filterServerTable":{},"orderTopicConf":null,'
        b'"queueDatas":[{"brokerName":"broker-a","perm":6,"readQueueNums":4,"writeQueueNums":4,'
        b'"topicSynFlag":1}]}'
    )
    assert route == ROUTE


def test_cluster_info():
    data = (
        b'{"brokerAddrTable":{"broker-a":{"brokerAddrs":{0:"a:1"},"brokerName":"broker-a",'
        b'"cluster":"C"}},"clusterAddrTable":{"C":["broker-a"]}}'
    )
    info = decode_cluster_info(data)
    assert info.brokers["broker-a"].addresses == {0: "a:1"}
    assert info.clusters == {"C": ["broker-a"]}
    assert decode_cluster_info(encode_cluster_info(info)) == info
    assert b'"0":"a:1"' in encode_cluster_info(info)


def test_broker_member_group():
    group = BrokerData(cluster="C", broker_name="b", addresses={1: "a:1"})
    assert decode_broker_member_group(encode_broker_member_group(group)) == group
    assert decode_broker_member_group(b"{}") is None


# --- tables -------------------------------------------------------------------------------------

REGISTRATION = b"""{"filterServerList":[],"topicConfigSerializeWrapper":{
 "dataVersion":{"counter":1,"stateVersion":0,"timestamp":1700000000000},
 "topicConfigTable":{"T":{"topicName":"T","readQueueNums":4,"writeQueueNums":4,"perm":6,
   "topicFilterType":"SINGLE_TAG","topicSysFlag":0,"order":false,"attributes":{}}},
 "mappingDataVersion":{"counter":0},"topicQueueMappingDetailMap":{},
 "topicQueueMappingInfoMap":{"x":{1:{"y":2}}}}}"""

BODY = RegisterBrokerBody(
    topics={"T": TopicConfig(name="T")},
    data_version=DataVersion(counter=1, timestamp_ms=1700000000000),
)


def test_registration_from_a_rocketmq_broker():
    assert decode_register_broker(REGISTRATION) == BODY


def test_registration_without_body():
    assert decode_register_broker(b"") == RegisterBrokerBody()
    assert decode_register_broker(b"{}") == RegisterBrokerBody()


def test_registration_with_large_or_null_version_counter():
    data = REGISTRATION.replace(b'"counter":1', b'"counter":99999999999')
    assert decode_register_broker(data).data_version.counter == 99999999999
    data = REGISTRATION.replace(b'"counter":1', b'"counter":null')
    assert decode_register_broker(data).data_version.counter == 0


@pytest.mark.parametrize("compressed", [False, True])
def test_registration_round_trips(compressed):
    body = RegisterBrokerBody(
        topics={
            "T": TopicConfig(name="T", permission=7, attributes={"+message.type": "FIFO x"}),
            "U": TopicConfig(name="U", read_queue_count=1, write_queue_count=2),
        },
        data_version=DataVersion(counter=2, state_version=3, timestamp_ms=4),
        filter_servers=["f:1"],
    )
    data = encode_register_broker(body, compressed=compressed)
    assert decode_register_broker(data, compressed=compressed) == body


def compressed_registration(line: bytes) -> bytes:
    def sized(piece: bytes) -> bytes:
        return len(piece).to_bytes(4, "big") + piece

    return (
        sized(b'{"counter":1,"timestamp":1700000000000}')
        + (1).to_bytes(4, "big")
        + sized(line)
        + sized(b"[]")
    )


@pytest.mark.parametrize("end", [b"", bytes(4)])
def test_compressed_registration_from_a_rocketmq_broker(end):
    data = zlib.compress(compressed_registration(b"T 4 4 6 SINGLE_TAG {}") + end)
    assert decode_register_broker(data, compressed=True) == BODY


@pytest.mark.parametrize(
    "line", [b"", b"T 4 4 6", b"T x 4 6 SINGLE_TAG {}", b"T 4 4 6 S {", b"\xff"]
)
def test_bad_topic_lines(line):
    with pytest.raises(MalformedBodyError):
        decode_register_broker(zlib.compress(compressed_registration(line)), compressed=True)


def test_truncated_compressed_registrations_are_rejected():
    whole = compressed_registration(b"T 4 4 6 SINGLE_TAG {}")
    for cut in range(len(whole)):
        with pytest.raises(MalformedBodyError):
            decode_register_broker(zlib.compress(whole[:cut]), compressed=True)
    with pytest.raises(MalformedBodyError):
        decode_register_broker(zlib.compress(whole)[:-3], compressed=True)
    with pytest.raises(MalformedBodyError):
        decode_register_broker(b"garbage", compressed=True)
    with pytest.raises(MalformedBodyError):
        decode_register_broker(zlib.compress(b"\xff" * 40), compressed=True)


def test_a_registration_may_not_inflate_without_limit():
    with pytest.raises(MalformedBodyError, match="bytes when decompressed"):
        decode_register_broker(zlib.compress(bytes(40_000_000)), compressed=True)


def test_topic_and_group_tables():
    topics = TopicTable(topics={"T": TopicConfig(name="T", order=True)})
    assert decode_topic_table(encode_topic_table(topics)) == topics
    topic = TopicConfig(name="T", attributes={"a": "b"})
    assert decode_topic_config(encode_topic_config(topic)) == topic
    group = GroupConfig(name="g", retry_max=3, consume_enable=False)
    assert decode_group_config(encode_group_config(group)) == group
    groups = GroupTable(groups={"g": group})
    assert decode_group_table(encode_group_table(groups)) == groups


def test_consumer_group_config_from_a_rocketmq_tool():
    group = decode_group_config(
        b'{"groupName":"g","consumeEnable":true,"retryMaxTimes":5,"brokerId":0,'
        b'"groupRetryPolicy":{"type":"CUSTOMIZED"},"subscriptionDataSet":null,"attributes":null}'
    )
    assert group == GroupConfig(name="g", retry_max=5)


def test_data_version():
    version = DataVersion(counter=1, state_version=2, timestamp_ms=3)
    assert decode_data_version(encode_data_version(version)) == version


# --- lists, connections, locks, stats -----------------------------------------------------------


def test_lists():
    assert encode_consumer_ids(["a"]) == b'{"consumerIdList":["a"]}'
    assert decode_consumer_ids(b'{"consumerIdList":["a"]}') == ["a"]
    assert decode_consumer_ids(b'{"consumerIdList":null}') == []
    assert encode_topic_list(["T"]) == b'{"topicList":["T"]}'
    assert decode_topic_list(encode_topic_list(["T"], "a:1")) == TopicList(
        topics=["T"], broker_address="a:1"
    )
    assert decode_group_list(encode_group_list(["g"])) == ["g"]
    assert decode_kv_table(encode_kv_table({"a": "b"})) == {"a": "b"}


def test_connection_lists():
    producers = ConnectionList(
        connections=[
            ConnectionInfo(client_id="c", client_address="a:1", language="JAVA", version=477)
        ]
    )
    assert json.loads(encode_connection_list(producers)) == {
        "connectionSet": [
            {"clientId": "c", "clientAddr": "a:1", "language": "JAVA", "version": 477}
        ],
        "subscriptionTable": {},
    }
    consumers = ConnectionList(
        consume_type="CONSUME_PASSIVELY",
        message_model="CLUSTERING",
        consume_from="CONSUME_FROM_LAST_OFFSET",
        subscriptions={"T": SubscriptionData(topic="T")},
    )
    assert decode_connection_list(encode_connection_list(consumers)) == consumers


def test_locks_echo_queues():
    queue = MessageQueue("T", "broker-a", 1)
    body = LockBatchBody(consumer_group="g", client_id="c", queues=[queue])
    assert json.loads(encode_lock_batch(body)) == {
        "consumerGroup": "g",
        "clientId": "c",
        "mqSet": [{"topic": "T", "brokerName": "broker-a", "queueId": 1}],
        "onlyThisBroker": False,
    }
    assert decode_lock_batch(encode_lock_batch(body)) == body
    assert decode_locked_queues(encode_locked_queues([queue])) == [queue]


QUEUE = MessageQueue("T", "broker-a", 1)
QUEUE_KEY = b'{"brokerName":"broker-a","queueId":1,"topic":"T"}'


@pytest.mark.parametrize(
    ("encode", "decode", "value"),
    [
        (
            encode_consume_stats,
            decode_consume_stats,
            ConsumeStats(offsets={QUEUE: OffsetWrapper(broker_offset=5, consumer_offset=3)}),
        ),
        (
            encode_topic_stats,
            decode_topic_stats,
            TopicStats(offsets={QUEUE: TopicOffset(offset_min=1, offset_max=2)}),
        ),
        (encode_offset_table, decode_offset_table, {QUEUE: 7}),
        (admin.encode_client_offsets, admin.decode_client_offsets, {QUEUE: 7}),
        (
            admin.encode_running_info,
            admin.decode_running_info,
            admin.RunningInfo(
                queues={QUEUE: admin.ProcessQueueInfo(commit_offset=3)},
                subscriptions=[SubscriptionData(topic="T")],
                stacks="at",
            ),
        ),
    ],
)
def test_queue_keys_are_encoded_as_in_rocketmq(encode, decode, value):
    """RocketMQ 5.4+ tools read only this form. dledger's first release quoted keys."""
    data = encode(value)
    assert b"{" + QUEUE_KEY + b":" in data
    assert decode(data) == value
    quoted = json.dumps(QUEUE_KEY.decode()).encode()
    assert decode(data.replace(QUEUE_KEY, quoted)) == value


def test_consumer_status_and_consume_stats_use_queue_keys():
    assert admin.encode_consumer_status({"c1": {QUEUE: 7}}) == (
        b'{"consumerTable":{"c1":{%b:7}},"messageQueueTable":{}}' % QUEUE_KEY
    )
    stats = ConsumeStats(offsets={QUEUE: OffsetWrapper(broker_offset=5, consumer_offset=3)})
    assert QUEUE_KEY + b":" in admin.encode_broker_consume_stats("h:1", {"g": [stats]})


def test_stats_from_a_rocketmq_broker():
    stats = decode_topic_stats(
        b'{"offsetTable":{{"brokerName":"broker-a","queueId":1,"topic":"T"}:{"lastUpdateTimestamp":9,'
        b'"maxOffset":2,"minOffset":1}},"topicPutTps":0.0}'
    )
    assert stats.offsets == {
        MessageQueue("T", "broker-a", 1): TopicOffset(
            offset_min=1, offset_max=2, last_update_timestamp_ms=9
        )
    }


@pytest.mark.parametrize("key", ["x", "{}", '{"topic":"T"}', "5"])
def test_bad_queue_keys(key):
    with pytest.raises(MalformedBodyError):
        decode_consume_stats(json.dumps({"offsetTable": {key: {}}}).encode())
