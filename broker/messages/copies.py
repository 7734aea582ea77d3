"""Copying of stored messages to other queues, within the property size limit. No I/O.

A message's properties are limited to 32,767 bytes, and user properties may nearly fill them.
Properties added by the broker must never prevent a copy, so they are dropped if they do not fit.
"""

from __future__ import annotations

from typing import Final

from broker.replicated.messages_command import EncodedMessage
from dledger.codes import PROPERTIES_BYTES_MAX
from dledger.message import (
    Property,
    ReceivedMessage,
    encode_stored,
    pack_host,
    split_keys,
    tag_hash,
)
from dledger.model import TopicConfig


def queue_for(topic: TopicConfig, queue_id: int) -> int:
    """Map a queue ID into a topic's current range, which may have shrunk since the send."""
    count = max(1, topic.write_queue_count or topic.read_queue_count)
    return min(queue_id, count - 1) if topic.has_priorities else queue_id % count


def copy_of(
    message: ReceivedMessage,
    *,
    topic: str,
    queue_id: int,
    reconsume_times: int,
    properties: dict[str, str],
    raw: bytes,
    store_host: bytes,
    earlier_age_ms: int = 0,
) -> EncodedMessage:
    """Encode a copy of a stored message for another queue.

    Args:
        message: The decoded original, with its body as stored.
        topic, queue_id: The target queue.
        reconsume_times: The number of failed deliveries.
        properties: The properties from which the tag and keys are indexed.
        raw: The encoded properties to store.
        store_host: The packed address for offset message IDs.
        earlier_age_ms: See `stored_earlier_age_ms`. That of the original is not copied.
    """
    born_ip, _, born_port = message.born_host.rpartition(":")
    record = encode_stored(
        topic=topic.encode(),
        queue_id=queue_id,
        flag=message.flag,
        queue_offset=0,
        physical_offset=0,
        sys_flag=message.sys_flag,
        born_timestamp_ms=message.born_timestamp_ms,
        born_host=pack_host(born_ip.strip("[]"), int(born_port)),
        store_timestamp_ms=0,
        store_host=store_host,
        reconsume_times=reconsume_times,
        prepared_transaction_offset=-earlier_age_ms or max(0, message.prepared_transaction_offset),
        body=message.body,
        properties=raw,
    )
    return EncodedMessage(
        record,
        tag_hash(properties.get(Property.TAGS, "")),
        properties.get(Property.UNIQUE_KEY, "").encode(),
        split_keys(properties.get(Property.KEYS, "").encode()),
    )


RETRY_REASON: Final = "DL_RETRY_REASON"
RETRY_HISTORY: Final = "DL_RETRY_HISTORY"
# Properties that the broker adds, least important first.
_BROKER_PROPERTIES: Final = (
    RETRY_REASON,
    RETRY_HISTORY,
    Property.TRANSACTION_CHECK_TIMES,
    Property.TRACE_ON,
    Property.REGION,
    Property.CLUSTER,
    Property.ORIGIN_MESSAGE_ID,
    Property.DEAD_LETTER_ID,
)
_DEAD_LETTER_PROPERTIES: Final = (
    Property.REAL_TOPIC,
    Property.REAL_QUEUE_ID,
    Property.RETRY_TOPIC,
    Property.DEAD_LETTER_ORIGIN_MESSAGE_ID,
    Property.DEAD_LETTER_ORIGIN_TOPIC,
)


def free_property_space(properties: dict[str, str], bytes_wanted: int = 0) -> bool:
    """Drop properties that the broker added until `bytes_wanted` more bytes fit the limit.

    Return whether they fit.
    """
    return _drop(properties, _BROKER_PROPERTIES, PROPERTIES_BYTES_MAX - bytes_wanted) >= 0


def make_fit(properties: dict[str, str]) -> None:
    """Drop properties of a dead letter until the rest fits the size limit.

    Properties that the broker added are dropped first, then the longest of the others.
    """
    names = (*_BROKER_PROPERTIES, *_DEAD_LETTER_PROPERTIES)
    while _drop(properties, names, PROPERTIES_BYTES_MAX) < 0:
        # Reached only if invalid UTF-8 in the original grew when it was decoded.
        del properties[max(properties, key=lambda name: len(properties[name]))]


def _drop(properties: dict[str, str], names: tuple[str, ...], bytes_max: int) -> int:
    """Drop the named properties in order until the rest fits; return the free bytes."""
    left = bytes_max - sum(map(_size, properties.items()))
    for name in names:
        if left >= 0:
            break
        if name in properties:
            left += _size((name, properties.pop(name)))
    return left


def _size(item: tuple[str, str]) -> int:
    """Return the encoded size of a property, including its two separators."""
    name, value = item
    return len(name.encode()) + len(value.encode()) + 2
