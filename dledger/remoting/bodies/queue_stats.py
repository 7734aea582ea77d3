"""Bodies keyed by message queue: consume statistics, topic statistics and offset tables.

As in RocketMQ, the key is the queue's JSON object itself, unquoted. RocketMQ's tools from 5.4 on
accept nothing else. The decoders also accept the object as a quoted string, which dledger's first
release wrote.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec import Struct, field

from dledger.errors import MalformedBodyError
from dledger.model import MessageQueue, QueueOffset
from dledger.remoting.bodies.codec import decode_json


class OffsetWrapper(Struct, kw_only=True):
    """Offsets of a consumer group in one queue.

    Attributes:
        waiting_since_ms: Store time of the first unconsumed message, or 0 if there is none. A
            dledger extension that RocketMQ's tools ignore.
        acked: Number of acknowledged messages above `consumer_offset`. Also an extension.
    """

    broker_offset: QueueOffset = field(name="brokerOffset", default=0)
    consumer_offset: QueueOffset = field(name="consumerOffset", default=0)
    pull_offset: QueueOffset = field(name="pullOffset", default=0)
    last_timestamp_ms: int = field(name="lastTimestamp", default=0)
    waiting_since_ms: int = field(name="waitingSince", default=0)
    acked: int = 0


class ConsumeStats(Struct, kw_only=True):
    """Offsets of a consumer group in all its queues."""

    offsets: dict[MessageQueue, OffsetWrapper] = {}
    consume_tps: float = 0.0


class TopicOffset(Struct, kw_only=True):
    """Offset range and last update time of one queue."""

    offset_min: QueueOffset = field(name="minOffset", default=0)
    offset_max: QueueOffset = field(name="maxOffset", default=0)
    last_update_timestamp_ms: int = field(name="lastUpdateTimestamp", default=0)


class TopicStats(Struct, kw_only=True):
    """Offset ranges of all queues of a topic."""

    offsets: dict[MessageQueue, TopicOffset] = {}
    put_tps: float = 0.0


class _QueueKey(Struct, kw_only=True):
    broker_name: str = field(name="brokerName")
    queue_id: int = field(name="queueId")
    topic: str


class _ConsumeStatsWire(Struct, kw_only=True):
    consume_tps: float = field(name="consumeTps", default=0.0)
    offsets: dict[str, OffsetWrapper] = field(name="offsetTable", default_factory=dict)


class _TopicStatsWire(Struct, kw_only=True):
    offsets: dict[str, TopicOffset] = field(name="offsetTable", default_factory=dict)
    put_tps: float = field(name="topicPutTps", default=0.0)


class _OffsetTableWire(Struct, kw_only=True):
    offsets: dict[str, int] = field(name="offsetTable", default_factory=dict)


def encode_consume_stats(stats: ConsumeStats) -> bytes:
    """Encode the response body of GET_CONSUME_STATS."""
    table = encode_by_queue(stats.offsets)
    return msgspec.json.encode({"consumeTps": stats.consume_tps, "offsetTable": table})


def decode_consume_stats(data: bytes) -> ConsumeStats:
    """Decode the response body of GET_CONSUME_STATS."""
    wire = decode_json(data, _ConsumeStatsWire)
    return ConsumeStats(offsets=_keys_from_wire(wire.offsets), consume_tps=wire.consume_tps)


def encode_topic_stats(stats: TopicStats) -> bytes:
    """Encode the response body of GET_TOPIC_STATS_INFO."""
    table = encode_by_queue(stats.offsets)
    return msgspec.json.encode({"offsetTable": table, "topicPutTps": stats.put_tps})


def decode_topic_stats(data: bytes) -> TopicStats:
    """Decode the response body of GET_TOPIC_STATS_INFO."""
    wire = decode_json(data, _TopicStatsWire)
    return TopicStats(offsets=_keys_from_wire(wire.offsets), put_tps=wire.put_tps)


def encode_offset_table(offsets: Mapping[MessageQueue, int]) -> bytes:
    """Encode the response body of INVOKE_BROKER_TO_RESET_OFFSET."""
    return msgspec.json.encode({"offsetTable": encode_by_queue(offsets)})


def decode_offset_table(data: bytes) -> dict[MessageQueue, int]:
    """Decode an offset reset response, or the body of RESET_CONSUMER_CLIENT_OFFSET."""
    return _keys_from_wire(decode_json(data, _OffsetTableWire).offsets)


def encode_by_queue(table: Mapping[MessageQueue, object]) -> msgspec.Raw:
    """Encode a table keyed by queue, for embedding in a body."""
    encode = msgspec.json.encode
    entries = [
        encode(_QueueKey(broker_name=queue.broker_name, queue_id=queue.queue_id, topic=queue.topic))
        + b":"
        + encode(value)
        for queue, value in table.items()
    ]
    return msgspec.Raw(b"{" + b",".join(entries) + b"}")


def decode_queue_key(text: str) -> MessageQueue:
    """Decode a table key into a message queue.

    Raises:
        MalformedBodyError: The key is not the JSON form of a queue.
    """
    try:
        key = msgspec.json.decode(text, type=_QueueKey, strict=False)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as exc:
        raise MalformedBodyError(f"{text!r} is not a message queue: {exc}") from exc
    return MessageQueue(key.topic, key.broker_name, key.queue_id)


def _keys_from_wire[T](table: Mapping[str, T]) -> dict[MessageQueue, T]:
    return {decode_queue_key(key): value for key, value in table.items()}
