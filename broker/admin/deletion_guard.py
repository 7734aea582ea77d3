"""The last check before retention deletes messages. Serving leader only.

Retention decides from this broker group's state. Before its decision is replicated, the guard
gathers the facts that this state may lack, and lowers the new minimum offsets accordingly:

* An unmarked topic may be a task queue (`task_queues`).
* Another broker group may keep the topic longer, or know further consumer groups (`peer_groups`).
* The offsets in a parent of lite topics may date from before it was kept (`lite.sweeper`).

If a fact cannot be established, the topic concerned loses nothing in this pass.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

from broker.admin.peer_groups import Heard, PeerGroups
from broker.admin.peer_reports import may_span
from broker.context import BrokerContext
from broker.disk.queue_trimmer import Minimums
from broker.disk.queue_walk import paced
from broker.lite.sweeper import LiteSweeper
from broker.messages.retention_policy import policy_of
from broker.replicated import bindings
from broker.replicated.feature_levels import Level
from broker.replicated.lite_table import QUEUE_ID
from broker.topics.automatic_attributes import is_undecided
from broker.topics.consumption import Consumption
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
        peers: PeerGroups,
        sweeper: LiteSweeper,
    ) -> None:
        self._context = context
        self._task_queues = task_queues
        self._peers = peers
        self._sweeper = sweeper

    async def review(self, minimums: Minimums, first_stored: Callable[[Queue], int]) -> Minimums:
        """Return the minimums, lowered wherever they would delete a message that must stay.

        `first_stored` returns a queue's first offset whose message the log still has.
        """
        context, store = self._context, self._context.store
        limits: dict[Queue, int] = {}
        wanted: defaultdict[int, dict[int, range]] = defaultdict(dict)
        for queue, minimum in minimums if store.level >= Level.FOURTH_RELEASE else ():
            topic = store.topic_by_id(queue[0])
            if topic is not None and self._needs_review(topic):
                limits[queue] = first_stored(queue)
                wanted[queue[0]][queue[1]] = range(limits[queue], minimum)
        with context.tasks.health.attempt(TASK):
            if wanted:
                await self._inspect(wanted)
                heard, consumption = await self._peers.ask(), await Consumption.load(context)
                for topic_id, queues in wanted.items():
                    if (topic := store.topic_by_id(topic_id)) is not None:
                        with skip_topic_on_error(context, TASK, topic.name):
                            limits |= await self._limits(topic, queues, heard, consumption)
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
        """Return the topics that lose no messages until another broker group responds."""
        return self._peers.unknown

    def _needs_review(self, topic: TopicConfig) -> bool:
        is_kept = policy_of(topic).keep_until_consumed and (may_span(topic) or topic.is_lite)
        return is_kept or is_undecided(self._context, topic)

    async def _inspect(self, wanted: dict[int, dict[int, range]]) -> None:
        """Look for tasks among the unconsumed messages that unmarked topics are about to lose."""
        context, consumption = self._context, await Consumption.load(self._context)
        deadline_s = context.clock.monotonic() + INSPECTION_S
        for topic_id, queues in wanted.items():
            async for queue_id, expired in paced(queues.items()):
                topic = context.store.topic_by_id(topic_id)
                if topic is not None and is_undecided(context, topic):
                    with skip_topic_on_error(context, TASK, topic.name):
                        offsets = self._unconsumed(consumption, topic, queue_id, expired)
                        await self._task_queues.inspect(topic, queue_id, offsets, deadline_s)
            await asyncio.sleep(0)

    async def _limits(
        self, topic: TopicConfig, queues: dict[int, range], heard: Heard, consumption: Consumption
    ) -> dict[Queue, int]:
        """Return the highest safe minimum of a topic's queues; nothing if none may be raised."""
        if topic.name in heard.unknown:
            return {}
        if policy_of(topic).keep_until_consumed:
            return await self._consumed(topic, queues, heard, consumption)
        if topic.name in heard.kept:
            return {}
        limits = {}
        async for queue_id, expired in paced(queues.items()):
            queue = topic.topic_id, queue_id
            start = self._unconsumed(consumption, topic, queue_id, expired).start
            limits[queue] = self._task_queues.first_uninspected(queue, start)
        return limits

    async def _consumed(
        self, topic: TopicConfig, queues: dict[int, range], heard: Heard, consumption: Consumption
    ) -> dict[Queue, int]:
        """Return the offsets up to which every known group has consumed a kept topic."""
        if topic.is_lite and not await self._sweeper.is_covered(topic.topic_id):
            return {}
        limits = {}
        async for queue_id, expired in paced(queues.items()):
            others = (consumption.position(g, topic, queue_id) for g in heard.groups[topic.name])
            offset = min([consumption.first_unconsumed(topic, queue_id).offset, *others])
            limits[topic.topic_id, queue_id] = max(expired.start, offset)
        return limits

    def _unconsumed(
        self, consumption: Consumption, topic: TopicConfig, queue_id: int, offsets: range
    ) -> range:
        """Routing consumes a message for the bound queues, but not for the topic's own queue."""
        first = consumption.first_unconsumed(topic, queue_id).offset
        if bindings.queues_of(self._context.store.rows, topic.topic_id):
            first = min(first, consumption.position(topic.name, topic, queue_id))
        return range(max(offsets.start, first), offsets.stop)
