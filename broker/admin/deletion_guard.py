"""The last check before retention deletes messages. Serving leader only.

Retention decides from this broker group's state. Before its decision is replicated, the guard
gathers the facts that this state may lack, and lowers the new minimum offsets accordingly:

* An unmarked topic may be a task queue (`task_queues`).
* Another broker group may keep the topic longer, or know further consumer groups (`catalog`).
* The offsets in a parent of lite topics may date from before it was kept (`lite.sweeper`).

If a fact cannot be established, the topic concerned loses nothing in this pass. That includes the
consumer groups of all kept topics, until an upgrade has created their table (`topic_groups`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

from broker.catalog.other_holders import OtherHolders
from broker.context import BrokerContext
from broker.disk.queue_trimmer import Minimums
from broker.lite.sweeper import LiteSweeper
from broker.messages.retention_policy import policy_of
from broker.replicated.lite_table import QUEUE_ID
from broker.replicated.topic_groups import has_group_table
from broker.scheduling.time_slices import paced
from broker.topics.automatic_attributes import is_undecided
from broker.topics.consumption import Consumption, paused_topics, waits_for_any_group
from broker.topics.task_queues import TaskQueues, skip_topic_on_error
from dledger.model import TopicConfig
from store.state.index_buffer import Queue

TASK: Final = "check-deletions"
INSPECTION_S: Final = 5.0  # per review; messages that it does not reach stay until the next


class DeletionGuard:
    """Reviewer of the minimum offsets that retention is about to replicate."""

    def __init__(
        self,
        context: BrokerContext,
        task_queues: TaskQueues,
        others: OtherHolders,
        sweeper: LiteSweeper,
    ) -> None:
        self._context = context
        self._task_queues = task_queues
        self._others = others
        self._sweeper = sweeper

    async def review(self, minimums: Minimums, first_stored: Callable[[Queue], int]) -> Minimums:
        """Return the minimums, lowered wherever they would delete a message that must stay.

        `first_stored` returns a queue's first offset whose message the log still has.
        """
        context, store = self._context, self._context.store
        limits: dict[Queue, int] = {}
        wanted: defaultdict[int, dict[int, range]] = defaultdict(dict)
        for queue, minimum in minimums:
            topic = store.topic_by_id(queue[0])
            if topic is not None and self._needs_review(topic):
                limits[queue] = first_stored(queue)
                wanted[queue[0]][queue[1]] = range(limits[queue], minimum)
        with context.tasks.health.attempt(TASK):
            if wanted:
                await self._inspect(wanted)
                topics = filter(None, map(store.topic_by_id, wanted))
                held = await self._others.confirm([topic.name for topic in topics])
                consumption = await Consumption.load(context)
                for topic_id, queues in wanted.items():
                    if (topic := store.topic_by_id(topic_id)) and topic.name not in held:
                        with skip_topic_on_error(context, TASK, topic.name):
                            limits |= await self._limits(topic, queues, consumption)
                    await asyncio.sleep(0)
        lowered = ((queue, min(minimum, limits.get(queue, minimum))) for queue, minimum in minimums)
        return [(queue, at) for queue, at in lowered if at > store.queue_bounds(*queue)[0]]

    async def is_ready(self) -> bool:
        """Return False while a sweep has yet to show whether consumed lite messages may go.

        Freeing space must wait for it, or it would delete other topics' messages in their place.
        """
        store = self._context.store
        parents = [each for each in store.topics.values() if each.is_lite]
        if not (kept := [each for each in parents if policy_of(each).keep_until_consumed]):
            return True
        consumption = await Consumption.load(self._context)
        for topic in kept:
            if store.topic_by_id(topic.topic_id):
                low, _ = store.queue_bounds(topic.topic_id, QUEUE_ID)
                has_consumed = consumption.first_unconsumed(topic, QUEUE_ID).offset > low
                if has_consumed and await self._sweeper.is_covered(topic.topic_id) is None:
                    return False
            await asyncio.sleep(0)
        return True

    def held_topics(self) -> Collection[str]:
        """Return the topics that lose no messages until a broker group responds or is upgraded."""
        return {*self._others.held, *paused_topics(self._context.store)}

    def _needs_review(self, topic: TopicConfig) -> bool:
        return waits_for_any_group(topic) or is_undecided(self._context, topic)

    async def _inspect(self, wanted: dict[int, dict[int, range]]) -> None:
        """Look for tasks among the messages that are about to be deleted."""
        context, consumption = self._context, await Consumption.load(self._context)
        deadline_s = context.clock.monotonic() + INSPECTION_S
        for topic_id, queues in wanted.items():
            async for queue_id, expired in paced(queues.items()):
                if (topic := context.store.topic_by_id(topic_id)) is not None:
                    with skip_topic_on_error(context, TASK, topic.name):
                        queue = topic_id, queue_id
                        await self._task_queues.inspect(consumption, queue, expired, deadline_s)
            await asyncio.sleep(0)

    async def _limits(
        self, topic: TopicConfig, queues: dict[int, range], consumption: Consumption
    ) -> dict[Queue, int]:
        """Return the highest safe minimum of a topic's queues; nothing if none may be raised."""
        if policy_of(topic).keep_until_consumed:
            limits = await self._consumed(topic, queues, consumption)
        else:
            limits = {(topic.topic_id, at): expired.stop for at, expired in queues.items()}
        async for queue, limit in paced(limits.items()):
            first = self._task_queues.first_uninspected(
                consumption, topic, queue[1], queues[queue[1]]
            )
            limits[queue] = min(limit, first)
        return limits

    async def _consumed(
        self, topic: TopicConfig, queues: dict[int, range], consumption: Consumption
    ) -> dict[Queue, int]:
        """Return the offsets up to which every known group has consumed a kept topic."""
        if self._task_queues.has_skipped_workers or not has_group_table(self._context.store):
            return {}
        if topic.is_lite and not await self._sweeper.is_covered(topic.topic_id):
            return {}
        limits, remote = {}, () if topic.is_lite else self._others.view.groups(topic.name)
        async for queue_id, expired in paced(queues.items()):
            offset, _ = consumption.first_unconsumed(topic, queue_id, remote)
            limits[topic.topic_id, queue_id] = max(expired.start, offset)
        return limits
