"""Handler for MOVE_MESSAGES, which moves messages to another broker group.

The target commits its copies before this broker group gives up the originals, so a failure in
between leaves duplicates and loses nothing. A moved timer is removed. For stored messages, the
offset of `REPLAY_GROUP` records the progress, as it does when dead letters are replayed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

from broker.access.permissions import UPDATE, on_cluster
from broker.context import BrokerContext
from broker.delays.delivery import TimerDelivery
from broker.handler_registry import HandledBy, handles
from broker.messages.copies import copy_of
from broker.migration.remaining import holds_user_messages, pending
from broker.other_groups import OtherGroups
from broker.reading.message_reader import real_topic
from broker.replicated.commands import encode_commit_offsets
from broker.replicated.offset_resets import PendingResets
from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from broker.scheduling.time_slices import until_deadline
from dledger.codes import DEAD_LETTER_PREFIX, REPLAY_GROUP, RETRY_PREFIX
from dledger.codes import RequestCode as Code
from dledger.errors import MessageRejectedError
from dledger.message import decode_stored, pack_host, reencode_properties, stored_topic
from dledger.message.dead_letter_ids import with_dead_letter_id
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import (
    ImportMessages,
    MoveMessages,
    decode_body,
    encode_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.timer_table import Timer

BATCH_COUNT_MAX: Final = 256
BATCH_BYTES_MAX: Final = 512 * 1024
_ALL: Final = 1 << 62
_NO_HOST: Final = pack_host("127.0.0.1", 0)  # the target stores its own


class Exporter:
    """Reader and sender of the batches that leave this broker group.

    Attributes:
        lock: Held for each move, because a retried request must not copy the same batch.
    """

    def __init__(self, context: BrokerContext, others: OtherGroups, resets: PendingResets) -> None:
        self._context = context
        self._others = others
        self._resets = resets
        self.lock = asyncio.Lock()

    def read(self, topic_id: int, queue_id: int, offsets: range) -> list[bytes]:
        """Return the first of the messages at `offsets` that fit into a batch, at least one."""
        messages: list[bytes] = []
        size, count = 0, min(len(offsets), BATCH_COUNT_MAX)
        for unit in self._context.store.read_units(topic_id, queue_id, offsets.start, count):
            size += unit.size_bytes
            if messages and size > BATCH_BYTES_MAX:
                break
            messages.append(bytes(self._context.log.read(unit.physical_offset, unit.size_bytes)))
        return messages

    async def send(self, target: str, messages: Collection[tuple[bytes, int, int]]) -> None:
        """Have `target` commit messages, given as in `ImportMessages`.

        It must keep them as long as this broker group would.
        """
        names = {
            real_topic(stored) if due_ms else stored_topic(stored) for stored, due_ms, _ in messages
        }
        on_demand = (RETRY_PREFIX, DEAD_LETTER_PREFIX, GIVEN_UP_TOPIC)
        topics = list(filter(None, map(self._context.store.topic, sorted(names))))
        body = ImportMessages(
            topics=[topic for topic in topics if topic.name.startswith(on_demand)],
            messages=list(messages),
            attributes={topic.name: dict(topic.attributes) for topic in topics},
            source=self._context.config.broker_name,
            retention_hours=self._context.config.store.retention_hours,
        )
        await self._others.call(target, Code.IMPORT_MESSAGES, body)

    async def send_stored(self, target: str, batch: Iterable[bytes]) -> None:
        """Have `target` commit messages that are not delayed."""
        age_ms = self._context.message_ages.age_ms
        await self.send(target, [(_identified(stored), 0, age_ms(stored)) for stored in batch])

    def follow_reset(self, group: str, topic: TopicConfig, queue_id: int) -> None:
        """End a pending reset of a consumer offset, which would undo the progress of a move."""
        key = group, topic.topic_id, queue_id
        if (reset := self._resets.target(key)) is not None:
            self._resets.record_reached(key, reset)


class ExportHandlers:
    """Handler that moves delayed messages, and messages that no consumer reads here."""

    def __init__(self, context: BrokerContext, timers: TimerDelivery, exporter: Exporter) -> None:
        self._context = context
        self._timers = timers
        self._exporter = exporter

    @handles(Code.MOVE_MESSAGES, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def move(self, connection: Connection, command: Command) -> None:
        """Move the next batch, and respond with the number of its messages: 0 if none is left.

        Durability: committed on a majority of both broker groups before the response.
        """
        request = decode_body(command.body, MoveMessages)
        async with self._exporter.lock:
            await self._context.raft.read_barrier()
            move = self._move_unread if request.unread else self._move_timers
            count = await move(request)
        if count:
            kind = "unread" if request.unread else "delayed"
            targets = ",".join(sorted({request.target, *request.topic_targets.values()}))
            self._context.audit(command, f"moved {kind} messages to {targets}: count={count}")
        connection.reply(command, body=encode_body(count))

    async def _move_timers(self, request: MoveMessages) -> int:
        by_target: dict[str, list[tuple[Timer, bytes]]] = defaultdict(list)
        for timer in until_deadline(await self._next_timers(request.topic), self._context.clock):
            stored = self._context.timer_bodies.read(timer)
            target = request.topic_targets.get(real_topic(stored), request.target)
            by_target[target].append((timer, stored))
        count = 0
        for target, chosen in by_target.items():
            # Timers may have become due while the earlier ones were moved.
            if waiting := [(timer, stored) for timer, stored in chosen if self._is_waiting(timer)]:
                # Version 0.1 left the timers of deleted topics behind. They are only removed.
                messages = [
                    (stored, timer.deliver_ms, 0)
                    for timer, stored in waiting
                    if self._context.store.topic(real_topic(stored))
                ]
                timers = [timer for timer, _ in waiting]
                await self._timers.move(timers, partial(self._exporter.send, target, messages))
                count += len(timers)
        return count

    async def _next_timers(self, topic: str) -> list[Timer]:
        """Return a batch of the earliest timers for a topic, or for any topic if it is empty."""
        skipped: set[bytes] = set()
        while timers := self._context.store.timers.due(
            _ALL,
            count_max=BATCH_COUNT_MAX,
            bytes_max=BATCH_BYTES_MAX,
            skip=skipped,
            topic=topic.encode() or None,
        ):
            if found := [timer for timer in timers if self._is_movable(timer)]:
                return found
            skipped.update(timer.key for timer in timers)
            await asyncio.sleep(0)
        return []

    def _is_movable(self, timer: Timer) -> bool:
        """No other broker group has the topic with this one's name."""
        read, own = self._context.timer_bodies.read, self._context.config.broker_name
        return self._is_waiting(timer) and real_topic(read(timer)) != own

    def _is_waiting(self, timer: Timer) -> bool:
        return self._context.store.timers.is_waiting(timer) and not self._timers.is_in_flight(timer)

    async def _move_unread(self, request: MoveMessages) -> int:
        context, store = self._context, self._context.store
        topic = store.topic(request.topic)
        if topic is None or not holds_user_messages(context, topic.name):
            return 0
        queue_ids = sorted(queue for of, queue in store.queues if of == topic.topic_id)
        target = request.topic_targets.get(topic.name, request.target)
        for queue_id in queue_ids:
            if offsets := pending(store, REPLAY_GROUP, topic, queue_id):
                self._exporter.follow_reset(REPLAY_GROUP, topic, queue_id)
                batch = self._exporter.read(topic.topic_id, queue_id, offsets)
                await self._exporter.send_stored(target, batch)
                progress = (REPLAY_GROUP, topic.name, queue_id, offsets.start + len(batch))
                await context.raft.submit(encode_commit_offsets([progress]))
                return len(batch)
        return 0


def _identified(stored: bytes) -> bytes:
    """Return a stored message, with its ID added if it is a dead letter and has room for it."""
    if not stored_topic(stored).startswith(DEAD_LETTER_PREFIX):
        return stored
    message = decode_stored(stored, decompress=False)
    properties = with_dead_letter_id(message)
    try:
        raw = reencode_properties(properties)
    except MessageRejectedError:
        return stored
    copy = copy_of(
        message,
        topic=message.topic,
        queue_id=message.queue_id,
        reconsume_times=message.reconsume_times,
        properties=properties,
        raw=raw,
        store_host=_NO_HOST,
    )
    return bytes(copy.stored)
