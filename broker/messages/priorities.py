"""Topics with priorities: urgent messages overtake a backlog. Pure.

A topic has them by its attribute `message.type=PRIORITY`. There the priority is the queue: 0, the
least urgent, is queue 0, and what is higher than the last queue goes there. Pops take from the
highest queue that has something, and so what comes again keeps its priority. Who pulls, or pops in
order, goes by queues as everywhere.

So that a steady stream of urgent messages does not hold up the others for ever, a group's attribute
`priority.factor` says in how many of 100 pops priorities count; in the rest, all queues take turns.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dledger.errors import InvalidParameterError
from dledger.message import Property, get_property, iter_batch
from dledger.model import GroupConfig, TopicConfig

TYPE_ATTRIBUTE: Final = "message.type"
FACTOR_ATTRIBUTE: Final = "priority.factor"
FACTOR_MAX: Final = 100
_NAME: Final = Property.PRIORITY.encode()


def has_priorities(topic: TopicConfig) -> bool:
    """Whether a topic's messages have priorities."""
    return topic.attributes.get(TYPE_ATTRIBUTE, "").upper() == "PRIORITY"


def queue_of_priority(topic: TopicConfig, properties: str, batch: bytes = b"") -> int:
    """Returns the queue of a message, or of a batch, in a topic with priorities.

    Args:
        topic: The topic.
        properties: The message's, or those that all messages of the batch have.
        batch: The messages of a batch; they go to one queue.

    Raises:
        InvalidParameterError: A priority is no number from 0, or those of a batch differ.
        MessageRejectedError: The batch is torn.
    """
    own = properties.encode(errors="replace")
    if not batch:
        return _queue(topic, own)
    queues = {_queue(topic, own + raw) for _, _, raw in iter_batch(batch)}
    if len(queues) > 1:
        raise InvalidParameterError("messages of a batch must have the same priority")
    return queues.pop()


def _queue(topic: TopicConfig, properties: bytes) -> int:
    raw = get_property(properties, _NAME)
    if not raw:
        return 0
    if not raw.isdigit() or len(raw) > 10:
        text = raw[:20].decode(errors="replace")
        raise InvalidParameterError(f"priority {text!r} is no number from 0 to 2147483647")
    return min(int(raw), max(1, topic.write_queue_count) - 1)


def priority_counts(group: GroupConfig | None, turn: int) -> bool:
    """Whether a pop in a topic with priorities goes by them, rather than by the queues' turn.

    Args:
        group: Who pops, if it is known.
        turn: How many pops there were before.
    """
    return turn % FACTOR_MAX < _factor(group)


def check_factor(attributes: Mapping[str, str]) -> None:
    """Checks a group's attribute.

    Raises:
        InvalidParameterError: It is no number from 0 to 100.
    """
    text = attributes.get(FACTOR_ATTRIBUTE, "0")
    if not (text.isascii() and text.isdigit() and len(text) <= 3 and int(text) <= FACTOR_MAX):
        raise InvalidParameterError(f"{FACTOR_ATTRIBUTE} must lie in 0..{FACTOR_MAX}")


def _factor(group: GroupConfig | None) -> int:
    text = "" if group is None else group.attributes.get(FACTOR_ATTRIBUTE, "")
    return int(text) if text.isascii() and text.isdigit() else FACTOR_MAX  # or of an older release
