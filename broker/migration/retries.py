"""Handler for MOVE_RETRIES, which moves retries to where their 5.x consumers receive.

A 5.x consumer visits only the broker groups in which one of its topics is readable. A retry moves
if it is for a member that does not visit this one, and for none of the named members that do.

The target commits its copy first, and the original is then acknowledged, so the leases and
acknowledgements of other retries stay valid. Retries that were never popped are leased for the
move. Those that stay and precede one that moves are stored again at the end of their queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import groupby
from typing import Final, NamedTuple, cast

from broker.access.permissions import SERVERS
from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.migration.export import BATCH_BYTES_MAX, BATCH_COUNT_MAX, Exporter
from broker.migration.imports import ImportHandlers
from broker.migration.remaining import pending
from broker.other_groups import OtherGroups
from broker.replicated import pop_table
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.pop_commands import Ack, AckMessages, Part, Pop, PopBatch, Popped
from broker.replicated.pop_leases import EndLeases, LeasedRun
from broker.scheduling.time_slices import paced
from dledger.codes import RETRY_PREFIX, Permission
from dledger.codes import RequestCode as Code
from dledger.errors import DiskFullError, DLedgerError, RequestError
from dledger.message import decode_stored
from dledger.message.dead_letter_ids import is_retry_for
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.migration import MoveRetries, decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

_SEARCHES_MAX: Final = 10_000
_LEASE_MS: Final = 30_000  # how long a failover during a move can hide the retries that stay


class _Demand(NamedTuple):
    """The topics of the members that do not visit this broker group, and of those that do."""

    remote: frozenset[str]
    local: frozenset[str]

    def includes(self, stored: bytes) -> bool:
        retry = decode_stored(stored, decompress=False)
        is_served = self.local and is_retry_for(retry, self.local)
        return not is_served and is_retry_for(retry, self.remote)


class _RetryQueue(NamedTuple):
    group: str
    topic: TopicConfig
    queue_id: int

    @property
    def key(self) -> bytes:
        return pop_table.queue_key(self.group, self.topic.topic_id, self.queue_id)


class RetryExportHandlers:
    """Handler that finds and moves the retries that another broker group asks for."""

    def __init__(
        self,
        context: BrokerContext,
        others: OtherGroups,
        exporter: Exporter,
        imports: ImportHandlers,
    ) -> None:
        self._context = context
        self._others = others
        self._exporter = exporter
        self._imports = imports
        self._searched: dict[tuple[bytes, _Demand], range] = {}  # offsets with no retry to move

    @handles(Code.MOVE_RETRIES, at=HandledBy.LEADER, requires=[SERVERS])
    async def move_retries(self, connection: Connection, command: Command) -> None:
        """Move, store again or search a batch, and respond with its size: 0 if none is left.

        Durability: committed on a majority of both broker groups before the response.
        """
        self._others.check_target(command)
        request = decode_body(command.body, MoveRetries)
        async with self._exporter.lock:
            count = await self._move_batch(request)
        connection.reply(command, body=encode_body(count))

    async def _move_batch(self, request: MoveRetries) -> int:
        """A refusal is raised only when no other queue can proceed."""
        if self._context.store.level < Level.DATA_IN_LOG:
            return 0  # the retries stay until all replicas are upgraded
        refusal: DLedgerError | None = None
        async for queue, demand in paced(list(self._queues(request))):
            try:
                for move in (self._move_popped, self._move_unpopped):
                    if count := await move(queue, demand, request.target):
                        await self._context.raft.apply_barrier()
                        return count
            except (DiskFullError, RequestError) as error:
                refusal = error
        if refusal is not None:
            raise refusal
        return 0

    def _queues(self, request: MoveRetries) -> Iterator[tuple[_RetryQueue, _Demand]]:
        store = self._context.store
        for group, members in request.subscriptions.items():
            remote, local = set[str](), set[str]()
            for names in members:
                topics = filter(None, map(store.topic, names))
                visits = any(each.permission & Permission.READ for each in topics)
                (local if visits else remote).update(names)
            if remote and (topic := store.topic(RETRY_PREFIX + group)):
                demand = _Demand(frozenset(remote), frozenset(local))
                for queue_id in range(topic.read_queue_count):
                    yield _RetryQueue(group, topic, queue_id), demand

    async def _move_popped(self, queue: _RetryQueue, demand: _Demand, target: str) -> int:
        if not (found := await self._find_popped(queue, demand)):
            return 0
        await self._exporter.send_stored(target, found.values())
        group, topic, queue_id = queue
        acks = [
            Ack(group, topic.name, queue_id, run, pop_table.pack_bits(1 << offset - run.start))
            async for offset in paced(found)
            if (run := pop_table.run_of_message(self._context.store.rows, queue.key, offset))
        ]
        await self._context.raft.submit(encode_entry(AckMessages(acks)))
        return len(found)

    async def _find_popped(self, queue: _RetryQueue, demand: _Demand) -> dict[int, bytes]:
        """Return a batch of the unacknowledged retries that are to move, by offset."""
        context, found, size_bytes = self._context, dict[int, bytes](), 0
        _, cursor = self._position(queue)
        runs = pop_table.runs_of_queue(context.store.rows, queue.key) if cursor >= 0 else []
        group = context.store.group(queue.group)
        for start, run in runs:
            for offset in pop_table.offsets_of(
                start, _movable(run, context.group_clock.now_ms(), group)
            ):
                for stored in filter(demand.includes, self._read(queue, range(offset, offset + 1))):
                    size_bytes += len(stored)
                    if found and (size_bytes > BATCH_BYTES_MAX or len(found) == BATCH_COUNT_MAX):
                        return found
                    found[offset] = stored
            await asyncio.sleep(0)
        return found

    async def _move_unpopped(self, queue: _RetryQueue, demand: _Demand, target: str) -> int:
        """A batch has one kind of retry, or a refusal of one would copy the other repeatedly."""
        context, (group, topic, queue_id) = self._context, queue
        committed, cursor = self._position(queue)
        offsets = pending(context.store, *queue)
        offsets = range(max(offsets.start, cursor), offsets.stop)
        if (searched := self._search(queue, demand, offsets)) is not None:
            return searched
        is_moved, same = next(groupby(self._read(queue, offsets), demand.includes))
        batch = list(same)
        self._exporter.follow_reset(*queue)
        start, bits = offsets.start, pop_table.pack_bits((1 << len(batch)) - 1)
        part = Part(topic.name, queue_id, cursor, committed, start, start + len(batch), start, bits)
        if (run := await self._lease(group, part)) is None:
            return len(batch)
        try:
            if is_moved:
                await self._exporter.send_stored(target, batch)
            else:
                await self._imports.store_again(GroupQueue(group, topic.name, queue_id), batch)
        except DiskFullError, RequestError:
            returned = [LeasedRun(group, topic.name, queue_id, run)]
            await context.raft.submit(
                encode_entry(EndLeases(context.group_clock.now_ms(), [], returned))
            )
            raise
        ack = Ack(group, topic.name, queue_id, run, bits)
        await context.raft.submit(encode_entry(AckMessages([ack])))
        return len(batch)

    async def _lease(self, group: str, part: Part) -> pop_table.RunKey | None:
        """Hide retries from the members. Return their run, or None if a member's pop came first."""
        context, pop = self._context, Pop(group, _LEASE_MS, "", [part], is_delivery=False)
        command = PopBatch(context.clock.wall_ms(), [pop], context.group_clock.now_ms())
        [popped] = cast("tuple[Popped]", await context.raft.submit(encode_entry(command)))
        return pop_table.RunKey(part.start, popped.pop_ms) if all(popped.accepted) else None

    def _search(self, queue: _RetryQueue, demand: _Demand, offsets: range) -> int | None:
        """Search the next batch. Return its size, or None if it has a retry that is to move."""
        if len(self._searched) >= _SEARCHES_MAX:
            self._searched.clear()
        searched = self._searched.get((queue.key, demand), range(0))
        first = searched.stop if offsets.start in searched else offsets.start
        batch = self._read(queue, range(first, offsets.stop))
        if any(map(demand.includes, batch)):
            return None
        self._searched[queue.key, demand] = range(offsets.start, first + len(batch))
        return len(batch)

    def _position(self, queue: _RetryQueue) -> tuple[int, int]:
        """Return the consumer offset and the first offset that was never popped; -1 for none."""
        store = self._context.store
        stored = store.consumer_offset(queue.group, queue.topic.name, queue.queue_id)
        offset = -1 if stored is None else stored
        return offset, pop_table.valid_cursor(pop_table.queue_row(store.rows, queue.key), offset)

    def _read(self, queue: _RetryQueue, offsets: range) -> list[bytes]:
        """Return the first batch at `offsets`, or nothing if its start has been deleted."""
        place = queue.topic.topic_id, queue.queue_id
        is_stored = offsets and offsets.start in range(*self._context.store.queue_bounds(*place))
        return self._exporter.read(*place, offsets) if is_stored else []


def _movable(run: pop_table.RunRow, now_ms: int, group: GroupConfig | None) -> int:
    """Return the bitmap of a run's retries that no lease keeps here.

    A member with other topics leases a retry again and again, only to pass over it. So a lease
    counts only if the broker renews it for its holder, or if it is the first of several.
    """
    if run.until_ms <= now_ms:
        return pop_table.unpack_bits(run.bits)
    has_one_attempt = group is not None and group.retry_max == 0
    counts = () if run.holder else run.delivery_counts()
    return sum(bits for count, bits in counts if count != 1 or has_one_attempt)
