"""The conditions of `DeleteQueue` and `DeleteTopic`, which every replica checks. No I/O."""

from __future__ import annotations

from broker.replicated import bindings, topic_groups
from broker.replicated.metadata_commands import DeleteQueue
from broker.replicated.transaction_table import HALF_TOPIC
from broker.system_topics import retry_topic
from dledger.model import TopicConfig
from store.state.state_store import StateStore
from store.state.write_batch import WriteBatch


def may_delete(batch: WriteBatch, command: DeleteQueue) -> bool:
    """Return whether no other queue is bound to a queue's topic, and the conditions hold."""
    queue, topic = command.name, batch.topic(command.name)
    if topic and (command.group_only or bindings.has_bindings(batch.rows, topic.topic_id)):
        return False
    sources = {queue, retry_topic(queue), *topic_groups.topics_of(batch.rows, queue)}
    return not (command.if_empty and any(_has_backlog(batch, queue, it) for it in sorted(sources)))


def end_of(state: StateStore | WriteBatch, topic: TopicConfig) -> int:
    """Return a number that grows with each message of a topic, and with any half message."""
    topics = filter(None, (topic, state.topic(HALF_TOPIC)))
    return sum(
        state.queue_bounds(it.topic_id, at)[1] for it in topics for at in range(it.queue_count)
    )


def has_grown(batch: WriteBatch, topic: TopicConfig, end: int | None) -> bool:
    """Return whether a topic fails the condition `DeleteTopic.if_end`."""
    return end is not None and (
        end_of(batch, topic) != end or batch.timers.count_of(topic.name) > 0
    )


def _has_backlog(batch: WriteBatch, group: str, name: str) -> bool:
    """Return whether a topic has delayed messages, or any that a group has yet to acknowledge."""
    if (topic := batch.topic(name)) is None:
        return False
    offsets = batch.consumer_offsets(group, topic)
    bounds = {at: batch.queue_bounds(topic.topic_id, at) for at in range(topic.queue_count)}
    is_behind = any(max(low, offsets.get(at, 0)) < high for at, (low, high) in bounds.items())
    return is_behind or batch.timers.count_of(name) > 0
