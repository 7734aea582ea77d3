"""Validation and conversion of messages sent by gRPC clients."""

import gzip
import hashlib
import zlib

import pytest

from broker.append.validation import MessageEncoder
from broker.grpc.message_types import accepted_types
from broker.grpc.message_validation import check_message
from broker.grpc.send import encode_send_response
from broker.grpc.statuses import CallRefusedError
from dledger.codes import MESSAGE_BODY_BYTES_MAX
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, DigestType, Encoding, MessageType
from dledger.message import decode_properties
from dledger.model import TopicConfig

NOW_MS, DAY_MS = 1_800_000_000_000, 86_400_000


def message(body=b"x", users=None, **system):
    properties = pb.SystemProperties(**{"message_id": "01", **system})
    return pb.Message(
        topic=pb.Resource(name="t"),
        user_properties=users or {},
        system_properties=properties,
        body=body,
    )


def sent(made, topic=None):
    checked = check_message(made, topic, now_ms=NOW_MS, delay_max_ms=DAY_MS)
    header = checked.header("t")
    return header, decode_properties(header.properties.encode()), checked.message.body


def at(ms):
    return pb.Timestamp(seconds=ms // 1000, nanos=ms % 1000 * 1_000_000)


def test_normal_message_is_converted():
    made = message(
        b"body",
        {"a": "1", "b": "zwei"},
        tag="T",
        keys=["k1", "k2"],
        trace_context="00-ab-01",
        born_timestamp=at(NOW_MS - 5),
        body_encoding=Encoding.IDENTITY,
    )
    header, properties, body = sent(made)
    assert body == b"body"
    assert (header.topic, header.queue_id, header.sys_flag, header.once) == ("t", -1, 0, True)
    assert header.born_timestamp_ms == NOW_MS - 5
    assert properties == {
        "UNIQ_KEY": "01",
        "TAGS": "T",
        "KEYS": "k1 k2",
        "TRACE_CONTEXT": "00-ab-01",
        "a": "1",
        "b": "zwei",
    }


def test_fifo_delayed_and_half_messages_are_converted():
    _, properties, _ = sent(message(message_group="g"))
    assert properties["__SHARDINGKEY"] == "g"
    _, properties, _ = sent(message(delivery_timestamp=at(NOW_MS + 1)))
    assert properties["TIMER_DELIVER_MS"] == str(NOW_MS + 1)
    half = message(
        message_type=MessageType.TRANSACTION,
        orphaned_transaction_recovery_duration=pb.Duration(seconds=60),
    )
    header, properties, _ = sent(half)
    assert (header.sys_flag, header.producer_group) == (4, "t")
    assert properties["TRAN_MSG"] == "true"
    assert properties["CHECK_IMMUNITY_TIME_IN_SECONDS"] == "60"


@pytest.mark.parametrize("packed", [gzip.compress(b"body", mtime=0), zlib.compress(b"body")])
def test_compressed_bodies_are_stored_uncompressed(packed):
    digest = pb.Digest(type=DigestType.MD5, checksum=hashlib.md5(packed).hexdigest())
    made = message(packed, body_encoding=Encoding.GZIP, body_digest=digest)
    assert sent(made)[2] == b"body"


@pytest.mark.parametrize(
    "made",
    [
        message(),
        message(tag="T", keys=["a", "b c"], users={"x": "ü"}, born_timestamp=at(NOW_MS)),
        message(message_id="k" * 300, message_group="g", trace_context="c"),
    ],
)
def test_fast_path_encodes_like_the_general_path(made):
    intake = MessageEncoder(cluster_name="c", store_host=bytes(8), new_unique_key=str)
    checked = check_message(made, None, now_ms=NOW_MS, delay_max_ms=DAY_MS)
    host = b"hostport"
    usual = intake.encode(
        checked.header("t"),
        checked.message.body,
        topic="t",
        queue_id=3,
        born_host=host,
        is_batch=False,
    )
    assert intake.compose("t", 3, checked.message, host) == usual.single


BOMB = zlib.compress(bytes(MESSAGE_BODY_BYTES_MAX + 1))
INVALID_MESSAGES = {
    "no id": (message(message_id=""), Code.ILLEGAL_MESSAGE_ID),
    "id with a separator": (message(message_id="a\x01b"), Code.ILLEGAL_MESSAGE_ID),
    "blank tag": (message(tag=" "), Code.ILLEGAL_MESSAGE_TAG),
    "two tags": (message(tag="a|b"), Code.ILLEGAL_MESSAGE_TAG),
    "tag with a line": (message(tag="a\nb"), Code.ILLEGAL_MESSAGE_TAG),
    "blank key": (message(keys=["a", ""]), Code.ILLEGAL_MESSAGE_KEY),
    "key with a separator": (message(keys=["a\x02"]), Code.ILLEGAL_MESSAGE_KEY),
    "long group": (message(message_group="g" * 64), Code.ILLEGAL_MESSAGE_GROUP),
    "empty group": (message(message_type=MessageType.FIFO), Code.ILLEGAL_MESSAGE_GROUP),
    "far time": (message(delivery_timestamp=at(NOW_MS + DAY_MS + 1)), Code.ILLEGAL_DELIVERY_TIME),
    "odd time": (message(delivery_timestamp=pb.Timestamp(seconds=-5)), Code.ILLEGAL_DELIVERY_TIME),
    "two types": (
        message(message_group="g", delivery_timestamp=at(NOW_MS)),
        Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
    ),
    "half and delayed": (
        message(message_type=MessageType.TRANSACTION, delivery_timestamp=at(NOW_MS)),
        Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
    ),
    "lite name": (message(lite_topic="a b"), Code.ILLEGAL_LITE_TOPIC),
    "lite and FIFO": (
        message(lite_topic="l", message_group="g"),
        Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
    ),
    "priority": (message(priority=1, message_group="g"), Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE),
    "long recovery": (
        message(
            message_type=MessageType.TRANSACTION,
            orphaned_transaction_recovery_duration=pb.Duration(seconds=3601),
        ),
        Code.BAD_REQUEST,
    ),
    "reserved name": (message(users={"UNIQ_KEY": "x"}), Code.ILLEGAL_MESSAGE_PROPERTY_KEY),
    "name with a separator": (message(users={"a\x01": "x"}), Code.ILLEGAL_MESSAGE_PROPERTY_KEY),
    "empty value": (message(users={"a": ""}), Code.ILLEGAL_MESSAGE_PROPERTY_KEY),
    "many properties": (
        message(users={str(number): "x" for number in range(129)}),
        Code.MESSAGE_PROPERTIES_TOO_LARGE,
    ),
    "large properties": (message(users={"a": "x" * 16384}), Code.MESSAGE_PROPERTIES_TOO_LARGE),
    "no body": (message(b""), Code.MESSAGE_BODY_EMPTY),
    "large body": (message(bytes(MESSAGE_BODY_BYTES_MAX + 1)), Code.MESSAGE_BODY_TOO_LARGE),
    "body that grows": (message(BOMB, body_encoding=Encoding.GZIP), Code.MESSAGE_BODY_TOO_LARGE),
    "torn body": (message(BOMB[:9], body_encoding=Encoding.GZIP), Code.MESSAGE_CORRUPTED),
    "damaged body": (message(b"xyz", body_encoding=Encoding.GZIP), Code.MESSAGE_CORRUPTED),
    "unknown encoding": (message(body_encoding=9), Code.BAD_REQUEST),
    "wrong digest": (
        message(body_digest=pb.Digest(type=DigestType.SHA1, checksum="00")),
        Code.MESSAGE_CORRUPTED,
    ),
}


@pytest.mark.parametrize("name", INVALID_MESSAGES)
def test_invalid_message_is_rejected_with_its_status(name):
    made, code = INVALID_MESSAGES[name]
    with pytest.raises(CallRefusedError) as caught:
        sent(made)
    assert caught.value.status == code, str(caught.value)


@pytest.mark.parametrize("checksum", ["8cdc1683", "8CDC1683", "08CDC1683"])
def test_crc_ignores_case_and_leading_zeros(checksum):
    digest = pb.Digest(type=DigestType.CRC32, checksum=checksum)
    assert sent(message(b"x", body_digest=digest))[2] == b"x"


def test_topic_accepts_all_four_types_unless_configured_with_one():
    plain = TopicConfig(name="t")
    fifo = TopicConfig(name="t", attributes={"message.type": "FIFO"})
    mixed = TopicConfig(name="t", attributes={"message.type": "MIXED"})
    assert [int(type_) for type_ in accepted_types(plain)] == [1, 2, 3, 4]
    assert accepted_types(mixed) == accepted_types(plain)
    assert accepted_types(fifo) == (MessageType.FIFO,)
    sent(message(), plain)
    sent(message(message_group="g"), fifo)
    with pytest.raises(CallRefusedError, match="accepts FIFO messages, not NORMAL"):
        sent(message(), fifo)


@pytest.mark.parametrize("offset", [0, 1, 127, 128, 300, 2**40, 2**63 - 1])
@pytest.mark.parametrize("length", [1, 34, 127, 128, 5000])
def test_fast_path_response_matches_protobuf_serialization(offset, length):
    key = "k" * length
    ok = pb.Status(code=Code.OK, message="OK")
    entry = pb.SendResultEntry(status=ok, message_id=key, offset=offset)
    usual = pb.SendMessageResponse(status=ok, entries=[entry])
    assert encode_send_response(key, offset) == usual.SerializeToString()
