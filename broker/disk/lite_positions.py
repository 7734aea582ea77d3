"""The space that consuming the lite topics of kept parents will take.

A consumer group stores its position in each lite topic that it reads. The messages of a kept parent
go only after every group has read them, so the room for those rows must exist by then. It limits
only the sends to such parents. As a reserve, it would let a group that joins make the disk short.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated.lite_table import QUEUE_ID, LiteTable, parent_ids
from broker.topics.consumption import awaited_groups
from dledger.lite import NAME_LENGTH_MAX

_ROW_BYTES: Final = NAME_LENGTH_MAX + 40  # without the group's name
# Half-full pages in the state, in its snapshot, and in the reserve for the next snapshot.
_AMPLIFICATION: Final = 2 * 3


def owed_position_bytes(context: BrokerContext) -> Counter[str]:
    """Return an upper bound for each parent. Cost: a few reads per parent and consumer group."""
    store, owed = context.store, Counter[str]()
    for topic_id in parent_ids(store.rows):
        topic = store.topic_by_id(topic_id)
        if topic is None or not policy_of(topic).keep_until_consumed:
            continue
        table = LiteTable(store.rows, topic_id)
        states, topic_count = table.groups(), table.parent().topic_count
        low, high = store.queue_bounds(topic_id, QUEUE_ID)
        for group in awaited_groups(context, topic.name):
            offset = max(low, store.consumer_offset(group, topic.name, QUEUE_ID) or 0)
            lag = high - (states[group].settled if group in states else offset)
            row_count = max(0, min(lag, topic_count))
            owed[topic.name] += _AMPLIFICATION * row_count * (_ROW_BYTES + len(group))
    return owed
