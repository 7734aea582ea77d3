"""Compaction: moving the messages that must stay out of old segments. Leader only.

All topics share the log, and only its oldest segments can be deleted. The messages in them that are
still in a queue are therefore appended again (`broker.replicated.move_command`), as are the pending
delayed messages (`broker.replicated.timer_commands`) and the deduplication ids within their windows
(`broker.replicated.dedup_table`). Replication and backups then carry them like any other entry.

Messages are moved only if that frees at least as many bytes as it writes. The log thus stays within
twice the size of its messages, and moving at most doubles the bytes written.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from broker.context import BrokerContext
from broker.dedup.log_rows import id_bytes_before, index_at, read_live_rows
from broker.disk.queue_positions import QueuePositions
from broker.disk.queue_walk import Submit
from broker.replicated import id_ranges
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import MoveIds
from broker.replicated.move_command import MESSAGE_HEAD, MoveBuilder, MovedMessage
from broker.replicated.timer_commands import TimerMoveBuilder
from broker.scheduling.time_slices import until_deadline
from dledger.errors import DiskFullError, StoreError
from store.state import keys
from store.state.index_buffer import Queue
from store.state.message_index import MessageIndex
from store.state.queue_extents import Extent

logger = logging.getLogger(__name__)

COMMAND_BYTES: Final = 128 * 1024
QUEUES_PER_ITERATION: Final = 32  # between yields to the event loop
TIMERS_PER_COMMAND: Final = 256
_UNITS_PER_READ: Final = 1024


def moved_bytes(index: MessageIndex, queue: Queue, extents: Iterable[Extent]) -> int:
    """Return the space that some of a queue's messages take in the log once they are moved."""
    return sum(
        index.message_bytes(queue, first, stop) + (stop - first) * MESSAGE_HEAD.size
        for first, stop, *_ in extents
    )


def unqueued_bytes(context: BrokerContext, end: int) -> int:
    """Return the size of the delayed messages and the ids that lie before a physical offset."""
    return context.store.timers.log_bytes_before(end) + id_bytes_before(context, end)


class Compactor:
    """The service that empties old segments."""

    def __init__(
        self,
        context: BrokerContext,
        positions: QueuePositions,
        has_room: Callable[[int], Awaitable[bool]],
        submit: Submit,
    ) -> None:
        """`has_room` returns whether the disks can take moved messages of a total size."""
        self._has_room = has_room
        self._replicate = submit
        self._context = context
        self._positions = positions

    async def empty(
        self, ends: Sequence[int], queues: Sequence[Queue], *, is_short: bool
    ) -> AsyncIterator[int]:
        """Yield increasing physical offsets before which no message and no id has to stay.

        Stop at a segment whose messages there is no room to move.

        Args:
            ends: The end offsets of the oldest segments, which should be deleted.
            queues: The queues whose messages must stay.
            is_short: Whether space is short, so that the caller has chosen `ends` despite the cost.

        Raises:
            DiskFullError: Other writes took the room while a segment was being emptied.
            DLedgerError: As for `RaftNode.submit`.
        """
        oldest, live_bytes = await self._survey(queues, ends[-1])
        context = self._context
        live_bytes += unqueued_bytes(context, ends[-1])
        pinned = min(
            [*oldest.values(), context.store.timers.first_position() or ends[-1], ends[-1]]
        )
        start = max(context.store.retained_offset, context.log.offset_min)
        if (count := bisect_left(ends, 1, key=partial(id_bytes_before, context))) < len(ends):
            pinned = min(pinned, ends[count] - 1)
        size_bytes = ends[-1] - start
        if empty := [end for end in ends if end <= pinned]:
            yield empty[-1]
            size_bytes = ends[-1] - empty[-1]
        if pinned == ends[-1] or (2 * live_bytes > size_bytes and not is_short):
            return
        logger.info("compacting the log: size_bytes=%d live_bytes=%d", size_bytes, live_bytes)
        for end in ends[len(empty) :]:
            present = [queue for queue, at in oldest.items() if at < end]
            _, queued_bytes = await self._survey(present, end)
            if not await self._has_room(queued_bytes + unqueued_bytes(context, end)):
                return
            await self._move_before(present, end)
            await self._move_timers_before(end)
            await self._move_ids_before(end)
            if unqueued_bytes(context, end):
                return  # orphans, which are not worth copying because delivery is removing them
            yield end

    async def _survey(self, queues: Sequence[Queue], end: int) -> tuple[dict[Queue, int], int]:
        """Return each queue's lowest physical offset before `end`, and the messages' total size."""
        positions, oldest, live_bytes = self._positions, {}, 0
        for number, queue in enumerate(queues, 1):
            if extents := list(positions.extents_before(queue, end)):
                live_bytes += moved_bytes(self._context.store.index, queue, extents)
                part = min(extent.part for extent in extents)
                firsts = [extent.first for extent in extents if extent.part == part]
                oldest[queue] = min(positions.current(queue, first) for first in firsts)
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return oldest, live_bytes

    async def _move_before(self, queues: Sequence[Queue], end: int) -> None:
        command = MoveBuilder()
        for number, queue in enumerate(queues, 1):
            for message in self._messages_before(queue, end):
                if command.count and command.size_bytes + len(message.stored) > COMMAND_BYTES:
                    full, command = command, MoveBuilder()
                    command.add(message)  # copy it before the log can change
                    await self._submit(full, full.size_bytes)
                else:
                    command.add(message)
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        if command.count:
            await self._submit(command, command.size_bytes)

    async def _move_timers_before(self, end: int) -> None:
        context, start = self._context, 0
        timers = context.store.timers
        while located := timers.located(start, end, count_max=TIMERS_PER_COMMAND):
            command, read_bytes = TimerMoveBuilder(), 0
            for position, timer in until_deadline(located, context.clock):
                if read_bytes and read_bytes + timer.size_bytes > COMMAND_BYTES:
                    break
                stored = context.timer_bodies.read(timer)
                start, read_bytes = position + 1, read_bytes + len(stored)
                if timers.is_waiting(timer):
                    command.add(timer.key, stored)
            await (self._submit(command, read_bytes) if command.count else asyncio.sleep(0))

    async def _move_ids_before(self, end: int) -> None:
        context, stop = self._context, index_at(self._context.log, end)
        while (oldest := id_ranges.ranges(context.store.rows, 1)) and oldest[0].first_index < stop:
            first, last = oldest[0].first_index, min(oldest[0].last_index, stop - 1)
            rows, next_index = await read_live_rows(context, first, last, COMMAND_BYTES)
            command = encode_entry(MoveIds(context.group_clock.now_ms(), rows, first, next_index))
            await self._submit(command, len(command) if rows else 0)

    async def _submit(
        self, command: MoveBuilder | TimerMoveBuilder | bytes, size_bytes: int
    ) -> None:
        if size_bytes > self._context.gate.move_room_bytes:
            raise DiskFullError("compaction waits: the log's room is left for acknowledgements")
        await self._replicate(command)

    def _messages_before(self, queue: Queue, end: int) -> Iterator[MovedMessage]:
        index, read = self._context.store.index, self._context.log.read_optional
        for extent in list(self._positions.extents_before(queue, end)):
            for first in range(extent.first, extent.stop, _UNITS_PER_READ):
                units = index.read(queue, first, min(first + _UNITS_PER_READ, extent.stop))
                for offset, (at, size, tag_hash) in enumerate(keys.UNIT.iter_unpack(units), first):
                    if (stored := read(at, size)) is None:
                        raise self._irreparable_error(queue, offset)
                    yield MovedMessage(*queue, offset, tag_hash, stored)

    def _irreparable_error(self, queue: Queue, offset: int) -> StoreError:
        topic = self._context.store.topic_by_id(queue[0])
        offset = self._context.numbering.outward(offset)
        return StoreError(
            f"compaction waits, because no replica has an intact copy of offset {offset} in queue "
            f"{queue[1]} of {topic.name if topic else 'a deleted topic'}: restore a backup, or "
            "move the topic's consumer groups past it and shorten its retention"
        )
