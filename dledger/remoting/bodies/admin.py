"""Bodies of the statistics and inspection requests that admin tools send."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct, field

from dledger.model import MessageQueue, QueueUnit
from dledger.remoting.bodies.clients import ConnectionInfo, SubscriptionData
from dledger.remoting.bodies.codec import decode_json, encode_without_nulls
from dledger.remoting.bodies.queue_stats import (
    ConsumeStats,
    decode_queue_key,
    encode_by_queue,
    encode_consume_stats,
)

# Keys in `RunningInfo.properties`. All but the first are dledger extensions.
PROP_ORDERED: Final = "PROP_CONSUMEORDERLY"
PROP_PAUSED: Final = "DL_PAUSED"
PROP_LAST_ERROR: Final = "DL_LAST_ERROR"  # of a handler
PROP_REBALANCE_ERROR: Final = "DL_REBALANCE_ERROR"


class StatisticsWindow(Struct, kw_only=True):
    """Total, rate per second and average per request in one time window."""

    sum: float = 0
    tps: float = 0.0
    average: float = field(name="avgpt", default=0.0)


class BrokerStatistics(Struct, kw_only=True):
    """One broker statistic, aggregated over a minute, an hour and a day."""

    minute: StatisticsWindow = field(name="statsMinute", default_factory=StatisticsWindow)
    hour: StatisticsWindow = field(name="statsHour", default_factory=StatisticsWindow)
    day: StatisticsWindow = field(name="statsDay", default_factory=StatisticsWindow)


class QueueTimeSpan(Struct, kw_only=True):
    """Store times of a queue's oldest, newest and last consumed messages."""

    queue: MessageQueue
    oldest_ms: int
    newest_ms: int
    consumed_ms: int
    delay_ms: int


class ProducerInfo(Struct, kw_only=True):
    """One connected producer."""

    client_id: str = field(name="clientId")
    address: str = field(name="remoteIP")
    language: str
    version: int
    last_seen_ms: int = field(name="lastUpdateTimestamp", default=0)


class Failure(Struct, frozen=True, kw_only=True, rename="camel"):
    """The latest failure of a message that its consumer redelivers locally.

    Attributes:
        offset: The message's queue offset.
        count: The number of failures.
        reason: The exception or the reason given to `nack`.
        retry_in_ms: The time until the next attempt; 0 if it is due or has begun.
    """

    offset: int
    count: int
    reason: str = ""
    retry_in_ms: int = 0


class QueueReport(Struct, frozen=True, kw_only=True, rename="camel"):
    """The state of each prefetched message of a queue (dledger extension).

    Attributes:
        next_offset: Where the next pull starts. Earlier messages that are not listed are finished.
        waiting: Ranges (start, stop) of messages that the application has not taken yet.
        in_progress: Ranges of messages that the application has taken and not finished.
        failures: The failures of unfinished messages.
        oldest_for_ms: For how long, at least, the first message has been in progress.
        pull_error: The error of the last pull, if it failed.
    """

    next_offset: int
    waiting: list[tuple[int, int]] = []
    in_progress: list[tuple[int, int]] = []
    failures: list[Failure] = []
    oldest_for_ms: int = 0
    pull_error: str = ""


class ProcessQueueInfo(Struct, kw_only=True):
    """State of a consumer's process queue (its local buffer for one queue)."""

    commit_offset: int = field(name="commitOffset", default=0)
    cached_min: int = field(name="cachedMsgMinOffset", default=0)
    cached_max: int = field(name="cachedMsgMaxOffset", default=0)
    cached_count: int = field(name="cachedMsgCount", default=0)
    cached_mib: int = field(name="cachedMsgSizeInMiB", default=0)
    locked: bool = False
    dropped: bool = field(name="droped", default=False)  # RocketMQ's spelling
    last_pull_ms: int = field(name="lastPullTimestamp", default=0)
    last_consume_ms: int = field(name="lastConsumeTimestamp", default=0)
    transaction_min: int = field(name="transactionMsgMinOffset", default=0)
    transaction_max: int = field(name="transactionMsgMaxOffset", default=0)
    transaction_count: int = field(name="transactionMsgCount", default=0)
    unlock_attempts: int = field(name="tryUnlockTimes", default=0)
    last_lock_ms: int = field(name="lastLockTimestamp", default=0)
    report: QueueReport | None = field(name="dlReport", default=None)


class ConsumeStatus(Struct, kw_only=True):
    """Latency and throughput of a client's consumption of one topic."""

    pull_ms: float = field(name="pullRT", default=0.0)
    pull_tps: float = field(name="pullTPS", default=0.0)
    consume_ms: float = field(name="consumeRT", default=0.0)
    consumed_tps: float = field(name="consumeOKTPS", default=0.0)
    failed_tps: float = field(name="consumeFailedTPS", default=0.0)
    failed_count: int = field(name="consumeFailedMsgs", default=0)


class RunningInfo(Struct, kw_only=True):
    """A consumer's report of its own state."""

    properties: dict[str, str] = {}
    subscriptions: list[SubscriptionData] = []
    queues: dict[MessageQueue, ProcessQueueInfo] = {}
    statuses: dict[str, ConsumeStatus] = {}
    stacks: str | None = None


class DirectResult(Struct, kw_only=True):
    """Result of CONSUME_MESSAGE_DIRECTLY."""

    result: str = field(name="consumeResult")
    remark: str | None = None
    took_ms: int = field(name="spentTimeMills", default=0)
    order: bool = False
    auto_commit: bool = field(name="autoCommit", default=True)


class MemberSubscription(Struct, kw_only=True):
    """Filter expressions of one consumer group member, by topic."""

    client_id: str = field(name="clientId")
    topics: dict[str, str]


class SubscriptionDifferences(Struct, kw_only=True):
    """Consumer groups with inconsistent subscriptions, and each member's subscriptions."""

    groups: dict[str, list[MemberSubscription]] = {}
    detected: int = 0
    refused: int = 0


class _QueueWire(Struct, kw_only=True):
    topic: str
    broker_name: str = field(name="brokerName")
    queue_id: int = field(name="queueId")


class _TimeSpanWire(Struct, kw_only=True):
    queue: _QueueWire = field(name="messageQueue")
    oldest_ms: int = field(name="minTimeStamp")
    newest_ms: int = field(name="maxTimeStamp")
    consumed_ms: int = field(name="consumeTimeStamp")
    delay_ms: int = field(name="delayTime")


class _RunningInfoWire(Struct, kw_only=True):
    properties: dict[str, str] = {}
    subscriptions: list[SubscriptionData] = field(name="subscriptionSet", default_factory=list)
    queues: dict[str, ProcessQueueInfo] = field(name="mqTable", default_factory=dict)
    statuses: dict[str, ConsumeStatus] = field(name="statusTable", default_factory=dict)
    stacks: str | None = field(name="jstack", default=None)


def encode_broker_statistics(statistics: BrokerStatistics) -> bytes:
    """Encode the response body of VIEW_BROKER_STATS_DATA."""
    return msgspec.json.encode(statistics)


def encode_broker_consume_stats(
    address: str, groups: Mapping[str, Sequence[ConsumeStats]]
) -> bytes:
    """Encode the response body of GET_BROKER_CONSUME_STATS."""
    wrappers = [offset for all_ in groups.values() for s in all_ for offset in s.offsets.values()]
    behind = sum(each.broker_offset - each.consumer_offset - each.acked for each in wrappers)
    in_flight = sum(each.pull_offset - each.consumer_offset for each in wrappers)
    content = {
        "brokerAddr": address,
        "consumeStatsList": [
            {group: [msgspec.Raw(encode_consume_stats(each)) for each in stats]}
            for group, stats in groups.items()
        ],
        "totalDiff": behind,
        "totalInflightDiff": in_flight,
    }
    return msgspec.json.encode(content)


def encode_time_spans(spans: Sequence[QueueTimeSpan]) -> bytes:
    """Encode the response body of QUERY_CONSUME_TIME_SPAN."""
    wires = [
        _TimeSpanWire(
            queue=_QueueWire(
                topic=span.queue.topic,
                broker_name=span.queue.broker_name,
                queue_id=span.queue.queue_id,
            ),
            oldest_ms=span.oldest_ms,
            newest_ms=span.newest_ms,
            consumed_ms=span.consumed_ms,
            delay_ms=span.delay_ms,
        )
        for span in spans
    ]
    return msgspec.json.encode({"consumeTimeSpanSet": wires})


def encode_consume_queue(
    units: Sequence[tuple[QueueUnit, bool]],
    *,
    offset_min: int,
    offset_max: int,
    subscription: SubscriptionData | None,
) -> bytes:
    """Encode the response body of QUERY_CONSUME_QUEUE.

    Args:
        units: ConsumeQueue entries, each with whether it matches the subscription's tags.
        offset_min: Oldest queue offset.
        offset_max: Next queue offset.
        subscription: The consumer group's subscription, if the request named a group.
    """
    rows = [
        {
            "physicOffset": unit.physical_offset,
            "physicSize": unit.size_bytes,
            "tagsCode": unit.tag_hash,
            "eval": passes,
        }
        for unit, passes in units
    ]
    content: dict[str, Any] = {
        "minQueueIndex": offset_min,
        "maxQueueIndex": offset_max,
        "queueData": rows,
    }
    if subscription is not None:
        content["subscriptionData"] = subscription
    return msgspec.json.encode(content)


def encode_consumer_offsets(offsets: Mapping[tuple[str, str], Mapping[int, int]]) -> bytes:
    """Encode the response body of GET_ALL_CONSUMER_OFFSET.

    `offsets` is keyed by (topic, consumer group), then by queue id.
    """
    table = {
        f"{topic}@{group}": {str(queue_id): offset for queue_id, offset in queues.items()}
        for (topic, group), queues in offsets.items()
    }
    return msgspec.json.encode({"offsetTable": table})


def encode_producers(groups: Mapping[str, Sequence[ConnectionInfo]], seen_ms: int) -> bytes:
    """Encode the response body of GET_ALL_PRODUCER_INFO."""
    table = {
        group: [
            ProducerInfo(
                client_id=member.client_id,
                address=member.client_address,
                language=member.language,
                version=member.version,
                last_seen_ms=seen_ms,
            )
            for member in members
        ]
        for group, members in groups.items()
    }
    return msgspec.json.encode({"data": table})


def encode_subscription(group: str, topic: str, subscription: SubscriptionData | None) -> bytes:
    """Encode the response body of QUERY_SUBSCRIPTION_BY_CONSUMER."""
    content: dict[str, Any] = {"group": group, "topic": topic}
    if subscription is not None:
        content["subscriptionData"] = subscription
    return msgspec.json.encode(content)


def encode_consumer_status(clients: Mapping[str, Mapping[MessageQueue, int]]) -> bytes:
    """Encode the response body of INVOKE_BROKER_TO_GET_CONSUMER_STATUS."""
    table = {client: encode_by_queue(offsets) for client, offsets in clients.items()}
    return msgspec.json.encode({"consumerTable": table, "messageQueueTable": {}})


def encode_client_offsets(offsets: Mapping[MessageQueue, int]) -> bytes:
    """Encode a client's response to GET_CONSUMER_STATUS_FROM_CLIENT."""
    return msgspec.json.encode({"messageQueueTable": encode_by_queue(offsets)})


def decode_client_offsets(data: bytes) -> dict[MessageQueue, int]:
    """Decode a client's response to GET_CONSUMER_STATUS_FROM_CLIENT."""
    wire = decode_json(data, dict[str, dict[str, int]])
    return {decode_queue_key(key): at for key, at in wire.get("messageQueueTable", {}).items()}


def encode_running_info(info: RunningInfo) -> bytes:
    """Encode a client's response to GET_CONSUMER_RUNNING_INFO."""
    content: dict[str, Any] = {
        "properties": info.properties,
        "subscriptionSet": info.subscriptions,
        "mqTable": encode_by_queue(info.queues),
        "mqPopTable": {},
        "statusTable": info.statuses,
        "userConsumerInfo": {},
    }
    if info.stacks is not None:
        content["jstack"] = info.stacks
    return msgspec.json.encode(content)


def decode_running_info(data: bytes) -> RunningInfo:
    """Decode a client's response to GET_CONSUMER_RUNNING_INFO."""
    wire = decode_json(data, _RunningInfoWire)
    return RunningInfo(
        properties=wire.properties,
        subscriptions=wire.subscriptions,
        queues={decode_queue_key(key): held for key, held in wire.queues.items()},
        statuses=wire.statuses,
        stacks=wire.stacks,
    )


def encode_direct_result(result: DirectResult) -> bytes:
    """Encode a client's response to CONSUME_MESSAGE_DIRECTLY."""
    return encode_without_nulls(result)


def encode_differences(differences: SubscriptionDifferences) -> bytes:
    """Encode the response body of GET_SUBSCRIPTION_DIFFERENCES."""
    return msgspec.json.encode(differences)


def decode_differences(data: bytes) -> SubscriptionDifferences:
    """Decode the response body of GET_SUBSCRIPTION_DIFFERENCES."""
    return decode_json(data, SubscriptionDifferences)
