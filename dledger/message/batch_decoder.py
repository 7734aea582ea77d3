"""Fast decoder for the stored messages in a pull or query response.

A consumer with a backlog decodes hundreds of thousands of messages per second. Nearly all use
layout version 1, IPv4 hosts and no compression, and share one topic and a few hosts. These are
decoded here in one pass. Other messages, including corrupt ones, go to `decode_stored`.

Consecutive messages usually differ only in the body and a few fields. The shared fields are
compared as raw bytes and decoded once.
"""

from __future__ import annotations

import functools
import struct

from dledger.codes import MessageFlag
from dledger.message.ids import format_host
from dledger.message.properties import KEY_BYTES, KEY_MARK, PropertiesCache, Property
from dledger.message.records import (
    MAGIC_V1,
    STORED_HEAD,
    STORED_SIZE_MIN,
    ReceivedMessage,
    decode_stored,
)

_RARE = int(MessageFlag.BORN_HOST_V6 | MessageFlag.STORE_HOST_V6 | MessageFlag.COMPRESSED)
_HEAD_SIZE = STORED_HEAD.size
_LENGTH = struct.Struct(">H").unpack_from
# Like `STORED_HEAD`, but with shared fields as raw bytes: magic; queue id and flag; sys flag; store
# host through prepared offset.
_FRONT = struct.Struct(">I4sI8sqq4sq8sq20si").unpack_from
_MISSES_MAX = 8  # failed attempts per response before `_decode_uniform` is no longer tried


def decode_stored_batch(
    buffer: bytes, *, broker_name: str = "", packed: list[ReceivedMessage] | None = None
) -> list[ReceivedMessage]:
    """Decode the messages of a pull or query body. A faster equivalent of `iter_stored`.

    Args:
        buffer: Concatenated stored messages.
        broker_name: Set on each result.
        packed: If given, compressed messages are appended to this list and left compressed, for a
            later `inflate`.

    Raises:
        RemoteProtocolError: A message is truncated or corrupt.

    Cost: about 1 µs per message, a third of `decode_stored`; 0.7 µs for uniform messages.
    """
    messages: list[ReceivedMessage] = []
    add = messages.append
    unpack = STORED_HEAD.unpack_from
    cache = PropertiesCache()
    decode_properties = cache.decode
    # Raw and decoded values of the previous message.
    topic_raw = born_raw = store_raw = b""
    topic = born_host = store_host = ""
    at = 0
    end = len(buffer)
    misses = 0
    while at < end:
        if end - at >= STORED_SIZE_MIN:
            (
                size,
                magic,
                checksum,
                queue_id,
                flag,
                queue_offset,
                physical_offset,
                sys_flag,
                born_ms,
                born,
                store_ms,
                store,
                reconsume_times,
                prepared,
                body_length,
            ) = unpack(buffer, at)
            body_at = at + _HEAD_SIZE
            topic_at = body_at + body_length
            stop = at + size
            if magic == MAGIC_V1 and not sys_flag & _RARE and body_at <= topic_at < stop <= end:
                name_at = topic_at + 1
                length_at = name_at + buffer[topic_at]
                raw_at = length_at + 2
                if raw_at <= stop and raw_at + _LENGTH(buffer, length_at)[0] == stop:
                    if buffer[name_at:length_at] != topic_raw:
                        topic_raw = buffer[name_at:length_at]
                        topic = str(topic_raw, "utf-8", "replace")
                    if born != born_raw:
                        born_raw, born_host = born, format_host(born)
                    if store != store_raw:
                        store_raw, store_host = store, format_host(store)
                    add(
                        ReceivedMessage(
                            topic,
                            buffer[body_at:topic_at],
                            decode_properties(buffer[raw_at:stop]),
                            queue_id,
                            queue_offset,
                            physical_offset,
                            size,
                            flag,
                            sys_flag,
                            born_ms,
                            born_host,
                            store_ms,
                            store_host,
                            reconsume_times,
                            prepared,
                            checksum,
                            broker_name,
                        )
                    )
                    if stop < end and misses < _MISSES_MAX:
                        at = _decode_uniform(buffer, at, raw_at, messages, cache)
                        misses += at == stop
                    else:
                        at = stop
                    continue
        message = decode_stored(buffer, at, broker_name=broker_name, decompress=packed is None)
        add(message)
        if packed is not None and message.sys_flag & MessageFlag.COMPRESSED:
            packed.append(message)
        at += message.size_bytes
    return messages


def _decode_uniform(
    buffer: bytes,
    at: int,
    raw_at: int,
    messages: list[ReceivedMessage],
    cache: PropertiesCache,
) -> int:
    """Decode the following messages for as long as they resemble `messages[-1]`.

    They may differ in size, offsets, timestamps, checksum, body, born host and unique key, which
    must be the first property. The other properties may differ if their total length is the same.

    Args:
        buffer: Concatenated stored messages.
        at: Position of `messages[-1]` in the buffer.
        raw_at: Position of its properties.
        messages: Receives the decoded messages.
        cache: Cache of decoded properties.

    Returns:
        The position of the first message that was not decoded.
    """
    first = messages[-1]
    stop = at + first.size_bytes
    topic_at = at + _HEAD_SIZE + len(first.body)
    rest_length = stop - raw_at - len(KEY_MARK) - KEY_BYTES
    if rest_length < 1:
        return stop
    back = _back(raw_at - topic_at + len(KEY_MARK), rest_length)
    _, magic, _, queue_and_flag, _, _, flags, _, born_raw, _, ids, _ = _FRONT(buffer, at)
    named, _, rest = back.unpack_from(buffer, topic_at)
    others = cache.for_suffix(rest[1:])
    if not named.endswith(KEY_MARK) or rest[:1] != b"\x02" or not others:
        return stop
    same = (magic, queue_and_flag, flags, ids, named)
    rest_before = rest
    front_of, back_of = _FRONT, back.unpack_from
    beside_body = _HEAD_SIZE + back.size
    topic, born_host, store_host = first.topic, first.born_host, first.store_host
    queue_id, flag, sys_flag = first.queue_id, first.flag, first.sys_flag
    reconsume_times, prepared = first.reconsume_times, first.prepared_transaction_offset
    broker_name = first.broker_name
    add = messages.append
    unique_key = Property.UNIQUE_KEY
    at, end = stop, len(buffer)
    while end - at > _HEAD_SIZE:
        (
            size,
            magic,
            checksum,
            queue_and_flag,
            queue_offset,
            physical_offset,
            flags,
            born_ms,
            born,
            store_ms,
            ids,
            body_length,
        ) = front_of(buffer, at)
        stop = at + size
        if body_length < 0 or body_length != size - beside_body or stop > end:
            break
        body_at = at + _HEAD_SIZE
        topic_at = body_at + body_length
        named, key, rest = back_of(buffer, topic_at)
        if (magic, queue_and_flag, flags, ids, named) != same or not key.isalnum():
            break
        if rest != rest_before:
            others = cache.for_suffix(rest[1:])
            if rest[:1] != b"\x02" or not others:
                break
            rest_before = rest
        if born != born_raw:
            born_raw, born_host = born, format_host(born)
        properties = others.copy()
        properties[unique_key] = key.decode()
        add(
            ReceivedMessage(
                topic,
                buffer[body_at:topic_at],
                properties,
                queue_id,
                queue_offset,
                physical_offset,
                size,
                flag,
                sys_flag,
                born_ms,
                born_host,
                store_ms,
                store_host,
                reconsume_times,
                prepared,
                checksum,
                broker_name,
            )
        )
        at = stop
    return at


@functools.lru_cache(maxsize=256)
def _back(named_length: int, rest_length: int) -> struct.Struct:
    """Return the struct that unpacks the bytes after a stored message's body.

    Its three fields are the bytes before the unique key, the unique key, and the remaining bytes.
    """
    return struct.Struct(f">{named_length}s{KEY_BYTES}s{rest_length}s")
