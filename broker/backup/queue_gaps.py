"""The closing of gaps in the queues of a restored survivor.

Compaction can put a queue's oldest messages behind later ones in the log. The messages that a
survivor lacks can therefore lie in the middle of a queue, where no consumer can pass them. The
queue's remaining messages are then appended again in order, and its consumer groups follow them.

The result depends only on the backup, so all replicas get the same log.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain

from broker.backup.replay import Replay
from broker.disk.compaction import COMMAND_BYTES
from broker.replicated.commands import encode_entry, encode_trim_queues
from broker.replicated.feature_levels import Level
from broker.replicated.forced_switch import RewindConsumers
from broker.replicated.lite_commands import DELETIONS_PER_COMMAND_MAX, SweepLite, lite_name
from broker.replicated.lite_table import LiteTable
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from broker.replicated.offset_resets import ResetOffsets
from broker.replicated.topic_groups import waits_for
from dledger.message import get_property, split_keys, stored_properties
from dledger.model import TopicConfig
from store.state.index_buffer import Queue

logger = logging.getLogger(__name__)


def close_gaps(replay: Replay, stored_ms: int) -> None:
    """Append entries after which no queue has a gap. Copies get the store time `stored_ms`."""
    store, has_copies = replay.store, False
    for queue, (low, high) in sorted(store.queues.items()):
        spans = [range(each.first, each.stop) for each in store.index.extents(queue, low, high)]
        topic, count = store.topic_by_id(queue[0]), sum(map(len, spans))
        if topic is None or count == high - low:
            continue
        logger.warning(
            "the survivor lacks messages: topic=%s queue_id=%d count=%d",
            topic.name,
            queue[1],
            high - low - count,
        )
        if spans and spans[0].start + count < high:
            if not has_copies:  # in the former generation, copies would get lost messages' offsets
                replay.append(encode_entry(RewindConsumers(stored_ms)))
            has_copies = True
            _renumber(replay, topic, queue, spans, stored_ms)
        else:
            replay.append(encode_trim_queues([(*queue, high - count)]))


def _renumber(
    replay: Replay, topic: TopicConfig, queue: Queue, spans: Sequence[range], stored_ms: int
) -> None:
    store = replay.store
    end = high = store.queue_bounds(*queue)[1]
    for messages in _batches(replay, queue, spans):
        _append(replay, queue, end, messages, stored_ms)
        end += len(messages)
    for group in store.groups_in(topic.name):
        offset = store.consumer_offset(group, topic.name, queue[1])
        # A reset would make the topic wait for a released group again.
        if offset is not None and waits_for(store, topic.name, group):
            moved = high + sum(len(range(span.start, min(span.stop, offset))) for span in spans)
            replay.append(encode_entry(ResetOffsets(group, topic.name, [(queue[1], moved)])))
    replay.append(encode_trim_queues([(*queue, high)]))
    if topic.is_lite and store.level >= Level.DATA_IN_LOG:
        _purge_again(replay, queue, spans, high)
    logger.warning(
        "a queue with a gap has new offsets, and may deliver messages again: "
        "topic=%s queue_id=%d offset_min=%d",
        topic.name,
        queue[1],
        high,
    )


def _purge_again(replay: Replay, queue: Queue, spans: Sequence[range], first: int) -> None:
    """Purge the copies, which start at `first`, of messages that had left their lite topics."""
    table, counts = LiteTable(replay.store.rows, queue[0]), Counter[str]()
    stops: dict[str, int] = {}
    for copy, offset in enumerate(chain.from_iterable(spans), first):
        [(at, size, _)] = replay.store.read_units(*queue, offset, 1)
        name = lite_name(bytes(replay.log.read(at, size)))
        if name and all(offset < oldest for oldest in table.offsets(name, 0, 1)):
            counts[name] += 1
            stops[name] = copy + 1
    for name, count in counts.items():
        row = table.topic(name)
        originals = 0 if row is None else table.count_from(name, row, 0)
        for _ in range((count + originals) // DELETIONS_PER_COMMAND_MAX + 1):
            replay.append(encode_entry(SweepLite(queue[0], [(name, stops[name])], is_purge=True)))


def _batches(
    replay: Replay, queue: Queue, spans: Sequence[range]
) -> Iterator[list[EncodedMessage]]:
    """Yield the messages at some offsets, in lists that each fit one command."""
    messages: list[EncodedMessage] = []
    size_bytes = 0
    for offset in chain.from_iterable(spans):
        [(at, size, tag_hash)] = replay.store.read_units(*queue, offset, 1)
        if messages and size_bytes + size > COMMAND_BYTES:
            yield messages
            messages, size_bytes = [], 0
        stored = bytes(replay.log.read(at, size))
        properties = stored_properties(stored)
        unique_key = get_property(properties, b"UNIQ_KEY") or b""
        words = split_keys(get_property(properties, b"KEYS") or b"")
        messages.append(EncodedMessage(stored, tag_hash, unique_key, words))
        size_bytes += size
    yield messages


def _append(
    replay: Replay, queue: Queue, offset: int, messages: Sequence[EncodedMessage], stored_ms: int
) -> None:
    command = MessagesBuilder()
    command.add(*queue, Part(queue[0], messages))
    body_offset = replay.log.offset_end + replay.log.record_header_bytes
    replay.append(bytes(command.encode(body_offset, stored_ms, lambda *_: offset)))
