"""The initial offset of a consumer group that starts at the latest message.

The group starts where the queue ended when its members subscribed, not when they first request an
offset, so that it receives the messages sent in between.
"""

from __future__ import annotations

from broker.context import BrokerContext
from broker.replicated import topic_groups
from broker.runtime.message_reader import MessageReader
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.model import TopicConfig


def first_seen_ms(context: BrokerContext, group: str, topic: str) -> int | None:
    """Return when a consumer group first subscribed to a topic, by this replica's wall clock.

    The result may be up to 2 ms early. It is None if no member is registered here, and no earlier
    subscription is recorded.
    """
    recorded_ms = topic_groups.subscribed_ms(context.store.rows, topic, group)
    entry = context.clients.consumer_group(group)
    since_ms = None if entry is None else entry.since_ms.get(topic)
    if since_ms is None:
        return recorded_ms
    clock = context.clock
    seen_ms = clock.wall_ms() - (int(clock.monotonic() * 1000) - since_ms) - 1
    return min(seen_ms, recorded_ms or seen_ms)


def reads_whole(group: str, topic: str) -> bool:
    """Return whether a consumer group starts at a topic's oldest message, whatever it asks for.

    Every message in its retry topic is meant for it. A broker group creates its queue of a
    dead-letter topic without asking the others for the topic's groups, so no group counts as new.
    """
    return topic == RETRY_PREFIX + group or topic.startswith(DEAD_LETTER_PREFIX)


def end_offset_at(
    context: BrokerContext, reader: MessageReader, topic: TopicConfig, queue_id: int, at_ms: int
) -> int:
    """Return the end offset that a queue had at `at_ms`, by this replica's clock."""
    low, high = context.store.queue_bounds(topic.topic_id, queue_id)
    if low == high:
        return high
    return reader.search_by_time(topic, queue_id, at_ms, upper=False)
