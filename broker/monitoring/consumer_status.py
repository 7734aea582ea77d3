"""Handlers for GET_BACKLOGS and GET_BACKLOG (dledger extensions). Leader only.

They report consumer lag and its cause. Everything is computed on request. A scan of thousands of
consumer groups yields to the event loop regularly, because a blocked leader misses heartbeats and
triggers an election.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from broker import system_topics
from broker.access.permissions import SEE, SEE_ALL, USE, checks, of_topic, on_group
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.monitoring.backlogs import Backlogs, FirstUnconsumed, queue_lag
from broker.replicated.pop_leases import holder_of
from broker.replicated.pop_table import (
    RunKey,
    queue_key,
    queue_row,
    run_row,
    runs_by_time,
    unpack_bits,
    valid_cursor,
)
from broker.runtime.client_registry import latest
from broker.runtime.consumer_activity import GroupQueue
from broker.runtime.message_reader import MessageReader
from dledger.access.policies import Kind, RequiredPermission
from dledger.codes import REPLAY_GROUP, RETRY_PREFIX
from dledger.codes import RequestCode as Code
from dledger.message import Property, decode_properties, stored_properties
from dledger.model import TopicConfig
from dledger.remoting.admin_headers import BacklogHeader
from dledger.remoting.bodies import backlogs as bodies
from dledger.remoting.bodies.backlogs import (
    Backlog,
    GroupBacklog,
    MemberInfo,
    QueueBacklog,
    UnackedRange,
    encode_backlog_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

RUNS_SHOWN_MAX: Final = 20  # per queue
QUEUES_SHOWN_MAX: Final = 2000
TIMER_SCAN_COUNT_MAX: Final = 1000
TIMER_SCAN_BYTES_MAX: Final = 1024 * 1024
_ALL: Final = 1 << 62
_RETRY: Final = RETRY_PREFIX.encode()
STEP_S: Final = 0.002  # longest time to run without yielding to the event loop


class ConsumerStatusProcessor:
    """Handlers that report consumer groups' progress and unacked messages."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader
        self._backlogs = Backlogs(context, reader)

    @handles(
        Code.GET_BACKLOGS,
        at=HandledBy.LEADER,
        requires=[
            checks("Sub or Get on any group, or Get on the cluster; lists what the user may see")
        ],
    )
    async def backlogs(self, connection: Connection, command: Command) -> None:
        """Report the size and age of every consumer group's backlog.

        Raises:
            PermissionDeniedError: The user may not see any consumer group.
        """
        context = self._context
        store, clock = context.store, context.clock
        known = {name for name in store.groups if not system_topics.is_system_group(name)}
        known.update(n for n in store.groups_with_offsets() if not system_topics.is_system_group(n))
        shown = context.visible(
            command, known, lambda name: RequiredPermission(Kind.GROUP, name, SEE)
        )
        sees_all = context.may(command, SEE_ALL)
        retries = self._retries()
        groups: list[GroupBacklog] = []
        seen: list[FirstUnconsumed] = []
        began = clock.monotonic()
        for name in sorted(shown):
            row = self._group(command, name, seen, sees_all=sees_all)
            groups.append(msgspec.structs.replace(row, retries=retries[name]))
            if clock.monotonic() - began > STEP_S:
                await asyncio.sleep(0)
                began = clock.monotonic()
        if sees_all:
            self._backlogs.forget(seen)
        timers = store.timers.count() if sees_all else 0
        body = bodies.Backlogs(now_ms=clock.wall_ms(), groups=groups, timers=timers)
        connection.reply(command, body=encode_backlog_body(body))

    @handles(
        Code.GET_BACKLOG,
        at=HandledBy.LEADER,
        requires=[on_group(SEE, "group"), checks("lists the topics that the user may use")],
    )
    def backlog(self, connection: Connection, command: Command) -> None:
        """Report one consumer group's members, and its offset and leases in each queue."""
        group = command.header(BacklogHeader).group
        context = self._context
        stored = context.store.consumer_offsets(group)
        online = context.clients.consumer_group(group)
        members = [] if online is None else list(online.members.values())
        topics = {name for name, _ in stored} | set(online.subscriptions if online else ())
        holders = {holder_of(m.identity.client_id): m.identity.client_id for m in members}
        queues: list[QueueBacklog] = []
        for topic in self._usable(command, sorted(topics)):
            for queue_id in range(topic.read_queue_count):
                offset = stored.get((topic.name, queue_id))
                queues.append(self._queue(group, topic, queue_id, offset, holders))
        seen = {m.identity.client_id: m.last_seen_ms for m in members}
        body = Backlog(
            now_ms=context.clock.wall_ms(),
            members=[
                MemberInfo(
                    client_id=each.client_id,
                    address=each.address,
                    language=each.language,
                    last_seen_ms=self._wall_ms(seen[each.client_id]),
                )
                for each in latest(context.clients.consumer_members(group))
            ],
            queues=queues[:QUEUES_SHOWN_MAX],
        )
        connection.reply(command, body=encode_backlog_body(body))

    # --- all consumer groups ----------------------------------------------------------------

    def _retries(self) -> Counter[str]:
        """Count each consumer group's scheduled redeliveries.

        Only a limited number of delayed messages is scanned, starting with the earliest due.
        """
        found: Counter[str] = Counter()
        timers = self._context.store.timers.due(
            _ALL, count_max=TIMER_SCAN_COUNT_MAX, bytes_max=TIMER_SCAN_BYTES_MAX
        )
        for timer in timers:
            if _RETRY in timer.stored:
                topic = decode_properties(stored_properties(timer.stored)).get(Property.REAL_TOPIC)
                found[system_topics.group_of_retry_topic(topic or "") or ""] += 1
        return found

    def _group(
        self,
        command: Command,
        name: str,
        seen: list[FirstUnconsumed],
        *,
        sees_all: bool,
    ) -> GroupBacklog:
        context = self._context
        store = context.store
        behind = given = 0
        oldest: tuple[int, str, FirstUnconsumed | None] = (0, "", None)
        for backlog in self._backlogs.of_group(name, store.consumer_offsets(name)):
            if not (sees_all or context.may(command, of_topic(backlog.topic, USE))):
                continue
            behind += backlog.messages
            given += backlog.unacked
            for first in backlog.waiting:
                since_ms = self._backlogs.since_ms([first])
                if since_ms and (not oldest[0] or since_ms < oldest[0]):
                    oldest = (since_ms, backlog.topic, first)
                seen.append(first)
        letters = store.topic(system_topics.dead_letter_topic(name))
        low, high = (0, 0) if letters is None else store.queue_bounds(letters.topic_id, 0)
        if letters is not None and high > low:
            low = max(low, store.consumer_offset(REPLAY_GROUP, letters.name, 0) or 0)
        return GroupBacklog(
            group=name,
            behind=behind,
            oldest_ms=oldest[0],
            topic=oldest[1],
            queue_id=oldest[2].queue_id if oldest[2] else 0,
            offset=oldest[2].offset if oldest[2] else 0,
            members=len(context.clients.client_ids(name)),
            in_hand=given,
            dead_letters=max(0, high - low),
        )

    # --- one consumer group -----------------------------------------------------------------

    def _usable(self, command: Command, topics: Iterable[str]) -> list[TopicConfig]:
        context = self._context
        named = [n for n in topics if context.may(command, of_topic(n, USE))]
        found = [context.store.topic(name) for name in named]
        return [topic for topic in found if topic is not None]

    def _queue(
        self,
        group: str,
        topic: TopicConfig,
        queue_id: int,
        offset: int | None,
        holders: dict[bytes, str],
    ) -> QueueBacklog:
        context = self._context
        low, high = context.store.queue_bounds(topic.topic_id, queue_id)
        lag = queue_lag(context, group, topic, queue_id, offset)
        group_queue = GroupQueue(group, topic.name, queue_id)
        row = queue_row(context.store.rows, queue_key(group, topic.topic_id, queue_id))
        # An offset reset invalidates the pop cursor; unacked messages are then redelivered.
        cursor = valid_cursor(row, -1 if offset is None else offset)
        given = context.statistics.pull_offset(group, topic.topic_id, queue_id) or 0
        return QueueBacklog(
            topic=topic.name,
            queue_id=queue_id,
            offset_min=low,
            offset_max=high,
            offset=-1 if offset is None else offset,
            next_ms=self._reader.store_timestamp(topic.topic_id, queue_id, lag.first) or 0,
            moved_ms=context.activity.moved_ms(group_queue),
            given=max(given, cursor),
            is_popped=cursor >= 0,
            acked=lag.acked,
            out=self._unacked_runs(group_queue, topic, holders) if cursor >= 0 else [],
        )

    def _unacked_runs(
        self, group_queue: GroupQueue, topic: TopicConfig, holders: dict[bytes, str]
    ) -> list[UnackedRange]:
        """Return a queue's unacked runs: ranges of messages that were popped together."""
        rows = self._context.store.rows
        key = queue_key(group_queue.group, topic.topic_id, group_queue.queue_id)
        return [
            shown
            for until_ms, run in runs_by_time(rows, key, RUNS_SHOWN_MAX)
            if (shown := self._run(group_queue, key, run, until_ms, holders)) is not None
        ]

    def _run(
        self,
        group_queue: GroupQueue,
        key: bytes,
        run: RunKey,
        until_ms: int,
        holders: dict[bytes, str],
    ) -> UnackedRange | None:
        row = run_row(self._context.store.rows, key, run)
        if row is None:
            return None
        bits = unpack_bits(row.bits)
        skipped = (bits & -bits).bit_length() - 1
        holder = holders.get(row.holder, "") if row.holder else ""
        left_ms = until_ms - self._context.group_clock.now_ms()
        return UnackedRange(
            offset=run.start + skipped,
            count=bits.bit_count(),
            bits=f"{bits >> skipped:x}",
            since_ms=run.pop_ms,
            until_ms=self._context.clock.wall_ms() + left_ms,
            deliveries=max(times for times, _ in row.delivery_counts()),
            client_id=holder or self._context.activity.holder(group_queue, run),
        )

    def _wall_ms(self, monotonic_ms: int) -> int:
        """Convert a monotonic timestamp from the client registry to wall time."""
        clock = self._context.clock
        return clock.wall_ms() - (int(clock.monotonic() * 1000) - monotonic_ms)
