"""Enumerations and small immutable records shared by clients and servers.

Source: the RocketMQ domain model.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

import msgspec

# A field of a report to which the broker adds its generation's base; see `Numbering.report`.
type QueueOffset = int


class MessageQueue(NamedTuple):
    """One queue of a topic in one broker group.

    The field order defines the sort order. All members of a consumer group must sort queues
    identically, or two members would be assigned the same queue.

    Attributes:
        topic: The topic's name.
        broker_name: The broker group that stores the queue.
        queue_id: The queue's number within that broker group, from 0.
    """

    topic: str
    broker_name: str
    queue_id: int


class TopicConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a topic in one broker group.

    Attributes:
        name: The topic's name.
        topic_id: Assigned by the broker, and never reused after the topic is deleted.
        read_queue_count: Number of queues that consumers read.
        write_queue_count: Number of queues that producers write.
        permission: 2 for write, 4 for read, 6 for both.
        topic_flags, order, filter_type: RocketMQ's `topicSysFlag`, `order` and `topicFilterType`.
        attributes: Additional settings by name, such as quotas.
        read_queue_goal: The value to which `read_queue_count` drops once the removed queues have
            been consumed, or 0 if no queues are being removed.
    """

    name: str
    topic_id: int = 0
    read_queue_count: int = 4
    write_queue_count: int = 4
    permission: int = 6
    topic_flags: int = 0
    order: bool = False
    filter_type: str = "SINGLE_TAG"
    attributes: dict[str, str] = {}
    read_queue_goal: int = 0

    @property
    def queue_count(self) -> int:
        """Number of queues that consumers read or producers write."""
        return max(self.read_queue_count, self.write_queue_count)

    @property
    def has_priorities(self) -> bool:
        """Whether this is a priority topic, whose queue ids are priority levels."""
        return self.attributes.get("message.type", "").upper() == "PRIORITY"

    @property
    def is_lite(self) -> bool:
        """Whether this is a parent of lite topics. Such a topic has one queue."""
        return (
            self.read_queue_count == 1 and self.attributes.get("message.type", "").upper() == "LITE"
        )


class GroupConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a consumer group (a subscription group, in RocketMQ's terms).

    Attributes:
        name: The consumer group's name.
        consume_enable: Whether the group may consume.
        consume_from_min_enable: Stored for RocketMQ's tools. It has no effect in dledger.
        consume_broadcast_enable: Whether the group may use the broadcasting model.
        consume_message_orderly: Whether RocketMQ's 5.x consumers receive messages in order.
        retry_queue_count: Number of queues in the group's retry topic. With 0, a message that is
            sent back becomes a dead letter at once.
        retry_max: Number of redeliveries before a message is dead-lettered. With -1, there is no
            limit.
        notify_consumer_ids_changed_enable: Whether brokers notify members of membership changes.
        consume_timeout_minutes: Stored for RocketMQ's tools. It has no effect in dledger.
        attributes: Additional settings by name, such as quotas.
    """

    name: str
    consume_enable: bool = True
    consume_from_min_enable: bool = True
    consume_broadcast_enable: bool = True
    consume_message_orderly: bool = False
    retry_queue_count: int = 1
    retry_max: int = 16
    notify_consumer_ids_changed_enable: bool = True
    consume_timeout_minutes: int = 15
    attributes: dict[str, str] = {}


class QueueUnit(NamedTuple):
    """One entry of a queue's index (ConsumeQueue): a message's log offset, size and tag hash."""

    physical_offset: int
    size_bytes: int
    tag_hash: int


class ConsumeFrom(Enum):
    """Initial offset of a consumer group in a queue for which it has no committed offset.

    `LATEST` is the end of the queue and `EARLIEST` the oldest retained message. `TIMESTAMP` is the
    first message stored at or after a configured time.
    """

    LATEST = "CONSUME_FROM_LAST_OFFSET"
    EARLIEST = "CONSUME_FROM_FIRST_OFFSET"
    TIMESTAMP = "CONSUME_FROM_TIMESTAMP"


class MessageModel(Enum):
    """Distribution of a topic's messages within a consumer group.

    With `CLUSTERING`, each message goes to one member. With `BROADCASTING`, every member receives
    every message.
    """

    CLUSTERING = "CLUSTERING"
    BROADCASTING = "BROADCASTING"


class SendStatus(Enum):
    """Durability of a message when the broker responded.

    dledger responds only after the commit, always with `SEND_OK`. The other values come from Apache
    RocketMQ brokers.
    """

    SEND_OK = "SEND_OK"
    FLUSH_DISK_TIMEOUT = "FLUSH_DISK_TIMEOUT"
    FLUSH_SLAVE_TIMEOUT = "FLUSH_SLAVE_TIMEOUT"
    SLAVE_NOT_AVAILABLE = "SLAVE_NOT_AVAILABLE"


class PullStatus(Enum):
    """Outcome of a pull."""

    FOUND = "FOUND"
    NO_NEW_MESSAGE = "NO_NEW_MSG"
    NO_MATCHED_MESSAGE = "NO_MATCHED_MSG"
    OFFSET_ILLEGAL = "OFFSET_ILLEGAL"


class Role(Enum):
    """A replica's role in its Raft group."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
