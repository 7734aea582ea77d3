"""Where a group begins that begins at the end, and leaves it to the broker to know that.

That is where the queue ended when the group's members came, not when they ask first: what is sent
in between is for them.
"""

from __future__ import annotations

from broker.context import BrokerContext
from broker.runtime.message_reader import MessageReader
from dledger.model import TopicConfig


def came_ms(context: BrokerContext, group: str, topic: str) -> int | None:
    """Returns when the first of a group's members subscribed to a topic, by this replica's clock.

    Or up to 2 ms before that; None if no member is known here.
    """
    entry = context.clients.consumer_group(group)
    since_ms = None if entry is None else entry.since_ms.get(topic)
    if since_ms is None:
        return None
    clock = context.clock
    return clock.wall_ms() - (int(clock.monotonic() * 1000) - since_ms) - 1


def end_at(
    context: BrokerContext, reader: MessageReader, topic: TopicConfig, queue_id: int, at_ms: int
) -> int:
    """Returns where a queue ended at a time, by this replica's clock."""
    low, high = context.store.queue_bounds(topic.topic_id, queue_id)
    if low == high:
        return high
    return reader.search_by_time(topic, queue_id, at_ms, upper=False)
