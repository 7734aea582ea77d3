"""Exchanges that were created by force while a broker group that may have them was down.

That broker group may hold bindings that are older than every message here. So a provisional
exchange keeps its tasks, and a queue that is bound to it starts at its first message. That ends
when the broker group has reported its bound queues, or when the first message is deleted.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from broker.context import BrokerContext
from broker.replicated.topic_generations import generation_of
from dledger.codes import EXCHANGE_AWAITS
from dledger.model import TopicConfig

_SEPARATOR: Final = "|"
_LENGTH_MAX: Final = 200
_ANY: Final = "*"  # stands for too many names, and never reports


def attribute_value(broker_names: Set[str]) -> str:
    """Return the value of `EXCHANGE_AWAITS` for an exchange that these broker groups may have."""
    text = _SEPARATOR.join(sorted(broker_names))
    return text if len(text) <= _LENGTH_MAX else _ANY


def awaited_broker_groups(topic: TopicConfig) -> set[str]:
    """Return the broker groups that were down when a provisional exchange was created."""
    return set(topic.attributes.get(EXCHANGE_AWAITS, _ANY).split(_SEPARATOR))


def is_provisional(context: BrokerContext, topic: TopicConfig) -> bool:
    """Return whether a topic is an exchange whose bindings may be unknown here."""
    if EXCHANGE_AWAITS not in topic.attributes:
        return False
    store = context.store
    starts = dict(enumerate(generation_of(store.rows, topic.name).starts))
    return any(
        store.queue_bounds(topic.topic_id, queue_id)[0] <= starts.get(queue_id, 0)
        for queue_id in range(topic.read_queue_count)
    )
