"""When a message becomes a dead letter, and what becomes of one that failed before that. Pure.

A message that a consumer could not process comes again to its group only, through the group's retry
topic, after a delay that grows with every failure. A group tries `retry_max` times again (16 by
default, negative: without end). Then the message goes to the group's dead-letter topic:

    sent back (`send_back`)           by a consumer that pulls; also at once, if it says so
    popped (`deliveries_max`)         as soon as the last delivery was not acknowledged in time
    sent on (`is_beyond_retries`)     by a consumer in order, which tries again by itself
    given up (`popping/giving_up`)    by a 5.x consumer that has it

Beside what RocketMQ notes in the message (RETRY_TOPIC, ORIGIN_MESSAGE_ID, DLQ_ORIGIN_…) we keep why
it failed last and when it failed:

    DL_RETRY_REASON   what the consumer said, at most 512 characters
    DL_RETRY_HISTORY  times of the failures in ms, joined by commas; the newest 32

What does not fit into the properties is left out; see `broker.messages.copies`.

Source: RocketMQ `AbstractSendMessageProcessor`, `SendMessageProcessor`. We differ: a group whose
maximum is negative retries without end.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from broker import names
from broker.messages.copies import RETRY_HISTORY, RETRY_REASON, make_fit, make_room
from dledger.message import (
    RECONSUME_TIMES_MAX,
    Property,
    ReceivedMessage,
    decode_properties,
    encode_properties,
)
from dledger.model import GroupConfig

REASON_LENGTH_MAX: Final = 512
HISTORY_COUNT_MAX: Final = 32
FIRST_RETRY_LEVEL: Final = 3
# What says, while a message waits, where it goes and when, but for the topic.
PARKING_BYTES: Final = 80
DELAY_PROPERTIES: Final = (
    Property.DELAY,
    Property.TIMER_DELAY_SECONDS,
    Property.TIMER_DELAY_MS,
    Property.TIMER_DELIVER_MS,
    Property.TIMER_OUT_MS,
)


class SendBack(NamedTuple):
    """Where a failed message goes.

    Attributes:
        topic: The group's retry or dead-letter topic.
        delay_level: How long it waits; 0 for a dead letter.
        properties: To be stored with it.
        reconsume_times: Failures so far, this one included.
    """

    topic: str
    delay_level: int
    properties: dict[str, str]
    reconsume_times: int

    @property
    def is_dead(self) -> bool:
        """Whether the group will not get it again."""
        return names.is_dead_letter_topic(self.topic)


def send_back(
    message: ReceivedMessage,
    group: GroupConfig,
    *,
    delay_level: int,
    reconsume_max: int | None,
    reason: str,
    now_ms: int,
) -> SendBack:
    """Returns what becomes of a message that failed.

    One whose properties leave no room for what must be noted to try it again is dead at once.

    Args:
        message: As the consumer got it; its properties as stored.
        group: The consumer's group.
        delay_level: Negative: dead at once. 0: the broker chooses. Otherwise: this one.
        reconsume_max: The consumer's own maximum, None for the group's.
        reason: Why it failed; may be empty.
        now_ms: The present.
    """
    limit = group.retry_max if reconsume_max is None or reconsume_max < 0 else reconsume_max
    is_dead = delay_level < 0 or 0 <= limit <= message.reconsume_times
    times = min(message.reconsume_times + 1, RECONSUME_TIMES_MAX)
    retry_topic = names.retry_topic(group.name)
    properties = dict(message.properties)
    properties.setdefault(Property.RETRY_TOPIC, message.topic)
    properties.setdefault(Property.ORIGIN_MESSAGE_ID, message.offset_message_id)
    for name in DELAY_PROPERTIES:
        properties.pop(name, None)
    history = [word for word in properties.get(RETRY_HISTORY, "").split(",") if word]
    properties[RETRY_HISTORY] = ",".join([*history, str(now_ms)][-HISTORY_COUNT_MAX:])
    if cleaned := clean_reason(reason):
        properties[RETRY_REASON] = cleaned
    origin = properties[Property.RETRY_TOPIC], properties[Property.ORIGIN_MESSAGE_ID]
    if not is_dead and make_room(properties, PARKING_BYTES + len(retry_topic)):
        level = delay_level or FIRST_RETRY_LEVEL + message.reconsume_times
        properties[Property.DELAY] = str(level)
        return SendBack(retry_topic, level, properties, times)
    properties[Property.DEAD_LETTER_ORIGIN_TOPIC] = origin[0]
    properties[Property.DEAD_LETTER_ORIGIN_MESSAGE_ID] = origin[1]
    make_fit(properties)
    return SendBack(names.dead_letter_topic(group.name), 0, properties, times)


def is_beyond_retries(
    group: GroupConfig, *, reconsume_times: int, reconsume_max: int | None
) -> bool:
    """Says whether a message sent to the group's retry topic goes to the dead letters instead."""
    limit = group.retry_max if reconsume_max is None or reconsume_max < 0 else reconsume_max
    return 0 <= limit < reconsume_times


def deliveries_max(group: GroupConfig, reconsume_times: Callable[[], int]) -> int | None:
    """Returns how often a popped message is given out before it is dead, None without end.

    Args:
        group: Whose consumers get it.
        reconsume_times: Returns how often it had failed when it was stored.
    """
    return None if group.retry_max < 0 else max(1, group.retry_max + 1 - reconsume_times())


def without_delay(properties: str) -> str:
    """Returns a properties string without what would delay a dead letter."""
    named = decode_properties(properties.encode(errors="replace"))
    for name in DELAY_PROPERTIES:
        named.pop(name, None)
    return encode_properties(named).decode()


def clean_reason(reason: str) -> str:
    """Returns a reason that may stand in a property: printable, of bounded length."""
    text = reason.encode(errors="replace").decode()
    text = "".join(char if char.isprintable() else " " for char in text)
    return " ".join(text.split())[:REASON_LENGTH_MAX]
