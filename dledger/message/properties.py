"""The properties string of a message: `name 0x01 value 0x02`, repeated.

Names and values cannot contain the separators, and readers drop empty names and values. The encoder
refuses properties that would not survive a round trip.
"""

from __future__ import annotations

from collections.abc import Mapping

from dledger.codes import PROPERTIES_BYTES_MAX
from dledger.errors import MessageRejectedError

# Layout of a properties string that starts with a 32-digit unique key.
KEY_MARK = b"UNIQ_KEY\x01"
KEY_BYTES = 32
_KEY_AT = len(KEY_MARK)
_KEY_STOP = _KEY_AT + KEY_BYTES
_REST_AT = _KEY_STOP + 1
_CACHED_MAX = 64


class Property:
    """Names of RocketMQ's system properties."""

    KEYS = "KEYS"
    TAGS = "TAGS"
    WAIT = "WAIT"
    DELAY = "DELAY"
    UNIQUE_KEY = "UNIQ_KEY"
    PRODUCER_GROUP = "PGROUP"
    TRANSACTION_PREPARED = "TRAN_MSG"
    TRANSACTION_ID = "__transactionId__"
    CHECK_IMMUNITY_SECONDS = "CHECK_IMMUNITY_TIME_IN_SECONDS"
    TRANSACTION_CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
    PREPARED_QUEUE_OFFSET = "TRAN_PREPARED_QUEUE_OFFSET"
    REAL_TOPIC = "REAL_TOPIC"
    REAL_QUEUE_ID = "REAL_QID"
    RETRY_TOPIC = "RETRY_TOPIC"
    ORIGIN_MESSAGE_ID = "ORIGIN_MESSAGE_ID"
    RECONSUME_TIME = "RECONSUME_TIME"
    RECONSUME_TIMES_MAX = "MAX_RECONSUME_TIMES"
    DEAD_LETTER_ORIGIN_TOPIC = "DLQ_ORIGIN_TOPIC"
    DEAD_LETTER_ORIGIN_MESSAGE_ID = "DLQ_ORIGIN_MESSAGE_ID"
    OFFSET_MIN = "MIN_OFFSET"
    OFFSET_MAX = "MAX_OFFSET"
    CONSUME_START_TIME = "CONSUME_START_TIME"
    REGION = "MSG_REGION"
    TRACE_ON = "TRACE_ON"
    CLUSTER = "CLUSTER"
    INSTANCE_ID = "INSTANCE_ID"
    SHARDING_KEY = "__SHARDINGKEY"
    PRIORITY = "_SYS_MSG_PRIORITY_"
    LITE_TOPIC = "__LITE_TOPIC"
    POP_CHECKPOINT = "POP_CK"
    TIMER_DELAY_SECONDS = "TIMER_DELAY_SEC"
    TIMER_DELAY_MS = "TIMER_DELAY_MS"
    TIMER_DELIVER_MS = "TIMER_DELIVER_MS"
    TIMER_OUT_MS = "TIMER_OUT_MS"
    CORRELATION_ID = "CORRELATION_ID"
    REPLY_TO_CLIENT = "REPLY_TO_CLIENT"
    TTL = "TTL"
    CRC32 = "__CRC32#"
    TRACE_CONTEXT = "TRACE_CONTEXT"
    BUYER_ID = "BUYER_ID"
    # On a recovered message: `TOPIC@MS`, when it first entered that topic. Its TTL began then.
    ARRIVE_TIME = "ARRIVE_TIME"
    # dledger extension: the offset message ID that a recovered message had when it was first lost.
    FORMER_ID = "dlFormerId"
    # dledger extension: the user who opened a transaction. Set only on the half message.
    OPENER = "dlOpener"
    # dledger extension: when the requester stops waiting, by the broker's clock. Set on a reply.
    REPLY_DEADLINE_MS = "dlReplyDeadline"
    # dledger extension: see `dledger.message.dead_letter_ids`.
    DEAD_LETTER_ID = "dlDeadLetterId"
    # dledger extension: the one group of lite consumers that gets a replayed dead letter.
    ONLY_FOR_GROUP = "dlOnlyForGroup"


# Names that user properties may not use, because brokers and clients interpret them.
RESERVED_PROPERTIES = frozenset(
    value for name, value in vars(Property).items() if not name.startswith("_")
) | {
    "EXTEND_UNIQ_INFO",
    "TRANSFER_FLAG",
    "CORRECTION_FLAG",
    "MQ2_FLAG",
    "REDIRECT",
    "INNER_NUM",
    "INNER_BASE",
    "INNER_MULTI_DISPATCH",
    "INNER_MULTI_QUEUE_OFFSET",
    "DUP_INFO",
    "PUSH_REPLY_TIME",
    "MSG_TYPE",
    "POP_CK_OFFSET",
    "1ST_POP_TIME",
    "TIMER_ENQUEUE_MS",
    "TIMER_DEQUEUE_MS",
    "TIMER_ROLL_TIMES",
    "TIMER_DEL_UNIQKEY",
    "TIMER_DELAY_LEVEL",
    "__BORNHOST",
    "BORN_TIMESTAMP",
    "PROPERTY_FORWARD_QUEUE_ID",
}


def property_text(value: object) -> str:
    """Return the text to store. Formatting a `(str, Enum)` would give its name, not its value."""
    return str.__str__(value if isinstance(value, str) else f"{value}")


def encode_properties(properties: Mapping[str, str]) -> bytes:
    """Encode a properties string, which ends in 0x02 unless it is empty.

    Raises:
        MessageRejectedError: A name or value is empty, cannot be encoded or contains a separator,
            or the result exceeds 32,767 bytes.
    """
    if not properties:
        return b""
    try:
        pairs = list(map("\x01".join, properties.items()))
    except TypeError:  # not all are strings
        pairs = ["\x01".join(map(property_text, pair)) for pair in properties.items()]
    try:
        raw = "\x02".join(pairs).encode() + b"\x02"
    except UnicodeEncodeError as exc:
        raise MessageRejectedError(
            "message properties contain a lone surrogate, which UTF-8 cannot encode"
        ) from exc
    count = len(properties)
    if raw.count(b"\x01") != count or raw.count(b"\x02") != count:
        raise MessageRejectedError(
            "message property names and values may not contain the bytes 0x01 and 0x02"
        )
    if raw.startswith(b"\x01") or b"\x02\x01" in raw or b"\x01\x02" in raw:
        raise MessageRejectedError("message property names and values may not be empty")
    if len(raw) > PROPERTIES_BYTES_MAX:
        raise MessageRejectedError(
            f"message properties of {len(raw)} bytes exceed the limit of {PROPERTIES_BYTES_MAX}"
        )
    return raw


def reencode_properties(properties: Mapping[str, str]) -> bytes:
    """Encode the properties for a copy of a stored message. Raises like `encode_properties`.

    A value may contain 0x01, because other clients send that and it decodes unambiguously.
    """
    try:
        return encode_properties(properties)
    except MessageRejectedError:  # apply the other rules
        encode_properties({name: value.replace("\x01", " ") for name, value in properties.items()})
    return "".join(f"{name}\x01{value}\x02" for name, value in properties.items()).encode()


def decode_properties(raw: bytes) -> dict[str, str]:
    """Decode a properties string. If a name is repeated, the last value wins.

    As in other implementations, entries without a separator, a name or a value are dropped. Invalid
    UTF-8 becomes U+FFFD.
    """
    properties: dict[str, str] = {}
    for piece in raw.decode("utf-8", "replace").split("\x02"):
        name, _, value = piece.partition("\x01")
        if name and value:
            properties[name] = value
    return properties


class PropertiesCache:
    """Caching decoder for properties strings that differ only in a leading unique key.

    dledger's producers write such strings. The part after the key is decoded once and copied for
    later strings with the same suffix. Other strings go to `decode_properties`.
    """

    __slots__ = ("_known",)

    def __init__(self) -> None:
        # Suffix after the key -> properties with an empty key; {} if the suffix has another key.
        self._known: dict[bytes, dict[str, str]] = {}

    def decode(self, raw: bytes) -> dict[str, str]:
        """Return the same as `decode_properties`."""
        key = raw[_KEY_AT:_KEY_STOP]
        # An alphanumeric key cannot contain a separator.
        if raw.startswith(KEY_MARK) and raw[_KEY_STOP:_REST_AT] == b"\x02" and key.isalnum():
            known = self.for_suffix(raw[_REST_AT:])
            if known:
                properties = known.copy()
                properties[Property.UNIQUE_KEY] = key.decode()
                return properties
        return decode_properties(raw)

    def for_suffix(self, rest: bytes) -> dict[str, str]:
        """Decode and cache the properties that follow a leading unique key.

        Args:
            rest: The bytes after the unique key and its separator.

        Returns:
            The properties, starting with an empty placeholder for the unique key, or an empty dict
            if
            `rest` contains another unique key. Do not modify the result.
        """
        known = self._known.get(rest)
        return self._learn(rest) if known is None else known

    def _learn(self, rest: bytes) -> dict[str, str]:
        others = decode_properties(rest)
        known = {Property.UNIQUE_KEY: "", **others} if Property.UNIQUE_KEY not in others else {}
        if len(self._known) < _CACHED_MAX:
            self._known[rest] = known
        return known


def split_keys(value: bytes) -> list[bytes]:
    """Return the keys in a KEYS property. Only U+0020 separates them, as in RocketMQ."""
    words = value.split(b" ")
    return [word for word in words if word] if b"" in words else words


def get_property(raw: bytes, name: bytes) -> bytes | None:
    """Return one value out of a properties string without decoding the others.

    Returns:
        The value, or `None` if the name is absent or its value empty.
    """
    key = name + b"\x01"
    if raw.startswith(key):
        start = len(key)
    else:
        at = raw.find(b"\x02" + key)
        if at < 0:
            return None
        start = at + 1 + len(key)
    end = raw.find(b"\x02", start)
    return (raw[start:] if end < 0 else raw[start:end]) or None
