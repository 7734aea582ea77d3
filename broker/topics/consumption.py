"""The consumer groups that a topic waits for, and the oldest message that they have not acked.

The groups are those in `broker.replicated.topic_groups`, whether online or not. A group that has
just subscribed counts while its row is on the way. Below the feature level of that table, every
group with offsets in the topic counts. A retry topic also waits for its own group, and a
dead-letter topic for the replay. Broadcasting groups never count: their offsets are unknown.
Neither do the tools' groups.

The committed offset is enough for every kind of consumer: pull and push consumers commit their
lowest unacknowledged offset, and popping stores a lower bound of the in-flight offsets.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from itertools import accumulate
from typing import Final, NamedTuple

from broker import system_topics
from broker.activity.consumer_activity import GroupQueue
from broker.append.kept_share import FAILURE_HOLDERS
from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated import bindings, topic_groups
from broker.replicated.topic_groups import has_group_table
from dledger.codes import REPLAY_GROUP, RETRY_PREFIX
from dledger.errors import DiskFullError
from dledger.model import TopicConfig
from store.state import keys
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


def awaited_groups(context: BrokerContext, topic: str) -> set[str]:
    """Return the groups of one topic, without its `implicit_groups`.

    Cost: a scan of the online groups, and without the table also one of all groups.
    """
    store = context.store
    groups = set(context.clients.groups_of_topic(topic, sharing_only=True))
    groups.update(topic_groups.groups_of(store.rows, topic))
    groups.update(context.unrecorded_subscriptions.get(topic, ()))
    if not has_group_table(store):
        groups.update(store.groups_in(topic))
    return _of_users(groups)


def groups_for_copy(context: BrokerContext, topic: str) -> set[str]:
    """Return the groups that a topic is to wait for when it is created in another broker group."""
    groups, store = awaited_groups(context, topic), context.store
    if (config := store.topic(topic)) is not None:
        groups -= bindings.unbound_queues(store.rows, config.topic_id)
    return groups


def waits_for_any_group(topic: TopicConfig) -> bool:
    """Return whether a topic keeps its messages for every consumer group that subscribes."""
    return policy_of(topic).keep_until_consumed and not topic.name.startswith(RETRY_PREFIX)


def paused_topics(store: StateStore) -> list[str]:
    """Return the topics that keep even consumed messages, because the table is still missing."""
    topics = () if has_group_table(store) else store.topics.values()
    return [topic.name for topic in topics if waits_for_any_group(topic)]


def implicit_groups(topic: str) -> set[str]:
    """Return the replay group of a dead-letter topic, or the owner of a retry topic."""
    if system_topics.is_dead_letter_topic(topic):
        return {REPLAY_GROUP}
    owner = system_topics.group_of_retry_topic(topic)
    return set() if owner is None else {owner}


def check_room_for_copy(
    context: BrokerContext, queue: GroupQueue, size_bytes: int, *, is_oldest: bool
) -> None:
    """Raise `DiskFullError` if a retry or a dead letter would take the room of a more urgent one.

    The last room is for the copy that lets a queue shrink: that of a consumer group's oldest
    message, unless the topic also waits for a slower group.
    """
    try:
        context.gate.check_later_copies(context.appender.pending_bytes + size_bytes)
    except DiskFullError:
        if not is_oldest or _waits_for_slower_group(context, queue):
            raise
    admit_failed_copies(context, size_bytes, oldest_of=[queue] if is_oldest else [])


def admit_failed_copies(
    context: BrokerContext, size_bytes: int, *, oldest_of: Iterable[GroupQueue]
) -> None:
    """Raise `DiskFullError` if retries or dead letters exceed their part of the kept share.

    `oldest_of` has the queues whose oldest messages they copy. Such copies are admitted anyway,
    unless the topic waits for a slower group: nothing else lets a consumer group continue.
    """
    try:
        context.gate.admit_copies(FAILURE_HOLDERS, size_bytes)
    except DiskFullError:
        if all(_waits_for_slower_group(context, queue) for queue in oldest_of):
            raise


def admit_oldest_output(
    context: BrokerContext, queue: GroupQueue, offset: int, size_bytes: int
) -> bool:
    """Return whether an output for its input's full topic is admitted as a copy.

    Only that of the oldest input is: the acknowledged messages behind it stay until it has ended.
    """
    gate, name = context.gate, queue[1]
    if gate.accepts_kept_topic(name, is_output=True):
        return False
    committed = context.store.consumer_offset(*queue)
    if (committed is not None and offset > committed) or _waits_for_slower_group(context, queue):
        return False
    try:
        gate.admit_copies([name], size_bytes)
    except DiskFullError:
        return False
    return True


def _waits_for_slower_group(context: BrokerContext, queue: GroupQueue) -> bool:
    group, name, queue_id = queue
    topic = context.store.topic(name)
    if topic is None or not policy_of(topic).keep_until_consumed:
        return False
    consumption = Consumption(context.store, {name: awaited_groups(context, name)})
    slowest = consumption.first_unconsumed(topic, queue_id).offset
    return slowest < consumption.position(group, topic, queue_id)


def _of_users(groups: Iterable[str]) -> set[str]:
    return {group for group in groups if not system_topics.is_tool_group(group)}


class Consumption:
    """The consumer groups of all topics. Create one with `load` for each pass over the topics.

    The table and the offsets are read on each call.
    """

    def __init__(self, store: StateStore, unlisted: Mapping[str, Set[str]]) -> None:
        """`unlisted` holds the groups, by topic, that count even if the table lacks them."""
        self._store = store
        self._unlisted = unlisted

    @classmethod
    async def load(cls, context: BrokerContext) -> Consumption:
        """Collect the groups that the table may lack.

        Cost: a scan of the online groups. Without the table, also one of all consumer offsets,
        which yields to the event loop.
        """
        store = context.store
        groups: defaultdict[str, set[str]] = defaultdict(set)
        with_offsets = () if has_group_table(store) else store.groups_with_offsets()
        for number, group in enumerate(with_offsets, 1):
            for topic in store.topics_with_offsets(group):
                groups[topic].add(group)
            if number % GROUPS_PER_ITERATION == 0:
                await asyncio.sleep(0)
        for topic, unrecorded in context.unrecorded_subscriptions.items():
            groups[topic] |= unrecorded
        for group, topic in context.clients.shared_subscriptions():
            groups[topic].add(group)
        return cls(store, {topic: _of_users(names) for topic, names in groups.items()})

    def groups_of(self, topic: str) -> Set[str]:
        """Return the consumer groups that a topic waits for."""
        listed = topic_groups.groups_of(self._store.rows, topic)
        return {*listed, *self._unlisted.get(topic, ()), *implicit_groups(topic)}

    def own_groups_of(self, topic: str) -> Set[str]:
        """Return the consumer groups that have used a topic in this broker group."""
        listed = topic_groups.groups_of(self._store.rows, topic)
        own = {group for group, sources in listed.items() if topic_groups.HERE in sources}
        return own.union(self._unlisted.get(topic, ()))

    def first_unconsumed(
        self, topic: TopicConfig, queue_id: int, more_groups: Iterable[str] = ()
    ) -> Unconsumed:
        """Return the lowest offset, within the queue's bounds, that a group has yet to acknowledge.

        That is the queue's minimum if the topic has no group, or a group has no offset in the
        queue. Dead letters beyond their topic's limit count as consumed.

        Cost: one lookup for each of the topic's consumer groups.
        """
        low, high = self._store.queue_bounds(topic.topic_id, queue_id)
        groups = {*self.groups_of(topic.name), *more_groups}
        positions = ((self.position(group, topic, queue_id), group) for group in groups)
        offset, group = min(positions, default=(low, None))
        if system_topics.is_dead_letter_topic(topic.name):
            offset = self._first_within_limit(topic, queue_id, offset, high)
        return Unconsumed(offset, group)

    def keeps_dead_letters(
        self, topic: TopicConfig, queue_id: int, count: int, size_bytes: int
    ) -> bool:
        """Return whether a dead-letter queue stays within its limits with further messages."""
        start = min(self.position(group, topic, queue_id) for group in self.groups_of(topic.name))
        stop = self._store.queue_bounds(topic.topic_id, queue_id)[1]
        return self._first_within_limit(topic, queue_id, start, stop, count, size_bytes) == start

    def position(self, group: str, topic: TopicConfig, queue_id: int) -> int:
        """Return the lowest offset in a queue that one consumer group has yet to acknowledge."""
        low, high = self._store.queue_bounds(topic.topic_id, queue_id)
        if low == high:
            return low
        return min(max(self._store.consumer_offset(group, topic.name, queue_id) or 0, low), high)

    def _first_within_limit(
        self,
        topic: TopicConfig,
        queue_id: int,
        start: int,
        stop: int,
        count: int = 0,
        size_bytes: int = 0,
    ) -> int:
        """Return the lowest offset from `start` on at which the backlog is within the limits.

        `count` and `size_bytes` describe messages that are about to follow `stop`.

        Cost: the index knows the size of each extent, so units are read only from the extent in
        which the limit in bytes is reached.
        """
        policy, queue = policy_of(topic), (topic.topic_id, queue_id)
        if policy.backlog_messages_max is not None:
            start = max(start, stop + count - policy.backlog_messages_max)
        if policy.backlog_bytes_max is None or start > stop:
            return start
        if (bytes_left := policy.backlog_bytes_max - size_bytes) < 0:
            return stop + 1
        for extent in reversed(list(self._store.index.extents(queue, start, stop))):
            extent_bytes = self._store.index.message_bytes(queue, extent.first, extent.stop)
            if extent_bytes <= bytes_left:
                bytes_left -= extent_bytes
                continue
            for end in range(extent.stop, extent.first, -_UNITS_PER_READ):
                first = max(extent.first, end - _UNITS_PER_READ)
                units = self._store.read_unit_bytes(*queue, first, end - first)
                sizes = [size for _, size, _ in keys.UNIT.iter_unpack(units)]
                if (read_bytes := sum(sizes)) > bytes_left:
                    return end - bisect_right(list(accumulate(reversed(sizes))), bytes_left)
                bytes_left -= read_bytes
        return start
