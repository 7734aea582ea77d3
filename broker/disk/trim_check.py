"""The last check of new minimum offsets before they are proposed.

A pass of retention can take seconds. Meanwhile a user may mark a topic as kept, and a consumer
group may join it or go back in it. Whatever such a change protects waits for the next pass.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set

from broker.context import BrokerContext
from broker.disk.queue_walk import paced
from broker.messages.retention_policy import policy_of
from broker.topics.automatic_attributes import changing_topics
from broker.topics.consumption import Consumption, awaited_groups
from store.state.index_buffer import Queue

Minimums = Sequence[tuple[Queue, int]]


class TrimCheck:
    """The check of one decision. Call `lowered` and then `unchanged` for each command."""

    def __init__(
        self,
        context: BrokerContext,
        has_same_policy: Callable[[int], bool],
        first_stored: Callable[[Queue], int],
    ) -> None:
        """Create the check.

        Args:
            context: The broker.
            has_same_policy: Returns whether a topic ID still has the policy of the decision.
            first_stored: Returns a queue's first offset whose message the log still has.
        """
        self._context = context
        self._has_same_policy = has_same_policy
        self._first_stored = first_stored
        self._groups: dict[str, Set[str]] = {}  # of the kept topics, as `lowered` has seen them

    async def lowered(self, minimums: Minimums) -> Minimums:
        """Return the minimums, without what a kept topic's groups have yet to consume now."""
        store, found = self._context.store, []
        self._groups = {}
        async for queue, minimum in paced(minimums):
            topic, limit = store.topic_by_id(queue[0]), minimum
            if topic is not None and policy_of(topic).keep_until_consumed:
                if topic.name not in self._groups:
                    self._groups[topic.name] = awaited_groups(self._context, topic.name)
                first = Consumption(store, self._groups).first_unconsumed(topic, queue[1]).offset
                limit = max(first, self._first_stored(queue)) if first < minimum else minimum
            found.append((queue, min(minimum, limit)))
        return [(queue, at) for queue, at in found if at > store.queue_bounds(*queue)[0]]

    def unchanged(self, minimums: Minimums) -> Minimums:
        """Return the minimums whose topics have not changed. Propose them without an await."""
        changing = changing_topics(self._context)

        def is_unchanged(topic_id: int) -> bool:
            topic = self._context.store.topic_by_id(topic_id)
            if topic is None or topic.name in changing or not self._has_same_policy(topic_id):
                return False
            seen = self._groups.get(topic.name)
            return seen is None or awaited_groups(self._context, topic.name) <= seen

        valid = set(filter(is_unchanged, {topic_id for (topic_id, _), _ in minimums}))
        return [each for each in minimums if each[0][0] in valid]
