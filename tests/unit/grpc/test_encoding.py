"""Encoding of stored messages for gRPC clients."""

from __future__ import annotations

import hashlib
import zlib

import lz4.frame
import pytest

from broker.grpc.message_conversion import encode_message, milliseconds, set_time
from dledger.codes import MessageFlag
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import DigestType, Encoding, MessageType
from dledger.message import ReceivedMessage

TOPIC = pb.Resource(resource_namespace="n", name="orders")


def received(**fields: object) -> ReceivedMessage:
    defaults: dict[str, object] = {
        "topic": "orders",
        "body": b"four",
        "properties": {"UNIQ_KEY": "ID1"},
        "queue_id": 3,
        "queue_offset": 7,
        "physical_offset": 100,
        "born_timestamp_ms": 1_700_000_000_123,
        "born_host": "10.0.0.1:5",
        "store_timestamp_ms": 1_700_000_000_456,
        "store_host": "10.0.0.2:6",
    }
    return ReceivedMessage(**{**defaults, **fields})  # type: ignore[arg-type]


def test_common_fields_are_encoded() -> None:
    message = encode_message(received(), TOPIC, receipt_handle="h")
    properties = message.system_properties
    assert (message.topic, message.body) == (TOPIC, b"four")
    assert properties.message_id == "ID1"
    assert properties.body_digest.type == DigestType.MD5
    assert properties.body_digest.checksum == hashlib.md5(b"four").hexdigest().upper()
    assert properties.body_encoding == Encoding.IDENTITY
    assert properties.message_type == MessageType.NORMAL
    assert milliseconds(properties.born_timestamp) == 1_700_000_000_123
    assert milliseconds(properties.store_timestamp) == 1_700_000_000_456
    assert (properties.born_host, properties.store_host) == ("10.0.0.1:5", "10.0.0.2:6")
    assert (properties.queue_id, properties.queue_offset) == (3, 7)
    assert (properties.delivery_attempt, properties.receipt_handle) == (1, "h")
    for name in ("tag", "message_group", "delivery_timestamp", "trace_context", "priority"):
        assert not properties.HasField(name), "for clients it counts whether it is there"


@pytest.mark.parametrize(
    "named",
    [
        {"TIMER_DELIVER_MS": "5000", "TIMER_OUT_MS": "4000"},
        {"TIMER_DELAY_SEC": "3", "TIMER_OUT_MS": "5000"},
        {"TIMER_DELAY_MS": "3000", "TIMER_OUT_MS": "5000"},
    ],
)
def test_delayed_message_has_its_delivery_timestamp(named: dict[str, str]) -> None:
    properties = encode_message(received(properties=named), TOPIC).system_properties
    assert properties.message_type == MessageType.DELAY
    assert milliseconds(properties.delivery_timestamp) == 5000


def test_message_without_unique_key_uses_its_offset_message_id() -> None:
    message = encode_message(received(properties={}), TOPIC)
    assert message.system_properties.message_id == received().offset_message_id
    assert not message.system_properties.HasField("receipt_handle")


def test_system_and_user_properties_are_separated() -> None:
    named = {
        "UNIQ_KEY": "ID1",
        "TAGS": "a",
        "KEYS": "k1 k2",
        "__SHARDINGKEY": "s",
        "TRACE_CONTEXT": "t",
        "MIN_OFFSET": "0",
        "colour": "blue",
    }
    message = encode_message(received(properties=named, reconsume_times=2), TOPIC)
    properties = message.system_properties
    assert dict(message.user_properties) == {"colour": "blue"}
    assert (properties.tag, list(properties.keys)) == ("a", ["k1", "k2"])
    assert (properties.message_group, properties.trace_context) == ("s", "t")
    assert properties.message_type == MessageType.FIFO
    assert properties.delivery_attempt == 3


def test_dead_letter_has_its_original_topic_and_id() -> None:
    named = {"DLQ_ORIGIN_TOPIC": "orders", "DLQ_ORIGIN_MESSAGE_ID": "ID1"}
    letter = encode_message(received(properties=named), TOPIC).system_properties.dead_letter_queue
    assert (letter.topic, letter.message_id) == ("orders", "ID1")


@pytest.mark.parametrize(
    ("stored", "codec"),
    [
        pytest.param(zlib.compress(b"body"), MessageFlag.COMPRESSION_ZLIB, id="zlib"),
        pytest.param(lz4.frame.compress(b"body"), MessageFlag.COMPRESSION_LZ4, id="lz4"),
    ],
)
def test_compressed_bodies_are_decompressed(stored: bytes, codec: MessageFlag) -> None:
    flag = int(MessageFlag.COMPRESSED | codec)
    message = encode_message(received(body=stored, sys_flag=flag), TOPIC)
    assert message.body == b"body"
    assert message.system_properties.body_encoding == Encoding.IDENTITY
    assert (
        message.system_properties.body_digest.checksum == hashlib.md5(b"body").hexdigest().upper()
    )


def test_corrupt_compressed_body_is_passed_through() -> None:
    flag = int(MessageFlag.COMPRESSED | MessageFlag.COMPRESSION_ZLIB)
    message = encode_message(received(body=b"torn", sys_flag=flag), TOPIC)
    assert message.body == b"torn"
    assert message.system_properties.body_encoding == Encoding.GZIP


def test_times_before_the_epoch_and_less_than_a_millisecond() -> None:
    time = pb.Timestamp()
    set_time(time, -1)
    assert milliseconds(time) == -1
    assert milliseconds(pb.Duration(nanos=999_999)) == 0


@pytest.mark.parametrize(
    "fields",
    [
        {"properties": {"_SYS_MSG_PRIORITY_": "9" * 5000}},
        {"properties": {"TIMER_DELIVER_MS": "9" * 30}},
        {"properties": {"TIMER_DELIVER_MS": "9" * 5000}},
        {"properties": {"TIMER_DELAY_MS": "0", "TIMER_OUT_MS": "9" * 18}},
        {"reconsume_times": 2**31 - 1},
        {"born_timestamp_ms": 2**63 - 1},
        {"born_timestamp_ms": -(2**63)},
    ],
    ids=range(7),
)
def test_numbers_out_of_range_do_not_fail_the_response(fields: dict[str, object]) -> None:
    message = encode_message(received(**fields), TOPIC)
    assert message.body == b"four"
    properties = message.system_properties
    assert properties.delivery_attempt > 0
    for time in (properties.born_timestamp, properties.delivery_timestamp):
        assert 0 <= time.seconds < 253_402_300_800, "clients convert times up to the year 9999"
