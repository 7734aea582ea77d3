"""The first command of a generation, after a forced switch or a restore. No I/O.

It records where each queue ends, and gives the generation its base (`offset_bases`). Kept leases
are no longer renewed (`pop_leases`): their consumers may have acknowledged or returned the messages
in the lost entries. A lost lease matches no new one.

The lost entries may also have held the start of a consumer group, a binding or the takeover of a
lite topic. Clients restore these by themselves, so for `RECENT_MS` doubt falls on their side.

Below `Level.GROUP_FILTERS` offsets have no base. The command then makes each stored offset a
pending reset (`offset_resets`) that moves no consumer forward, and offsets are *doubted* until
`TrustOffsets`. A broker group that reaches that level in doubt gets a base then.

Rows in `offset_epochs`, each a u64 under the empty group name and topic id 0:

    queue id 1  -> the epoch of the latest switch below `Level.GROUP_FILTERS`
    queue id 2  -> 1 while offsets are doubted
    queue id 3  -> the group clock at the latest switch
    queue id 5  -> the wall clock time of the last entry that it kept, from `Level.GROUP_FILTERS`
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import msgspec

from broker.replicated import (
    bindings,
    catalog_table,
    group_clock,
    id_covers,
    offset_bases,
    offset_resets,
    pop_leases,
)
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.feature_levels import Level
from broker.replicated.lite_table import LiteTable
from broker.replicated.offset_resets import Key, put_epoch_row, read_epoch_row
from broker.replicated.pop_table import queue_key, queue_row, valid_cursor
from broker.system_topics import is_tool_group
from store.state.feature_tables import RowChanges, RowReader
from store.state.write_batch import ConsumerOffset, WriteBatch

RECENT_MS: Final = 3_600_000
_IS_DOUBTED: Final[Key] = ("", 0, 2)
_KEPT_MS: Final[Key] = ("", 0, 3)
_LAST_KEPT_MS: Final[Key] = ("", 0, 5)
_PAGE: Final = 1000


class RewindConsumers(msgspec.Struct, frozen=True, array_like=True):
    """Command that begins a new generation. Result: None.

    Attributes:
        switched_ms: The time of the switch. A superseding one has another time in the origin.
        earlier_ends: The topic ID, queue ID and lower kept end of queues. Only version 0.3 sets it.
        last_kept_ms: The time of the last kept entry, 0 if unknown, or None if all were kept.
    """

    switched_ms: int
    earlier_ends: list[tuple[int, int, int]] = []
    last_kept_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None


class TrustOffsets(msgspec.Struct, frozen=True, array_like=True):
    """Command that ends the doubt about consumers' offsets. Result: None."""


def apply(batch: WriteBatch, command: RewindConsumers, effects: AppliedEffects) -> None:
    """Begin a generation. Cost: linear in the number of queues and leases."""
    rows = batch.rows
    put_epoch_row(rows, _KEPT_MS, group_clock.clock_ms(rows) or 0)
    pop_leases.stop_renewals(rows)
    catalog_table.end_ownership(rows)  # the lost entries may have continued its epoch
    if batch.level < Level.GROUP_FILTERS:
        _rewind(batch, command, effects)
        return
    if command.last_kept_ms is not None:
        put_epoch_row(rows, _LAST_KEPT_MS, command.last_kept_ms)
    former = len(offset_bases.bases(rows)) - 1
    for queue, end in batch.queue_ends():
        offset_bases.put_kept_end(rows, former, queue, end)
    offset_resets.next_epoch(rows, command.switched_ms)  # above those of the lost resets
    _renumber(batch, command.switched_ms, effects)


def end_doubt(batch: WriteBatch, effects: AppliedEffects) -> None:
    """Replace the doubt about offsets and its pending resets with a base, at a new level."""
    rows = batch.rows
    if batch.level < Level.GROUP_FILTERS or not are_offsets_doubted(rows):
        return
    put_epoch_row(rows, _IS_DOUBTED, 0)
    for key, _, _ in _pulled_offsets(batch):
        if is_only_rewind(rows, key):
            offset_resets.drop_pending(rows, key)
    _renumber(batch, epoch_of_switch(rows), effects)


def _renumber(batch: WriteBatch, at_ms: int, effects: AppliedEffects) -> None:
    offset_bases.add_generation(batch, at_ms)
    id_covers.drop(batch.rows)
    effects.resets += [queue for queue, _ in batch.queue_ends()]
    effects.is_renumbered = True


def _rewind(batch: WriteBatch, command: RewindConsumers, effects: AppliedEffects) -> None:
    rows = batch.rows
    # A consumer may not have returned since an earlier switch, whose kept ends are lower.
    keeps_ends = are_offsets_doubted(rows)
    for queue, end in batch.queue_ends():
        effects.resets.append(queue)
        if not keeps_ends:
            offset_bases.put_kept_end(rows, 0, queue, end)
    ends = {(topic_id, queue_id): end for topic_id, queue_id, end in command.earlier_ends}
    for queue, end in ends.items():
        if end < offset_bases.kept_end(rows, 0, *queue):
            offset_bases.put_kept_end(rows, 0, queue, end)
    put_epoch_row(rows, _IS_DOUBTED, 1)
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


def last_kept_ms(rows: RowReader) -> int:
    """Return the time of the last entry that the latest forced switch kept, or 0 if unknown."""
    return read_epoch_row(rows, _LAST_KEPT_MS)


def recent_generation(rows: RowReader | RowChanges) -> int | None:
    """Return the oldest generation that has ended in the last `RECENT_MS`, or None."""
    if are_offsets_doubted(rows):
        return 0
    since_ms = (group_clock.clock_ms(rows) or 0) - RECENT_MS
    former = range(len(offset_bases.bases(rows)) - 1)
    return next((n for n in former if offset_bases.began_group_ms(rows, n + 1) > since_ms), None)


def may_be_outdated(rows: RowReader | RowChanges, group_ms: int) -> bool:
    """Return whether lost entries may have replaced what a consumer stored at a time."""
    return group_ms <= read_epoch_row(rows, _KEPT_MS) and recent_generation(rows) is not None


def is_only_rewind(rows: RowReader | RowChanges, key: Key) -> bool:
    """Return whether a consumer group's latest reset in a queue is that of a forced switch."""
    return read_epoch_row(rows, key) < epoch_of_switch(rows)


def epoch_of_switch(rows: RowReader | RowChanges) -> int:
    """Return the offset epoch of the latest switch without a base, or 0 if there was none."""
    return read_epoch_row(rows, offset_resets.LOWEST)
