"""The first command after a forced switch, which takes running consumers back. No I/O.

The queue offsets of the lost entries are assigned again. A consumer that has read those entries
would skip the new messages at the same offsets. So the command:

* makes the stored offset of each consumer group that pulls a pending reset (`offset_resets`), which
  unlike an operator's moves no consumer forward;
* raises all offset epochs above any that the former generation can have assigned;
* records the *kept end* of each queue, for consumers that neither of these reaches
  (`broker.runtime.rewinds`).

Nothing shows when the last of those consumers has returned, so offsets stay *doubted* until an
operator says so with `TrustOffsets`.

A broker group that supersedes a switch which it has missed has lost no entry, but consumers may
return with offsets of that switch's generation. Its command names earlier kept ends, and also
lowers the stored offsets to them, because such consumers may have committed already. In a queue
that has not grown, such an offset lies beyond the end, so every switch lowers those too.

The leader chooses the offsets of pops, and a lost lease matches no new one. Only a consumer group
whose start was lost needs the kept end. Kept leases are no longer renewed (`pop_leases`): their
consumers may have acknowledged or returned the messages in the lost entries.

Rows in `offset_epochs`, under the empty group name. Requires `Level.DATA_IN_LOG`:

    topic id 0, queue id 1  -> the epoch of the latest switch u64
    topic id 0, queue id 2  -> 1 while offsets are doubted, u64
    topic id 0, queue id 3  -> the group clock at the latest switch u64
    topic id, queue id      -> the kept end u64
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from broker.replicated import bindings, group_clock, offset_resets, pop_leases
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.lite_table import LiteTable
from broker.replicated.offset_resets import Key, put_epoch_row, read_epoch_row
from broker.replicated.pop_table import queue_key, queue_row, valid_cursor
from broker.system_topics import is_tool_group
from store.state.feature_tables import RowChanges, RowReader
from store.state.write_batch import ConsumerOffset, WriteBatch

_IS_DOUBTED: Final[Key] = ("", 0, 2)
_KEPT_MS: Final[Key] = ("", 0, 3)
_PAGE: Final = 1000


class RewindConsumers(msgspec.Struct, frozen=True, array_like=True):
    """Command that takes the consumers back for a new generation. Result: None.

    Attributes:
        switched_ms: The time of the switch. A superseding one has another time in the origin.
        earlier_ends: The topic ID, queue ID and kept end of queues that have grown since.
    """

    switched_ms: int
    earlier_ends: list[tuple[int, int, int]] = []


class TrustOffsets(msgspec.Struct, frozen=True, array_like=True):
    """Command that ends the doubt about consumers' offsets. Result: None."""


def apply(batch: WriteBatch, command: RewindConsumers, effects: AppliedEffects) -> None:
    """Take the consumers back. Cost: linear in the number of queues, offsets and leases."""
    rows = batch.rows
    # A consumer may not have returned since an earlier switch, whose kept ends are lower.
    keeps_ends = are_offsets_doubted(rows)
    for queue, end in batch.queue_ends():
        effects.resets.append(queue)
        if not keeps_ends:
            put_epoch_row(rows, ("", *queue), end)
    ends = {(topic_id, queue_id): end for topic_id, queue_id, end in command.earlier_ends}
    for queue, end in ends.items():
        if end < kept_end(rows, *queue):
            put_epoch_row(rows, ("", *queue), end)
    put_epoch_row(rows, _IS_DOUBTED, 1)
    put_epoch_row(rows, _KEPT_MS, group_clock.clock_ms(rows) or 0)
    former_epoch = read_epoch_row(rows, offset_resets.LOWEST)
    offset_resets.raise_all_epochs(rows, command.switched_ms)
    lowered = []
    for key, topic, stored in _pulled_offsets(batch):
        group, topic_id, queue_id = key
        end = batch.queue_bounds(topic_id, queue_id)[1]
        offset = min(stored, ends.get((topic_id, queue_id), end))
        if offset < stored and bindings.rules_of(rows, topic_id, group) is not None:
            offset = stored  # the broker's own router has no offset of another generation
        if offset < stored:
            lowered.append(ConsumerOffset(group, topic, queue_id, offset))
        if offset_resets.is_pending(rows, *key) and read_epoch_row(rows, key) >= former_epoch:
            offset_resets.raise_epoch(rows, key)  # it remains an operator's reset
        offset_resets.put_pending(rows, key, offset)
        effects.resets.append(key[1:])
    batch.put_consumer_offsets(lowered)
    effects.resets = list(dict.fromkeys(effects.resets))
    pop_leases.stop_renewals(rows)


def apply_trust(batch: WriteBatch, command: TrustOffsets, effects: AppliedEffects) -> None:
    """End the doubt about consumers' offsets."""
    put_epoch_row(batch.rows, _IS_DOUBTED, 0)


def _pulled_offsets(batch: WriteBatch) -> Iterator[tuple[Key, str, int]]:
    after = b""
    while page := batch.topics_with_offsets(after, _PAGE):
        after = page[-1][0]
        for _, name, group in page:
            topic = batch.topic(name)
            # Tools read at any offset, and would never follow a reset.
            if topic is None or is_tool_group(group):
                continue
            if topic.is_lite and LiteTable(batch.rows, topic.topic_id).group(group) is not None:
                continue  # other groups pull the parent as an ordinary topic
            for queue_id, offset in batch.consumer_offsets(group, topic).items():
                key = group, topic.topic_id, queue_id
                row = queue_row(batch.rows, queue_key(*key))  # outdated if the group pulls by now
                if valid_cursor(row, offset) < 0:
                    yield key, name, offset


def are_offsets_doubted(rows: RowReader | RowChanges) -> bool:
    """Return whether a consumer may still return with an offset from before a forced switch."""
    return read_epoch_row(rows, _IS_DOUBTED) > 0


def may_be_outdated(rows: RowReader | RowChanges, group_ms: int) -> bool:
    """Return whether lost entries may have replaced what a consumer stored at a time."""
    return are_offsets_doubted(rows) and group_ms <= read_epoch_row(rows, _KEPT_MS)


def is_only_rewind(rows: RowReader | RowChanges, key: Key) -> bool:
    """Return whether a consumer group's latest reset in a queue is that of a forced switch."""
    return read_epoch_row(rows, key) < epoch_of_switch(rows)


def kept_end(rows: RowReader | RowChanges, topic_id: int, queue_id: int) -> int:
    """Return the first offset of a queue that the latest switches may have assigned again."""
    return read_epoch_row(rows, ("", topic_id, queue_id))


def epoch_of_switch(rows: RowReader | RowChanges) -> int:
    """Return the offset epoch that the latest switch began, or 0 if there was none."""
    return read_epoch_row(rows, offset_resets.LOWEST)
