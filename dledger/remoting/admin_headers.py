"""Typed headers of administrative requests to brokers.

They cover statistics, consumer inspection, message lookup, offset resets and topic configuration.
See `headers` for the conventions.
"""

from __future__ import annotations

from msgspec import Struct, field

from dledger.codes import EXT_OFFSET_EPOCH
from dledger.model import TopicConfig
from dledger.remoting.headers import CreateTopicHeader, Int32, Int64


class ViewStatisticsHeader(Struct, kw_only=True):
    """Header of the VIEW_BROKER_STATS_DATA request."""

    name: str = field(name="statsName")
    key: str = field(name="statsKey")


class ConsumeTimeSpanHeader(Struct, kw_only=True):
    """Header of the QUERY_CONSUME_TIME_SPAN request."""

    topic: str
    group: str


class QueryConsumeQueueHeader(Struct, kw_only=True):
    """QUERY_CONSUME_QUEUE. The response includes filter results only if `group` is set."""

    topic: str
    queue_id: Int32 = field(name="queueId")
    index: Int64
    count: Int32
    group: str = field(name="consumerGroup", default="")


class QueryTopicsOfGroupHeader(Struct, kw_only=True):
    """Header of the QUERY_TOPICS_BY_CONSUMER request."""

    group: str


class QuerySubscriptionHeader(Struct, kw_only=True):
    """Header of the QUERY_SUBSCRIPTION_BY_CONSUMER request."""

    group: str
    topic: str


class GetConsumerStatusHeader(Struct, kw_only=True):
    """INVOKE_BROKER_TO_GET_CONSUMER_STATUS. An empty `client_address` selects all members."""

    topic: str
    group: str
    client_address: str = field(name="clientAddr", default="")


class GetRunningInfoHeader(Struct, kw_only=True):
    """GET_CONSUMER_RUNNING_INFO; relayed to the client."""

    group: str = field(name="consumerGroup")
    client_id: str = field(name="clientId")
    wants_stacks: bool = field(name="jstackEnable", default=False)


class ConsumeDirectlyHeader(Struct, kw_only=True):
    """CONSUME_MESSAGE_DIRECTLY; relayed to the client with the message as its body."""

    group: str = field(name="consumerGroup")
    client_id: str = field(name="clientId", default="")
    message_id: str = field(name="msgId", default="")
    broker_name: str = field(name="brokerName", default="")
    topic: str = ""
    topic_flags: Int32 = field(name="topicSysFlag", default=0)
    group_flags: Int32 = field(name="groupSysFlag", default=0)


class SubscriptionDifferencesHeader(Struct, kw_only=True):
    """Header of GET_SUBSCRIPTION_DIFFERENCES (dledger extension).

    An empty `group` selects all consumer groups.
    """

    group: str = ""


class BacklogHeader(Struct, kw_only=True):
    """Header of GET_BACKLOG (dledger extension), which reports a consumer group's progress.

    Attributes:
        group: The consumer group.
        topic, queue_id, offset: A message whose queue and lease the response must include.
    """

    group: str
    topic: str = ""
    queue_id: Int32 = field(name="queueId", default=0)
    offset: Int64 = 0


class DeleteDeadLettersHeader(Struct, kw_only=True, rename="camel"):
    """Header of DELETE_DEAD_LETTERS (dledger extension). `offset` is the first one to keep."""

    group: str
    queue_id: int
    offset: int
    offset_epoch: Int64 | None = field(name=EXT_OFFSET_EPOCH, default=None)


class ListTimersHeader(Struct, kw_only=True):
    """LIST_TIMERS (dledger extension).

    Attributes:
        topic: Destination topic. Empty selects all topics that the user may see.
        unique_key: If set, list only copies of this message.
        count: Maximum number of results.
        key: If set, list only messages with this key.
        with_message: Include the first message itself. Needs Sub on its topic.
    """

    topic: str = ""
    unique_key: str = field(name="uniqueKey", default="")
    count: Int32 = 100
    key: str = ""
    with_message: bool = field(name="withMessage", default=False)


class FindMessagesHeader(Struct, kw_only=True):
    """FIND_MESSAGES (dledger extension): search all topics by key or unique key."""

    key: str


class TranslateOffsetHeader(Struct, kw_only=True):
    """TRANSLATE_OFFSET (dledger extension). `offset` may predate a forced switch or a restore."""

    topic: str
    queue_id: Int32 = field(name="queueId")
    offset: Int64


class LocateMessageHeader(Struct, kw_only=True):
    """LOCATE_MESSAGE (dledger extension): get a message's replication state on one replica."""

    physical_offset: Int64 = field(name="offset")


class LocateMessageResponse(Struct, kw_only=True):
    """Response to LOCATE_MESSAGE. `index` and `term` identify the message's log entry.

    Both are 0 if retention has deleted that entry, and kept a copy of the message.

    Attributes:
        unique_key: Key of the message found, so the client can verify that it is the right one.
        is_durable: Whether the entry is synced to this replica's disk.
        is_applied: Whether the message can be read from this replica.
        is_leader: Whether this replica is the leader.
        members: The addresses of all replicas of the broker group, separated by `;`.
    """

    replica_id: str = field(name="replicaId")
    index: Int64 = field(name="logIndex")
    term: Int64 = field(name="logTerm")
    unique_key: str = field(name="uniqueKey", default="")
    is_durable: bool = field(name="isDurable", default=False)
    is_applied: bool = field(name="isApplied", default=False)
    is_leader: bool = field(name="isLeader", default=False)
    members: str = ""


class ResetOffsetHeader(Struct, kw_only=True):
    """Header of the INVOKE_BROKER_TO_RESET_OFFSET request."""

    group: str
    topic: str
    timestamp_ms: Int64 = field(name="timestamp")
    queue_id: Int32 | None = field(name="queueId", default=None)
    offset: Int64 | None = None


class CloneGroupOffsetHeader(Struct, kw_only=True):
    """CLONE_GROUP_OFFSET. An empty `topic` selects all topics."""

    source_group: str = field(name="srcGroup")
    target_group: str = field(name="destGroup")
    topic: str = ""
    offline: bool = False


def topic_header(config: TopicConfig, attributes: str = "") -> CreateTopicHeader:
    """Return the UPDATE_AND_CREATE_TOPIC header for a topic configuration.

    Args:
        config: Topic configuration. Its `attributes` are ignored.
        attributes: Comma-separated attribute changes, each `+name=value` or `-name`.
    """
    return CreateTopicHeader(
        topic=config.name,
        read_queue_count=config.read_queue_count,
        write_queue_count=config.write_queue_count,
        permission=config.permission,
        filter_type=config.filter_type,
        topic_flags=config.topic_flags,
        order=config.order,
        attributes=attributes,
    )
