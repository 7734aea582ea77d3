"""Encoding of application messages: validation, unique keys, properties and compression."""

from __future__ import annotations

import asyncio
import datetime
import math
from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import msgspec

from dledger.arguments import check_types, checked
from dledger.client.config import ProducerConfig
from dledger.client.producer.accumulator import (
    Pending,
    assign_keys,
    check_properties,
    encode_elements,
    encode_uniform_batch,
    needs_own_request,
)
from dledger.clock import Clock
from dledger.codes import DEDUP_ID_PROPERTY, GROUP_TOPIC_PREFIXES, PROPERTIES_BYTES_MAX
from dledger.dedup import check_dedup_id
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.message import (
    RESERVED_PROPERTIES,
    Message,
    Property,
    UniqueKeyGenerator,
    compress_body,
    encode_properties,
    message_properties,
)
from dledger.message.payload_types import is_payload_class
from dledger.message.payloads import encode_body
from dledger.message.records import DELAY_PROPERTIES
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

# Reserved properties that applications may set to request a behavior from the broker.
_SETTABLE = frozenset(
    {
        Property.WAIT,
        Property.DELAY,
        Property.UNIQUE_KEY,
        Property.SHARDING_KEY,
        Property.PRIORITY,
        Property.LITE_TOPIC,
        Property.TIMER_DELAY_SECONDS,
        Property.TIMER_DELAY_MS,
        Property.TIMER_DELIVER_MS,
        Property.CORRELATION_ID,
        Property.REPLY_TO_CLIENT,
        Property.TTL,
        Property.INSTANCE_ID,
        Property.TRACE_CONTEXT,
        Property.BUYER_ID,
        Property.ARRIVE_TIME,
        Property.FORMER_ID,
    }
)
_FORBIDDEN = RESERVED_PROPERTIES - _SETTABLE
_CACHED_TAG_BYTES_MAX = 1024  # leaves space for a shard key
_FLAG_MAX = 2**31
_SECONDS_MAX = 2**40
_TIME_MIN_S = 365 * 86_400  # a smaller number was meant as a delay
_PRIORITY_END = 2**31


def check_messages(messages: Iterable[Message]) -> None:
    """Raise `ArgumentTypeError` unless these are messages whose fields have the right types."""
    for each in messages:
        if (
            type(each) is not Message
            or not type(each.topic) is type(each.tags) is str
            or type(each.keys) not in (tuple, list)
            or type(each.properties) is not dict
            or type(each.flag) is not int
        ):
            check_types(message=(each, Message))
            check_types(
                topic=(each.topic, str),
                tags=(each.tags or "", str),
                keys=(each.keys or (), Sequence[Any] | str),
                properties=(each.properties, dict[str, str]),
                flag=(each.flag, int),
            )


@checked
def delayed(
    message: Message,
    delay: float | datetime.timedelta | None,
    deliver_at: float | datetime.datetime | None,
) -> Message:
    """Return a copy of the message with a delay property, or the message itself if no delay.

    Args:
        message: The application's message, which is not modified.
        delay: Seconds or a timedelta, counted from when the broker receives the message.
        deliver_at: Seconds since the epoch, or a timezone-aware datetime.

    Raises:
        InvalidParameterError: Both arguments are given, a value is out of range, or the datetime is
            naive.
        MessageRejectedError: The message already has a delay property.
    """
    if delay is None and deliver_at is None:
        return message
    check_messages([message])
    if delay is not None and deliver_at is not None:
        raise InvalidParameterError("pass delay or deliver_at, not both")
    if not DELAY_PROPERTIES.isdisjoint(message.properties):
        raise MessageRejectedError(
            "the message already has a delay property: omit delay and deliver_at"
        )
    if delay is not None:
        return message.with_delay(delay)
    if isinstance(deliver_at, datetime.datetime):
        if deliver_at.tzinfo is None:
            raise InvalidParameterError("deliver_at is a naive datetime: it needs a time zone")
        deliver_at = deliver_at.timestamp()
    seconds = deliver_at or 0.0
    if not 0 <= seconds < _SECONDS_MAX:
        raise InvalidParameterError(f"{deliver_at} is not a valid delivery time")
    if 0 < seconds < _TIME_MIN_S:
        text = "deliver_at=%s is long past, so the message is due at once; use `delay` for seconds"
        logger.warning(text, deliver_at)
    # Round up, so that the message is never delivered early.
    value = str(math.ceil(round(seconds * 1000, 3)))
    properties = {**message.properties, Property.TIMER_DELIVER_MS: value}
    return msgspec.structs.replace(message, properties=properties)


def prioritized(message: Message, priority: int | None, *targets: object) -> Message:
    """Return a copy of the message with a priority, or the message itself if that is None.

    Args:
        message: The application's message, which is not modified.
        priority: An integer, 0 or more.
        targets: The other arguments that select a queue. All must be None.

    Raises:
        InvalidParameterError: The priority is invalid or is combined with another target.
    """
    if priority is None:
        return message
    check_messages([message])
    if any(target is not None for target in targets):
        raise InvalidParameterError("give a priority, a queue or a shard key, not two of them")
    if type(priority) is not int or not 0 <= priority < _PRIORITY_END:
        raise InvalidParameterError(
            f"a priority must be an integer of at least 0, not {priority!r}"
        )
    properties = {**message.properties, Property.PRIORITY: str(priority)}
    return msgspec.structs.replace(message, properties=properties)


def snapshot(message: Message) -> Message:
    """Return a copy that later changes to the message, its body or its properties do not affect."""
    if message.properties and not isinstance(message.properties, dict | list):
        check_messages([message])
    copy = msgspec.structs.replace(message, properties=dict(message.properties or ()))
    if isinstance(copy.body, (bytearray, memoryview)):
        copy.body = bytes(copy.body)
    elif type(copy.body) is not bytes and is_payload_class(type(copy.body)):
        copy.body = deepcopy(copy.body)
    if isinstance(copy.keys, list):
        copy.keys = list(copy.keys)
    return copy


def split_dedup_id(message: Message, dedup_id: str | None) -> tuple[Message, str | None]:
    """Return a message without the id property, and its id from there or from the argument.

    Raises:
        InvalidParameterError: The argument contradicts the property.
        MessageRejectedError: The property is not a valid id.
    """
    if DEDUP_ID_PROPERTY not in message.properties:
        return message, dedup_id
    properties = dict(message.properties)
    own = check_dedup_id(properties.pop(DEDUP_ID_PROPERTY))
    if dedup_id not in (None, own):
        raise InvalidParameterError(
            f"the message already has the deduplication id {own!r}: omit dedup_id"
        )
    return msgspec.structs.replace(message, properties=properties), own


def refuse_dedup_id(message: Message, kind: str) -> None:
    """Refuse a deduplication id on a kind of message that does not support it.

    Raises:
        MessageRejectedError: The message has an id.
    """
    if DEDUP_ID_PROPERTY in message.properties:
        raise MessageRejectedError(f"a {kind} message cannot have a deduplication id: use send()")


def _with_shard_key(message: Message, shard_key: str) -> Message:
    properties = {**message.properties, Property.SHARDING_KEY: shard_key}
    return msgspec.structs.replace(message, properties=properties)


def _shard_key_property(shard_key: str) -> bytes:
    return f"{Property.SHARDING_KEY}\x01{shard_key}\x02".encode() if shard_key else b""


def refuse_delay(message: Message) -> None:
    """Refuse a delay on a transactional message, since brokers would ignore the delay.

    Raises:
        MessageRejectedError: The message has a delay property.
    """
    if not DELAY_PROPERTIES.isdisjoint(message.properties):
        raise MessageRejectedError("a transactional message cannot be delayed")


def _needs_timer(message: Message, clock: Clock) -> bool:
    """Return whether a message has a delay or a future delivery time, and may join a batch.

    A message whose time has passed is stored at once, and so keeps its place among the ordinary
    messages. Delay levels, and retries that may become dead letters, need their own requests.
    """
    properties = message.properties
    names = DELAY_PROPERTIES.intersection(properties)
    if len(names) != 1 or Property.DELAY in names or message.topic.startswith(GROUP_TOPIC_PREFIXES):
        return False
    [name] = names
    try:
        return int(properties[name]) > (clock.wall_ms() if name == Property.TIMER_DELIVER_MS else 0)
    except TypeError, ValueError:
        return False  # the broker refuses it


class MessageEncoder:
    """Message encoder of one producer. It assigns each message's unique key exactly once."""

    def __init__(
        self, config: ProducerConfig, unique_keys: UniqueKeyGenerator, clock: Clock | None = None
    ) -> None:
        """Create an encoder. Without a clock, it encodes delayed messages for single requests."""
        self._config = config
        self._clock = clock
        self._unique_keys = unique_keys
        self._tags: dict[str, bytes] = {}  # bounded cache of encoded tag properties
        # A body up to this size is accepted, is not compressed and always fits in a batch.
        self._plain_bytes_max = min(
            config.message_bytes_max,
            (config.compress_min_bytes or config.message_bytes_max + 1) - 1,
            config.batch_bytes_max - 2 * PROPERTIES_BYTES_MAX,
        )

    def encode(self, message: Message, future: asyncio.Future[Any], shard_key: str = "") -> Pending:
        """Validate and encode a message. Its key may be assigned later, by `assign_keys`.

        `shard_key` is stored as a property; it must come from `stored_shard_key`.

        Raises:
            MessageRejectedError: The body or a property is invalid or too large. Nothing was sent.
        """
        body = message.body
        if (  # fast path, equivalent to `_encode_any`
            type(body) is bytes
            and len(body) <= self._plain_bytes_max
            and not message.properties
            and not message.keys
            and not message.flag
        ):
            tags = self._tags.get(message.tags)
            if tags is not None:
                if shard_key:
                    tags += _shard_key_property(shard_key)
                return Pending(future, "", body, tags)
        if shard_key:
            if not message.properties and not message.keys:
                self._tags_property(message.tags)  # enables the fast path
            message = _with_shard_key(message, shard_key)
        return self._encode_any(message, future)

    def check(self, message: Message, shard_key: str = "") -> bytes:
        """Validate a message as `encode` does, and return its body. Thread-safe."""
        body = self._checked_body(message)
        self._properties(_with_shard_key(message, shard_key) if shard_key else message)
        return body

    def assign_keys(self, items: Sequence[Pending]) -> None:
        """Assign unique keys to the messages that have none."""
        assign_keys(items, self._unique_keys.take)

    def _checked_body(self, message: Message) -> bytes:
        body = message.body
        if type(body) is not bytes:
            body = encode_body(body)
        if len(body) > self._config.message_bytes_max:
            raise MessageRejectedError(
                f"message body of {len(body)} bytes exceeds the limit of "
                f"{self._config.message_bytes_max}"
            )
        if type(message.flag) is not int:
            check_messages([message])
        if not -_FLAG_MAX <= message.flag < _FLAG_MAX:
            raise MessageRejectedError(f"message flag {message.flag} does not fit 32 bits")
        return body

    def _encode_any(self, message: Message, future: asyncio.Future[Any]) -> Pending:
        """Encode any message, including those that the fast path of `encode` cannot handle."""
        body = self._checked_body(message)
        key, properties = self._properties(message)
        pending = Pending(future, key, body, properties, message.flag)
        if message.properties and needs_own_request(message.properties):
            pending.is_delayed = self._clock is not None and _needs_timer(message, self._clock)
            pending.alone = not pending.is_delayed
        compress_min = self._config.compress_min_bytes
        if compress_min and len(body) >= compress_min:
            compressed, flags = compress_body(body)
            if len(compressed) < len(body):
                pending.body, pending.sys_flag, pending.alone = compressed, flags, True
        if pending.size_bytes > self._config.batch_bytes_max:
            pending.alone = True
        return pending

    def encode_batch(
        self, messages: Sequence[Message], future: asyncio.Future[Any], shard_key: str = ""
    ) -> Pending:
        """Encode messages of one topic as an explicit batch, which is stored atomically.

        `shard_key` is as for `encode`.

        Raises:
            MessageRejectedError: The batch is empty or too large, mixes topics, or contains a
                message that cannot be batched. Nothing was sent.
        """
        if not messages:
            raise MessageRejectedError("a batch needs at least one message")
        uniform = self._encode_uniform_batch(messages, shard_key)
        if uniform is not None:
            body, unique_keys = uniform
            return Pending(future, "", body, b"", keys=tuple(unique_keys))
        if any(DEDUP_ID_PROPERTY in message.properties for message in messages):
            return self._encode_batch_with_ids(messages, future, shard_key)
        if shard_key:
            self._tags_property(messages[0].tags)  # enables the uniform path
            messages = [_with_shard_key(message, shard_key) for message in messages]
        elements: list[Pending] = []
        size = 0
        for message in messages:
            if message.topic != messages[0].topic:
                raise MessageRejectedError("all messages of a batch must have the same topic")
            if needs_own_request(message.properties):
                raise MessageRejectedError("delayed and transactional messages cannot be batched")
            key, properties = self._properties(message)
            element = Pending(future, key, encode_body(message.body), properties, message.flag)
            size += element.size_bytes
            if size > self._config.message_bytes_max:
                raise MessageRejectedError(
                    f"a batch may have at most {self._config.message_bytes_max} "
                    "bytes; send it in parts"
                )
            elements.append(element)
        self.assign_keys(elements)
        keys = tuple(element.key for element in elements)
        return Pending(future, "", encode_elements(elements), b"", keys=keys)

    def _encode_batch_with_ids(
        self, messages: Sequence[Message], future: asyncio.Future[Any], shard_key: str
    ) -> Pending:
        pairs = [split_dedup_id(message, None) for message in messages]
        ids = tuple([dedup_id for _, dedup_id in pairs if dedup_id is not None])
        if len(ids) != len(pairs):
            raise MessageRejectedError(
                "only some messages of the batch have a deduplication id: give one to each"
            )
        pending = self.encode_batch([message for message, _ in pairs], future, shard_key)
        pending.dedup_ids = ids
        return pending

    def _encode_uniform_batch(
        self, messages: Sequence[Message], shard_key: str
    ) -> tuple[bytes, list[str]] | None:
        """Return the body and keys of a uniform batch, whose messages differ only in their bodies.

        Return None if the batch is not uniform or may be too large. The general path then encodes
        it or reports the error.
        """
        topic, tags = messages[0].topic, messages[0].tags
        properties = self._tags.get(tags)
        if properties is None:
            return None
        for message in messages:
            if (
                message.topic != topic
                or message.tags != tags
                or message.properties
                or message.keys
                or message.flag
                or type(message.body) is not bytes
            ):
                return None
        properties += _shard_key_property(shard_key)
        bodies = [message.body for message in messages]
        # 128 bytes is an upper bound for the key property and the length fields.
        if (
            sum(map(len, bodies)) + len(bodies) * (128 + len(properties))
            > self._config.message_bytes_max
        ):
            return None
        unique_keys = self._unique_keys.take(len(bodies))
        return encode_uniform_batch(bodies, properties, unique_keys), unique_keys

    def _properties(self, message: Message) -> tuple[str, bytes]:
        """Return the unique key and the encoded properties. The key is "" if assigned later."""
        properties = message.properties
        if not properties and not message.keys:
            tags = self._tags.get(message.tags)
            return "", self._tags_property(message.tags) if tags is None else tags
        if properties and not _FORBIDDEN.isdisjoint(properties):
            names = sorted(_FORBIDDEN.intersection(properties))
            raise MessageRejectedError(
                f"property names {names} are reserved: choose other names or, to forward a "
                "received message, pass properties=message.user_properties, tags=message.tags and "
                "keys=message.keys"
            )
        merged = message_properties(message)
        key = merged.get(Property.UNIQUE_KEY) or self._unique_keys()
        merged[Property.UNIQUE_KEY] = key
        return key, encode_properties(merged)

    def _tags_property(self, tags: str) -> bytes:
        """Encode and cache a tag's property, checking that it leaves space for a unique key."""
        raw = encode_properties(message_properties(Message("", b"", tags=tags)))
        # All generated keys have the same length. Without this check, a tag that fits only without
        # the key would fail its whole batch.
        check_properties(raw + encode_properties({Property.UNIQUE_KEY: "0" * 32}))
        if len(self._tags) < 1024 and len(raw) <= _CACHED_TAG_BYTES_MAX:
            self._tags[tags] = raw
        return raw
