"""Handler for GET_DISK_USAGE (dledger extension): the largest topics, and who pins them."""

from __future__ import annotations

import heapq
from collections import Counter
from contextlib import suppress
from typing import Final, NamedTuple

from broker.access.permissions import checks
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import policy_of
from broker.monitoring.retention_risks import retention_ms
from broker.monitoring.viewer import Viewer
from broker.reading.message_reader import MessageReader
from broker.scheduling.time_slices import paced
from broker.topics.consumption import Consumption
from dledger.attribute_types import FOREVER_MS
from dledger.codes import DEAD_LETTER_PREFIX, REPLAY_GROUP
from dledger.codes import RequestCode as Code
from dledger.errors import RepairPendingError
from dledger.model import TopicConfig
from dledger.remoting.bodies.disk_usage import DiskUsage, TopicDiskUsage
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.resources import Resource

LARGEST_MAX: Final = 100  # topics by stored bytes, and as many by kept bytes


class Pin(NamedTuple):
    """A topic's unconsumed messages. The fields are as in `TopicDiskUsage`, plus their size."""

    message_count: int = 0
    age_ms: int = 0
    group: str | None = None
    size_bytes: int = 0


async def find_pin(
    context: BrokerContext,
    reader: MessageReader,
    consumption: Consumption,
    topic: TopicConfig,
    viewer: Viewer,
) -> Pin:
    """Return what the committed offsets leave unconsumed, and the group that is furthest behind."""
    lags, count, age_ms, size_bytes = Counter[str](), 0, 0, 0
    groups = sorted(consumption.groups_of(topic.name))
    async for queue_id in paced(range(topic.queue_count)):
        start = consumption.first_unconsumed(topic, queue_id).offset
        stop = context.store.queue_bounds(topic.topic_id, queue_id)[1]
        if start >= stop:
            continue
        count += stop - start
        size_bytes += context.store.index.message_bytes((topic.topic_id, queue_id), start, stop)
        lags.update({each: stop - consumption.position(each, topic, queue_id) for each in groups})
        with suppress(RepairPendingError):
            if stored_ms := reader.store_timestamp(topic.topic_id, queue_id, start):
                age_ms = max(age_ms, context.clock.wall_ms() - stored_ms)
    group = max(lags, key=lags.__getitem__, default=None)
    if group == REPLAY_GROUP:
        group = topic.name.removeprefix(DEAD_LETTER_PREFIX)
    return Pin(
        count, age_ms, group if group is None or viewer.sees_group(group) else "", size_bytes
    )


class DiskUsageHandlers:
    """Handler that reports the disk use by topic."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    @handles(
        Code.GET_DISK_USAGE,
        at=HandledBy.LEADER,
        requires=[checks("lists the topics that the user may see")],
    )
    async def disk_usage(self, connection: Connection, command: Command) -> None:
        """Respond with the topics that store the most, and those that keep the most."""
        context, usage, viewer = self._context, self._context.usage, Viewer(self._context, command)
        await usage.refresh()
        consumption = await Consumption.load(context)
        stored = Counter(usage.by_topic(Resource.STORED_BYTES))
        kept = Counter(usage.by_topic(Resource.KEPT_BYTES))
        names = [name async for name in paced(stored) if viewer.sees_topic(name)]
        largest = {
            *heapq.nlargest(LARGEST_MAX, names, stored.__getitem__),
            *heapq.nlargest(LARGEST_MAX, filter(kept.get, names), kept.__getitem__),
        }
        topics = [
            await self._of_topic(topic, consumption, viewer)
            async for name in paced(sorted(largest, key=lambda name: (-stored[name], name)))
            if (topic := context.store.topic(name))
        ]
        report = DiskUsage(
            topics=topics,
            topic_count=len(names) - len(largest) + len(topics),
            log_bytes=context.log.size_bytes if viewer.sees_all else None,
            usable_bytes=max(0, context.gate.usable_bytes) if viewer.sees_all else None,
        )
        connection.reply(command, body=encode_body(report))

    async def _of_topic(
        self, topic: TopicConfig, consumption: Consumption, viewer: Viewer
    ) -> TopicDiskUsage:
        context, usage, pin = self._context, self._context.usage, Pin()
        if policy_of(topic).keep_until_consumed:
            pin = await find_pin(context, self._reader, consumption, topic, viewer)
        life_ms = retention_ms(context, topic)
        return TopicDiskUsage(
            topic=topic.name,
            stored_bytes=usage.of(Resource.STORED_BYTES, topic.name),
            kept_bytes=usage.of(Resource.KEPT_BYTES, topic.name),
            delayed_bytes=usage.of(Resource.DELAYED_BYTES, topic.name),
            retention_ms=None if life_ms >= FOREVER_MS else life_ms,
            pinned_count=pin.message_count,
            pinned_age_ms=pin.age_ms,
            pinned_by=pin.group,
        )
