"""The identity of a dead letter that a consumer group reads as a message. No I/O.

A dead letter's RETRY_TOPIC and ORIGIN_MESSAGE_ID name the message that failed, so they cannot tell
a retry of the dead letter from a retry of that message. Each copy of a dead letter therefore has an
ID in `Property.DEAD_LETTER_ID`: the topic and offset message ID of the first copy.

The message that failed may be a dead letter itself. Its ID then follows after a semicolon, and
applies again after a replay.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import NamedTuple

from dledger.codes import DEAD_LETTER_PREFIX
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
        ids = f"{topic} {message.offset_message_id}", properties.get(Property.DEAD_LETTER_ID)
        properties[Property.DEAD_LETTER_ID] = ";".join(filter(None, ids))
    return properties


def drop_dead_letter_id(properties: dict[str, str], topic: str) -> None:
    """Remove the ID of a dead letter of `topic`, from a message that is no copy of it."""
    if dead_letter_id(properties).topic == topic:
        earlier = properties.pop(Property.DEAD_LETTER_ID).partition(";")[2]
        if earlier:
            properties[Property.DEAD_LETTER_ID] = earlier


def dead_letter_id(properties: Mapping[str, str]) -> DeadLetterId:
    """Return the ID of the dead letter of which a message is a copy, with empty fields if none."""
    newest = properties.get(Property.DEAD_LETTER_ID, "").partition(";")[0]
    topic, _, offset_message_id = newest.partition(" ")
    return DeadLetterId(topic, offset_message_id)


def input_topics(properties: Mapping[str, str]) -> list[str]:
    """Return the topics under which a retry can be delivered: its dead letters', then its first."""
    ids = properties.get(Property.DEAD_LETTER_ID, "").split(";")
    topics = [*(each.partition(" ")[0] for each in ids), properties.get(Property.RETRY_TOPIC, "")]
    return [topic for topic in topics if topic]


def restore_dead_letter_topic(message: ReceivedMessage, subscribed: Container[str]) -> None:
    """Give a retry the topic and ID of the newest of its dead letters that the consumer reads."""
    ids = message.properties.get(Property.DEAD_LETTER_ID, "").split(";")
    for at, each in enumerate(ids):
        if (topic := each.partition(" ")[0]) in subscribed:
            message.topic, message.properties[Property.DEAD_LETTER_ID] = topic, ";".join(ids[at:])
            return
