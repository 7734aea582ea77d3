"""Message types of 5.x clients and the types that a topic accepts. No I/O.

RocketMQ's remoting clients mix types in one topic, so by default a topic accepts every type except
PRIORITY and LITE. The topic attribute `message.type` restricts it to one type. The attribute
applies to 5.x clients, which learn it from the route. A PRIORITY topic accepts every type except
FIFO.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final

from broker.grpc.statuses import CallRefusedError
from dledger.attributes import MESSAGE_TYPE
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, MessageType
from dledger.model import TopicConfig

_ALL: Final = (MessageType.NORMAL, MessageType.FIFO, MessageType.DELAY, MessageType.TRANSACTION)
# Types taken from the declared type alone. FIFO without a message group is refused later.
_BARE: Final = (MessageType.FIFO, MessageType.TRANSACTION)
_BY_NAME: Final[Mapping[str, Sequence[MessageType]]] = MappingProxyType(
    {type_.name: (type_,) for type_ in _ALL}
    | {"LITE": (MessageType.LITE,)}
    | {"PRIORITY": (MessageType.PRIORITY, *(type_ for type_ in _ALL if type_ != MessageType.FIFO))}
)


def accepted_types(topic: TopicConfig) -> Sequence[MessageType]:
    """Return the message types that a topic accepts."""
    return _BY_NAME.get(topic.attributes.get(MESSAGE_TYPE, "").upper(), _ALL)


def type_of(system: pb.SystemProperties) -> MessageType:
    """Determine a message's type from its properties and its declared type.

    Raises:
        CallRefusedError: The properties imply two types.
    """
    named = system.message_type
    is_timed = system.HasField("delivery_timestamp")
    if named == MessageType.LITE or system.lite_topic:
        if is_timed or system.message_group or named == MessageType.TRANSACTION:
            text = "a message in a lite topic cannot have a message group, delay or transaction"
            raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
        return MessageType.LITE
    if not is_timed and not system.message_group:
        if named != MessageType.TRANSACTION and system.HasField("priority"):
            return MessageType.PRIORITY
        return MessageType(named) if named in _BARE else MessageType.NORMAL
    type_ = MessageType.DELAY if is_timed else MessageType.FIFO
    if named == MessageType.TRANSACTION or (is_timed and system.message_group):
        text = "a message can have only one of: message group (FIFO), delivery time, transaction"
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
    return type_


def check_type(type_: MessageType, topic: TopicConfig) -> None:
    """Check that a topic accepts messages of a type.

    Raises:
        CallRefusedError: The topic does not accept the type.
    """
    if topic.attributes and type_ not in accepted_types(topic):
        text = (
            f"topic {topic.name} accepts {accepted_types(topic)[0].name} messages, not {type_.name}"
        )
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)


def check_priority(priority: int, type_: MessageType, topic: TopicConfig | None) -> None:
    """Check that a priority is valid for a message and its topic.

    Args:
        priority: The priority that the client set.
        type_: The message type.
        topic: The destination; None if this replica does not know the topic.

    Raises:
        CallRefusedError: The priority is negative or would have no effect.
    """
    if type_ == MessageType.FIFO:
        text = "a message cannot have both a message group and a priority"
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
    if topic is not None and not topic.has_priorities:
        text = f"topic {topic.name} has no priorities: its attribute {MESSAGE_TYPE} is not PRIORITY"
        raise CallRefusedError(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, text)
    if priority < 0:
        raise CallRefusedError(
            Code.BAD_REQUEST, (f"invalid priority {priority}: expected 0 or more")
        )
