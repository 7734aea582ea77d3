"""The size and traffic of topics, for GET_BACKLOGS."""

from __future__ import annotations

from typing import Final

from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.runtime.message_reader import MessageReader
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.model import TopicConfig
from dledger.remoting.bodies.backlogs import TopicBacklog

SAMPLE_COUNT: Final = 16  # messages per queue from which its size is estimated


def summarize_topic(
    context: BrokerContext, reader: MessageReader, topic: TopicConfig, *, is_consumed: bool
) -> TopicBacklog:
    """Describe a topic. Cost: one index read for each queue that has messages."""
    store = context.store
    is_internal = topic.name.startswith(GROUP_TOPIC_PREFIXES) or context.is_system_topic(topic.name)
    messages = size_bytes = 0
    oldest: list[int] = []
    for queue_id in range(topic.read_queue_count):
        low, high = store.queue_bounds(topic.topic_id, queue_id)
        if low == high:
            continue
        count = min(high - low, SAMPLE_COUNT)
        units = store.read_units(topic.topic_id, queue_id, high - count, count)
        messages += high - low
        size_bytes += sum(unit.size_bytes for unit in units) * (high - low) // count
        if not (is_consumed or is_internal):
            oldest.append(reader.store_timestamp(topic.topic_id, queue_id, low) or 0)
    flow = context.statistics.topic(topic.name)
    return TopicBacklog(
        topic=topic.name,
        queues=topic.read_queue_count,
        messages=messages,
        size_bytes=size_bytes,
        rate=0.0 if flow is None else flow.messages.minute(context.clock.monotonic()).per_second,
        is_internal=is_internal,
        is_consumed=is_consumed,
        is_kept=policy_of(topic).keep_until_consumed,
        oldest_ms=min(oldest, default=0),
    )
