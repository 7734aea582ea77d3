"""Where groups that know a topic begin in queues that it gets.

A group without an offset in a queue begins where its members choose, which may be the end. That is
meant for groups that are new to the topic. For one that consumed it before the queue came, the
leader stores the queue's beginning as its offset together with the queue, and so every client is
told the right place, whatever it would have chosen.
"""

from __future__ import annotations

from collections.abc import Iterable

from broker.replicated.commands import OFFSETS_PER_COMMAND_MAX, encode_commit_offsets
from broker.replicated.topic_generations import lives_of
from dledger.model import TopicConfig
from store.state.state_store import StateStore
from store.state.write_batch import ConsumerOffset


def new_queues(store: StateStore, wanted: TopicConfig) -> dict[int, int]:
    """Returns the queues that a topic gets to be read, or that hold nothing yet, by their start.

    Args:
        store: The state before.
        wanted: The topic as it is to be.
    """
    topic = store.topic(wanted.name)
    starts = dict(enumerate(lives_of(store.rows, wanted.name).starts))
    found: dict[int, int] = {}
    for queue_id in range(wanted.read_queue_count):
        low, high = (0, 0) if topic is None else store.queue_bounds(topic.topic_id, queue_id)
        if topic is None or queue_id >= topic.read_queue_count or low == high:
            found[queue_id] = low or starts.get(queue_id, 0)
    return found


def groups_with_offsets(store: StateStore, topic: str) -> set[str]:
    """Returns the groups that have offsets in a topic."""
    return {
        group
        for group in store.groups_with_offsets()
        if any(name == topic for name, _ in store.consumer_offsets(group))
    }


def encode_beginnings(
    store: StateStore, topic: str, queues: dict[int, int], groups: Iterable[str]
) -> list[bytes]:
    """Returns the commands that let groups begin in queues, where they have no offset yet.

    To be proposed right behind the one that brings the queues. Made again, they change nothing.
    """
    offsets = [
        ConsumerOffset(group, topic, queue_id, start)
        for group in sorted(groups)
        for queue_id, start in queues.items()
        if store.consumer_offset(group, topic, queue_id) is None
    ]
    step = OFFSETS_PER_COMMAND_MAX
    return [encode_commit_offsets(offsets[at : at + step]) for at in range(0, len(offsets), step)]
