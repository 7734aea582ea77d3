"""Attributes that the leader sets by itself, and the check that no change undoes another."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

import msgspec

from broker.context import BrokerContext
from broker.replicated import commands
from broker.replicated.command_types import CommandType
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import FlowControlError
from dledger.model import GroupConfig, TopicConfig

logger = logging.getLogger(__name__)

_ALL: Final = 1 << 40


class TopicChangingError(FlowControlError):
    """The topic is being changed or deleted. Nothing took effect; try again."""


def check_unchanged(context: BrokerContext, name: str, topic: TopicConfig | None) -> None:
    """Check that a changed copy of a topic, or a new one, may be proposed in this loop iteration.

    Raises:
        TopicChangingError: `topic` is outdated, or a change of it is in the log but not applied.
            The copy would undo that change.
    """
    if context.store.topic(name) != topic or name in changing_topics(context):
        raise TopicChangingError(f"topic {name} is being changed; try again")


def encode_with_attribute(
    context: BrokerContext, topic: TopicConfig, name: str, value: str | None
) -> bytes:
    """Return the command that sets or removes an attribute. Raises like `check_unchanged`."""
    check_unchanged(context, topic.name, topic)
    changed = {**topic.attributes, name: value}
    attributes = {key: text for key, text in changed.items() if text is not None}
    return commands.encode_put_topic(msgspec.structs.replace(topic, attributes=attributes))


def is_undecided(context: BrokerContext, topic: TopicConfig) -> bool:
    """Return whether nobody has said if a user's topic is kept until consumed.

    One of the `named_topics` counts once it has messages, because a task queue may have its name.
    """
    if topic.name in context.config.named_topics and KEEP_UNTIL_CONSUMED not in topic.attributes:
        bounds = partial(context.store.queue_bounds, topic.topic_id)
        return any(low < high for low, high in map(bounds, range(topic.read_queue_count)))
    return not (
        KEEP_UNTIL_CONSUMED in topic.attributes
        or topic.name.startswith(GROUP_TOPIC_PREFIXES)
        or context.is_system_topic(topic.name)
    )


async def keep_until_consumed(context: BrokerContext, topic: TopicConfig, reason: str) -> None:
    """Mark a topic as kept until consumed.

    Raises:
        DLedgerError: As for `encode_with_attribute` and `RaftNode.submit`.
    """
    await context.raft.submit(encode_with_attribute(context, topic, KEEP_UNTIL_CONSUMED, "true"))
    logger.info("topic is now kept until consumed: topic=%s reason=%s", topic.name, reason)


async def adopt_attributes(
    context: BrokerContext, name: str, attributes: Mapping[str, str], source: str
) -> None:
    """Give a topic, if it exists, attributes that it has in the broker group `source`.

    Raises:
        DLedgerError: As for `encode_with_attribute` and `RaftNode.submit`.
    """
    for attribute, value in attributes.items():
        if (topic := context.store.topic(name)) is None:
            return
        await context.raft.submit(encode_with_attribute(context, topic, attribute, value))
        logger.info(
            "topic has adopted an attribute of another broker group: topic=%s %s=%s source=%s",
            *(name, attribute, value, source),
        )


def changing_topics(context: BrokerContext, *, with_resets: bool = False) -> set[str]:
    """Return the topics whose change, deletion or offset reset is in the log but not applied."""
    names = set()
    for body in _unapplied(context):
        if body[0] == CommandType.PUT_TOPIC:
            names.add(commands.decode_entry(body).config.name)
        elif body[0] in (CommandType.DELETE_TOPIC, CommandType.DELETE_QUEUE):
            names.add(commands.decode_entry(body).name)
        elif with_resets and body[0] == CommandType.RESET_OFFSETS:
            names.add(commands.decode_entry(body).topic)
    return names


def latest_group(context: BrokerContext, name: str) -> GroupConfig | None:
    """Return a consumer group's record as it will be when the whole log is applied."""
    group = context.store.group(name)
    for body in _unapplied(context):
        if body[0] == CommandType.PUT_GROUP:
            put = commands.decode_entry(body)
            if put.config.name == name and (group is None or not put.only_create):
                group = put.config
        elif body[0] == CommandType.DELETE_GROUP and commands.decode_entry(body).name == name:
            group = None
    return group


def _unapplied(context: BrokerContext) -> Iterator[bytes | bytearray | memoryview]:
    index = context.store.applied_index + 1
    while entries := context.log.read_entries(index, _ALL, _ALL):
        yield from (entry.body for entry in entries)
        index += len(entries)
