"""Initial offsets for a topic's existing consumer groups when the topic gains queues.

A group without an offset in a queue starts where its members choose, which may be the end. That
suits a group that is new to the topic, but an existing group would miss messages. So the leader
commits each new queue's first offset for existing groups together with the queue, which overrides
the client's choice.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from broker.context import BrokerContext
from broker.replicated.commands import (
    OFFSETS_PER_COMMAND_MAX,
    encode_commit_offsets,
    encode_delete_topic,
)
from broker.replicated.feature_levels import Level
from broker.replicated.topic_generations import generation_of, oldest_generation
from dledger.model import TopicConfig
from store.state.state_store import StateStore
from store.state.write_batch import ConsumerOffset

logger = logging.getLogger(__name__)


async def delete_topic(
    context: BrokerContext, name: str, *, is_pinned: bool = False, if_end: int | None = None
) -> bool:
    """Delete a topic, and warn if that makes the broker group forget another one's consumer groups.

    The options and the result are those of `DeleteTopic`.

    Raises:
        DLedgerError: As for `RaftNode.submit`.
    """
    store, oldest = context.store, oldest_generation(context.store.rows)
    if store.level >= Level.GROUP_FILTERS:
        command = encode_delete_topic(
            name, context.clock.wall_ms(), is_pinned=is_pinned, if_end=if_end
        )
    else:
        command = encode_delete_topic(name)
    is_deleted = bool(await context.raft.submit(command))
    if oldest is None or store.topic(topic := oldest[0]) is not None:
        return is_deleted
    if oldest[1].groups and not generation_of(store.rows, topic).topic_id:
        logger.warning(
            "forgot the consumer groups of a deleted topic; if you create it again, start their "
            "consumers before the producers: topic=%s groups=%d",
            topic,
            len(oldest[1].groups),
        )
    return is_deleted


def new_queues(store: StateStore, wanted: TopicConfig) -> dict[int, int]:
    """Return the first offset of each queue that becomes readable or is still empty.

    `store` is the state before the change, and `wanted` is the topic's new configuration.
    """
    topic = store.topic(wanted.name)
    starts = dict(enumerate(generation_of(store.rows, wanted.name).starts))
    found: dict[int, int] = {}
    for queue_id in range(wanted.read_queue_count):
        low, high = (0, 0) if topic is None else store.queue_bounds(topic.topic_id, queue_id)
        if topic is None or queue_id >= topic.read_queue_count or low == high:
            found[queue_id] = low or starts.get(queue_id, 0)
    return found


def encode_initial_offsets(
    store: StateStore, topic: str, queues: dict[int, int], groups: Iterable[str]
) -> list[bytes]:
    """Return the commands that commit initial offsets for consumer groups in new queues.

    Propose them directly after the command that adds the queues. Offsets that already exist are
    left out, so repeating the change has no effect.
    """
    offsets = [
        ConsumerOffset(group, topic, queue_id, start)
        for group in sorted(groups)
        for queue_id, start in queues.items()
        if store.consumer_offset(group, topic, queue_id) is None
    ]
    step = OFFSETS_PER_COMMAND_MAX
    return [encode_commit_offsets(offsets[at : at + step]) for at in range(0, len(offsets), step)]
