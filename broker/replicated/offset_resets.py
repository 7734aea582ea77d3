"""Pending offset resets, which the members of a consumer group have not followed yet.

Storing an offset is not enough for a running consumer: it continues from its own position, and its
next commit overwrites the reset. A reset is therefore also replicated as *pending*. While it is
pending:

* A pull from the queue gets PULL_OFFSET_MOVED with the new offset.
* QUERY_CONSUMER_OFFSET returns the new offset.
* Commits of other offsets are ignored.

When a member pulls from the new offset or commits it, a log entry ends the pending reset. No member
has to be online for a reset, and resets survive leader changes.

A former owner of the queue may learn of the reset only after it has ended. From
`Level.DATA_IN_LOG` on, each reset therefore raises the queue's *offset epoch*. A client that
states an older epoch is treated as if the reset were still pending.

The key of a row is the group name, preceded by its length (u8), topic id u32, queue id u32. The
value is the queue offset u64 in `offset_resets`, and the epoch u64 in `offset_epochs`.

Source: RocketMQ `ConsumerOffsetManager` with `useServerSideResetOffset`. There, pending resets are
in one broker's memory and end at the first pull, even if the consumer does not follow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from struct import Struct
from typing import Annotated, Final

import msgspec

from broker.replicated import history_table, topic_groups
from broker.replicated.feature_levels import Level
from broker.replicated.pop_table import queue_key, restart_popping
from dledger.offset_history import EventKind, OffsetEvent
from store.state.feature_tables import OFFSET_EPOCHS, OFFSET_RESETS, RowChanges, RowReader
from store.state.keys import (
    CONSUMER_OFFSET,
    NAME_BYTES_MAX,
    TOPIC_ID,
    consumer_offset_key,
    group_prefix,
    split_consumer_offset_key,
)
from store.state.row_cache import AFTER_PREFIX
from store.state.write_batch import ConsumerOffset, WriteBatch

RESETS_MAX: Final = 1_000_000
# A forced switch leaves a reset for each stored offset, and the end of each empties the cache.
CACHED_RESETS_MAX: Final = 64
QUEUES_PER_COMMAND_MAX: Final = 10_000
_EPOCH: Final = Struct(">Q")

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_QueueId = Annotated[int, msgspec.Meta(ge=0, le=0x7FFF_FFFF)]
_Offset = Annotated[int, msgspec.Meta(ge=0, le=0x7FFF_FFFF_FFFF_FFFF)]

Key = tuple[str, int, int]  # group, topic id, queue id
# The row with the newest epoch, so that none is used again after a group was deleted.
_NEWEST: Final[Key] = ("", 0, 0)
# The row with the lowest epoch of any queue, which a forced switch raises.
LOWEST: Final[Key] = ("", 0, 1)


class ResetOffsets(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Command that resets a consumer group's offsets in a topic, and adds to their histories.

    Either list may be empty. `events` are (queue ID, event) pairs and need `Level.TOPIC_POLICIES`.

    Result: the number of offsets stored; 0 if the topic does not exist.
    """

    group: _Name
    topic: _Name
    offsets: list[tuple[_QueueId, _Offset]]
    events: list[tuple[_QueueId, OffsetEvent]] = []


class ResetsFollowed(msgspec.Struct, frozen=True, array_like=True):
    """Command that records that consumers have moved to the offsets they were reset to.

    A reset ends only if its target is exactly the given offset. Result: the number of resets ended.
    """

    group: _Name
    topic_id: _QueueId
    offsets: list[tuple[_QueueId, _Offset]]


def apply_reset(batch: WriteBatch, command: ResetOffsets, changed: list[tuple[int, int]]) -> int:
    """Store the new offsets, and record that the consumers still have to move to them.

    The affected queues are appended to `changed`.
    """
    topic = batch.topic(command.topic)
    if topic is None:
        return 0
    if batch.level >= Level.TOPIC_POLICIES:
        for queue_id, event in command.events:
            history_table.apply_event(batch, command.group, topic.topic_id, queue_id, event)
    # After a skip, the members keep what they have processed beyond the skipped message.
    skips = {queue_id for queue_id, event in command.events if event.kind == EventKind.SKIPPED}
    for queue_id, offset in command.offsets:
        key = command.group, topic.topic_id, queue_id
        put_pending(batch.rows, key, offset)
        if batch.level >= Level.DATA_IN_LOG and queue_id not in skips:
            raise_epoch(batch.rows, key)
        elif read_epoch_row(batch.rows, key) < (lowest := read_epoch_row(batch.rows, LOWEST)):
            # The epoch stays the same, but the pending reset is no longer a forced switch's.
            put_epoch_row(batch.rows, key, lowest)
        changed.append((topic.topic_id, queue_id))
        if batch.level >= Level.USERS:
            restart_popping(batch.rows, queue_key(command.group, topic.topic_id, queue_id))
    if command.offsets:
        topic_groups.enter(batch, command.topic, command.group)
    return batch.put_consumer_offsets(
        ConsumerOffset(command.group, command.topic, queue_id, offset)
        for queue_id, offset in command.offsets
    )


def put_pending(rows: RowChanges, key: Key, offset: int) -> None:
    """Record that the members of a consumer group have yet to move to an offset."""
    rows.put(OFFSET_RESETS, _row_key(key), CONSUMER_OFFSET.pack(offset))


def drop_pending(rows: RowChanges, key: Key) -> None:
    """End a pending reset, if there is one."""
    rows.delete(OFFSET_RESETS, _row_key(key))


def raise_epoch(rows: RowChanges, key: Key) -> None:
    """Give a consumer group's offset in a queue a new epoch."""
    put_epoch_row(rows, key, next_epoch(rows))


def raise_all_epochs(rows: RowChanges, epoch_min: int) -> None:
    """Give every consumer group's offset in every queue a new epoch, of at least `epoch_min`."""
    put_epoch_row(rows, LOWEST, next_epoch(rows, epoch_min))


def next_epoch(rows: RowChanges, epoch_min: int = 0) -> int:
    """Assign an epoch that is above all earlier ones, and at least `epoch_min`."""
    epoch = max(read_epoch_row(rows, _NEWEST) + 1, epoch_min)
    put_epoch_row(rows, _NEWEST, epoch)
    return epoch


def apply_followed(
    batch: WriteBatch, command: ResetsFollowed, changed: list[tuple[int, int]]
) -> int:
    """End the offset resets that consumers have followed.

    A newer reset to a different offset stays in force.
    """
    group = command.group.encode()
    count = 0
    for queue_id, offset in command.offsets:
        key = consumer_offset_key(group, command.topic_id, queue_id)
        if batch.rows.get(OFFSET_RESETS, key) == CONSUMER_OFFSET.pack(offset):
            batch.rows.delete(OFFSET_RESETS, key)
            changed.append((command.topic_id, queue_id))
            count += 1
    return count


def is_pending(rows: RowReader | RowChanges, group: str, topic_id: int, queue_id: int) -> bool:
    """Return whether a consumer group has yet to follow an offset reset in a queue."""
    key = consumer_offset_key(group.encode(), topic_id, queue_id)
    return rows.get(OFFSET_RESETS, key) is not None


def offset_epoch(rows: RowReader | RowChanges, key: Key) -> int:
    """Return the epoch of a consumer group's latest reset in a queue, or 0 without one."""
    return max(read_epoch_row(rows, key), read_epoch_row(rows, LOWEST))


def read_epoch_row(rows: RowReader | RowChanges, key: Key) -> int:
    """Return the number in a row of `offset_epochs`, or 0 if there is no such row."""
    raw = rows.get(OFFSET_EPOCHS, _row_key(key))
    return 0 if raw is None else int(_EPOCH.unpack(raw)[0])


def put_epoch_row(rows: RowChanges, key: Key, number: int) -> None:
    """Store a number in a row of `offset_epochs`."""
    rows.put(OFFSET_EPOCHS, _row_key(key), _EPOCH.pack(number))


@lru_cache(maxsize=4096)
def _row_key(key: Key) -> bytes:
    return consumer_offset_key(key[0].encode(), key[1], key[2])


def is_fenced(rows: RowReader, key: Key, epoch: int | None) -> bool:
    """Return whether an offset was reset after a client read it in `epoch`, if it states one."""
    return epoch is not None and epoch < offset_epoch(rows, key)


def without_stale_commits(
    batch: WriteBatch, offsets: Sequence[ConsumerOffset]
) -> Sequence[ConsumerOffset]:
    """Filter out offset commits that would undo a reset that consumers have yet to follow.

    The leader ignores such commits once it has applied the reset. Commits that arrive between the
    proposal and the apply follow the reset in the log, and would overwrite it.
    """
    if batch.level < Level.GROUP_CLOCK or not batch.rows.scan(OFFSET_RESETS, b"", limit=1):
        return offsets
    return [offset for offset in offsets if not _is_stale(batch, offset)]


def _is_stale(batch: WriteBatch, committed: ConsumerOffset) -> bool:
    topic = batch.topic(committed.topic)
    if topic is None:
        return True
    key = consumer_offset_key(committed.group.encode(), topic.topic_id, committed.queue_id)
    target = batch.rows.get(OFFSET_RESETS, key)
    return target is not None and target != CONSUMER_OFFSET.pack(committed.queue_offset)


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Delete the pending resets, offset epochs and offset histories of a deleted topic."""
    history_table.drop_topic(rows, topic_id)
    for table in (OFFSET_RESETS, OFFSET_EPOCHS):
        start = b""
        while found := rows.scan(table, b"", start=start, limit=1):  # two seeks per group
            group = group_prefix(split_consumer_offset_key(found[0][0])[0])
            for key, _ in rows.scan(table, group + TOPIC_ID.pack(topic_id), limit=RESETS_MAX):
                rows.delete(table, key)
            start = group + AFTER_PREFIX


def drop_group(rows: RowChanges, group: str) -> None:
    """Delete the pending resets, offset epochs and offset histories of a deleted consumer group."""
    history_table.drop_group(rows, group)
    for table in (OFFSET_RESETS, OFFSET_EPOCHS):
        for key, _ in rows.scan(table, group_prefix(group.encode()), limit=RESETS_MAX):
            rows.delete(table, key)


class PendingResets:
    """Cache of the offset resets that consumers have yet to follow, checked on every pull.

    Call on the event loop.
    """

    def __init__(self, rows: RowReader, follow: Callable[[Key, int], None]) -> None:
        """`follow` is called on the leader when a consumer reaches the offset it was reset to.

        It must propose the end of the reset, and call `settled` on success or failure.
        """
        self._rows = rows
        self._follow = follow
        self._pending: dict[Key, int] | None = None
        self._followed: dict[Key, int] = {}
        rows.on_replaced(self.changed)

    def changed(self) -> None:
        """Invalidate the cache after the table has changed."""
        self._pending = None

    def target(self, key: Key) -> int | None:
        """Return the offset to which the consumer group was reset and has yet to move, or None."""
        pending = self._pending
        if pending is None:
            pending = self._pending = self._load()
        if not pending:
            return None
        offset = pending.get(key) if len(pending) <= CACHED_RESETS_MAX else self._read(key)
        return None if offset is None or self._followed.get(key) == offset else offset

    def record_reached(self, key: Key, offset: int) -> None:
        """Record that a consumer has reached the offset it was reset to. Leader only."""
        self._followed[key] = offset
        self._follow(key, offset)

    def record_popped(self, key: Key) -> None:
        """End any pending reset, since pops use the new offset immediately. Leader only."""
        if (target := self.target(key)) is not None:
            self.record_reached(key, target)

    def settled(self, key: Key, offset: int) -> None:
        """Record that the proposal to mark an offset reset as followed was applied or failed."""
        if self._followed.get(key) == offset:
            del self._followed[key]

    def _read(self, key: Key) -> int | None:
        group, topic_id, queue_id = key
        name = group.encode(errors="surrogatepass")
        if len(name) > NAME_BYTES_MAX or queue_id < 0:
            return None
        raw = self._rows.get(OFFSET_RESETS, consumer_offset_key(name, topic_id, queue_id))
        return None if raw is None else int(CONSUMER_OFFSET.unpack(raw)[0])

    def _load(self) -> dict[Key, int]:
        """Return all pending resets, or just one more than `CACHED_RESETS_MAX`."""
        found: dict[Key, int] = {}
        for raw, value in self._rows.scan(OFFSET_RESETS, b"", limit=CACHED_RESETS_MAX + 1):
            group, topic_id, queue_id = split_consumer_offset_key(raw)
            found[group.decode(), topic_id, queue_id] = CONSUMER_OFFSET.unpack(value)[0]
        return found
