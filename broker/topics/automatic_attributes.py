"""Topic attributes that the leader sets by itself."""

from __future__ import annotations

from typing import Final

import msgspec

from broker.context import BrokerContext
from broker.replicated import commands
from broker.replicated.command_types import CommandType
from dledger.errors import FlowControlError
from dledger.model import TopicConfig

_ALL: Final = 1 << 40


class TopicChangingError(FlowControlError):
    """The topic is being changed or deleted. Nothing took effect; try again."""


def encode_with_attribute(
    context: BrokerContext, topic: TopicConfig, name: str, value: str
) -> bytes:
    """Return the command that adds an attribute to a topic. Propose it in this loop iteration.

    Raises:
        TopicChangingError: `topic` is outdated, or a change of it is in the log but not applied.
            The command would undo that change.
    """
    if context.store.topic(topic.name) != topic or _is_changing(context, topic.name):
        raise TopicChangingError(f"topic {topic.name} is being changed; try again")
    attributes = {**topic.attributes, name: value}
    return commands.encode_put_topic(msgspec.structs.replace(topic, attributes=attributes))


def _is_changing(context: BrokerContext, name: str) -> bool:
    index = context.store.applied_index + 1
    while entries := context.log.read_entries(index, _ALL, _ALL):
        for body in (entry.body for entry in entries):
            if body[0] == CommandType.PUT_TOPIC and commands.decode_entry(body).config.name == name:
                return True
            if body[0] == CommandType.DELETE_TOPIC and commands.decode_entry(body).name == name:
                return True
        index += len(entries)
    return False
