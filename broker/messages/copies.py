"""Copies of stored messages, to be stored elsewhere. Pure.

Room in the properties of a message for what brokers add to it later. Pure.

All properties of a message take 32,767 bytes at most, and a user's may nearly fill them. What a
broker notes in a copy must not be the reason why there is none, so it gives way.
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
    """Returns where a message goes that was accepted when the topic had perhaps more queues."""
    return queue_id % max(1, topic.write_queue_count or topic.read_queue_count)


def copy_of(
    message: ReceivedMessage,
    *,
    topic: str,
    queue_id: int,
    reconsume_times: int,
    properties: dict[str, str],
    raw: bytes,
    store_host: bytes,
) -> EncodedMessage:
    """Returns a copy of a stored message, to be stored elsewhere.

    Args:
        message: As decoded, its body as stored.
        topic, queue_id: Where the copy goes.
        reconsume_times: How often it has failed.
        properties: What it is to be found by.
        raw: Its properties as they are stored.
        store_host: Packed address in message ids.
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
        prepared_transaction_offset=message.prepared_transaction_offset,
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
# What brokers add, the least missed first.
_NOTES: Final = (
    RETRY_REASON,
    RETRY_HISTORY,
    Property.TRANSACTION_CHECK_TIMES,
    Property.TRACE_ON,
    Property.REGION,
    Property.CLUSTER,
    Property.ORIGIN_MESSAGE_ID,
)
_NOTES_OF_DEAD: Final = (
    Property.REAL_TOPIC,
    Property.REAL_QUEUE_ID,
    Property.RETRY_TOPIC,
    Property.DEAD_LETTER_ORIGIN_MESSAGE_ID,
    Property.DEAD_LETTER_ORIGIN_TOPIC,
)


def make_room(properties: dict[str, str], bytes_wanted: int = 0) -> bool:
    """Drops notes of brokers until so many bytes are free; returns whether they are."""
    return _drop(properties, _NOTES, PROPERTIES_BYTES_MAX - bytes_wanted) >= 0


def make_fit(properties: dict[str, str]) -> None:
    """Drops notes of brokers from a dead letter until it fits, and then what is longest."""
    names = (*_NOTES, *_NOTES_OF_DEAD)
    while _drop(properties, names, PROPERTIES_BYTES_MAX) < 0:
        # Only what was no text when it was sent has grown since.
        del properties[max(properties, key=lambda name: len(properties[name]))]


def _drop(properties: dict[str, str], names: tuple[str, ...], bytes_max: int) -> int:
    """Drops properties in this order until the rest fits; returns how many bytes are left."""
    left = bytes_max - sum(map(_size, properties.items()))
    for name in names:
        if left >= 0:
            break
        if name in properties:
            left += _size((name, properties.pop(name)))
    return left


def _size(item: tuple[str, str]) -> int:
    """Returns the bytes of a property with its two separators."""
    name, value = item
    return len(name.encode()) + len(value.encode()) + 2
