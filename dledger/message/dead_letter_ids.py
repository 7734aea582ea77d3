"""The identity of a dead letter that a consumer group reads as a message. No I/O.

A dead letter's RETRY_TOPIC and ORIGIN_MESSAGE_ID name the message that failed, so they cannot tell
a retry of the dead letter from a retry of that message. Each copy of a dead letter therefore has an
ID in `Property.DEAD_LETTER_ID`: the topic and offset message ID of the first copy.

The message that failed may be a dead letter itself. Its ID then follows after a semicolon, and
applies again after a replay.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from dledger.codes import DEAD_LETTER_PREFIX, GROUP_TOPIC_PREFIXES
from dledger.message.properties import Property
from dledger.message.records import ReceivedMessage


class DeadLetterId(NamedTuple):
    """The location of a dead letter's first copy."""

    topic: str
    offset_message_id: str


def with_dead_letter_id(message: ReceivedMessage) -> dict[str, str]:
    """Return the properties for a copy of a message, with its ID if it is a dead letter."""
    properties, topic = dict(message.properties), message.topic
    if topic.startswith(DEAD_LETTER_PREFIX) and dead_letter_id(properties).topic != topic:
        own = DeadLetterId(topic, message.offset_message_id)
        _write_ids(properties, [own, *_read_ids(properties)])
    return properties


def retry_properties(message: ReceivedMessage, stored_topic: str) -> dict[str, str]:
    """Return the properties from which a message's retries take their identity.

    RocketMQ's 4.x clients keep a received message's properties when they send it on, so a message
    may name an origin although it is no retry or dead letter. That origin is left out, unless
    `stored_topic` is empty and thus unknown.
    """
    properties = with_dead_letter_id(message)
    if stored_topic and not stored_topic.startswith(GROUP_TOPIC_PREFIXES):
        for name in (Property.RETRY_TOPIC, Property.ORIGIN_MESSAGE_ID, Property.DEAD_LETTER_ID):
            properties.pop(name, None)
    return properties


def drop_dead_letter_id(properties: dict[str, str], topic: str) -> None:
    """Remove the ID of a dead letter of `topic`, from a message that is no copy of it."""
    if (ids := _read_ids(properties)) and ids[0].topic == topic:
        _write_ids(properties, ids[1:])


def dead_letter_id(properties: Mapping[str, str]) -> DeadLetterId:
    """Return the ID of the dead letter of which a message is a copy, with empty fields if none."""
    return next(iter(_read_ids(properties)), DeadLetterId("", ""))


def input_topics(properties: Mapping[str, str]) -> list[str]:
    """Return the topics under which a retry can be delivered: its dead letters', then its first."""
    topics = [*(each.topic for each in _read_ids(properties)), properties.get(Property.RETRY_TOPIC)]
    return [topic for topic in topics if topic]


def restore_dead_letter_topic(message: ReceivedMessage, subscribed: Container[str]) -> None:
    """Give a retry the topic and ID of the newest of its dead letters that the consumer reads."""
    ids = _read_ids(message.properties)
    for at, each in enumerate(ids):
        if each.topic in subscribed:
            message.topic = each.topic
            _write_ids(message.properties, ids[at:])
            return


def is_retry_for(message: ReceivedMessage, subscribed: Container[str]) -> bool:
    """Return whether a message of a retry topic is for a member with these subscriptions."""
    if (origin := message.properties.get(Property.RETRY_TOPIC)) is None:
        return True
    topics = (message.topic, origin, *(each.topic for each in _read_ids(message.properties)))
    return any(topic in subscribed for topic in topics)


def _read_ids(properties: Mapping[str, str]) -> list[DeadLetterId]:
    """Return a message's IDs, newest first."""
    text = properties.get(Property.DEAD_LETTER_ID)
    return [DeadLetterId(*each.partition(" ")[::2]) for each in text.split(";")] if text else []


def _write_ids(properties: dict[str, str], ids: Sequence[DeadLetterId]) -> None:
    if ids:
        properties[Property.DEAD_LETTER_ID] = ";".join(map(" ".join, ids))
    else:
        del properties[Property.DEAD_LETTER_ID]
