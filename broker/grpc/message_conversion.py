"""Conversion of stored messages to the protobuf messages of 5.x clients. No I/O."""

from __future__ import annotations

import hashlib
from typing import Final

from dledger.codes import MessageFlag
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import DigestType, Encoding, MessageType
from dledger.message import RESERVED_PROPERTIES, Property, ReceivedMessage, inflate

TRACE_CONTEXT: Final = "TRACE_CONTEXT"
_DELAYS: Final = (
    Property.DELAY,
    Property.TIMER_DELAY_SECONDS,
    Property.TIMER_DELAY_MS,
    Property.TIMER_DELIVER_MS,
    Property.REAL_TOPIC,  # remains after a delayed message is delivered
)
_AFTER: Final = frozenset((Property.TIMER_DELAY_SECONDS, Property.TIMER_DELAY_MS))
_HIDDEN: Final = RESERVED_PROPERTIES | {Property.SHARDING_KEY, TRACE_CONTEXT}
# A response ends once its bodies exceed this. Pops and pulls bound only their compressed size.
INFLATED_BYTES_MAX: Final = 4 * 1024 * 1024
_INT32_MAX: Final = 2**31 - 1
_TIME_MAX_MS: Final = 253_402_300_799_999  # end of the year 9999, the limit of protobuf's Timestamp
_DIGITS_MAX: Final = 19
_COMPRESSED: Final = int(MessageFlag.COMPRESSED)


def encode_message(
    message: ReceivedMessage,
    topic: pb.Resource,
    *,
    receipt_handle: str = "",
    into: pb.Message | None = None,
) -> pb.Message:
    """Convert a stored message to a protobuf message with an uncompressed body.

    Numeric values set by the producer are clamped to the range of their protobuf fields. Otherwise
    one bad value would make the whole response fail, either here or in the client's decoder.

    Args:
        message: The stored message. Its body is decompressed in place.
        topic: The topic as the client names it.
        receipt_handle: The handle for acknowledging the message; empty for a pulled message.
        into: An empty message to fill, which avoids a copy into the response.
    """
    # Not all clients support all codecs. A corrupt body is passed on unchanged.
    is_whole = not message.sys_flag & _COMPRESSED or inflate(message)
    result = pb.Message() if into is None else into
    named = message.properties
    result.topic.CopyFrom(topic)
    result.body = message.body
    # Set fields in place: building submessages separately costs three times as much.
    properties = result.system_properties
    properties.message_id = message.unique_key or message.offset_message_id
    # Required: clients verify the digest, and some crash on a mismatch.
    properties.body_digest.type = DigestType.MD5
    properties.body_digest.checksum = digest(message.body)
    properties.body_encoding = Encoding.IDENTITY if is_whole else Encoding.GZIP
    properties.message_type = _type(named)
    born_ms = message.born_timestamp_ms
    if not 0 <= born_ms <= _TIME_MAX_MS:
        born_ms = 0 if born_ms < 0 else _TIME_MAX_MS
    set_time(properties.born_timestamp, born_ms)
    properties.born_host = message.born_host
    set_time(properties.store_timestamp, message.store_timestamp_ms)
    properties.store_host = message.store_host
    properties.queue_id = message.queue_id
    properties.queue_offset = message.queue_offset
    retries = message.reconsume_times
    properties.delivery_attempt = retries + 1 if retries < _INT32_MAX else _INT32_MAX
    properties.keys.extend(message.keys)
    if receipt_handle:
        properties.receipt_handle = receipt_handle
    # Clients test optional fields for presence, so leave empty ones unset.
    if tag := named.get(Property.TAGS):
        properties.tag = tag
    if message_group := named.get(Property.SHARDING_KEY):
        properties.message_group = message_group
    if lite_topic := named.get(Property.LITE_TOPIC):
        properties.lite_topic = lite_topic
    if (priority := named.get(Property.PRIORITY, "")).isdecimal():
        properties.priority = _clamped(priority, _INT32_MAX)
    if trace_context := named.get(TRACE_CONTEXT):
        properties.trace_context = trace_context
    deliver_ms = named.get(Property.TIMER_DELIVER_MS, "")
    if not deliver_ms and not _AFTER.isdisjoint(named):
        deliver_ms = named.get(Property.TIMER_OUT_MS, "")
    if deliver_ms.isascii() and deliver_ms.isdigit():
        set_time(properties.delivery_timestamp, _clamped(deliver_ms, _TIME_MAX_MS))
    dead_topic = named.get(Property.DEAD_LETTER_ORIGIN_TOPIC)
    dead_id = named.get(Property.DEAD_LETTER_ORIGIN_MESSAGE_ID)
    if dead_topic and dead_id:
        properties.dead_letter_queue.topic = dead_topic
        properties.dead_letter_queue.message_id = dead_id
    for name, value in named.items():
        if name not in _HIDDEN:
            result.user_properties[name] = value
    return result


def digest(body: bytes) -> str:
    """Return the MD5 checksum of a body in upper-case hex, which all clients accept."""
    return hashlib.md5(body, usedforsecurity=False).hexdigest().upper()


def set_time(time: pb.Timestamp, time_ms: int) -> None:
    """Set a protobuf timestamp from milliseconds since the epoch."""
    time.seconds = time_ms // 1000
    time.nanos = time_ms % 1000 * 1_000_000


def milliseconds(time: pb.Duration | pb.Timestamp) -> int:
    """Convert a protobuf duration or timestamp to milliseconds, rounding down."""
    return time.seconds * 1000 + time.nanos // 1_000_000


def _clamped(digits: str, maximum: int) -> int:
    return maximum if len(digits) > _DIGITS_MAX else min(int(digits), maximum)


def _type(named: dict[str, str]) -> MessageType:
    if Property.LITE_TOPIC in named:
        return MessageType.LITE
    if Property.TRANSACTION_PREPARED in named:
        return MessageType.TRANSACTION
    if any(name in named for name in _DELAYS):
        return MessageType.DELAY
    if Property.SHARDING_KEY in named:
        return MessageType.FIFO
    return MessageType.PRIORITY if Property.PRIORITY in named else MessageType.NORMAL
