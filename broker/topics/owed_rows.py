"""The space that the future rows of lite topics will take.

A consumer group stores its position in each lite topic that it reads. The messages of a kept parent
go only after every group has read them, so the room for those rows must exist by then. It counts
toward the kept share. As a reserve, it would let a group that joins make the disk short.

In any parent, a delayed message gets its index rows when it is delivered.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated.lite_table import QUEUE_ID, LiteTable
from broker.topics.consumption import awaited_groups
from dledger.lite import NAME_LENGTH_MAX
from dledger.model import TopicConfig

_PARENTS_PER_ITERATION: Final = 50
_ROW_BYTES: Final = NAME_LENGTH_MAX + 40  # without the group's name
# Half-full pages in the state, in its snapshot, and in the reserve for the next snapshot.
_AMPLIFICATION: Final = 2 * 3
_DELIVERY_BYTES: Final = 2400  # the rows of a message and its lite topic, with that amplification


def owed_row_bytes(context: BrokerContext, parent: TopicConfig, added_count: int = 0) -> int:
    """Return an upper bound for one parent, with `added_count` messages that are about to be sent.

    Cost: a few reads per consumer group.
    """
    store, size_bytes = context.store, 0
    delayed_count = store.timers.count_of(parent.name.encode())  # each may start a lite topic
    if not policy_of(parent).keep_until_consumed:
        return _DELIVERY_BYTES * delayed_count
    table = LiteTable(store.rows, parent.topic_id)
    states, topic_count = table.groups(), table.parent().topic_count
    low, high = store.queue_bounds(parent.topic_id, QUEUE_ID)
    for group in awaited_groups(context, parent.name):
        offset = max(low, store.consumer_offset(group, parent.name, QUEUE_ID) or 0)
        lag = high - (states[group].settled if group in states else offset)
        row_count = max(0, min(lag, topic_count)) + delayed_count + added_count
        size_bytes += row_count * (_ROW_BYTES + len(group))
    return _AMPLIFICATION * size_bytes + _DELIVERY_BYTES * delayed_count


async def owed_by_all_parents(context: BrokerContext) -> Counter[str]:
    """Return `owed_row_bytes` of each parent, by name."""
    owed = Counter[str]()
    parents = [topic for topic in context.store.topics.values() if topic.is_lite]
    for number, topic in enumerate(parents, 1):
        owed[topic.name] = owed_row_bytes(context, topic)
        if number % _PARENTS_PER_ITERATION == 0:
            await asyncio.sleep(0)
    return +owed
