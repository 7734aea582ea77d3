"""The first command after a forced switch, which takes running consumers back. No I/O.

The queue offsets of the lost entries are assigned again. A consumer that has read those entries
would skip the new messages at the same offsets. So the command:

* makes the stored offset of each consumer group that pulls a pending reset (`offset_resets`);
* raises all offset epochs above any that the former generation can have assigned;
* records the *kept end* of each queue, for consumers that neither of these reaches
  (`broker.runtime.rewinds`).

The leader chooses the offsets of pops, and a lost lease matches no new one. Only a consumer group
whose start was lost needs the kept end.

Rows in `offset_epochs`, under the empty group name. Requires `Level.DATA_IN_LOG`:

    topic id 0, queue id 1  -> the epoch of the latest switch u64
    topic id 0, queue id 2  -> the group clock at that switch u64
    topic id, queue id      -> the kept end u64
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from broker.replicated import offset_resets
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.group_clock import clock_ms
from broker.replicated.offset_resets import Key, put_epoch_row, read_epoch_row
from broker.replicated.pop_table import queue_key, queue_row
from store.state.feature_tables import RowChanges, RowReader
from store.state.write_batch import WriteBatch

REWIND_MS: Final = 3_600_000  # how long the kept ends are in force, by the group clock
_SWITCHED_AT: Final[Key] = ("", 0, 2)
_PAGE: Final = 1000


class RewindConsumers(msgspec.Struct, frozen=True, array_like=True):
    """Command that begins a generation. Result: None.

    Attributes:
        switched_ms: The time of the switch, as in the origin.
        group_ms: The proposer's reading of the group clock. It may not have applied the latest.
    """

    switched_ms: int
    group_ms: int


def apply(batch: WriteBatch, command: RewindConsumers, effects: AppliedEffects) -> None:
    """Take the consumers back. Cost: linear in the number of queues and of consumer offsets."""
    rows, now_ms = batch.rows, max(command.group_ms, clock_ms(batch.rows) or 0)
    # A consumer may not have returned since an earlier switch, whose kept ends are lower.
    keeps_ends = is_recent(rows, now_ms)
    for queue, end in batch.queue_ends():
        effects.resets.append(queue)
        if not keeps_ends:
            put_epoch_row(rows, ("", *queue), end)
    put_epoch_row(rows, _SWITCHED_AT, now_ms)
    offset_resets.raise_all_epochs(rows, command.switched_ms)
    for key, offset in _pulled_offsets(batch):
        offset_resets.put_pending(rows, key, offset)
        effects.resets.append(key[1:])
    effects.resets = list(dict.fromkeys(effects.resets))


def _pulled_offsets(batch: WriteBatch) -> Iterator[tuple[Key, int]]:
    after = b""
    while page := batch.topics_with_offsets(after, _PAGE):
        after = page[-1][0]
        for _, name, group in page:
            topic = batch.topic(name)
            if topic is None or topic.is_lite:
                continue
            for queue_id in range(topic.queue_count):
                key = group, topic.topic_id, queue_id
                offset = batch.consumer_offset(*key)
                if offset is not None and queue_row(batch.rows, queue_key(*key)) is None:
                    yield key, offset


def is_recent(rows: RowReader | RowChanges, group_ms: int) -> bool:
    """Return whether a forced switch lies less than `REWIND_MS` before a group clock time."""
    switched_ms = read_epoch_row(rows, _SWITCHED_AT)
    return switched_ms > 0 and group_ms < switched_ms + REWIND_MS


def kept_end(rows: RowReader, topic_id: int, queue_id: int) -> int:
    """Return the first offset of a queue that the latest switches may have assigned again."""
    return read_epoch_row(rows, ("", topic_id, queue_id))


def epoch_of_switch(rows: RowReader) -> int:
    """Return the offset epoch that the latest switch began, or 0 if there was none."""
    return read_epoch_row(rows, offset_resets.LOWEST)
