"""The oldest message in each queue that some consumer group has not acknowledged.

The committed offset is enough for every kind of consumer: pull and push consumers commit their
lowest unacknowledged offset, and popping stores a lower bound of the in-flight offsets.

A topic's consumer groups are those that have offsets in it or subscribe to it, except:

* broadcasting groups, whose offsets the broker does not know;
* deleted groups, even if their offsets remain;
* groups that are online and subscribe to other topics only.

A retry topic also waits for its own group, and a dead-letter topic for the replay.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Set
from typing import Final, NamedTuple

from broker import system_topics
from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from dledger.codes import REPLAY_GROUP
from dledger.model import TopicConfig
from store.state.state_store import StateStore

GROUPS_PER_ITERATION: Final = 50  # between yields to the event loop
_UNITS_PER_READ: Final = 4096


class Unconsumed(NamedTuple):
    """The first unconsumed offset of a queue, which is its maximum if all is consumed.

    Attributes:
        group: The slowest consumer group, or None if the topic has none.
    """

    offset: int
    group: str | None


class Consumption:
    """An index of consumer groups by topic. Create one with `load` for each pass over the topics.

    The groups are those at the time of loading. Their offsets are read on each call.
    """

    def __init__(self, store: StateStore, groups: Mapping[str, Set[str]]) -> None:
        self._store = store
        self._groups = groups

    @classmethod
    async def load(cls, context: BrokerContext) -> Consumption:
        """Index the consumer groups of all topics.

        Cost: one scan of all consumer offsets, which yields to the event loop.
        """
        store, clients = context.store, context.clients
        groups: defaultdict[str, set[str]] = defaultdict(set)
        for number, group in enumerate(store.groups_with_offsets(), 1):
            if store.group(group) is not None:
                for topic in {topic for topic, _ in store.consumer_offsets(group)}:
                    if not clients.has_left(group, topic):
                        groups[topic].add(group)
            if number % GROUPS_PER_ITERATION == 0:
                await asyncio.sleep(0)
        for group, topic in clients.shared_subscriptions():
            groups[topic].add(group)
        return cls(store, groups)

    def groups_of(self, topic: str) -> Set[str]:
        """Return the consumer groups that a topic waits for."""
        groups = self._groups.get(topic, frozenset())
        if system_topics.is_dead_letter_topic(topic):
            return groups | {REPLAY_GROUP}
        owner = system_topics.group_of_retry_topic(topic)
        return groups if owner is None else groups | {owner}

    def first_unconsumed(self, topic: TopicConfig, queue_id: int) -> Unconsumed:
        """Return the lowest offset, within the queue's bounds, that a group has yet to acknowledge.

        That is the queue's minimum if the topic has no group, or a group has no offset in the
        queue. Dead letters beyond their topic's limit count as consumed.

        Cost: one lookup for each of the topic's consumer groups.
        """
        low, high = self._store.queue_bounds(topic.topic_id, queue_id)
        positions = (
            (self.position(group, topic, queue_id), group) for group in self.groups_of(topic.name)
        )
        offset, group = min(positions, default=(low, None))
        if system_topics.is_dead_letter_topic(topic.name):
            offset = self._first_within_limit(topic, queue_id, offset, high)
        return Unconsumed(offset, group)

    def position(self, group: str, topic: TopicConfig, queue_id: int) -> int:
        """Return the lowest offset in a queue that one consumer group has yet to acknowledge."""
        low, high = self._store.queue_bounds(topic.topic_id, queue_id)
        if low == high:
            return low
        return min(max(self._store.consumer_offset(group, topic.name, queue_id) or 0, low), high)

    def _first_within_limit(self, topic: TopicConfig, queue_id: int, start: int, stop: int) -> int:
        """Return the lowest offset from `start` on at which the backlog is within the limits."""
        policy = policy_of(topic)
        if policy.backlog_messages_max is not None:
            start = max(start, stop - policy.backlog_messages_max)
        bytes_left = policy.backlog_bytes_max
        while bytes_left is not None and stop > start:
            count = min(stop - start, _UNITS_PER_READ)
            units = self._store.read_units(topic.topic_id, queue_id, stop - count, count)
            for unit in reversed(units):
                bytes_left -= unit.size_bytes
                if bytes_left < 0:
                    return stop
                stop -= 1
        return start
