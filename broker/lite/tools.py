"""Handlers that report lite topics to dledger's tools and to mqadmin. Leader only.

RocketMQ's tools subtract offsets to count messages, but a lite topic's offsets have gaps here. The
responses to these tools therefore number a lite topic's messages from 0 instead.

Source: RocketMQ `LiteManagerProcessor`.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncIterator
from typing import Final

import msgspec
from msgspec import Struct

from broker.access.permissions import (
    GET,
    SEE,
    SUB,
    checks,
    of_topic,
    on_cluster,
    on_group,
    on_topic,
)
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.lite.delivery import LiteDelivery
from broker.lite.lag_ranking import rank_lags
from broker.lite.reports import Lag, LiteReport
from broker.lite.subscriptions import LiteSubscriptions
from broker.messages.lite_rules import expiration_ms, group_rules, not_a_parent
from broker.reading.message_reader import MessageReader
from broker.replicated.lite_table import QUEUE_ID, LiteTable, TopicRow
from broker.replicated.pop_leases import holder_of
from broker.scheduling.time_slices import paced
from dledger.access.policies import Kind, RequiredPermission
from dledger.codes import RequestCode as Code
from dledger.errors import GroupNotFoundError, InvalidParameterError
from dledger.lite import BIND_TOPIC, WILDCARD, check_lite_name
from dledger.model import TopicConfig
from dledger.remoting.bodies.lite_reports import (
    PAGE_MAX,
    FindLiteTopicHeader,
    ListLiteTopicsHeader,
    LiteTopicInfo,
    LiteTopicList,
    LiteTopicStatus,
    RankLiteLagsHeader,
    ReadLiteTopicHeader,
    check_page_size,
    encode_lite_topics,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import Int32
from dledger.remoting.server import Connection

NAMES_PER_ITERATION: Final = 100  # a few ms of work between yields to the event loop
READ_BYTES_MAX: Final = 4 * 1024 * 1024
_PARENT_OF_GROUP: Final = checks("Sub or Get on the group's parent topic")


class _ParentHeader(Struct):
    topic: str


class _TopicHeader(Struct, rename="camel"):
    parent_topic: str
    lite_topic: str


class _ClientHeader(Struct, rename="camel"):
    parent_topic: str
    group: str
    client_id: str
    max_count: Int32 = 1000


class _GroupHeader(Struct, rename="camel"):
    group: str
    lite_topic: str = ""
    top_k: Int32 = 0


class LiteTools:
    """Handlers for the requests of admin tools about lite topics."""

    def __init__(
        self,
        context: BrokerContext,
        reader: MessageReader,
        subscriptions: LiteSubscriptions,
        delivery: LiteDelivery,
    ) -> None:
        self._context = context
        self._reader = reader
        self._subscriptions = subscriptions
        self._delivery = delivery

    @handles(
        Code.LIST_LITE_TOPICS,
        at=HandledBy.LEADER,
        requires=[on_topic(SEE), on_group(SEE, "group", is_optional=True)],
    )
    async def list_topics(self, connection: Connection, command: Command) -> None:
        """Report a page of a parent's lite topics, and a consumer group's progress in them."""
        header = command.header(ListLiteTopicsHeader)
        check_page_size(header.count)
        table = self._table(self._parent(header.topic))
        if header.group:
            self._check_group(header.group)
        after = header.after and check_lite_name(header.after)
        prefix = header.prefix and check_lite_name(header.prefix)
        found: list[LiteTopicInfo] = []
        async for report, page in self._pages(
            connection, header.topic, header.group, after, prefix
        ):
            found += [report.describe(*each) for each in page[: header.count + 1 - len(found)]]
            if len(found) > header.count:
                break
        body = LiteTopicList(
            topics=found[: header.count],
            total=table.parent().topic_count,
            has_more=len(found) > header.count,
        )
        connection.reply(command, body=encode_lite_topics(body))

    @handles(
        Code.FIND_LITE_TOPIC,
        at=HandledBy.LEADER,
        requires=[checks("Sub or Get on the parents; lists the groups that the user may see")],
    )
    async def find(self, connection: Connection, command: Command) -> None:
        """Report a lite topic with each consumer group's lag, or search all parents for it."""
        context, header = self._context, command.header(FindLiteTopicHeader)
        if header.topic:
            context.require(command, of_topic(header.topic, SEE))
        name, found = check_lite_name(header.lite_topic), list[LiteTopicStatus]()
        await context.raft.read_barrier()  # a deposed leader would miss a new lite topic
        async for parent in paced(
            [self._parent(header.topic)] if header.topic else self._parents()
        ):
            table = self._table(parent)
            if (row := table.topic(name)) is None or not context.may(
                command, of_topic(parent.name, SEE)
            ):
                continue
            info = LiteReport(context, self._reader, parent).describe(name, row)
            lags = [
                LiteReport(context, self._reader, parent, group).describe_lag(name, current)
                async for group in paced(self._groups(command, parent) if header.topic else ())
                if (current := table.topic(name)) is not None
            ]
            status = LiteTopicStatus(parent=parent.name, topic=info, end_offset=row.end, lags=lags)
            found.append(context.numbering.report(status))
            if len(found) == PAGE_MAX:
                break
        connection.reply(command, body=msgspec.json.encode(found))

    @handles(Code.READ_LITE_TOPIC, at=HandledBy.LEADER, requires=[on_topic(SUB)])
    async def read(self, connection: Connection, command: Command) -> None:
        """Respond with a lite topic's messages from an offset on, without consuming them."""
        header = command.header(ReadLiteTopicHeader)
        check_page_size(header.count)
        parent, name = self._parent(header.topic), check_lite_name(header.lite_topic)
        low, _ = self._context.store.queue_bounds(parent.topic_id, QUEUE_ID)
        start = self._context.numbering.inward(parent.topic_id, QUEUE_ID, header.offset)
        body = bytearray()
        offsets = self._table(parent).offsets(name, max(low, start), header.count)
        async for offset in paced(offsets):
            stored = self._reader.stored(parent.topic_id, QUEUE_ID, offset) or b""
            if body and len(body) + len(stored) > READ_BYTES_MAX:
                break
            body += stored
        connection.reply(command, body=bytes(self._context.numbering.messages(body)))

    @handles(
        Code.RANK_LITE_LAGS, at=HandledBy.LEADER, requires=[on_group(SEE, "group"), on_topic(SEE)]
    )
    async def rank(self, connection: Connection, command: Command) -> None:
        """Report the lite topics in which a consumer group lags most."""
        header = command.header(RankLiteLagsHeader)
        check_page_size(header.count)
        parent, group = self._parent(header.topic), header.group
        self._check_group(group)
        found = await rank_lags(self._context, self._reader, parent, group, header.count)
        connection.reply(command, body=msgspec.json.encode(self._context.numbering.report(found)))

    @handles(Code.GET_BROKER_LITE_INFO, at=HandledBy.LEADER, requires=[on_cluster(GET)])
    def broker_info(self, connection: Connection, command: Command) -> None:
        """Report the totals, and each parent's expiration and consumer groups."""
        parents = self._parents()
        counters = [self._table(parent).parent() for parent in parents]
        body = {
            "storeType": "dledger",
            "maxLmqNum": min(self._context.config.limits.lite_topics_max, 2**31 - 1),
            "currentLmqNum": sum(each.topic_count for each in counters),
            "liteSubscriptionCount": sum(each.subscription_count for each in counters),
            "topicMeta": {parent.name: _expiration_minutes(parent) for parent in parents},
            "groupMeta": {parent.name: self._groups(command, parent) for parent in parents},
        }
        connection.reply(command, body=msgspec.json.encode(body))

    @handles(Code.GET_PARENT_TOPIC_INFO, at=HandledBy.LEADER, requires=[on_topic(SEE)])
    def parent_info(self, connection: Connection, command: Command) -> None:
        """Report a parent's expiration, consumer groups and number of lite topics."""
        parent = self._parent(command.header(_ParentHeader).topic)
        count = self._table(parent).parent().topic_count
        body = {
            "topic": parent.name,
            "ttl": _expiration_minutes(parent),
            "groups": self._groups(command, parent),
            "lmqNum": count,  # RocketMQ counts those of all parents, which may be other teams'
            "liteTopicCount": count,
        }
        connection.reply(command, body=msgspec.json.encode(body))

    @handles(Code.GET_LITE_TOPIC_INFO, at=HandledBy.LEADER, requires=[on_topic(SEE, "parentTopic")])
    def topic_info(self, connection: Connection, command: Command) -> None:
        """Report a lite topic's range of messages and its subscribers."""
        header = command.header(_TopicHeader)
        parent, name = self._parent(header.parent_topic), check_lite_name(header.lite_topic)
        report = LiteReport(self._context, self._reader, parent)
        table = report.table
        topic = table.topic(name) or TopicRow(0, 0, 0)
        info = report.describe(name, topic)
        subscribers = [
            {"clientId": row.client_id, "group": group}
            for group in self._groups(command, parent)
            for client in {*table.subscribers(name, group), *table.subscribers(WILDCARD, group)}
            if (row := table.client(group, client)) is not None
        ]
        body = {
            "parentTopic": parent.name,
            "liteTopic": name,
            "subscriber": subscribers,
            "topicOffset": {
                "minOffset": topic.count - info.messages,
                "maxOffset": topic.count,
                "lastUpdateTimestamp": info.last_stored_ms,
            },
            "shardingToBroker": True,
        }
        connection.reply(command, body=msgspec.json.encode(body))

    @handles(
        Code.GET_LITE_CLIENT_INFO,
        at=HandledBy.LEADER,
        requires=[on_group(SEE, "group"), on_topic(SEE, "parentTopic")],
    )
    def client_info(self, connection: Connection, command: Command) -> None:
        """Report a client's subscriptions. Their count is -1 for an unknown client."""
        header = command.header(_ClientHeader)
        parent, group = self._parent(header.parent_topic), header.group
        self._check_group(group)
        table, client = self._table(parent), holder_of(header.client_id)
        known = table.subscriptions(group, client)
        names = [name for name, each in known.items() if not each.is_evicted]
        seen_ms = self._subscriptions.seen_ms(parent.topic_id, group, client)
        body = {
            "parentTopic": parent.name,
            "group": group,
            "clientId": header.client_id,
            "lastAccessTime": -1 if seen_ms is None else seen_ms,
            "liteTopicCount": len(names) if known else -1,
            "liteTopicSet": names[: max(0, header.max_count)],
        }
        connection.reply(command, body=msgspec.json.encode(body))

    @handles(
        Code.GET_LITE_GROUP_INFO,
        at=HandledBy.LEADER,
        requires=[on_group(SEE, "group"), _PARENT_OF_GROUP],
    )
    async def group_info(self, connection: Connection, command: Command) -> None:
        """Report a consumer group's lag in one lite topic, or in all with the worst `topK`."""
        header = command.header(_GroupHeader)
        parent = self._parent_of(command, header.group)
        if header.lite_topic:
            body = self._lag_in_topic(parent, header.group, check_lite_name(header.lite_topic))
        else:
            body = await self._lag_in_parent(connection, parent, header)
        body |= {"group": header.group, "parentTopic": parent.name, "liteTopic": header.lite_topic}
        connection.reply(command, body=msgspec.json.encode(body))

    @handles(
        Code.TRIGGER_LITE_DISPATCH,
        at=HandledBy.LEADER,
        requires=[on_group(SUB, "group"), _PARENT_OF_GROUP],
    )
    async def dispatch(self, connection: Connection, command: Command) -> None:
        """Make all lite topics ready in which a consumer group lags, for all its clients."""
        group = command.header(_GroupHeader).group
        parent = self._parent_of(command, group)
        async for report, page in self._pages(connection, parent.name, group):
            names = [name for name, topic in page if report.lag(name, topic).messages]
            self._delivery.make_ready(parent.topic_id, names)
        connection.reply(command)

    def _lag_in_topic(self, parent: TopicConfig, group: str, name: str) -> dict[str, object]:
        report = LiteReport(self._context, self._reader, parent, group)
        topic = report.table.topic(name)
        if topic is None:
            return {"totalLagCount": -1}
        lag = report.lag(name, topic)
        offsets = {"brokerOffset": topic.count, "consumerOffset": topic.count - lag.messages}
        return {
            "totalLagCount": lag.messages,
            "earliestUnconsumedTimestamp": report.stored_ms(lag.first) or -1,
            "liteTopicOffsetWrapper": offsets,
        }

    async def _lag_in_parent(
        self, connection: Connection, parent: TopicConfig, header: _GroupHeader
    ) -> dict[str, object]:
        """Sum the lag over the lite topics that count towards it; see `broker.lite.sweeper`."""
        group, count = header.group, min(max(1, header.top_k), NAMES_PER_ITERATION)
        longest: list[tuple[str, Lag]] = []
        oldest: list[tuple[str, Lag]] = []
        total, groups = 0, self._table(parent).groups()
        async for report, page in self._pages(connection, parent.name, group):
            lags = [
                (name, lag)
                for name, topic in page
                if (lag := report.lag(name, topic)).messages
                and group in (report.table.followers(name, groups) or [group])
            ]
            total += sum(lag.messages for _, lag in lags)
            longest = heapq.nlargest(count, longest + lags, key=lambda each: each[1].messages)
            oldest = heapq.nsmallest(count, oldest + lags, key=lambda each: each[1].first or 0)
        stored_ms = LiteReport(self._context, self._reader, parent).stored_ms

        def entry(name: str, lag: Lag) -> dict[str, object]:
            since = {"earliestUnconsumedTimestamp": stored_ms(lag.first) or -1}
            return {"liteTopic": name, "lagCount": lag.messages, **since}

        return {
            "totalLagCount": total,
            "earliestUnconsumedTimestamp": stored_ms(oldest[0][1].first if oldest else None) or -1,
            "lagCountTopK": [entry(*each) for each in longest],
            "lagTimestampTopK": [entry(*each) for each in oldest],
        }

    async def _pages(
        self, connection: Connection, parent: str, group: str, after: str = "", prefix: str = ""
    ) -> AsyncIterator[tuple[LiteReport, list[tuple[str, TopicRow]]]]:
        """Yield a parent's lite topics in pages, and yield to the event loop between them."""
        while not connection.is_closing:
            report = LiteReport(self._context, self._reader, self._parent(parent), group)
            page = report.table.topics(after=after, prefix=prefix, limit=NAMES_PER_ITERATION)
            yield report, page
            if len(page) < NAMES_PER_ITERATION:
                return
            after = page[-1][0]
            await asyncio.sleep(0)

    def _table(self, parent: TopicConfig) -> LiteTable:
        return LiteTable(self._context.store.rows, parent.topic_id)

    def _parents(self) -> list[TopicConfig]:
        return [topic for topic in self._context.store.topics.values() if topic.is_lite]

    def _parent(self, name: str) -> TopicConfig:
        topic = self._context.existing_topic(name)
        if not topic.is_lite:
            raise InvalidParameterError(str(not_a_parent(name)))
        return topic

    def _check_group(self, group: str) -> None:
        if self._context.store.group(group) is None:
            raise GroupNotFoundError(f"consumer group {group} does not exist")

    def _parent_of(self, command: Command, group: str) -> TopicConfig:
        """Return the one parent that a consumer group consumes and the user may see."""
        self._check_group(group)
        bound = group_rules(self._context.store.group(group)).parent
        found = [
            parent
            for parent in self._parents()
            if (parent.name == bound if bound else self._table(parent).group(group))
            and self._context.may(command, of_topic(parent.name, SEE))
        ]
        if len(found) != 1:
            raise InvalidParameterError(
                f"consumer group {group} consumes {len(found)} parents of lite topics here, but "
                f"this request needs one: set the group's {BIND_TOPIC}, or use `dledger topic lite`"
            )
        return found[0]

    def _groups(self, command: Command, parent: TopicConfig) -> list[str]:
        """Return the consumer groups of a parent's lite topics that the user may see."""
        context = self._context
        return [
            group
            for group in self._table(parent).groups()
            if context.store.group(group) is not None
            and context.may(command, RequiredPermission(Kind.GROUP, group, SEE))
        ]


def _expiration_minutes(parent: TopicConfig) -> int:
    return expiration_ms(parent.attributes) // 60_000 or -1
