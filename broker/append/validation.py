"""Validation of sent messages and their encoding in the stored format. No I/O.

The broker adds the properties CLUSTER, MSG_REGION and TRACE_ON, and UNIQ_KEY if it is missing. It
removes POP_CK, which consumers would mistake for a receipt handle. The stored properties always end
in 0x02, which clients may omit. It also removes `Property.FORMER_ID`, except in `trusting`.

Source: RocketMQ `SendMessageProcessor`, `MessageExtEncoder`. Unlike in RocketMQ, delayed messages
in an ordinary batch are refused rather than delivered immediately.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple, Protocol

from broker.messages.delays import is_delayed
from broker.messages.expiry import TTL_NAME, has_ttl
from broker.replicated.messages_command import EncodedMessage, Messages
from broker.replicated.uniform_messages import UNIQUE_KEY_BYTES_MAX, UniformMessages
from broker.tasks import Steps, finish
from dledger.codes import (
    DEDUP_ID_PROPERTY,
    MESSAGE_BODY_BYTES_MAX,
    PROPERTIES_BYTES_MAX,
    MessageFlag,
)
from dledger.errors import InvalidParameterError, MessageRejectedError, PermissionDeniedError
from dledger.message import (
    RESERVED_PROPERTIES,
    BatchElement,
    Property,
    StoredBatch,
    StoredTemplate,
    add_to_batch,
    decode_properties,
    decode_uniform_batch,
    get_property,
    iter_batch,
    java_hash,
    reencode_properties,
    split_keys,
    trim,
)

REGION = "DefaultRegion"
BATCH_COUNT_MAX = 16_384
# A request must fit into one log entry.
STORED_BYTES_MAX = 5 * 1024 * 1024

_TRANSACTION_BITS = int(MessageFlag.TRANSACTION_ROLLBACK)
_PREPARED = int(MessageFlag.TRANSACTION_PREPARED)
DEDUP_ID_NAME = DEDUP_ID_PROPERTY.encode()
# Properties that can make a message delayed, transactional, lite or a duplicate, or expire.
_NOT_PLAIN = (
    b"DELAY",
    b"TIMER_DELIVER",
    b"TRAN_MSG",
    b"_SYS_MSG_PRIORITY_",
    b"__LITE_TOPIC",
    TTL_NAME,
    DEDUP_ID_NAME,
)
_TAGS, _KEYS, _UNIQUE_KEY = b"TAGS", b"KEYS", b"UNIQ_KEY"
_MESSAGES_PER_STEP = 64
_TAG_HASHES_MAX = 4096
_PLAIN_MAX = 4096
_PLAIN_BYTES_MAX = 256
_TEMPLATES_MAX = 4096
_BROKER_MARKS = (b"CLUSTER\x01", b"MSG_REGION\x01", b"TRACE_ON\x01", b"POP_CK\x01")
_UNIQUE_KEY_MARK, _KEYS_MARK = b"UNIQ_KEY\x01", b"KEYS\x01"


class SendFields(Protocol):
    """The fields common to both versions of the send header."""

    sys_flag: int
    born_timestamp_ms: int
    flag: int
    properties: str
    reconsume_times: int
    batch: bool


class QueueSendFields(SendFields, Protocol):
    """A send header that includes the target queue."""

    queue_id: int


class KnownMessage(Protocol):
    """A message whose properties are already parsed, as on the gRPC fast path."""

    @property
    def unique_key(self) -> str: ...  # noqa: D102 - plain field
    @property
    def tag(self) -> str: ...  # noqa: D102
    @property
    def keys(self) -> str: ...  # noqa: D102
    @property
    def properties(self) -> str: ...  # noqa: D102
    @property
    def born_timestamp_ms(self) -> int: ...  # noqa: D102
    @property
    def body(self) -> bytes: ...  # noqa: D102


class EncodedRequest(NamedTuple):
    """Encoded messages that are ready to be appended.

    Attributes:
        messages: The messages, in request order.
        unique_key: The unique key of a single message; empty for a batch.
        has_ttl: Whether any of the messages has its own time to live.
        has_dedup_id: Whether any of the messages has the property with a deduplication id.
    """

    messages: Messages
    unique_key: str
    has_ttl: bool = False
    has_dedup_id: bool = False

    @property
    def size_bytes(self) -> int:
        """The total stored size of the messages."""
        if isinstance(self.messages, UniformMessages):
            return self.messages.stored_bytes
        return sum([len(message.stored) for message in self.messages])

    @property
    def single(self) -> EncodedMessage:
        """The only message of a non-batch request."""
        (message,) = () if isinstance(self.messages, UniformMessages) else self.messages
        return message

    def stored(self) -> Iterator[bytes]:
        """Yield a copy of each message in the stored format, without valid offsets."""
        messages = self.messages
        if isinstance(messages, UniformMessages):
            starts = messages.positions(0)
            joined = b"".join(messages.pieces(0, starts, 0))
            yield from (
                joined[at : at + size] for at, size in zip(starts, messages.sizes, strict=True)
            )
        else:
            yield from (bytes(message.stored) for message in messages)


def has_dedup_id(properties: bytes) -> bool:
    """Return whether a message's properties contain a deduplication id."""
    return DEDUP_ID_NAME in properties and get_property(properties, DEDUP_ID_NAME) is not None


def _shared(properties: str) -> dict[str, str]:
    """Return the user properties set on a batch, which apply to all of its messages."""
    if not properties:
        return {}
    named = decode_properties(properties.encode("utf-8", "replace"))
    return {name: value for name, value in named.items() if name not in RESERVED_PROPERTIES}


def split_batch(header: SendFields, body: bytes) -> list[BatchElement]:
    """Return the messages of a batch, with the user properties of the header added to each.

    Raises:
        MessageRejectedError: The batch is malformed, empty or has too many messages.
    """
    if shared := _shared(header.properties):
        body = add_to_batch(body, shared)
    elements = list(islice(iter_batch(body), BATCH_COUNT_MAX + 1))
    if not 0 < len(elements) <= BATCH_COUNT_MAX:
        raise MessageRejectedError(f"a batch must have 1 to {BATCH_COUNT_MAX} messages")
    return elements


class MessageEncoder:
    """Validator and encoder of incoming messages."""

    def __init__(
        self, *, cluster_name: str, store_host: bytes, new_unique_key: Callable[[], str]
    ) -> None:
        """Create an encoder.

        Args:
            cluster_name: Added to every message as the CLUSTER property.
            store_host: This replica's packed address, used in offset message IDs.
            new_unique_key: Generates IDs for messages that have none.
        """
        self._store_host = store_host
        self._new_unique_key = new_unique_key
        self._removed: tuple[bytes, ...] = (*_BROKER_MARKS, f"{Property.FORMER_ID}\x01".encode())
        self._suffix = (
            f"CLUSTER\x01{cluster_name}\x02MSG_REGION\x01{REGION}\x02TRACE_ON\x01true\x02".encode()
        )
        # Cache: applications use few distinct tags, and hashing is slower than a lookup.
        self._tag_hashes: dict[bytes, int] = {}
        # Bounded cache for batched messages that need no special handling: properties other than
        # UNIQ_KEY -> tag hash.
        self._plain: dict[bytes, int] = {}
        self._plain_singles: dict[bytes, int] = {}  # the same cache for single messages
        # Bounded cache, usually with one template per topic.
        self._templates: dict[tuple[str, int, int, int], StoredTemplate] = {}

    def trusting(self) -> MessageEncoder:
        """Return an encoder for senders that may give a message the identity of another."""
        other = copy.copy(self)
        other._removed, other._plain, other._plain_singles = _BROKER_MARKS, {}, {}
        return other

    def encode(
        self,
        header: SendFields,
        body: bytes,
        *,
        topic: str,
        queue_id: int,
        born_host: bytes,
        is_batch: bool,
    ) -> EncodedRequest:
        """Validate and encode the messages of a request, without offsets or store time.

        Args:
            header: The request's header.
            body: One message body, or an encoded batch.
            topic: The target topic, validated by the caller.
            queue_id: The target queue.
            born_host: The sender's packed address.
            is_batch: Whether `body` is a batch.

        Raises:
            MessageRejectedError: A message is too large, malformed or unsupported.
            PermissionDeniedError: The batch is transactional.
            InvalidParameterError: The reconsume count is negative.
        """
        if is_batch:
            return finish(self.encode_batch(header, body, topic, queue_id, born_host))
        template = self._template_for(header, topic, born_host)
        born = template.born(header.born_timestamp_ms, born_host)
        try:
            raw = header.properties.encode()
        except UnicodeEncodeError as error:
            raise MessageRejectedError(
                "message properties are not valid Unicode: they contain a lone surrogate"
            ) from error
        message = self._encode_one(template, born, queue_id, header.flag, body, raw)
        _check_stored((message,))
        unique_key = str(message.unique_key, "utf-8", "replace")
        return EncodedRequest([message], unique_key, has_ttl(raw), has_dedup_id(raw))

    def encode_batch(
        self, header: SendFields, body: bytes, topic: str, queue_id: int, born_host: bytes
    ) -> Steps[EncodedRequest]:
        """Encode a batch in steps. Arguments and errors are as for `encode`."""
        template = self._template_for(header, topic, born_host)
        born = template.born(born_ms := header.born_timestamp_ms, born_host)
        if shared := _shared(header.properties):
            body = add_to_batch(body, shared)
        if (run := self._encode_run(template, born_ms, born_host, queue_id, body)) is not None:
            return EncodedRequest(run, "")
        return (yield from self._encode_batch(template, born, queue_id, body))

    def encode_each(
        self,
        header: SendFields,
        elements: Iterable[tuple[int, bytes | memoryview, bytes]],
        *,
        topic: str,
        queue_id: int,
        born_host: bytes,
    ) -> EncodedRequest:
        """Encode the flags, bodies and properties from `split_batch`, each as a single message.

        Arguments and errors are as for `encode`.
        """
        template = self._template_for(header, topic, born_host)
        born = template.born(header.born_timestamp_ms, born_host)
        messages, any_has_ttl, any_has_id = [], False, False
        for flag, body, raw in elements:
            messages.append(self._encode_one(template, born, queue_id, flag, body, raw))
            any_has_ttl |= has_ttl(raw)
            any_has_id |= has_dedup_id(raw)
        _check_stored(messages)
        return EncodedRequest(messages, "", any_has_ttl, any_has_id)

    def _template_for(self, header: SendFields, topic: str, born_host: bytes) -> StoredTemplate:
        if header.sys_flag & _TRANSACTION_BITS == _PREPARED:
            raise PermissionDeniedError("a transactional message cannot be in a batch")
        if header.reconsume_times < 0:
            raise InvalidParameterError(
                f"invalid reconsumeTimes {header.reconsume_times}: must not be negative"
            )
        sys_flag = header.sys_flag & ~_TRANSACTION_BITS
        return self.template(topic, sys_flag, header.reconsume_times, len(born_host))

    def plain(
        self, template: StoredTemplate, born_host: bytes, header: QueueSendFields, body: bytes
    ) -> EncodedMessage | None:
        """Encode a single message on the fast path. Return None if it needs `encode`.

        An eligible message has an alphanumeric unique key and short properties, of which the broker
        interprets only TAGS and KEYS. The caller must have checked the body size.
        """
        try:
            raw = header.properties.encode()
        except UnicodeEncodeError:
            return None
        at = raw.find(_UNIQUE_KEY_MARK)
        if at < 0 or len(raw) > _PLAIN_BYTES_MAX or (at and raw[at - 1] != 2):
            return None
        stop = raw.find(b"\x02", at)
        key = raw[at + len(_UNIQUE_KEY_MARK) : stop]
        if not key.isalnum():
            return None
        others, words = _without_words(raw[:at] + raw[stop + 1 :])
        tag_hash = self._plain_singles.get(others)
        if tag_hash is None and any(map(raw.__contains__, _NOT_PLAIN)):
            return None
        queue_id, flag = header.queue_id, header.flag
        try:
            born = template.born(header.born_timestamp_ms, born_host)
            if tag_hash is not None:
                stored = template.encode(born, queue_id, flag, body, raw + self._suffix)
                return EncodedMessage(stored, tag_hash, key, words)
            message = self._encode_one(template, born, queue_id, flag, body, raw)
        except MessageRejectedError:
            return None
        if message.unique_key != key or not message.stored.endswith(raw + self._suffix):
            return None
        if list(message.keys) == list(words):
            if len(self._plain_singles) >= _PLAIN_MAX:
                self._plain_singles.clear()
            self._plain_singles[others] = message.tag_hash
        return message

    def compose(
        self, topic: str, queue_id: int, message: KnownMessage, born_host: bytes
    ) -> EncodedMessage:
        """Encode a single message whose properties are already parsed and validated.

        Raises:
            MessageRejectedError: The message is too large, or a number does not fit its field.
        """
        properties = message.properties.encode() + self._suffix
        if len(properties) > PROPERTIES_BYTES_MAX:
            raise _too_long(properties)
        template = self.template(topic, 0, 0, len(born_host))
        born = template.born(message.born_timestamp_ms, born_host)
        keys, tag = message.keys, message.tag
        return EncodedMessage(
            template.encode(born, queue_id, 0, message.body, properties),
            self._hash(tag.encode()) if tag else 0,
            message.unique_key.encode(),
            split_keys(keys.encode()) if keys else (),
        )

    def _encode_run(
        self,
        template: StoredTemplate,
        born_timestamp_ms: int,
        born_host: bytes,
        queue_id: int,
        body: bytes,
    ) -> UniformMessages | None:
        """Encode a batch quickly if its messages differ only in body and unique key.

        Return None for any other batch, including an oversized one or one with unfamiliar
        properties. The caller then uses `_encode_batch`. This method refuses nothing.
        """
        batch = decode_uniform_batch(body) if len(body) <= STORED_BYTES_MAX else None
        if batch is None or not 0 < len(batch.keys[0]) <= UNIQUE_KEY_BYTES_MAX:
            return None
        tag_hash = self._plain.get(batch.others)
        if (
            tag_hash is None
            or len(batch.keys) > BATCH_COUNT_MAX
            or max(map(len, batch.bodies)) > MESSAGE_BODY_BYTES_MAX
            or len(batch.others) + len(_UNIQUE_KEY_MARK) + len(batch.keys[0]) > _PLAIN_BYTES_MAX
        ):
            return None
        stored = StoredBatch(
            template, born_timestamp_ms, born_host, queue_id, batch, suffix=self._suffix
        )
        if stored.size_bytes > STORED_BYTES_MAX:
            return None
        return UniformMessages(stored, tag_hash, batch.keys)

    def _encode_batch(
        self, template: StoredTemplate, born: bytes, queue_id: int, body: bytes
    ) -> Steps[EncodedRequest]:
        """Encode any batch, validating all of its messages before any is stored.

        Most messages of a producer differ only in body and unique key, so the rest of their
        properties is analyzed once and cached. Searching each message's properties would dominate
        the cost.
        """
        if len(body) > STORED_BYTES_MAX:
            raise MessageRejectedError(
                f"batch of {len(body)} bytes exceeds the limit of {STORED_BYTES_MAX}"
            )
        stored: list[EncodedMessage] = []
        any_has_ttl = any_has_id = False
        add, encode, plain, suffix = stored.append, template.encode, self._plain, self._suffix
        for flag, piece, raw in iter_batch(body):
            if len(stored) == BATCH_COUNT_MAX:
                raise MessageRejectedError(f"batch of more than {BATCH_COUNT_MAX} messages")
            if stored and not len(stored) % _MESSAGES_PER_STEP:
                yield
            at = raw.find(_UNIQUE_KEY_MARK)
            if at >= 0 and (at == 0 or raw[at - 1] == 2) and len(raw) <= _PLAIN_BYTES_MAX:
                stop = raw.find(b"\x02", at)
                key = raw[at + len(_UNIQUE_KEY_MARK) : stop]
                others = raw[:at] + raw[stop + 1 :]
                tag_hash = plain.get(others)
                if tag_hash is not None and key.isalnum():
                    _check_body(piece)
                    record = encode(born, queue_id, flag, piece, raw + suffix)
                    add(EncodedMessage(record, tag_hash, key))
                    continue
            else:
                key = others = b""
            if is_delayed(raw):
                raise MessageRejectedError("delayed messages in a batch are not supported")
            message = self._encode_one(template, born, queue_id, flag, piece, raw)
            add(message)
            if has_dedup_id(raw):
                any_has_id = True
            elif has_ttl(raw):
                any_has_ttl = True
            # Cacheable: the properties were kept as sent, and there are no KEYS to index.
            elif key.isalnum() and message.stored.endswith(raw + suffix) and not message.keys:
                if len(plain) >= _PLAIN_MAX:
                    plain.clear()
                plain[others] = message.tag_hash
        if not stored:
            raise MessageRejectedError("a batch without messages is invalid")
        _check_stored(stored)
        return EncodedRequest(stored, "", any_has_ttl, any_has_id)

    def _encode_one(
        self,
        template: StoredTemplate,
        born: bytes,
        queue_id: int,
        flag: int,
        body: bytes | memoryview,
        raw: bytes,
    ) -> EncodedMessage:
        _check_body(body)
        properties, unique_key = self._complete(raw)
        record = template.encode(born, queue_id, flag, body, properties)
        return self._encoded(record, properties, unique_key)

    def template(
        self, topic: str, sys_flag: int, reconsume_times: int = 0, born_host_bytes: int = 8
    ) -> StoredTemplate:
        """Return a cached encoder, prefilled with the fields that a topic's messages share.

        Raises:
            MessageRejectedError: The topic is too long, or a number does not fit its field.
        """
        key = (topic, sys_flag, reconsume_times, born_host_bytes)
        known = self._templates.get(key)
        if known is not None:
            return known
        template = StoredTemplate(
            topic=topic.encode(),
            sys_flag=sys_flag,
            born_host_bytes=born_host_bytes,
            store_host=self._store_host,
            reconsume_times=reconsume_times,
        )
        if len(self._templates) >= _TEMPLATES_MAX:
            self._templates.clear()
        self._templates[key] = template
        return template

    def indexed(self, record: bytes, properties: bytes) -> EncodedMessage:
        """Return an encoded message together with the tag hash and keys from its `properties`.

        Used for messages that the broker derives from a stored message.
        """
        return self._encoded(record, properties, get_property(properties, _UNIQUE_KEY) or b"")

    def hidden(self, message: EncodedMessage, key: str = "") -> EncodedMessage:
        """Return the message without its tag hash and keys, so that queries do not find it.

        If `key` is given, the message is indexed under that key only.
        """
        return EncodedMessage(message.stored, unique_key=key.encode())

    def _complete(self, raw: bytes) -> tuple[bytes, bytes]:
        """Return the properties to store and their unique key.

        Substring searches are several times cheaper than parsing, and most messages contain none of
        the names searched for.
        """
        if raw and raw[-1] != 2:
            raw += b"\x02"
        for mark in self._removed:
            if mark in raw:
                (named := decode_properties(raw)).pop(mark[:-1].decode(), None)
                raw = reencode_properties(named)
        unique_key = get_property(raw, _UNIQUE_KEY)
        if unique_key is None:
            unique_key = self._new_unique_key().encode()
            raw += b"UNIQ_KEY\x01" + unique_key + b"\x02"
        raw += self._suffix
        if len(raw) > PROPERTIES_BYTES_MAX:
            raise _too_long(raw)
        return raw, unique_key

    def _encoded(self, record: bytes, properties: bytes, unique_key: bytes) -> EncodedMessage:
        tag_hash = 0
        words: Sequence[bytes] = ()
        if b"TAGS\x01" in properties:
            tags = get_property(properties, _TAGS)
            tag_hash = self._hash(tags) if tags else 0
        if b"KEYS\x01" in properties:
            keys = get_property(properties, _KEYS)
            words = split_keys(keys) if keys else ()
        return EncodedMessage(record, tag_hash, unique_key, words)

    def _hash(self, tags: bytes) -> int:
        known = self._tag_hashes.get(tags)
        if known is None:
            if len(self._tag_hashes) >= _TAG_HASHES_MAX:
                self._tag_hashes.clear()
            known = self._tag_hashes[tags] = java_hash(trim(str(tags, "utf-8", "replace")))
        return known


def _without_words(properties: bytes) -> tuple[bytes, Sequence[bytes]]:
    """Remove the value of KEYS, which differs between most messages, from the properties.

    Returns:
        The remaining properties and the keys. If the value cannot be located cheaply, the
        unchanged properties and no keys.
    """
    at = properties.find(_KEYS_MARK)
    if at < 0 or (at and properties[at - 1] != 2):
        return properties, ()
    start = at + len(_KEYS_MARK)
    stop = properties.find(b"\x02", start)
    value = properties[start:stop]
    if stop < 0 or b"\x01" in value:
        return properties, ()
    return properties[:start] + properties[stop:], split_keys(value)


def _too_long(properties: bytes) -> MessageRejectedError:
    return MessageRejectedError(
        f"message properties of {len(properties)} bytes, including those that the "
        f"broker adds, exceed the limit of {PROPERTIES_BYTES_MAX}"
    )


def _check_body(body: bytes | memoryview) -> None:
    if len(body) > MESSAGE_BODY_BYTES_MAX:
        raise MessageRejectedError(
            f"message body of {len(body)} bytes exceeds {MESSAGE_BODY_BYTES_MAX}"
        )


def _check_stored(messages: Sequence[EncodedMessage]) -> None:
    total_bytes = sum([len(message.stored) for message in messages])
    if total_bytes > STORED_BYTES_MAX:
        raise MessageRejectedError(
            f"the {len(messages)} messages take {total_bytes} bytes when stored, "
            f"which exceeds the limit of {STORED_BYTES_MAX}"
        )
