"""Body of a batch send: concatenated messages for one topic and queue.

Each element has the big-endian layout below. The topic is in the request header. Magic and CRC are
zero, because the broker computes the checksum when it stores the message.

     0      4       8     12     16        20     20+n       22+n     22+n+m
     +------+-------+-----+------+---------+------+----------+------------+
     | size | magic | CRC | flag | body    | body | prop.    | properties |
     |      | 0     | 0   |      | length  |      | length   |            |
     +------+-------+-----+------+---------+------+----------+------------+
      int32  int32   int32 int32  int32      n      int16       m
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from dledger.codes import PROPERTIES_BYTES_MAX
from dledger.errors import MessageRejectedError
from dledger.message.properties import decode_properties, encode_properties
from dledger.message.records import Message, message_properties

_HEAD = struct.Struct(">iiiii")
_HEAD_READ = struct.Struct(">i8xii")  # without magic and CRC
_PROPERTIES_LENGTH = struct.Struct(">H")
_ELEMENT_SIZE_MIN = _HEAD.size + _PROPERTIES_LENGTH.size


class BatchElement(NamedTuple):
    """One message of a batch; the body is a view of the request's body."""

    flag: int
    body: memoryview
    properties: bytes


def encode_batch_element(body: bytes | memoryview, properties: bytes, flag: int = 0) -> bytes:
    """Encode one message as a batch element.

    Raises:
        MessageRejectedError: The properties exceed 32,767 bytes, or the flag exceeds 32 bits.
    """
    if len(properties) > PROPERTIES_BYTES_MAX:
        raise MessageRejectedError(
            f"message properties of {len(properties)} bytes exceed {PROPERTIES_BYTES_MAX}"
        )
    length = len(body)
    try:
        head = _HEAD.pack(_ELEMENT_SIZE_MIN + length + len(properties), 0, 0, flag, length)
    except struct.error as exc:
        raise MessageRejectedError(f"message flag {flag} does not fit 32 bits") from exc
    return b"".join((head, body, _PROPERTIES_LENGTH.pack(len(properties)), properties))


def encode_batch(messages: Iterable[Message]) -> bytes:
    """Return the body of a batch send of these messages, in order.

    Raises:
        MessageRejectedError: A property is not encodable.
    """
    return b"".join(
        [
            encode_batch_element(
                message.body, encode_properties(message_properties(message)), message.flag
            )
            for message in messages
        ]
    )


def iter_batch(buffer: bytes) -> Iterator[BatchElement]:
    """Yield the elements of a batch body.

    Raises:
        MessageRejectedError: An element is truncated or has inconsistent lengths. Earlier elements
            have already been yielded, so collect all elements before storing any.
    """
    view = memoryview(buffer)
    end = len(buffer)
    at = 0
    while at < end:
        if end - at < _ELEMENT_SIZE_MIN:
            raise MessageRejectedError(f"batch element at byte {at} is truncated")
        size, flag, length = _HEAD_READ.unpack_from(buffer, at)
        body_at = at + _HEAD.size
        if size < _ELEMENT_SIZE_MIN or size > end - at:
            raise MessageRejectedError(f"batch element at byte {at} has a bad size {size}")
        if length < 0 or length > size - _ELEMENT_SIZE_MIN:
            raise MessageRejectedError(f"batch element at byte {at} has a bad body length {length}")
        properties_at = body_at + length
        (properties_length,) = _PROPERTIES_LENGTH.unpack_from(buffer, properties_at)
        if properties_length != size - _ELEMENT_SIZE_MIN - length:
            raise MessageRejectedError(
                f"batch element at byte {at} has a bad properties length {properties_length}"
            )
        if properties_length > PROPERTIES_BYTES_MAX:
            raise MessageRejectedError(
                f"message properties of {properties_length} bytes exceed {PROPERTIES_BYTES_MAX}"
            )
        at += size
        yield BatchElement(
            flag,
            view[body_at:properties_at],
            buffer[properties_at + _PROPERTIES_LENGTH.size : at],
        )


def add_to_batch(buffer: bytes, properties: Mapping[str, str]) -> bytes:
    """Return a batch body with `properties` added to each element. Existing values win.

    Raises:
        MessageRejectedError: An element is truncated, or its properties become too long.
    """
    elements = []
    for flag, body, raw in iter_batch(buffer):
        own = decode_properties(raw)
        added = {name: value for name, value in properties.items() if name not in own}
        end = b"" if not raw or raw.endswith(b"\x02") else b"\x02"
        elements.append(encode_batch_element(body, raw + end + encode_properties(added), flag))
    return b"".join(elements)
