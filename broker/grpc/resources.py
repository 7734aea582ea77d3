"""Validation of topic and consumer group names in gRPC calls. No I/O.

A resource's namespace is ignored, as in RocketMQ's proxy.
"""

from __future__ import annotations

from broker.grpc.statuses import CallRefusedError
from broker.system_topics import FORBIDDEN_SEND_TOPICS
from dledger.errors import InvalidParameterError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from dledger.message import validate_group, validate_topic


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
