"""Topic, consumer group and quota checks shared by pull and pop requests."""

from __future__ import annotations

from broker.activity.consumer_activity import Refusal
from broker.context import BrokerContext
from broker.replicated.forced_switch import is_only_rewind
from broker.replicated.lite_table import LiteTable
from broker.replicated.offset_resets import Key
from broker.topics.auto_creation import AutoCreator
from dledger.attributes import PAUSED, value_of
from dledger.codes import Permission
from dledger.errors import (
    InvalidParameterError,
    NotLeaderError,
    PermissionDeniedError,
    TopicNotFoundError,
)
from dledger.message import validate_group
from dledger.model import GroupConfig, TopicConfig

_READ = int(Permission.READ)


def readable_topic(
    context: BrokerContext, name: str, queue_id: int, *, any_queue: bool = False
) -> TopicConfig:
    """Return a topic's configuration after checking that the given queue is readable.

    If `any_queue` is true, queue ID -1 is accepted and means all queues.

    Raises:
        NotLeaderError: This replica does not know the topic, but the leader may.
        TopicNotFoundError: The topic does not exist.
        PermissionDeniedError: The topic is not readable.
        InvalidParameterError: The queue ID is out of range.
    """
    topic = context.store.topic(name)
    if topic is None:
        if not context.raft.is_serving:
            raise NotLeaderError(context.raft.leader_id, context.raft.term)
        raise TopicNotFoundError(f"topic[{name}] not exist, apply first please!")
    check_readable(topic)
    lowest = -1 if any_queue else 0
    if not lowest <= queue_id < topic.read_queue_count:
        raise InvalidParameterError(
            f"queueId[{queue_id}] is illegal, topic:[{topic.name}] "
            f"topicConfig.readQueueNums:[{topic.read_queue_count}]"
        )
    return topic


def check_readable(topic: TopicConfig) -> None:
    """Raise `PermissionDeniedError` if a topic is closed for reading."""
    if not topic.permission & _READ:
        raise PermissionDeniedError(f"the topic[{topic.name}] pulling message is forbidden")


def check_may_consume(group: GroupConfig) -> None:
    """Raise `PermissionDeniedError` if consumption is disabled for a consumer group."""
    if not group.consume_enable:
        raise PermissionDeniedError(f"subscription group no permission, {group.name}")


def is_paused(context: BrokerContext, name: str) -> bool:
    """Return whether a consumer group's reads must find nothing."""
    group = context.store.group(name)
    return group is not None and PAUSED in group.attributes and value_of(group.attributes, PAUSED)


def check_group(context: BrokerContext, creator: AutoCreator, name: str, topic: str) -> None:
    """Check that a consumer group may read now, creating it in the background if needed.

    Raises:
        PullQuotaExceededError: The group's quota is exhausted.
        DLedgerError: As for `check_group_may_consume`.
    """
    group = check_group_may_consume(context, creator, name)
    context.quotas.check_pull(group, context.clock.monotonic(), topic)


def check_group_may_consume(
    context: BrokerContext, creator: AutoCreator, name: str
) -> GroupConfig | None:
    """Return a consumer group that may consume, or None if it is being created.

    Raises:
        PermissionDeniedError: Consumption is disabled for the group, or its team has too many.
        GroupNotFoundError: The group does not exist and may not be created automatically.
        InvalidParameterError: The group name is invalid.
    """
    group = context.store.group(name)
    if group is None:
        validate_group(name)
        if error := creator.group_refusal(name):
            context.activity.refused(name, Refusal(context.clock.wall_ms(), "", str(error)))
            raise error
        creator.ensure_group_soon(name)
    else:
        check_may_consume(group)
    return group


def check_not_lite(context: BrokerContext, topic: TopicConfig, group: str) -> None:
    """Raise `PermissionDeniedError` if a consumer group consumes the topic's lite topics."""
    if topic.is_lite and LiteTable(context.store.rows, topic.topic_id).group(group) is not None:
        raise PermissionDeniedError(
            f"consumer group {group} consumes the lite topics of {topic.name}: use a lite "
            "consumer, or another group to read the parent topic as a whole"
        )


def read_limits(context: BrokerContext, group: str, count: int, size_bytes: int) -> tuple[int, int]:
    """Return the count and size limits of a read, reduced to the consumer group's unused quota."""
    config = context.store.group(group)
    return context.quotas.trim_pull(config, count, size_bytes, context.clock.monotonic())


def charge_quota(context: BrokerContext, group: str, count: int, size_bytes: int) -> None:
    """Charge messages to a consumer group's quota."""
    config = context.store.group(group)
    context.quotas.pulled(config, count, size_bytes, context.clock.monotonic())


def is_behind_rewind(context: BrokerContext, key: Key, target: int, offset: int) -> bool:
    """Return whether an offset is below the target of a pending reset that only takes back.

    A forced switch makes such resets. A consumer that is further back has followed it already.
    """
    return offset < target and is_only_rewind(context.store.rows, key)
