"""Findings about the topics that refuse sends by their own rules. Serving leader only."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from broker.context import BrokerContext
from broker.dedup.peers import TopicPeers
from broker.dedup.table import IdTable
from broker.messages.lite_rules import subscribers_advice
from broker.messages.retention_policy import policy_of
from broker.monitoring.capacity_findings import sendable_topics
from broker.monitoring.disk_usage import find_pin
from broker.monitoring.finding_texts import describe_pin, some_topics
from broker.monitoring.viewer import Viewer
from broker.reading.message_reader import MessageReader
from broker.send.admission import topic_refusal
from broker.send.backlog_limits import Backlog, BacklogLimits
from broker.send.unacknowledged import Survey
from broker.topics.consumption import Consumption
from dledger.attributes import QUOTA_BYTES
from dledger.errors import PermissionDeniedError
from dledger.findings import WARNING_SHARE, Finding, Kind, Level, unknown
from dledger.model import TopicConfig
from dledger.resources import Resource
from dledger.units import format_size

SURVEYS_MAX_S: Final = 1.5  # a request that times out would lose all findings


class TopicFindings:
    """The source of the findings about backlog limits, lite topics, rates and permissions."""

    def __init__(
        self, context: BrokerContext, reader: MessageReader, limits: BacklogLimits
    ) -> None:
        self._limits = limits
        self._context = context
        self._reader = reader

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings about the topics that a viewer may see."""
        consumption, found = await Consumption.load(self._context), list[Finding]()
        clock, skipped = self._context.clock, list[str]()
        deadline_s = clock.monotonic() + SURVEYS_MAX_S
        async for topic in sendable_topics(self._context):
            if viewer.sees_topic(topic.name):
                found += self._of_topic(topic)
                if topic.attributes and policy_of(topic).has_backlog_limit:
                    if clock.monotonic() < deadline_s or self._limits.last_refused(topic):
                        found += await self._backlog(topic, consumption, viewer)
                    else:
                        skipped.append(topic.name)
        if skipped:
            text = f"there was no time to measure the backlog of {some_topics(skipped)}"
            found.append(unknown(Kind.BACKLOG, text))
        return found

    def _of_topic(self, topic: TopicConfig) -> Iterator[Finding]:
        context, name = self._context, topic.name
        is_forbidden = isinstance(topic_refusal(name, topic, context), PermissionDeniedError)
        if is_forbidden and not context.fence.refuses_sends:
            text = f"topic {name} is read-only, so it refuses sends"
            yield Finding(kind=Kind.READ_ONLY, level=Level.WARNING, text=text, topic=name)
        if not topic.attributes:
            return
        for quota, rate in context.quotas.send_limits(topic, context.clock.monotonic()).items():
            shown = format_size(rate) if quota == QUOTA_BYTES else f"{rate:,g} messages"
            text = f"topic {name} uses up its quota of {shown} per second, so sends have to wait"
            yield Finding(kind=Kind.RATE_QUOTA, level=Level.WARNING, text=text, topic=name)
        if topic.is_lite:
            count = context.usage.of(Resource.LITE_TOPICS, name)
            limit = context.config.limits.lite_topics_max
            if count >= WARNING_SHARE * limit:
                text = f"topic {name} has {count:,} of at most {limit:,} lite topics"
                text += ", so it refuses new ones" * (count >= limit)
                level = Level.PROBLEM if count >= limit else Level.WARNING
                yield Finding(kind=Kind.LITE_TOPICS, level=level, text=text, topic=name)

    async def _backlog(
        self, topic: TopicConfig, consumption: Consumption, viewer: Viewer
    ) -> list[Finding]:
        """Try a message of the backlog's average size, since few fill a limit to the last byte."""
        policy, groups = policy_of(topic), consumption.groups_of(topic.name)
        survey = Survey(self._context.store, topic, groups, has_size=bool(policy.backlog_bytes_max))
        while not survey.advance():  # noqa: ASYNC110 - one step in each loop iteration
            await asyncio.sleep(0)
        backlog = Backlog(*survey.totals())
        is_full = backlog.exceeded(policy, 1, backlog.size_bytes // max(1, backlog.count) or 1)
        if refused := self._limits.last_refused(topic):  # batches never fill the limit
            is_full = is_full or backlog.exceeded(policy, *refused)
        shares = []
        if limit := policy.backlog_messages_max:
            shares.append((backlog.count / limit, f"{backlog.count:,} of {limit:,} messages"))
        if limit := policy.backlog_bytes_max:
            sizes = f"{format_size(backlog.size_bytes)} of {format_size(limit)}"
            shares.append((backlog.size_bytes / limit, sizes))
        share, amounts = max(shares)
        if not is_full and share < WARNING_SHARE:
            return []
        pin = await find_pin(self._context, self._reader, consumption, topic, viewer)
        if group := survey.slowest_group:  # it also knows acknowledgements out of order
            pin = pin._replace(group=group if viewer.sees_group(group) else "")
        verb = "refuses" if is_full else "will soon refuse"
        text = f"topic {topic.name} {verb} sends: it has a backlog of {amounts}"
        cause = describe_pin(pin) + subscribers_advice(topic)
        finding = Finding(
            kind=Kind.BACKLOG,
            level=Level.PROBLEM if is_full else Level.WARNING,
            text=f"{text}, {cause}" if pin.message_count else text,
            topic=topic.name,
            group=pin.group or "",
        )
        return [finding]


class LookupFindings:
    """The source of the findings about deduplication ids that cannot be looked up."""

    def __init__(self, context: BrokerContext, ids: IdTable, peers: TopicPeers) -> None:
        self._context = context
        self._ids = ids
        self._peers = peers

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Try a lookup here and in each broker group that shares a topic's ids."""
        own_name = self._context.config.broker_name
        topics: dict[str, list[str]] = {}  # by the broker groups that their sends need
        async for topic in sendable_topics(self._context):
            peers = self._peers.needed_by(topic)
            if peers is not None and viewer.sees_topic(topic.name):
                for name in (own_name, *peers):
                    topics.setdefault(name, []).append(topic.name)
        found = []
        if (own := topics.pop(own_name, None)) and not self._ids.is_loaded:
            found.append(_no_lookup(Level.WARNING, "the leader is loading its index of ids", own))
        responses = await asyncio.gather(*map(self._peers.responds, topics))
        return found + [
            _no_lookup(Level.PROBLEM, f"broker group {name} does not answer lookups", topics[name])
            for name, responds in zip(topics, responses, strict=True)
            if not responds
        ]


def _no_lookup(level: Level, cause: str, topics: list[str]) -> Finding:
    text = f"{cause}, so sends with a deduplication id are refused in {some_topics(topics)}"
    return Finding(kind=Kind.DEDUP_LOOKUP, level=level, text=text, topic=topics[0])
