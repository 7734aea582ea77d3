"""Raising the minimum offsets of queues, and reporting unconsumed messages that this deletes."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Sequence, Set
from typing import Final, NamedTuple

from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.disk.queue_walk import Submit
from broker.messages.retention_policy import policy_of
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.metadata_commands import TrimQueues
from broker.replicated.unfinished_jobs import first_job
from broker.topics.automatic_attributes import changing_topics
from broker.topics.consumption import Consumption
from broker.topics.history_recorder import HistoryRecorder
from dledger.model import TopicConfig
from dledger.offset_history import EventKind, OffsetEvent
from store.state.index_buffer import Queue

logger = logging.getLogger(__name__)

MINIMUMS_PER_COMMAND: Final = 1000
# A log without space still takes tiny entries (`store.log.preallocation`).
MINIMUMS_PER_TINY_COMMAND: Final = 40
POSITIONS_PER_COMMAND: Final = 1024  # of a group in a queue, read in one loop iteration
NO_GROUP: Final = ""  # the consumer group under which the messages of a topic without any count
_NAMED_MAX: Final = 20  # warnings per retention pass

Losses = Counter[tuple[str, str]]  # by topic and consumer group
Minimums = Sequence[tuple[Queue, int]]


class Decision(NamedTuple):
    """The basis of new minimums.

    A pass of retention can take seconds. Meanwhile a user may mark a topic as kept, and a consumer
    group may join it, go back in it or start a job. Each command is therefore checked in the loop
    iteration that proposes it, and whatever such a change protects waits for the next pass.

    Attributes:
        has_same_policy: Returns whether a topic still has the policy of the decision.
        first_stored: Returns a queue's first offset whose message the log still has.
        jobs_since_ms: As in `TrimQueues`.
    """

    has_same_policy: Callable[[TopicConfig], bool]
    first_stored: Callable[[Queue], int]
    jobs_since_ms: int = 0


async def trim_queues(
    context: BrokerContext,
    submit: Submit,
    minimums: Minimums,
    reason: str,
    decision: Decision | None = None,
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
    store, reported = context.store, Counter[tuple[str, str]]()
    since_ms = decision.jobs_since_ms if decision and store.level >= Level.GROUP_FILTERS else 0
    history, events, waiting = HistoryRecorder(context), [], deque(minimums)
    try:
        while waiting:
            some = _take(context, consumption, waiting, step)
            if decision is not None:
                some = _checked(context, consumption, some, decision)
            if not some:
                await asyncio.sleep(0)
                continue
            effects = [(*_losses(context, consumption, *e), history.trim_events([e])) for e in some]
            await submit(encode_entry(TrimQueues([(*q, at) for q, at in some], since_ms)))
            for (queue, at), (losses, deletions, trims) in zip(some, effects, strict=True):
                if store.queue_bounds(*queue)[0] >= at:  # otherwise a pop came first
                    reported.update(losses)
                    events += deletions + trims
    finally:
        _report(context, reported, reason)
        history.deleted(events)


def _take(
    context: BrokerContext, consumption: Consumption, waiting: deque[tuple[Queue, int]], most: int
) -> Minimums:
    """Remove and return the minimums for one command."""
    some: list[tuple[Queue, int]] = []
    groups: dict[int, Set[str]] = {}
    positions = 0
    while waiting and len(some) < most and positions < POSITIONS_PER_COMMAND:
        some.append(waiting.popleft())
        (topic_id, _), _ = some[-1]
        if topic_id not in groups:
            topic = context.store.topic_by_id(topic_id)
            groups[topic_id] = set() if topic is None else consumption.groups_of(topic.name)
        positions += len(groups[topic_id])
    return some


def _checked(
    context: BrokerContext, consumption: Consumption, minimums: Minimums, decision: Decision
) -> Minimums:
    """Return the minimums, lowered or left out where the facts have changed."""
    store, changing, found = context.store, changing_topics(context, with_resets=True), []
    for queue, minimum in minimums:
        topic, first = store.topic_by_id(queue[0]), minimum
        if topic is None or topic.name in changing or not decision.has_same_policy(topic):
            continue
        if policy_of(topic).keep_until_consumed:
            first = consumption.first_unconsumed(topic, queue[1]).offset
        if decision.jobs_since_ms:
            first = first_job(store, queue, first, decision.jobs_since_ms)
        if first < minimum:
            first = max(first, decision.first_stored(queue))  # skip what is lost
        if (at := min(first, minimum)) > store.queue_bounds(*queue)[0]:
            found.append((queue, at))
    return found


def _losses(
    context: BrokerContext, consumption: Consumption, queue: Queue, minimum: int
) -> tuple[Losses, list[tuple[GroupQueue, OffsetEvent]]]:
    """Return the counts of unconsumed messages below a minimum, and their history events."""
    losses: Losses = Counter()
    if (topic := context.store.topic_by_id(queue[0])) is None:
        return losses, []
    groups, events = consumption.groups_of(topic.name), []
    for group in sorted(groups):
        position = consumption.position(group, topic, queue[1])
        if position < minimum:
            losses[topic.name, group] = minimum - position
            event = OffsetEvent(EventKind.DELETED, context.clock.wall_ms(), position, minimum)
            events.append((GroupQueue(group, topic.name, queue[1]), event))
    if not groups and not context.is_system_topic(topic.name):
        losses[topic.name, NO_GROUP] = minimum - context.store.queue_bounds(*queue)[0]
    return +losses, events  # without the zero counts


def _report(context: BrokerContext, losses: Losses, reason: str) -> None:
    totals = context.counters.unread_deleted
    for key, count in losses.items():
        totals.offer(key[1] or key[0], key, totals.get(key, 0) + count)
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
