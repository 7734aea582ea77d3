"""What is special about a message, and which kinds a topic takes. Pure.

RocketMQ's remoting clients have always mixed them, and so a topic takes all but priorities unless
its attribute `message.type` names one. The attribute holds for 5.x clients, who are told it in
routes. A topic with priorities takes all that need no order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final

from broker.grpc.statuses import CallRefusedError
from broker.messages.priorities import TYPE_ATTRIBUTE, has_priorities
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, MessageType
from dledger.model import TopicConfig

_ALL: Final = (MessageType.NORMAL, MessageType.FIFO, MessageType.DELAY, MessageType.TRANSACTION)
# What is known by its name alone; a group without a name is refused as one.
_BARE: Final = (MessageType.FIFO, MessageType.TRANSACTION)
_BY_NAME: Final[Mapping[str, Sequence[MessageType]]] = MappingProxyType(
    {type_.name: (type_,) for type_ in _ALL}
    | {"PRIORITY": (MessageType.PRIORITY, *(type_ for type_ in _ALL if type_ != MessageType.FIFO))}
)


def accepted_types(topic: TopicConfig) -> Sequence[MessageType]:
    """Returns the types that a topic takes."""
    return _BY_NAME.get(topic.attributes.get(TYPE_ATTRIBUTE, "").upper(), _ALL)


def type_of(system: pb.SystemProperties) -> MessageType:
    """Returns what a message is, by what it has, and by what its client calls it.

    Raises:
        CallRefusedError: It is of a type that this broker does not have, or of two at once.
    """
    named = system.message_type
    if named == MessageType.LITE or system.lite_topic:
        raise CallRefusedError(Code.NOT_IMPLEMENTED, "this broker has no lite topics")
    is_timed = system.HasField("delivery_timestamp")
    if not is_timed and not system.message_group:
        if named != MessageType.TRANSACTION and system.HasField("priority"):
            return MessageType.PRIORITY
        return MessageType(named) if named in _BARE else MessageType.NORMAL
    type_ = MessageType.DELAY if is_timed else MessageType.FIFO
    if named == MessageType.TRANSACTION or (is_timed and system.message_group):
        text = "a message is either in a group, or delayed, or in a transaction"
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
    return type_


def check_type(type_: MessageType, topic: TopicConfig) -> None:
    """Checks that a topic takes messages of a type.

    Raises:
        CallRefusedError: It does not.
    """
    if topic.attributes and type_ not in accepted_types(topic):
        text = (
            f"topic {topic.name} takes {accepted_types(topic)[0].name} messages, not {type_.name}"
        )
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)


def check_priority(priority: int, type_: MessageType, topic: TopicConfig | None) -> None:
    """Checks that a message's priority has an effect.

    Args:
        priority: As its client gave it.
        type_: The message's.
        topic: Where it goes; None if this replica does not know the topic.

    Raises:
        CallRefusedError: It has none.
    """
    if type_ == MessageType.FIFO:
        text = "a message is either in a group or has a priority"
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
    if topic is not None and not has_priorities(topic):
        text = (
            f"topic {topic.name} has no priorities: its attribute {TYPE_ATTRIBUTE} is not PRIORITY"
        )
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
    if priority < 0:
        raise CallRefusedError(Code.BAD_REQUEST, f"priority {priority} is below 0")
