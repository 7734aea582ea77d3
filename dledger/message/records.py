"""Stored message layout, which is identical in the CommitLog and in pull responses.

Big endian. Version 1 has a one-byte topic length; version 2, with a two-byte one, is used only for
topics of more than 127 bytes, because several clients always read one byte. Hosts take 8 bytes
(address and port) or, where the flags say IPv6, 20.

      0      4       8      12      16     20        28         36       40
      +------+-------+------+-------+------+---------+----------+--------+-----------+
      | size | magic | body | queue | flag | queue   | physical | sys    | born      |
      |      |       | CRC  | id    |      | offset  | offset   | flag   | timestamp |
      +------+-------+------+-------+------+---------+----------+--------+-----------+
      48     56          64      72          76         84       88
      +------+-----------+-------+-----------+----------+--------+------+-------+-------+
      | born | store     | store | reconsume | prepared | body   | body | topic | prop. |
      | host | timestamp | host  | times     | offset   | length |      |       |       |
      +------+-----------+-------+-----------+----------+--------+------+-------+-------+
                                                                    n   1+t/2+t    2+p
"""

from __future__ import annotations

import datetime
import logging
import math
import struct
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Self

import msgspec

from dledger.arguments import checked
from dledger.checksum import crc32
from dledger.codes import DEDUP_ID_PROPERTY, PROPERTIES_BYTES_MAX, TTL_PROPERTY, MessageFlag
from dledger.dedup import check_dedup_id
from dledger.errors import (
    InvalidParameterError,
    LocalProtocolError,
    MessageRejectedError,
    ReceiptHandleError,
    RemoteProtocolError,
)
from dledger.jobs import Ending
from dledger.lite import check_lite_name
from dledger.message.compression import DECOMPRESSED_BYTES_MAX, decompress_body
from dledger.message.delivery_state import DeliveryState, Rejection, settler_of
from dledger.message.ids import format_host, offset_message_id, pack_host
from dledger.message.payload_types import Body
from dledger.message.properties import RESERVED_PROPERTIES, Property, decode_properties

logger = logging.getLogger(__name__)

STORED_SIZE_AT = 0
QUEUE_OFFSET_AT = 20
PHYSICAL_OFFSET_AT = 28
SYS_FLAG_AT = 36
_BORN_TIMESTAMP_AT = 40
STORE_TIMESTAMP_AT = 56  # with an IPv4 born host; `stored_store_timestamp` also handles IPv6
_RECONSUME_TIMES_AT = 72  # with IPv4 hosts
STORED_SIZE_MIN = 91  # version 1, IPv4 hosts, and empty body, topic and properties
RECONSUME_TIMES_MAX = 2**31 - 1  # a producer may start the count here, so increments saturate

MAGIC_V1 = 0xDAA320A7
_MAGIC_V2 = 0xDAA320AB
_TOPIC_BYTES_V1_MAX = 127
_TOPIC_BYTES_MAX = 0x7FFF

# The fields before the body, indexed by the two IPv6 bits of the sys flag.
_HEADS = tuple(
    struct.Struct(f">IIIiiqqiq{born}sq{store}siqi")
    for born, store in ((8, 8), (20, 8), (8, 20), (20, 20))
)
STORED_HEAD = _HEADS[0]  # of version 1 with IPv4 hosts
_HEAD_SIZE = STORED_HEAD.size
_V6_SHIFT = 4
# The leading fields, which differ between the messages of one request.
_FRONT = struct.Struct(">IIIii")
_U16 = struct.Struct(">H")
_U32 = struct.Struct(">I")
_I32 = struct.Struct(">i")
_I64 = struct.Struct(">q")
_ONE_BYTE = [bytes((n,)) for n in range(128)]

_BORN_V6 = int(MessageFlag.BORN_HOST_V6)
_STORE_V6 = int(MessageFlag.STORE_HOST_V6)
_ANY_V6 = _BORN_V6 | _STORE_V6
_COMPRESSED = int(MessageFlag.COMPRESSED)

_NOT_FORWARDED = RESERVED_PROPERTIES | {
    DEDUP_ID_PROPERTY,
    TTL_PROPERTY,
    "DL_RETRY_HISTORY",
    "DL_RETRY_REASON",
}

SHARD_KEY_LENGTH_MAX = 255
DELAY_PROPERTIES = frozenset(
    {
        Property.DELAY,
        Property.TIMER_DELAY_SECONDS,
        Property.TIMER_DELAY_MS,
        Property.TIMER_DELIVER_MS,
    }
)
_DELAY_END_S = 2**40
_PRIORITY_END = 2**31

_Buffer = bytes | bytearray | memoryview


class Message(msgspec.Struct):
    """A message to send.

    Attributes:
        topic: The topic to send to: up to 127 ASCII letters, digits, `_`, `-`, `%` or `|`.
        body: The payload, at most 4 MiB: bytes, or a dataclass, `msgspec.Struct` or pydantic model,
            which is encoded as JSON after the send hooks have run.
        tags: One label by which consumers can filter. It must not contain `||`.
        keys: Identifiers by which the message can be looked up. They must not contain spaces.
        properties: Application-defined strings, which SQL filters can test.
        flag: An application-defined integer that the broker does not interpret.
    """

    topic: str
    body: bytes
    tags: str = ""
    keys: Sequence[str] = ()
    properties: dict[str, str] = {}
    flag: int = 0

    if TYPE_CHECKING:  # the field stays `bytes`, so that msgspec can decode a `Message`

        def __init__(
            self,
            topic: str,
            body: Body,
            tags: str = "",
            keys: Sequence[str] = (),
            properties: dict[str, str] = ...,
            flag: int = 0,
        ) -> None: ...

    @checked
    def with_ttl(self, ttl: float | datetime.timedelta) -> Message:
        """Return a copy that consumers skip unless they receive it within `ttl` seconds.

        The time counts from when the message enters its topic, so for a delayed message from its
        due time. It replaces the topic's default.

        Raises:
            InvalidParameterError: The time is not positive, or is too large.
        """
        seconds = ttl.total_seconds() if isinstance(ttl, datetime.timedelta) else ttl
        if not 0 < seconds < 2**31:
            raise InvalidParameterError(f"a time to live of {seconds} s is out of range")
        return self._with(TTL_PROPERTY, str(max(1, round(seconds * 1000))))

    def with_lite_topic(self, name: str) -> Message:
        """Return a copy that goes to a lite topic. `topic` must be its parent.

        Raises:
            InvalidParameterError: The name is not 1 to 64 ASCII letters, digits, `-` or `_`.
        """
        return self._with(Property.LITE_TOPIC, check_lite_name(name))

    def with_dedup_id(self, dedup_id: str) -> Message:
        """Return a copy with a deduplication id, as for a batch. See `AsyncProducer.send`.

        Raises:
            MessageRejectedError: The id is not a string of 1 to 256 printable characters.
        """
        return self._with(DEDUP_ID_PROPERTY, check_dedup_id(dedup_id))

    def with_shard_key(self, shard_key: str) -> Message:
        """Return a copy with its own shard key, as for one of several outputs of `ack_and_send`.

        Raises:
            InvalidParameterError: The key is not 1 to 255 printable characters, or the message has
                a priority.
        """
        is_text = isinstance(shard_key, str) and shard_key.isprintable()
        if not is_text or not 0 < len(shard_key) <= SHARD_KEY_LENGTH_MAX:
            raise InvalidParameterError(
                f"shard key {shard_key!r:.80} is invalid: pass 1 to {SHARD_KEY_LENGTH_MAX} "
                "printable characters"
            )
        if Property.PRIORITY in self.properties:
            raise InvalidParameterError("give a priority or a shard key, not both")
        return self._with(Property.SHARDING_KEY, shard_key)

    def with_priority(self, priority: int) -> Message:
        """Return a copy with its own priority, as for one of several outputs of `ack_and_send`.

        Raises:
            InvalidParameterError: The priority is not an integer of at least 0, or the message has
                a shard key.
        """
        if type(priority) is not int or not 0 <= priority < _PRIORITY_END:
            raise InvalidParameterError(
                f"a priority must be an integer of at least 0, not {priority!r}"
            )
        if Property.SHARDING_KEY in self.properties:
            raise InvalidParameterError("give a priority or a shard key, not both")
        return self._with(Property.PRIORITY, str(priority))

    @checked
    def with_delay(self, delay: float | datetime.timedelta) -> Message:
        """Return a copy that is delivered `delay` seconds after the broker has stored it.

        Raises:
            InvalidParameterError: The delay is negative or too large.
            MessageRejectedError: The message already has a delay.
        """
        if not DELAY_PROPERTIES.isdisjoint(self.properties):
            raise MessageRejectedError("the message already has a delay property: give only one")
        seconds = delay.total_seconds() if isinstance(delay, datetime.timedelta) else delay
        if not 0 <= seconds < _DELAY_END_S:
            raise InvalidParameterError(f"a delay of {seconds} s is out of range")
        # Round up, so that the message is never delivered early.
        return self._with(Property.TIMER_DELAY_MS, str(math.ceil(round(seconds * 1000, 3))))

    def _with(self, name: str, value: str) -> Message:
        return msgspec.structs.replace(self, properties={**self.properties, name: value})


class Content(msgspec.Struct, frozen=True, gc=False):
    """A saved copy of the fields of a received message that a hook or a handler may change."""

    topic: str
    body: bytes
    properties: dict[str, str]
    flag: int
    sys_flag: int

    @classmethod
    def of(cls, message: ReceivedMessage) -> Content:
        """Return a message's present content."""
        return cls(
            message.topic, message.body, message.properties.copy(), message.flag, message.sys_flag
        )

    def restore(self, message: ReceivedMessage) -> None:
        """Give a message this content."""
        message.topic, message.body = self.topic, self.body
        message.properties = self.properties.copy()
        message.flag, message.sys_flag = self.flag, self.sys_flag


def before_hooks(message: ReceivedMessage) -> ReceivedMessage:
    """Return a copy of a message with the content that it had before any hook ran."""
    message = msgspec.structs.replace(message)
    if message.original is not None:
        message.original.restore(message)
    return message


class ReceivedMessage(msgspec.Struct, gc=False):
    """A message as a consumer receives it.

    `with message:` acknowledges the message if the block ends normally, and fails it if the block
    raises an exception or calls `nack`. The block can be in any thread or task of the consumer's
    process, and `async with` does the same. If it may begin after the handler has returned or the
    loop has moved on, create the consumer with `manual_ack=True`. Within a handler call, that call
    must succeed too. A block that is cancelled fails the message, unless the consumer stops within
    a second. The block does not run, and a `DLedgerError` is raised, if the message already has an
    outcome or its consumer is closed.

    Construct instances with keyword arguments, because the field order may change.

    Attributes:
        topic: The message's topic.
        body: The payload.
        properties: The producer's properties, and the system properties that dledger adds.
        queue_id: The number of the message's queue within its broker group.
        queue_offset: The message's offset in that queue.
        physical_offset: The message's position in the CommitLog.
        size_bytes: The stored size, including headers and properties.
        flag: The producer's `Message.flag`.
        sys_flag: RocketMQ's system flags, such as the compression and transaction bits.
        born_timestamp_ms: When the producer sent the message, in ms since the epoch.
        born_host: The producer's address, as `ip:port`.
        store_timestamp_ms: When the broker stored the message, in ms since the epoch.
        store_host: The broker's address, as `ip:port`.
        reconsume_times: The number of redeliveries so far.
        prepared_transaction_offset: For a transactional message, the position of its half message.
            If negative, the milliseconds of its time to live that passed in other broker groups.
        body_crc: The checksum of the stored body.
        broker_name: The broker group that stores the message.
        rejection: The instructions given to `nack`, or None if it was not called.
        original: For internal use: the content before hooks could change it, or None.
        delivery_state: For internal use: the state that the copies of a delivered message share.
        source_topic: For internal use: the topic from which the message was pulled or popped,
            which is the retry topic for a retry. Empty for a pull consumer.
    """

    topic: str
    body: bytes
    properties: dict[str, str] = {}
    queue_id: int = 0
    queue_offset: int = 0
    physical_offset: int = 0
    size_bytes: int = 0
    flag: int = 0
    sys_flag: int = 0
    born_timestamp_ms: int = 0
    born_host: str = ""
    store_timestamp_ms: int = 0
    store_host: str = ""
    reconsume_times: int = 0
    prepared_transaction_offset: int = 0
    body_crc: int = 0
    broker_name: str = ""
    rejection: Rejection | None = None
    original: Content | None = None
    delivery_state: DeliveryState | None = None
    source_topic: str = ""

    def nack(
        self,
        delay: float | datetime.timedelta | None = None,
        *,
        reason: str = "",
        dead_letter: bool = False,
    ) -> None:
        """Mark the message as failed, so that `run`, an iterator or `poll` has it redelivered.

        This takes effect when the handler returns, the iterator advances or the message's `with`
        block ends. The message is then sent back to the broker and redelivered to the group later,
        as after an exception. A call on a copy counts too; a copy in another process must be
        returned to this one first. A call after the acknowledgement is logged as an error.

        Args:
            delay: Seconds, or a timedelta, until redelivery. By default the broker increases the
                delay with each failure. It shortens a delay beyond `timers.delay_max_s` (45 days),
                or beyond 3 days for a simple or lite consumer.
            reason: Stored with the message, at most 512 characters.
            dead_letter: Move the message to the group's dead-letter queue instead of redelivering
                it.

        Raises:
            InvalidParameterError: The delay is negative or too large.
            ReceiptHandleError: The handler or loop of a simple or lite consumer has moved on.
        """
        self._reject(Rejection.of(delay, reason, dead_letter))

    def snooze(self, delay: float | datetime.timedelta, *, reason: str = "") -> None:
        """Have a job run again after up to 3 days, without using up a retry.

        In other respects this works like `nack`. A job that is snoozed again and again without a
        delay gets a growing pause.

        Raises:
            InvalidParameterError: The delay is out of range, or the message is not from a simple or
                lite consumer.
            ReceiptHandleError: As for `nack`.
        """
        if self.broker_name and Property.POP_CHECKPOINT not in self.properties:
            raise InvalidParameterError(
                "only the job of a simple or lite consumer can be snoozed: call nack(delay)"
            )
        rejection = Rejection.of(delay, reason, False)
        self._reject(msgspec.structs.replace(rejection, ending=Ending.SNOOZED))

    def _reject(self, rejection: Rejection) -> None:
        if (state := self.delivery_state) is None:
            self.rejection = rejection
            return
        if not state.ignores_nack:
            self.rejection = state.rejection = rejection
        if settler := settler_of(state):
            settler.on_nack(self, state)
        if state.ignores_nack:
            raise ReceiptHandleError(
                f"it is too late to nack message {self.message_id}, because its handler or loop "
                "has moved on: to process messages elsewhere, pass manual_ack=True to the consumer"
            )

    def __enter__(self) -> Self:
        """Begin the block that decides the message's outcome."""
        state = self.delivery_state
        if state is None and not self.broker_name:
            return self  # constructed by a test of a handler
        if state is None or (settler := settler_of(state)) is None:
            text = (
                "`with message:` needs a message of a push, simple or lite consumer that is "
                "running in this process: wait for other processes inside the block"
            )
            logger.error("%s", text)  # a pool would hide the exception
            raise LocalProtocolError(text)
        settler.enter(self, state)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Acknowledge the message, or fail it after an exception, which propagates."""
        if (state := self.delivery_state) is not None and (settler := settler_of(state)):
            settler.exit(self, state, error)

    async def __aenter__(self) -> Self:
        """Do the same as `with`."""
        return self.__enter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Do the same as `with`."""
        self.__exit__(kind, error, trace)

    @property
    def is_nacked(self) -> bool:
        """Whether the message's or the consumer's `nack` was called for this delivery.

        It stays true. A redelivery is a new object, for which it is false.
        """
        state = self.delivery_state
        return self.rejection is not None or (state is not None and state.rejection is not None)

    @property
    def lite_topic(self) -> str:
        """The lite topic to which the message was sent, or an empty string."""
        return self.properties.get(Property.LITE_TOPIC, "")

    @property
    def tags(self) -> str:
        """The tag, or an empty string."""
        return self.properties.get(Property.TAGS, "")

    @property
    def keys(self) -> list[str]:
        """The indexed keys set by the producer."""
        return [key for key in self.properties.get(Property.KEYS, "").split(" ") if key]

    @property
    def user_properties(self) -> dict[str, str]:
        """A copy of the application's own properties, suitable for a new `Message`.

        It leaves out what clients and brokers interpret, such as the tag, keys, unique key, delay,
        time to live and deduplication id.
        """
        return {name: text for name, text in self.properties.items() if name not in _NOT_FORWARDED}

    @property
    def unique_key(self) -> str:
        """The id generated by the producer, or an empty string."""
        return self.properties.get(Property.UNIQUE_KEY, "")

    @property
    def offset_message_id(self) -> str:
        """The id that encodes the broker's address and the CommitLog offset.

        Empty if `store_host` is not set.
        """
        ip, _, port = self.store_host.rpartition(":")
        if not port.isdigit() or int(port) > 0xFFFF:
            return ""
        return offset_message_id(pack_host(ip.strip("[]"), int(port)), self.physical_offset)

    @property
    def message_id(self) -> str:
        """The producer-generated id (`unique_key`) if there is one, else `offset_message_id`."""
        return self.unique_key or self.offset_message_id


def message_properties(message: Message) -> dict[str, str]:
    """Return the user properties plus the tag and keys under their wire names.

    Raises:
        MessageRejectedError: The tag or a key is not a string, a key is empty or contains a space,
            or the tag contains `||`.
    """
    properties = dict(message.properties)
    if message.tags:
        if not isinstance(message.tags, str):
            raise MessageRejectedError(f"a message tag must be a string, not {_kind(message.tags)}")
        if "||" in message.tags:
            raise MessageRejectedError(
                f"message tag {message.tags[:80]!r} contains ||, which separates the "
                "tags of a subscription, so no subscription could match it"
            )
        properties[Property.TAGS] = message.tags
    if message.keys:
        keys = (message.keys,) if isinstance(message.keys, (str, int)) else message.keys
        for key in keys:
            if not isinstance(key, str):
                raise MessageRejectedError(f"a message key must be a string, not {_kind(key)}")
            if not key or " " in key:
                raise MessageRejectedError(f"message key {key!r} is empty or contains a space")
        properties[Property.KEYS] = " ".join(keys)
    return properties


def _kind(value: object) -> str:
    """Return a value's type name for an error message, with a hint for integers."""
    kind = type(value).__name__
    return f"{kind}: use str({value})" if isinstance(value, int) else kind


def encode_stored(
    *,
    topic: bytes,
    queue_id: int,
    flag: int,
    queue_offset: int,
    physical_offset: int,
    sys_flag: int,
    born_timestamp_ms: int,
    born_host: bytes,
    store_timestamp_ms: int,
    store_host: bytes,
    reconsume_times: int,
    prepared_transaction_offset: int,
    body: _Buffer,
    properties: bytes,
) -> bytes:
    """Encode a message in the stored layout.

    Args:
        topic: UTF-8.
        queue_offset, physical_offset: May be 0 and patched later at `QUEUE_OFFSET_AT` and
            `PHYSICAL_OFFSET_AT`.
        sys_flag: The IPv6 bits are adjusted to match the hosts.
        born_host, store_host: From `pack_host`.
        body: Already compressed, if `sys_flag` says so.
        properties: From `encode_properties`.

    Raises:
        MessageRejectedError: The topic or properties are too long, or a number is out of range.
    """
    topic_length = len(topic)
    properties_length = len(properties)
    if properties_length > PROPERTIES_BYTES_MAX or topic_length > _TOPIC_BYTES_MAX:
        raise MessageRejectedError(
            f"a topic of {topic_length} or message properties of {properties_length} bytes exceed "
            f"the limit of {PROPERTIES_BYTES_MAX}"
        )
    wide = topic_length > _TOPIC_BYTES_V1_MAX
    topic_prefix = _U16.pack(topic_length) if wide else _ONE_BYTE[topic_length]
    sys_flag &= ~_ANY_V6
    head = STORED_HEAD
    if len(born_host) != 8 or len(store_host) != 8:
        if len(born_host) not in (8, 20) or len(store_host) not in (8, 20):
            raise MessageRejectedError("an encoded host address must have 8 or 20 bytes")
        sys_flag |= _BORN_V6 if len(born_host) == 20 else 0
        sys_flag |= _STORE_V6 if len(store_host) == 20 else 0
        head = _HEADS[(sys_flag & _ANY_V6) >> _V6_SHIFT]
    body_length = len(body)
    try:
        front = head.pack(
            head.size + body_length + len(topic_prefix) + topic_length + 2 + properties_length,
            _MAGIC_V2 if wide else MAGIC_V1,
            crc32(body) & 0x7FFFFFFF,
            queue_id,
            flag,
            queue_offset,
            physical_offset,
            sys_flag,
            born_timestamp_ms,
            born_host,
            store_timestamp_ms,
            store_host,
            reconsume_times,
            prepared_transaction_offset,
            body_length,
        )
    except struct.error as exc:
        raise MessageRejectedError(
            f"a numeric field of the message is out of range: {exc}"
        ) from exc
    return b"".join((front, body, topic_prefix, topic, _U16.pack(properties_length), properties))


class StoredTemplate:
    """Encoder for stored messages of one topic that packs their shared fields once.

    Cost: about a third of `encode_stored` per message.
    """

    __slots__ = ("_after_host", "_before_time", "fixed_bytes", "magic", "topic")

    def __init__(
        self,
        *,
        topic: bytes,
        sys_flag: int,
        born_host_bytes: int,
        store_host: bytes,
        reconsume_times: int,
    ) -> None:
        """Pre-encode the fields that the messages share.

        Offsets and the store timestamp are filled in after encoding.

        Args:
            born_host_bytes: Length of the producers' addresses from `pack_host`.
            topic, sys_flag, store_host, reconsume_times: As for `encode_stored`.

        Raises:
            MessageRejectedError: The topic is too long, or a number is out of range.
        """
        empty = encode_stored(
            topic=topic,
            queue_id=0,
            flag=0,
            queue_offset=0,
            physical_offset=0,
            sys_flag=sys_flag,
            born_timestamp_ms=0,
            born_host=bytes(born_host_bytes),
            store_timestamp_ms=0,
            store_host=store_host,
            reconsume_times=reconsume_times,
            prepared_transaction_offset=0,
            body=b"",
            properties=b"",
        )
        topic_at = _HEAD_SIZE + born_host_bytes - 8 + len(store_host) - 8
        born_host_stop = _BORN_TIMESTAMP_AT + _I64.size + born_host_bytes
        self.fixed_bytes = len(empty)  # size without body and properties
        self.magic: int = _FRONT.unpack_from(empty)[1]
        self._before_time = empty[QUEUE_OFFSET_AT:_BORN_TIMESTAMP_AT]
        self._after_host = empty[born_host_stop : topic_at - _U32.size]
        self.topic = empty[topic_at : -_U16.size]  # including its length prefix

    def born(self, timestamp_ms: int, host: bytes) -> bytes:
        """Encode a message's creation time and producer address, for passing to `encode`.

        Raises:
            MessageRejectedError: The timestamp exceeds 64 bits.
        """
        try:
            return self._before_time + _I64.pack(timestamp_ms) + host + self._after_host
        except struct.error as exc:
            raise MessageRejectedError(
                f"a numeric field of the message is out of range: {exc}"
            ) from exc

    def middle(self, born: bytes, store_timestamp_ms: int) -> bytes:
        """Return a stored message's bytes between the physical offset and the body length.

        `born` is the eight-byte creation time followed by the producer's packed address.
        """
        return b"".join(
            (
                self._before_time[SYS_FLAG_AT - QUEUE_OFFSET_AT :],
                born,
                _I64.pack(store_timestamp_ms),
                self._after_host[_I64.size :],
            )
        )

    def encode(
        self, born: bytes, queue_id: int, flag: int, body: _Buffer, properties: bytes
    ) -> bytes:
        """Encode one message.

        `born` comes from the method `born`. `body` and `properties` are in their stored form.

        Raises:
            MessageRejectedError: The properties are too long, or a number is out of range.
        """
        body_length, properties_length = len(body), len(properties)
        try:
            return b"".join(
                (
                    _FRONT.pack(
                        self.fixed_bytes + body_length + properties_length,
                        self.magic,
                        crc32(body) & 0x7FFFFFFF,
                        queue_id,
                        flag,
                    ),
                    born,
                    _U32.pack(body_length),
                    body,
                    self.topic,
                    _U16.pack(properties_length),
                    properties,
                )
            )
        except struct.error as exc:
            raise MessageRejectedError(
                f"a numeric field of the message is out of range: {exc}"
            ) from exc


def stored_size(buffer: _Buffer, start: int = 0) -> int:
    """Return the declared size of the stored message at `start`.

    Raises:
        RemoteProtocolError: The message is truncated, or its size is below the minimum.
    """
    available = len(buffer) - start
    if start < 0 or available < STORED_SIZE_MIN:
        raise RemoteProtocolError(
            f"stored message at byte {start} is truncated: {available} bytes left"
        )
    size: int = _U32.unpack_from(buffer, start)[0]
    if not STORED_SIZE_MIN <= size <= available:
        raise RemoteProtocolError(
            f"stored message at byte {start} declares an invalid size of {size} "
            f"bytes: {available} bytes are left"
        )
    return size


def stored_physical_offset(buffer: _Buffer) -> int:
    """Return the physical offset at which a stored message was first appended."""
    offset: int = _I64.unpack_from(buffer, PHYSICAL_OFFSET_AT)[0]
    return offset


def stored_store_timestamp(buffer: _Buffer, start: int = 0) -> int:
    """Return the store timestamp in milliseconds of the stored message at `start`.

    Raises:
        RemoteProtocolError: The message is truncated.
    """
    if len(buffer) - start < STORED_SIZE_MIN:
        raise RemoteProtocolError(f"stored message at byte {start} is truncated")
    at = start + STORE_TIMESTAMP_AT
    if buffer[start + SYS_FLAG_AT + 3] & _BORN_V6:
        at += 12
    timestamp: int = _I64.unpack_from(buffer, at)[0]
    return timestamp


def stored_reconsume_times(buffer: _Buffer) -> int:
    """Return the redelivery count of a stored message.

    Raises:
        RemoteProtocolError: The message is truncated.
    """
    times: int = _I32.unpack_from(buffer, _reconsume_times_at(buffer))[0]
    return times


def stored_earlier_age_ms(buffer: _Buffer) -> int:
    """Return the part of a moved message's time to live that has passed in other broker groups.

    It is stored as a negative prepared offset. Unlike a property, that field cannot be sent, so
    neither a replay nor a forwarded message inherits it. It is at least 1, which marks the message
    as moved, except in retries, dead letters and delayed messages.
    """
    offset: int = _I64.unpack_from(buffer, _reconsume_times_at(buffer) + _I32.size)[0]
    return max(0, -offset)


def with_reconsume_times(stored: _Buffer, times: int) -> bytes:
    """Return a copy of a stored message with its redelivery count set to `times`.

    Raises:
        RemoteProtocolError: The message is truncated.
    """
    copy = bytearray(stored)
    _I32.pack_into(copy, _reconsume_times_at(stored), min(times, RECONSUME_TIMES_MAX))
    return bytes(copy)


def with_store_host(stored: _Buffer, host: bytes) -> bytes:
    """Return a copy of a stored message with another store host.

    `host` comes from `pack_host`. If its address family differs from the stored one, the copy is
    unchanged.

    Raises:
        RemoteProtocolError: The message is truncated.
    """
    copy = bytearray(stored)
    end = _reconsume_times_at(stored)
    begin = end - (20 if copy[SYS_FLAG_AT + 3] & _STORE_V6 else 8)
    if end - begin == len(host):
        copy[begin:end] = host
    return bytes(copy)


def _reconsume_times_at(buffer: _Buffer) -> int:
    if len(buffer) < STORED_SIZE_MIN:
        raise RemoteProtocolError(f"stored message of {len(buffer)} bytes is truncated")
    flags = buffer[SYS_FLAG_AT + 3]
    return _RECONSUME_TIMES_AT + (12 if flags & _BORN_V6 else 0) + (12 if flags & _STORE_V6 else 0)


def stored_properties(buffer: _Buffer, start: int = 0) -> bytes:
    """Return the raw properties string of the stored message at `start`.

    Raises:
        RemoteProtocolError: The message is truncated or its lengths disagree.
    """
    _, properties_at, stop = _topic_and_properties(buffer, start)
    return bytes(buffer[properties_at:stop])


def stored_topic(buffer: _Buffer, start: int = 0) -> str:
    """Return the topic of the stored message at `start`; errors as `stored_properties`."""
    topic_at, properties_at, _ = _topic_and_properties(buffer, start)
    return bytes(buffer[topic_at : properties_at - 2]).decode("utf-8", "replace")


def _topic_and_properties(buffer: _Buffer, start: int) -> tuple[int, int, int]:
    """Return the positions of a stored message's topic, properties and end."""
    stop = start + stored_size(buffer, start)
    head = _HEADS[(buffer[start + SYS_FLAG_AT + 3] & _ANY_V6) >> _V6_SHIFT]
    _, topic_at, properties_at = _body_and_topic(buffer, start, start + head.size, stop)
    return topic_at, properties_at, stop


def decode_stored(
    buffer: _Buffer,
    start: int = 0,
    *,
    decompress: bool = True,
    verify_crc: bool = False,
    broker_name: str = "",
    decompressed_bytes_max: int = DECOMPRESSED_BYTES_MAX,
) -> ReceivedMessage:
    """Decode the stored message at `start`.

    Args:
        decompress: Decompress the body and clear the compression bit in `sys_flag`.
        verify_crc: Verify the checksum of the stored body.
        broker_name: Set on the result.
        decompressed_bytes_max: Limit on the decompressed body.

    Raises:
        RemoteProtocolError: The message is truncated or corrupt.
    """
    size = stored_size(buffer, start)
    stop = start + size
    head = _HEADS[(buffer[start + SYS_FLAG_AT + 3] & _ANY_V6) >> _V6_SHIFT]
    body_at, topic_at, properties_at = _body_and_topic(buffer, start, start + head.size, stop)
    (
        _,
        magic,
        checksum,
        queue_id,
        flag,
        queue_offset,
        physical_offset,
        sys_flag,
        born_timestamp_ms,
        born_host,
        store_timestamp_ms,
        store_host,
        reconsume_times,
        prepared_offset,
        body_length,
    ) = head.unpack_from(buffer, start)
    if magic != MAGIC_V1 and magic != _MAGIC_V2:
        raise RemoteProtocolError(
            f"stored message at byte {start} has a bad magic number {magic:#x}"
        )
    body: bytes = bytes(buffer[body_at : body_at + body_length])
    if verify_crc and crc32(body) & 0x7FFFFFFF != checksum:
        raise RemoteProtocolError(f"stored message at byte {start} has a bad body checksum")
    if decompress and sys_flag & _COMPRESSED:
        body = decompress_body(body, sys_flag, bytes_max=decompressed_bytes_max)
        sys_flag &= ~_COMPRESSED
    return ReceivedMessage(  # positional, because keywords are several times slower
        str(buffer[topic_at : properties_at - 2], "utf-8", "replace"),
        body,
        decode_properties(bytes(buffer[properties_at:stop])),
        queue_id,
        queue_offset,
        physical_offset,
        size,
        flag,
        sys_flag,
        born_timestamp_ms,
        format_host(born_host),
        store_timestamp_ms,
        format_host(store_host),
        reconsume_times,
        prepared_offset,
        checksum,
        broker_name,
    )


def inflate(message: ReceivedMessage) -> bool:
    """Decompress a message's body in place. Return False if the body is corrupt.

    A corrupt body is left as stored, with the compression bit still set in `sys_flag`.
    """
    if message.sys_flag & _COMPRESSED:
        try:
            message.body = decompress_body(message.body, message.sys_flag)
        except RemoteProtocolError:
            return False
        message.sys_flag &= ~_COMPRESSED
    return True


def iter_stored(
    buffer: _Buffer,
    *,
    decompress: bool = True,
    verify_crc: bool = False,
    broker_name: str = "",
) -> Iterator[ReceivedMessage]:
    """Yield the messages of a pull or query body, in order.

    Raises:
        RemoteProtocolError: A message is truncated or corrupt; those before it have been yielded.
    """
    at = 0
    end = len(buffer)
    while at < end:
        message = decode_stored(
            buffer, at, decompress=decompress, verify_crc=verify_crc, broker_name=broker_name
        )
        yield message
        at += message.size_bytes


def _body_and_topic(buffer: _Buffer, start: int, body_at: int, stop: int) -> tuple[int, int, int]:
    """Return the positions of body, topic and properties, after checking their lengths."""
    wide = _U32.unpack_from(buffer, start + 4)[0] == _MAGIC_V2
    if body_at <= stop:
        topic_length_at = body_at + _U32.unpack_from(buffer, body_at - 4)[0]
        topic_at = topic_length_at + (2 if wide else 1)
        if topic_at <= stop:
            if wide:
                topic_length = _U16.unpack_from(buffer, topic_length_at)[0]
            else:
                topic_length = buffer[topic_length_at]
            properties_at = topic_at + topic_length + 2
            if (
                properties_at <= stop
                and properties_at + _U16.unpack_from(buffer, properties_at - 2)[0] == stop
            ):
                return body_at, topic_at, properties_at
    raise RemoteProtocolError(
        f"stored message at byte {start} has field lengths that do not match its size"
    )
