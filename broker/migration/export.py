"""Handlers for MOVE_MESSAGES and MOVE_RETRIES, which move messages to another broker group.

The target commits its copies before this broker group gives up the originals, so a failure in
between leaves duplicates and loses nothing. A moved timer is removed. For stored messages, the
offset of `REPLAY_GROUP` records the progress, as it does when dead letters are replayed. For
retries, the offset of their consumer group does. Retries that are not for the target's consumers
stay, and are stored again behind the ones that move.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import groupby
from typing import Final

from broker.access.permissions import SERVERS, UPDATE, on_cluster
from broker.context import BrokerContext
from broker.delays.delivery import TimerDelivery
from broker.handler_registry import HandledBy, handles
from broker.messages.copies import copy_of
from broker.migration.imports import ImportHandlers
from broker.migration.remaining import holds_user_messages, pending
from broker.other_groups import OtherGroups
from broker.replicated.commands import encode_commit_offsets
from broker.replicated.feature_levels import Level
from broker.replicated.offset_resets import PendingResets
from broker.replicated.pop_table import queue_key, runs_of_queue
from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from broker.runtime.message_reader import real_topic
from broker.runtime.timer_bodies import until_deadline
from dledger.codes import DEAD_LETTER_PREFIX, REPLAY_GROUP, RETRY_PREFIX, Permission
from dledger.codes import RequestCode as Code
from dledger.errors import MessageRejectedError, RequestError
from dledger.message import decode_stored, encode_properties, pack_host, stored_topic
from dledger.message.dead_letter_ids import is_retry_for, with_dead_letter_id
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import (
    ImportMessages,
    MoveMessages,
    MoveRetries,
    decode_body,
    encode_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.timer_table import Timer

BATCH_COUNT_MAX: Final = 256
BATCH_BYTES_MAX: Final = 512 * 1024
_SEARCHES_MAX: Final = 10_000
_ALL: Final = 1 << 62
_NO_HOST: Final = pack_host("127.0.0.1", 0)  # the target stores its own


class ExportHandlers:
    """Handlers that move delayed messages, and messages that no consumer reads here."""

    def __init__(
        self,
        context: BrokerContext,
        timers: TimerDelivery,
        others: OtherGroups,
        resets: PendingResets,
        imports: ImportHandlers,
    ) -> None:
        self._context = context
        self._timers = timers
        self._others = others
        self._resets = resets
        self._imports = imports
        # By retry topic ID, queue ID and subscriptions: a range without a wanted retry.
        self._searched: dict[tuple[int, int, frozenset[str]], range] = {}
        self._lock = asyncio.Lock()  # a retried request must not copy the same batch

    @handles(Code.MOVE_MESSAGES, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def move(self, connection: Connection, command: Command) -> None:
        """Move the next batch, and respond with the number of its messages: 0 if none is left.

        Durability: committed on a majority of both broker groups before the response.
        """
        request = decode_body(command.body, MoveMessages)
        if self._context.store.level < Level.TOPIC_POLICIES:
            raise RequestError(
                "messages can be moved only when all replicas of "
                f"{self._context.config.broker_name} run this version: upgrade them first"
            )
        async with self._lock:
            await self._context.raft.read_barrier()
            move = self._move_unread if request.unread else self._move_timers
            count = await move(request)
        connection.reply(command, body=encode_body(count))

    @handles(Code.MOVE_RETRIES, at=HandledBy.LEADER, requires=[SERVERS])
    async def move_retries(self, connection: Connection, command: Command) -> None:
        """Move a batch of retries to the broker group in which their 5.x consumers receive.

        The response and its durability are as for `move`.
        """
        self._others.check_target(command)
        request, count = decode_body(command.body, MoveRetries), 0
        async with self._lock:
            for group, topics in request.topics.items():
                topic = self._context.store.topic(RETRY_PREFIX + group)
                if not count and topic and not self._reads_here(group, topics, topic):
                    count = await self._move_retries(group, topic, topics, request.target)
        connection.reply(command, body=encode_body(count))

    async def _move_retries(
        self, group: str, topic: TopicConfig, subscribed: list[str], target: str
    ) -> int:
        """Return the number of retries that were moved, stored again or searched."""
        is_wanted = partial(_is_retry_for, subscribed)
        if len(self._searched) >= _SEARCHES_MAX:
            self._searched.clear()
        for queue_id in range(topic.read_queue_count):
            key = topic.topic_id, queue_id, frozenset(subscribed)
            offsets = pending(self._context.store, group, topic, queue_id)
            searched = self._searched.get(key, range(0))
            first = searched.stop if offsets.start in searched else offsets.start
            if not (rest := range(first, offsets.stop)[:BATCH_COUNT_MAX]):
                continue
            batch = self._read(topic.topic_id, queue_id, rest)
            if any(map(is_wanted, batch)):
                return await self._move_pending(group, topic, [queue_id], target, is_wanted)
            self._searched[key] = range(offsets.start, first + len(batch))
            return len(batch)
        return 0

    def _reads_here(self, group: str, topics: list[str], retry_topic: TopicConfig) -> bool:
        """Return whether a group consumes a topic of this broker group, or has leased a retry."""
        context, store = self._context, self._context.store
        online = context.clients.consumer_group(group)
        subscribed = map(store.topic, (*topics, *(online.since_ms if online else ())))
        return any(topic and topic.permission & Permission.READ for topic in subscribed) or any(
            run.until_ms > context.group_clock.now_ms()
            for queue_id in range(retry_topic.read_queue_count)
            for _, run in runs_of_queue(
                store.rows, queue_key(group, retry_topic.topic_id, queue_id)
            )
        )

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
                messages = [(stored, timer.deliver_ms, 0) for timer, stored in waiting]
                timers = [timer for timer, _ in waiting]
                await self._timers.move(timers, partial(self._send, target, messages))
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
        return await self._move_pending(REPLAY_GROUP, topic, queue_ids, target)

    async def _move_pending(
        self,
        group: str,
        topic: TopicConfig,
        queue_ids: Iterable[int],
        target: str,
        is_wanted: Callable[[bytes], bool] = lambda _stored: True,
    ) -> int:
        """Move and commit a batch of a group's uncommitted messages.

        A batch of unwanted ones is stored here again instead. No batch has both kinds, or a refusal
        of one would copy the other again and again.
        """
        context = self._context
        for queue_id in queue_ids:
            if offsets := pending(context.store, group, topic, queue_id)[:BATCH_COUNT_MAX]:
                key = group, topic.topic_id, queue_id
                if (reset := self._resets.target(key)) is not None:  # it would undo the commit
                    self._resets.record_reached(key, reset)
                kinds = groupby(self._read(topic.topic_id, queue_id, offsets), is_wanted)
                is_moved, batch = next(kinds)
                age_ms = context.message_ages.age_ms
                messages = [(_identified(stored), 0, age_ms(stored)) for stored in batch]
                if is_moved:
                    await self._send(target, messages)
                else:
                    await self._imports.store(ImportMessages(topics=[], messages=messages))
                progress = (group, topic.name, queue_id, offsets.start + len(messages))
                await context.raft.submit(encode_commit_offsets([progress]))
                return len(messages)
        return 0

    def _read(self, topic_id: int, queue_id: int, offsets: range) -> list[bytes]:
        """Return the first of the messages at `offsets` that fit into a batch, at least one."""
        messages: list[bytes] = []
        size = 0
        for unit in self._context.store.read_units(topic_id, queue_id, offsets.start, len(offsets)):
            size += unit.size_bytes
            if messages and size > BATCH_BYTES_MAX:
                break
            messages.append(bytes(self._context.log.read(unit.physical_offset, unit.size_bytes)))
        return messages

    async def _send(self, target: str, messages: Collection[tuple[bytes, int, int]]) -> None:
        names = {
            real_topic(stored) if due_ms else stored_topic(stored) for stored, due_ms, _ in messages
        }
        on_demand = (RETRY_PREFIX, DEAD_LETTER_PREFIX, GIVEN_UP_TOPIC)
        topics = (self._context.store.topic(name) for name in names if name.startswith(on_demand))
        body = ImportMessages(topics=list(filter(None, topics)), messages=list(messages))
        await self._others.call(target, Code.IMPORT_MESSAGES, body)


def _is_retry_for(topics: list[str], stored: bytes) -> bool:
    return is_retry_for(decode_stored(stored, decompress=False), topics)


def _identified(stored: bytes) -> bytes:
    """Return a stored message, with its ID added if it is a dead letter and has room for it."""
    if not stored_topic(stored).startswith(DEAD_LETTER_PREFIX):
        return stored
    message = decode_stored(stored, decompress=False)
    properties = with_dead_letter_id(message)
    try:
        raw = encode_properties(properties)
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
