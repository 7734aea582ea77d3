"""The initial offset of a consumer group that starts at the latest message.

The group starts where the queue ended when its members subscribed, not when they first request an
offset, so that it receives the messages sent in between.
"""

from __future__ import annotations

from broker.context import BrokerContext
from broker.runtime.message_reader import MessageReader
from dledger.model import TopicConfig


def first_seen_ms(context: BrokerContext, group: str, topic: str) -> int | None:
    """Return when a consumer group first subscribed to a topic, by this replica's wall clock.

    The result may be up to 2 ms early. It is None if no member is registered here.
    """
    entry = context.clients.consumer_group(group)
    since_ms = None if entry is None else entry.since_ms.get(topic)
    if since_ms is None:
        return None
    clock = context.clock
    return clock.wall_ms() - (int(clock.monotonic() * 1000) - since_ms) - 1


def end_offset_at(
    context: BrokerContext, reader: MessageReader, topic: TopicConfig, queue_id: int, at_ms: int
) -> int:
    """Return the end offset that a queue had at `at_ms`, by this replica's clock."""
    low, high = context.store.queue_bounds(topic.topic_id, queue_id)
    if low == high:
        return high
    return reader.search_by_time(topic, queue_id, at_ms, upper=False)
