"""Raising the minimum offsets of queues, and reporting unconsumed messages that this deletes."""

from __future__ import annotations

import logging
from collections import Counter
from typing import Final

from broker import system_topics
from broker.context import BrokerContext
from broker.disk.queue_walk import paced
from broker.disk.trim_check import Minimums, TrimCheck
from broker.replicated import commands
from broker.runtime.consumer_activity import GroupQueue
from broker.topics.consumption import Consumption
from broker.topics.history_recorder import HistoryRecorder
from dledger.model import TopicConfig
from dledger.offset_history import EventKind, OffsetEvent

logger = logging.getLogger(__name__)

MINIMUMS_PER_COMMAND: Final = 1000
# A log without space still takes tiny entries (`store.log.preallocation`).
MINIMUMS_PER_TINY_COMMAND: Final = 40
COUNTED_MAX: Final = 10_000  # distinct (topic, consumer group) counters
NO_GROUP: Final = ""  # the consumer group under which the messages of a topic without any count
_NAMED_MAX: Final = 20  # warnings per retention pass

Losses = Counter[tuple[str, str]]  # by topic and consumer group


async def trim_queues(
    context: BrokerContext, minimums: Minimums, reason: str, check: TrimCheck | None = None
) -> None:
    """Replicate new minimum offsets. Count and log the messages that were not consumed.

    Raises:
        DLedgerError: As for `RaftNode.submit`. Some of the queues may have been trimmed.
    """
    if not minimums:
        return
    raft, consumption = context.raft, await Consumption.load(context)
    is_full = raft.is_log_full or raft.full_replicas
    step = min(MINIMUMS_PER_TINY_COMMAND, MINIMUMS_PER_COMMAND) if is_full else MINIMUMS_PER_COMMAND
    reported: Losses = Counter()
    history, events = HistoryRecorder(context), []
    try:
        for at in range(0, len(minimums), step):
            some = minimums[at : at + step]
            some = await check.lowered(some) if check else some
            losses, deletions = await _losses(context, consumption, some)
            while check and len(valid := check.unchanged(some)) < len(some):
                some = valid
                losses, deletions = await _losses(context, consumption, some)
            if not some:
                continue
            deletions += history.trim_events(some)
            await raft.submit(commands.encode_trim_queues([(*q, offset) for q, offset in some]))
            reported.update(losses)
            events += deletions
    finally:
        _report(context, reported, reason)
        history.deleted(events)


async def _losses(
    context: BrokerContext, consumption: Consumption, minimums: Minimums
) -> tuple[Losses, list[tuple[GroupQueue, OffsetEvent]]]:
    """Return the counts of unconsumed messages below the minimums, and their history events."""
    losses: Losses = Counter()
    events = []
    async for (topic_id, queue_id), minimum in paced(minimums):
        topic = context.store.topic_by_id(topic_id)
        if topic is None:
            continue
        groups = consumption.groups_of(topic.name)
        for group in sorted(groups):
            position = consumption.position(group, topic, queue_id)
            if position < minimum:
                losses[topic.name, group] += minimum - position
                event = OffsetEvent(EventKind.DELETED, context.clock.wall_ms(), position, minimum)
                events.append((GroupQueue(group, topic.name, queue_id), event))
        if not groups and not _is_system(context, topic):
            low, _ = context.store.queue_bounds(topic_id, queue_id)
            losses[topic.name, NO_GROUP] += minimum - low
    return +losses, events  # without the zero counts


def _is_system(context: BrokerContext, topic: TopicConfig) -> bool:
    config = context.config
    return system_topics.is_system_topic(
        topic.name, cluster_name=config.cluster_name, broker_name=config.broker_name
    )


def _report(context: BrokerContext, losses: Losses, reason: str) -> None:
    totals = context.counters.unread_deleted
    for key, count in losses.items():
        if key in totals or len(totals) < COUNTED_MAX:
            totals[key] = totals.get(key, 0) + count
    for (topic, group), count in losses.most_common(_NAMED_MAX):
        logger.warning(
            "retention deleted unconsumed messages: count=%d topic=%s group=%s reason=%s",
            count,
            topic,
            group or "(none)",
            reason,
        )
    if len(losses) > _NAMED_MAX:
        logger.warning(
            "retention deleted unconsumed messages of more consumer groups: groups=%d",
            len(losses) - _NAMED_MAX,
        )
