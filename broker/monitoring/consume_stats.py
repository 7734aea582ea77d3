"""Handlers for GET_CONSUME_STATS, GET_BROKER_CONSUME_STATS and VIEW_BROKER_STATS_DATA."""

from __future__ import annotations

from broker import system_topics
from broker.access.permissions import GET, SEE, USE, checks, of_topic, on_cluster, on_group
from broker.activity.statistics import Flow, Meter, Rate
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.monitoring.backlogs import consumed_topics, group_offsets, queue_lag
from broker.reading.message_reader import MessageReader
from broker.replicated.pop_table import queue_key, retries_by_time, retry_count
from broker.replicated.topic_groups import waits_for
from broker.scheduling.time_slices import paced
from dledger.codes import EXT_HAS_HIDDEN_TOPICS
from dledger.codes import RequestCode as Code
from dledger.errors import RequestError
from dledger.model import MessageQueue, TopicConfig
from dledger.remoting.admin_headers import ViewStatisticsHeader
from dledger.remoting.bodies.admin import (
    BrokerStatistics,
    StatisticsWindow,
    encode_broker_consume_stats,
    encode_broker_statistics,
)
from dledger.remoting.bodies.queue_stats import ConsumeStats, OffsetWrapper, encode_consume_stats
from dledger.remoting.commands import Command
from dledger.remoting.headers import GetConsumeStatsHeader
from dledger.remoting.server import Connection

# Limit on group-topic pairs in GET_BROKER_CONSUME_STATS. Each costs a read per queue.
GROUP_TOPICS_MAX = 10_000

_RETRIES_READ_MAX = 1024  # per queue


class StatisticNotFoundError(RequestError):
    """No statistic exists for the requested name and key."""


class StatisticsHandlers:
    """Handlers that report throughput and consumer lag."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    @handles(
        Code.GET_CONSUME_STATS,
        at=HandledBy.LEADER,
        requires=[on_group(SEE), checks("Pub, Sub or Get on the topics")],
    )
    async def consume_stats(self, connection: Connection, command: Command) -> None:
        """Report a consumer group's lag in each queue and its consumption rate.

        A topic that does not wait for the consumer group is included only if the request names it.
        """
        header = command.header(GetConsumeStatsHeader)
        wanted = {name for name in (header.topic, *header.topic_list.split(";")) if name}
        self._context.require(command, *(of_topic(name, USE) for name in sorted(wanted)))
        topics = sorted(wanted or self._consumed(header.consumer_group))
        visible = [name for name in topics if self._context.may(command, of_topic(name, USE))]
        stats = await self._stats(header.consumer_group, visible)
        ext = {} if visible == topics else {EXT_HAS_HIDDEN_TOPICS: "1"}
        connection.reply(command, 0, ext, body=encode_consume_stats(stats))

    @handles(Code.GET_BROKER_CONSUME_STATS, at=HandledBy.LEADER, requires=[on_cluster(GET)])
    async def all_consume_stats(self, connection: Connection, command: Command) -> None:
        """Report the lag and rate of every consumer group, with one record per topic."""
        store = self._context.store
        groups: dict[str, list[ConsumeStats]] = {}
        count = 0
        async for group in paced(self._context.teams.interleaved(store.groups_with_offsets())):
            async for topic in paced(sorted(self._consumed(group))):
                if (count := count + 1) <= GROUP_TOPICS_MAX:
                    groups.setdefault(group, []).append(await self._stats(group, [topic]))
        body = encode_broker_consume_stats(self._context.address, groups)
        remark = f"only {GROUP_TOPICS_MAX} of {count} pairs of group and topic are listed"
        connection.reply(command, remark=remark if count > GROUP_TOPICS_MAX else None, body=body)

    @handles(Code.VIEW_BROKER_STATS_DATA, at=HandledBy.HERE, requires=[on_cluster(GET)])
    def view(self, connection: Connection, command: Command) -> None:
        """Report one statistic for the last minute, hour and day.

        Raises:
            StatisticNotFoundError: The statistic does not exist.
        """
        header = command.header(ViewStatisticsHeader)
        meter = self._meter(header.name, header.key)
        if meter is None:
            text = f"The stats <{header.name}> <{header.key}> not exist"
            raise StatisticNotFoundError(text)
        now_s = self._context.clock.monotonic()
        scale = 1000 if header.name == "TOPIC_PUT_LATENCY" else 1
        statistics = BrokerStatistics(
            minute=_window(meter.minute(now_s), scale),
            hour=_window(meter.hour(now_s), scale),
            day=_window(meter.day(now_s), scale),
        )
        connection.reply(command, body=encode_broker_statistics(statistics))

    # --- internals --------------------------------------------------------------------------

    def _consumed(self, group: str) -> set[str]:
        store, topics = self._context.store, consumed_topics(self._context, group)
        return {topic for topic in topics if waits_for(store, topic, group)}

    def _meter(self, name: str, key: str) -> Meter | None:
        statistics = self._context.statistics
        if name in ("BROKER_PUT_NUMS", "BROKER_GET_NUMS"):
            return (statistics.put if "PUT" in name else statistics.got).messages
        flow: Flow | None = None
        topic, _, group = key.partition("@")
        if name in ("TOPIC_PUT_NUMS", "TOPIC_PUT_SIZE", "TOPIC_PUT_LATENCY"):
            flow = statistics.topic(key)
        elif name in ("GROUP_GET_NUMS", "GROUP_GET_SIZE"):
            flow = statistics.group(group, topic)
        elif name == "SNDBCK_PUT_NUMS":
            flow = statistics.returns(group, topic)
        if flow is None:
            return None
        if name.endswith("_SIZE"):
            return flow.bytes
        return flow.seconds if name.endswith("_LATENCY") else flow.messages

    async def _stats(self, group: str, topics: list[str]) -> ConsumeStats:
        offsets: dict[MessageQueue, OffsetWrapper] = {}
        now_s = self._context.clock.monotonic()
        consume_tps = 0.0
        async for name in paced(topics):
            topic = self._context.store.topic(name)
            if topic is None:
                continue
            stored = group_offsets(self._context, group, topic)
            for queue_id in range(topic.read_queue_count):
                queue = MessageQueue(name, self._context.config.broker_name, queue_id)
                found = self._offsets(group, topic, queue_id, stored.get(queue_id))
                offsets[queue] = self._context.numbering.report(found)
            flow = self._context.statistics.group(group, name)
            if flow is not None and system_topics.group_of_retry_topic(name) is None:
                consume_tps += flow.messages.minute(now_s).per_second
        return ConsumeStats(offsets=offsets, consume_tps=consume_tps)

    def _not_due(self, key: bytes) -> int:
        """Count a queue's retries that are not due. Among thousands, some due ones count too."""
        rows, now_ms = self._context.store.rows, self._context.group_clock.now_ms()
        later = retries_by_time(rows, key, _RETRIES_READ_MAX, (now_ms + 1, 0))
        if len(later) < _RETRIES_READ_MAX:
            return len(later)
        first = retries_by_time(rows, key, _RETRIES_READ_MAX)
        return retry_count(rows, key) - sum(until_ms <= now_ms for until_ms, _, _ in first)

    def _offsets(
        self, group: str, topic: TopicConfig, queue_id: int, consumed: int | None
    ) -> OffsetWrapper:
        store = self._context.store
        offset_min, offset_max = store.queue_bounds(topic.topic_id, queue_id)
        # Messages deleted by retention do not count as lag.
        position = max(consumed or 0, offset_min)
        lag = queue_lag(self._context, group, topic, queue_id, consumed)
        last_ms = self._reader.store_timestamp(topic.topic_id, queue_id, position - 1)
        key = queue_key(group, topic.topic_id, queue_id)
        return OffsetWrapper(
            broker_offset=offset_max,
            consumer_offset=position,
            # RocketMQ's tools show the distance from consumer_offset as messages in flight.
            pull_offset=position + lag.unacked + (lag.retries and self._not_due(key)),
            last_timestamp_ms=last_ms or 0,
            waiting_since_ms=(
                self._reader.store_timestamp(topic.topic_id, queue_id, lag.first) or 0
                if lag.messages
                else 0
            ),
            acked=lag.acked,
        )


def _window(rate: Rate, scale: float) -> StatisticsWindow:
    return StatisticsWindow(
        sum=round(rate.amount * scale), tps=rate.per_second * scale, average=rate.per_time * scale
    )
