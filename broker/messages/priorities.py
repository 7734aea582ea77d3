"""Priority topics, in which urgent messages overtake a backlog. No I/O.

The topic attribute `message.type=PRIORITY` enables priorities. A message's priority is its queue
ID: 0 is the least urgent, and priorities above the last queue go to the last queue. Pops take from
the highest non-empty queue, so a redelivered message keeps its priority. Pulls and ordered pops
ignore priorities.

To prevent starvation, the consumer group attribute `priority.factor` sets the percentage of pops
that follow priorities. The other pops visit the queues round robin.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from dledger.attributes import MESSAGE_TYPE, PRIORITY_FACTOR, value_of
from dledger.errors import InvalidParameterError
from dledger.message import Property, get_property, iter_batch
from dledger.model import GroupConfig, TopicConfig

PRIORITY_ATTRIBUTES: Final[Mapping[str, str]] = MappingProxyType({MESSAGE_TYPE: "PRIORITY"})
_NAME: Final = Property.PRIORITY.encode()


def queue_of_priority(topic: TopicConfig, properties: str, batch: bytes = b"") -> int:
    """Return the queue for a message or batch in a priority topic.

    Args:
        topic: The priority topic.
        properties: The message's properties, or those shared by the batch.
        batch: The encoded messages of a batch, which all go to one queue.

    Raises:
        InvalidParameterError: A priority is invalid, or the priorities in a batch differ.
        MessageRejectedError: The batch is malformed.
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
        raise InvalidParameterError(f"invalid priority {text!r}: expected 0 to 2147483647")
    return min(int(raw), max(1, topic.write_queue_count) - 1)


def round_robin_turn(group: GroupConfig | None, pop_count: int) -> int | None:
    """Return a pop's number among those that ignore priorities, or None if it follows them.

    Args:
        group: The consumer group, if known.
        pop_count: The number of earlier pops.
    """
    factor = 100 if group is None else int(value_of(group.attributes, PRIORITY_FACTOR, 100))
    hundreds, rest = divmod(pop_count, 100)
    return None if rest < factor else hundreds * (100 - factor) + rest - factor
