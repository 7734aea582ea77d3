"""The rules that every broker applies to a message, whatever its topics and settings. No I/O.

The outbox applies them too, before a row is inserted.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from dledger.codes import GROUP_TOPIC_PREFIXES, TTL_PROPERTY
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.lite import check_lite_name
from dledger.message.properties import get_property

TTL_NAME: Final = TTL_PROPERTY.encode()
SCHEDULE_TOPIC: Final = "SCHEDULE_TOPIC_XXXX"
TIMER_TOPIC: Final = "rmq_sys_wheel_timer"
SELF_TEST_TOPIC: Final = "SELF_TEST_TOPIC"
OFFSET_MOVED_TOPIC: Final = "OFFSET_MOVED_EVENT"
# Topics that store messages on behalf of other topics.
CARRIER_TOPICS: Final = frozenset(
    {SCHEDULE_TOPIC, TIMER_TOPIC, "RMQ_SYS_TRANS_HALF_TOPIC", "TRANS_CHECK_MAX_TIME_TOPIC"}
)
# Internal topics to which clients may not send.
FORBIDDEN_SEND_TOPICS: Final = CARRIER_TOPICS | {
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    SELF_TEST_TOPIC,
    OFFSET_MOVED_TOPIC,
}

_DIGITS_MAX: Final = 18
_NUMBER: Final = re.compile(rf"-?[0-9]{{1,{_DIGITS_MAX}}}")


def has_ttl(properties: bytes) -> bool:
    """Return whether encoded properties give a message its own TTL.

    Raises:
        MessageRejectedError: The TTL is not a positive whole number.
    """
    text = get_property(properties, TTL_NAME) if TTL_NAME in properties else None
    if text is not None and not parse_ttl_ms(text):
        raise MessageRejectedError(
            f"{TTL_PROPERTY} = {text[:32].decode(errors='replace')!r} must be a positive whole "
            "number of milliseconds"
        )
    return text is not None


def parse_ttl_ms(text: bytes) -> int:
    """Return the value of a TTL property, or 0 if it is invalid."""
    return int(text) if text.isdigit() and len(text) <= _DIGITS_MAX else 0


def delay_number(named: Mapping[str, str], name: str) -> int | None:
    """Return the value of a delay property, or None if it is absent.

    Raises:
        MessageRejectedError: The value is not a number.
    """
    value = named.get(name)
    if value is None:
        return None
    if not _NUMBER.fullmatch(value.strip()):
        raise MessageRejectedError(f"{name} = {value[:32]!r} is not a number")
    return int(value)


def check_accepts_ids(topic: str) -> None:
    """Raise `MessageRejectedError` if a topic takes no messages with deduplication ids."""
    if topic.startswith(GROUP_TOPIC_PREFIXES):
        raise MessageRejectedError(
            f"topic {topic} is a retry or dead-letter topic: send without a deduplication id"
        )


def check_lite_message(lite_topic: str, properties: bytes) -> None:
    """Check a message for a lite topic.

    Raises:
        MessageRejectedError: The name is invalid, or the message has a time to live.
    """
    try:
        check_lite_name(lite_topic)
    except InvalidParameterError as error:
        raise MessageRejectedError(str(error)) from error
    if has_ttl(properties):
        raise MessageRejectedError("a message in a lite topic cannot have a time to live")
