"""Tables by message queue: the bodies of 202, 208, 220 and 222.

As in the original the queue itself, an object, is the key: its tools from 5.4 on read nothing else.
We also read that object's JSON as a quoted text, as our first release wrote it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

import msgspec
from msgspec import Struct, field

from dledger.errors import MalformedBodyError
from dledger.model import MessageQueue
from dledger.remoting.bodies.codec import decode_json

_T = TypeVar("_T")


class OffsetWrapper(Struct, kw_only=True):
    """How far a group is in one queue.

    Attributes:
        waiting_since_ms: When the first message was stored that it has not consumed; 0: there is
            none. Ours; RocketMQ's tools leave it out.
    """

    broker_offset: int = field(name="brokerOffset", default=0)
    consumer_offset: int = field(name="consumerOffset", default=0)
    pull_offset: int = field(name="pullOffset", default=0)
    last_timestamp_ms: int = field(name="lastTimestamp", default=0)
    waiting_since_ms: int = field(name="waitingSince", default=0)


class ConsumeStats(Struct, kw_only=True):
    """How far a group is in all of its queues."""

    offsets: dict[MessageQueue, OffsetWrapper] = {}
    consume_tps: float = 0.0


class TopicOffset(Struct, kw_only=True):
    """What one queue holds."""

    offset_min: int = field(name="minOffset", default=0)
    offset_max: int = field(name="maxOffset", default=0)
    last_update_timestamp_ms: int = field(name="lastUpdateTimestamp", default=0)


class TopicStats(Struct, kw_only=True):
    """What all queues of a topic hold."""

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
    """Returns the body that answers GET_CONSUME_STATS."""
    table = encode_by_queue(stats.offsets)
    return msgspec.json.encode({"consumeTps": stats.consume_tps, "offsetTable": table})


def decode_consume_stats(data: bytes) -> ConsumeStats:
    """Decodes the answer to GET_CONSUME_STATS."""
    wire = decode_json(data, _ConsumeStatsWire)
    return ConsumeStats(offsets=_keys_from_wire(wire.offsets), consume_tps=wire.consume_tps)


def encode_topic_stats(stats: TopicStats) -> bytes:
    """Returns the body that answers GET_TOPIC_STATS_INFO."""
    table = encode_by_queue(stats.offsets)
    return msgspec.json.encode({"offsetTable": table, "topicPutTps": stats.put_tps})


def decode_topic_stats(data: bytes) -> TopicStats:
    """Decodes the answer to GET_TOPIC_STATS_INFO."""
    wire = decode_json(data, _TopicStatsWire)
    return TopicStats(offsets=_keys_from_wire(wire.offsets), put_tps=wire.put_tps)


def encode_offset_table(offsets: Mapping[MessageQueue, int]) -> bytes:
    """Returns the body that answers INVOKE_BROKER_TO_RESET_OFFSET."""
    return msgspec.json.encode({"offsetTable": encode_by_queue(offsets)})


def decode_offset_table(data: bytes) -> dict[MessageQueue, int]:
    """Decodes that answer, and the body of a RESET_CONSUMER_CLIENT_OFFSET."""
    return _keys_from_wire(decode_json(data, _OffsetTableWire).offsets)


def encode_by_queue(table: Mapping[MessageQueue, object]) -> msgspec.Raw:
    """Returns a table whose keys are queues, to stand in a body."""
    encode = msgspec.json.encode
    entries = [
        encode(_QueueKey(broker_name=queue.broker_name, queue_id=queue.queue_id, topic=queue.topic))
        + b":"
        + encode(value)
        for queue, value in table.items()
    ]
    return msgspec.Raw(b"{" + b",".join(entries) + b"}")


def decode_queue_key(text: str) -> MessageQueue:
    """Returns the queue that a map key stands for.

    Raises:
        MalformedBodyError: Not the JSON of a queue.
    """
    try:
        key = msgspec.json.decode(text, type=_QueueKey, strict=False)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as exc:
        raise MalformedBodyError(f"{text!r} is not a message queue: {exc}") from exc
    return MessageQueue(key.topic, key.broker_name, key.queue_id)


def _keys_from_wire(table: Mapping[str, _T]) -> dict[MessageQueue, _T]:
    return {decode_queue_key(key): value for key, value in table.items()}
