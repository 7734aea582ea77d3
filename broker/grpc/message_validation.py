"""Validation of names and messages in gRPC calls, and conversion to the stored form. No I/O.

The limits and status codes match RocketMQ's proxy. The exception is the maximum delay, which is the
same as for remoting clients. A resource's namespace is ignored, as in the proxy.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping
from hashlib import md5, sha1
from typing import Final, NamedTuple

from broker.grpc.message_conversion import milliseconds
from broker.grpc.message_types import check_priority, check_type, type_of
from broker.grpc.statuses import CallRefusedError
from broker.send.grpc_fast_path import SingleMessage
from broker.send.handler import SendHeader
from broker.system_topics import FORBIDDEN_SEND_TOPICS
from dledger.checksum import crc32
from dledger.codes import MESSAGE_BODY_BYTES_MAX, MessageFlag
from dledger.errors import InvalidParameterError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, DigestType, Encoding, MessageType
from dledger.lite import check_lite_name
from dledger.message import RESERVED_PROPERTIES, Property, validate_group, validate_topic
from dledger.model import TopicConfig

MESSAGE_GROUP_BYTES_MAX: Final = 64
USER_PROPERTIES_MAX: Final = 128
USER_PROPERTIES_BYTES_MAX: Final = 16 * 1024
_SHORT: Final = 1024  # tag and keys up to this many characters cannot exceed the size limit
RECOVERY_S_MAX: Final = 3600
TRACE_CONTEXT: Final = "TRACE_CONTEXT"

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_ANY_QUEUE: Final = -1
_PLAIN: Final = (MessageType.NORMAL, MessageType.PRIORITY)  # need no type-specific properties
_QUEUES_AS_TEMPLATE: Final = 2**31 - 1
_GZIP: Final = int(Encoding.GZIP)  # the highest known encoding
_ZLIB_OR_GZIP: Final = 47  # window bits that detect the header automatically
_PREPARED: Final = int(MessageFlag.TRANSACTION_PREPARED)


class ValidatedMessage(NamedTuple):
    """A message that passed validation.

    Attributes:
        type_: The message type.
        message: The properties and body to store.
    """

    type_: MessageType
    message: SingleMessage

    def header(self, topic: str) -> SendHeader:
        """Return the header of a send request for this message."""
        return SendHeader(
            producer_group=topic,  # receives transaction checks; see `heartbeats`
            topic=topic,
            default_topic_queue_count=_QUEUES_AS_TEMPLATE,
            queue_id=_ANY_QUEUE,  # the broker selects the queue; clients choose inconsistently
            sys_flag=_PREPARED if self.type_ == MessageType.TRANSACTION else 0,
            born_timestamp_ms=self.message.born_timestamp_ms,
            properties=self.message.properties,
            once=True,
        )


def check_message(
    message: pb.Message, topic: TopicConfig | None, *, now_ms: int, delay_max_ms: int
) -> ValidatedMessage:
    """Validate a message and convert it to the stored form.

    Args:
        message: The message as the client sent it.
        topic: The destination; None if this replica does not know the topic.
        now_ms: The current wall time.
        delay_max_ms: The maximum delay.

    Raises:
        CallRefusedError: The message is invalid.
    """
    system = message.system_properties
    type_ = type_of(system)
    if topic is not None and topic.attributes:
        check_type(type_, topic)
    unique_key, tag, keys, group = system.message_id, system.tag, "", ""
    _check(unique_key, "message id", Code.ILLEGAL_MESSAGE_ID)
    text = f"UNIQ_KEY\x01{unique_key}\x02"
    if tag:
        _check(tag, "tag", Code.ILLEGAL_MESSAGE_TAG)
        if "|" in tag:
            raise CallRefusedError(
                Code.ILLEGAL_MESSAGE_TAG, (f"invalid tag {tag[:80]!r}: must not contain '|'")
            )
        text += f"TAGS\x01{tag}\x02"
    if each := system.keys:
        for key in each:
            _check(key, "key", Code.ILLEGAL_MESSAGE_KEY)
        keys = " ".join(each)
        text += f"KEYS\x01{keys}\x02"
    if system.HasField("priority"):
        check_priority(system.priority, type_, topic)
        text += f"{Property.PRIORITY}\x01{system.priority}\x02"
    if type_ not in _PLAIN:
        named = _special(system, type_, now_ms + delay_max_ms)
        group = named.get(Property.SHARDING_KEY, "")
        text += _joined(named)
    if trace_context := system.trace_context:
        _check(trace_context, "trace context", Code.BAD_REQUEST)
        text += f"{TRACE_CONTEXT}\x01{trace_context}\x02"
    users = dict(message.user_properties)
    if users or len(tag) + len(keys) > _SHORT:
        _check_users(users, len(tag.encode()) + len(keys.encode()))
        text += _joined(users)
    born = system.born_timestamp
    born_ms = milliseconds(born) if born.seconds > 0 else now_ms
    body = _body(message.body, system)
    return ValidatedMessage(type_, SingleMessage(unique_key, tag, keys, group, text, born_ms, body))


def _joined(named: Mapping[str, str]) -> str:
    return "".join([f"{name}\x01{value}\x02" for name, value in named.items()])


def _special(
    system: pb.SystemProperties, type_: MessageType, deliver_ms_max: int
) -> dict[str, str]:
    """Return the properties of a FIFO, delayed, transactional or lite message."""
    if type_ == MessageType.LITE:
        try:
            return {Property.LITE_TOPIC: check_lite_name(system.lite_topic)}
        except InvalidParameterError as error:
            raise CallRefusedError(Code.ILLEGAL_LITE_TOPIC, str(error)) from error
    if type_ == MessageType.FIFO:
        group = system.message_group
        _check(group, "message group", Code.ILLEGAL_MESSAGE_GROUP)
        if len(group.encode()) >= MESSAGE_GROUP_BYTES_MAX:
            text = f"message group {group!r} is longer than {MESSAGE_GROUP_BYTES_MAX - 1} bytes"
            raise CallRefusedError(Code.ILLEGAL_MESSAGE_GROUP, text)
        return {Property.SHARDING_KEY: group}
    if type_ == MessageType.DELAY:
        deliver_ms = milliseconds(system.delivery_timestamp)
        if not 0 <= deliver_ms <= deliver_ms_max:
            text = (
                f"invalid delivery time {deliver_ms} ms: expected a Unix time no more "
                "than timers.delay_max_s in the future"
            )
            raise CallRefusedError(Code.ILLEGAL_DELIVERY_TIME, text)
        return {Property.TIMER_DELIVER_MS: str(deliver_ms)}
    named = {Property.TRANSACTION_PREPARED: "true"}
    if system.HasField("orphaned_transaction_recovery_duration"):
        seconds = system.orphaned_transaction_recovery_duration.seconds
        if not 0 <= seconds <= RECOVERY_S_MAX:
            text = (
                f"invalid transaction recovery duration {seconds} s: expected 0 to "
                f"{RECOVERY_S_MAX} s"
            )
            raise CallRefusedError(Code.BAD_REQUEST, text)
        named[Property.CHECK_IMMUNITY_SECONDS] = str(seconds)
    return named


def _check_users(users: Mapping[str, str], size: int) -> None:
    """Validate the names, values, count and total size of a message's user properties.

    `size` is the byte count of the tag and keys, which counts toward the same size limit.
    """
    if len(users) > USER_PROPERTIES_MAX:
        text = f"too many properties: {len(users)}, the limit is {USER_PROPERTIES_MAX}"
        raise CallRefusedError(Code.MESSAGE_PROPERTIES_TOO_LARGE, text)
    for name, value in users.items():
        _check(name, "property name", Code.ILLEGAL_MESSAGE_PROPERTY_KEY)
        _check(value, f"value of property {name[:80]}", Code.ILLEGAL_MESSAGE_PROPERTY_KEY)
        if name in RESERVED_PROPERTIES:
            text = f"property name {name} is reserved; choose another"
            raise CallRefusedError(Code.ILLEGAL_MESSAGE_PROPERTY_KEY, text)
        size += len(name.encode()) + len(value.encode())
    if size > USER_PROPERTIES_BYTES_MAX:
        text = (
            f"the tag, keys and properties total {size} bytes; the limit is "
            f"{USER_PROPERTIES_BYTES_MAX}"
        )
        raise CallRefusedError(Code.MESSAGE_PROPERTIES_TOO_LARGE, text)


def _check(text: str, label: str, code: Code) -> None:
    """Refuse text that is blank or contains control characters.

    Control characters are the delimiters of stored properties.
    """
    if not text or text.isspace():
        raise CallRefusedError(code, f"the {label} is blank")
    if not text.isprintable() and _CONTROL.search(text):
        raise CallRefusedError(code, f"the {label} contains control characters: {text[:80]!r}")


def _body(body: bytes, system: pb.SystemProperties) -> bytes:
    """Verify the digest and size of a body and return it uncompressed."""
    if system.HasField("body_digest"):
        _check_digest(body, system.body_digest)
    encoding = system.body_encoding
    if encoding == _GZIP:
        # Remoting consumers cannot decompress gzip.
        body = _inflated(body)
    elif encoding > _GZIP or encoding < 0:
        raise CallRefusedError(
            Code.BAD_REQUEST, (f"unknown body encoding {encoding}: expected IDENTITY or GZIP")
        )
    if not body:
        raise CallRefusedError(Code.MESSAGE_BODY_EMPTY, "the message has no body")
    if len(body) > MESSAGE_BODY_BYTES_MAX:
        text = f"the body exceeds {MESSAGE_BODY_BYTES_MAX} bytes"
        raise CallRefusedError(Code.MESSAGE_BODY_TOO_LARGE, text)
    return body


def _inflated(body: bytes) -> bytes:
    inflater = zlib.decompressobj(_ZLIB_OR_GZIP)
    try:
        inflated = inflater.decompress(body, MESSAGE_BODY_BYTES_MAX + 1)
    except zlib.error as error:
        raise CallRefusedError(
            Code.MESSAGE_CORRUPTED, f"the compressed body is corrupt: {error}"
        ) from error
    if not inflater.eof and len(inflated) <= MESSAGE_BODY_BYTES_MAX:
        raise CallRefusedError(Code.MESSAGE_CORRUPTED, "the compressed body is truncated")
    return inflated


def _check_digest(body: bytes, digest: pb.Digest) -> None:
    found = digest.checksum.upper()
    match digest.type:
        case DigestType.CRC32:  # clients differ in zero padding
            found, expected = found.lstrip("0"), f"{crc32(body):X}".lstrip("0")
        case DigestType.MD5:
            expected = md5(body, usedforsecurity=False).hexdigest().upper()
        case DigestType.SHA1:
            expected = sha1(body, usedforsecurity=False).hexdigest().upper()
        case _:
            return
    if found != expected:
        raise CallRefusedError(Code.MESSAGE_CORRUPTED, "the body does not match its digest")


def topic_name(topic: pb.Resource) -> str:
    """Return the validated name of a topic.

    Raises:
        CallRefusedError: The name is invalid or reserved for the broker.
    """
    name = topic.name
    try:
        validate_topic(name)
    except InvalidParameterError as error:
        raise CallRefusedError(Code.ILLEGAL_TOPIC, str(error)) from error
    if name in FORBIDDEN_SEND_TOPICS:
        raise CallRefusedError(Code.ILLEGAL_TOPIC, f"topic {name} is reserved for the broker")
    return name


def group_name(group: pb.Resource) -> str:
    """Return the validated name of a consumer group.

    Raises:
        CallRefusedError: The name is invalid.
    """
    try:
        validate_group(group.name)
    except InvalidParameterError as error:
        raise CallRefusedError(Code.ILLEGAL_CONSUMER_GROUP, str(error)) from error
    return group.name
