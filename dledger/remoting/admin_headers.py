"""Typed headers of what admin tools ask brokers beyond topics and groups; see `headers`.

Typed headers of the requests that move consumer groups (222, 314); see `headers`.

How a topic's settings are asked for.
"""

from __future__ import annotations

from msgspec import Struct, field

from dledger.model import TopicConfig
from dledger.remoting.headers import CreateTopicHeader, Int32, Int64


class ViewStatisticsHeader(Struct, kw_only=True):
    """VIEW_BROKER_STATS_DATA."""

    name: str = field(name="statsName")
    key: str = field(name="statsKey")


class ConsumeTimeSpanHeader(Struct, kw_only=True):
    """QUERY_CONSUME_TIME_SPAN."""

    topic: str
    group: str


class QueryConsumeQueueHeader(Struct, kw_only=True):
    """QUERY_CONSUME_QUEUE. Without a group: no filter is shown."""

    topic: str
    queue_id: Int32 = field(name="queueId")
    index: Int64
    count: Int32
    group: str = field(name="consumerGroup", default="")


class QueryTopicsOfGroupHeader(Struct, kw_only=True):
    """QUERY_TOPICS_BY_CONSUMER."""

    group: str


class QuerySubscriptionHeader(Struct, kw_only=True):
    """QUERY_SUBSCRIPTION_BY_CONSUMER."""

    group: str
    topic: str


class GetConsumerStatusHeader(Struct, kw_only=True):
    """INVOKE_BROKER_TO_GET_CONSUMER_STATUS. Without a client: all members."""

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
    """GET_SUBSCRIPTION_DIFFERENCES, ours. Without a group: all."""

    group: str = ""


class BacklogHeader(Struct, kw_only=True):
    """GET_BACKLOG, ours."""

    group: str


class ListTimersHeader(Struct, kw_only=True):
    """LIST_TIMERS, ours.

    Attributes:
        topic: Where they will go; empty: all that one may see.
        unique_key: Only the copies of this message.
        count: At most so many.
    """

    topic: str = ""
    unique_key: str = field(name="uniqueKey", default="")
    count: Int32 = 100


class FindMessagesHeader(Struct, kw_only=True):
    """FIND_MESSAGES, ours: in all topics, by a key or the unique key."""

    key: str


class LocateMessageHeader(Struct, kw_only=True):
    """LOCATE_MESSAGE, ours: what one replica knows of the message at a physical offset."""

    physical_offset: Int64 = field(name="offset")


class LocateMessageResponse(Struct, kw_only=True):
    """The answer. `index` and `term` are those of its log entry.

    Attributes:
        unique_key: Of the message that lies there; with it the asker knows that it is his.
        is_durable: The entry is on this replica's disk.
        is_applied: It can be read here.
        is_leader: This replica leads.
    """

    replica_id: str = field(name="replicaId")
    index: Int64 = field(name="logIndex")
    term: Int64 = field(name="logTerm")
    unique_key: str = field(name="uniqueKey", default="")
    is_durable: bool = field(name="isDurable", default=False)
    is_applied: bool = field(name="isApplied", default=False)
    is_leader: bool = field(name="isLeader", default=False)


class ResetOffsetHeader(Struct, kw_only=True):
    """INVOKE_BROKER_TO_RESET_OFFSET. `timestamp_ms` -1: the end; `queue_id` -1: all queues."""

    group: str
    topic: str
    timestamp_ms: Int64 = field(name="timestamp")
    queue_id: Int32 | None = field(name="queueId", default=None)
    offset: Int64 | None = None


class CloneGroupOffsetHeader(Struct, kw_only=True):
    """CLONE_GROUP_OFFSET. Without a topic: all."""

    source_group: str = field(name="srcGroup")
    target_group: str = field(name="destGroup")
    topic: str = ""
    offline: bool = False


def topic_header(config: TopicConfig, attributes: str = "") -> CreateTopicHeader:
    """Returns the request's header that gives a topic these settings.

    Args:
        config: The settings; its attributes are left alone.
        attributes: Changes of them, `+name=value` or `-name`, joined by commas.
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
