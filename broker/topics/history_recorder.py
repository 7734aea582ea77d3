"""Recording of offset histories (`dledger.offset_history`). Serving leader only.

An event is proposed before the offset change that it describes, so a change is never committed
without its event. A consumer group that keeps consuming in the same way adds no events.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from broker import system_topics
from broker.activity.consumer_activity import GroupQueue, Period
from broker.context import BrokerContext
from broker.filters.group_filter import EVERYTHING, normal_filter, widest
from broker.filters.tags import is_sql
from broker.messages.retention_policy import policy_of
from broker.reading.message_reader import MessageReader
from broker.replicated.commands import encode_entry
from broker.replicated.history_table import history_of
from broker.replicated.offset_resets import ResetOffsets
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.errors import DiskFailureError, DLedgerError, InvariantError
from dledger.model import TopicConfig
from dledger.offset_history import EventKind, OffsetEvent
from store.state.index_buffer import Queue

logger = logging.getLogger(__name__)

TASK: Final = "record-deletions"
CHANGES_MAX: Final = 8  # periods of one queue within `CHANGES_WINDOW_MS`
CHANGES_WINDOW_MS: Final = 60_000
FILTER_LENGTH_MAX: Final = 4096
DELETIONS_MAX: Final = 200  # log entries for one retention pass
DELETED_QUEUES_MAX: Final = 2000  # events in those entries, which are applied at once
_PUSH_CONSUMER: Final = "CONSUME_PASSIVELY"

Events = Sequence[tuple[int, OffsetEvent]]  # with their queue IDs


class Manner(NamedTuple):
    """The way in which an offset advances: the fields of an `OffsetEvent` that is a period."""

    kind: str
    detail: str
    is_sql: bool = False
    ttl_ms: int = 0


BY_TOOL: Final = Manner(EventKind.UNTRACKED, "a client outside the group committed the offset")
BY_APPLICATION: Final = Manner(EventKind.UNTRACKED, "the application commits offsets itself")
MIXED: Final = Manner(EventKind.UNTRACKED, "the consumers used different or changing filters")
LONG_FILTER: Final = Manner(EventKind.UNTRACKED, "the filter is too long to be recorded")


def filtering(topic: TopicConfig, expression_type: str, expression: str) -> Manner:
    """Return the manner of consumers that acknowledge each message that passes a filter."""
    if len(expression) > FILTER_LENGTH_MAX:
        return LONG_FILTER
    ttl_ms = (policy_of(topic).ttl_ms or 0) if topic.attributes else 0
    by_sql = bool(expression) and is_sql(expression_type)
    return Manner(EventKind.CONSUMED, expression or "*", by_sql, ttl_ms)


class HistoryRecorder:
    """Proposer of history events."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    def manner_of_commit(self, group: str, topic: TopicConfig, *, by_member: bool) -> Manner:
        """Return what an offset commit proves, according to the group's heartbeats."""
        online = self._context.clients.consumer_group(group)
        if online is None or not by_member:
            return BY_TOOL
        wanted = online.subscriptions.get(topic.name)
        if online.consume_type != _PUSH_CONSUMER or wanted is None:
            return BY_APPLICATION
        if online.differs:
            filters = {
                each
                for member in online.members.values()
                for each in member.wanted or ()
                if each[0] == topic.name
            }
            if len(filters) > 1:
                return MIXED
        return self.manner_of_read(group, topic, wanted.expression_type, wanted.expression)

    def manner_of_read(self, group: str, topic: TopicConfig, type_: str, text: str) -> Manner:
        """Return what a member's progress proves. The group's filter decides what it skips."""
        if (own := normal_filter(type_, text)) != EVERYTHING:
            filters = widest([*{*self._context.filters.stored(group, topic.name), own}])
            if filters != [own]:
                return filtering(topic, *filters[0]) if len(filters) == 1 else MIXED
        return filtering(topic, type_, text)

    def starts(self, group: str, topic: TopicConfig, queue_id: int, offset: int) -> None:
        """Record a consumer group's first offset in a queue.

        Raises:
            DLedgerError: The event was not proposed, so the offset must not be stored.
        """
        context = self._context
        context.activity.period_ended(GroupQueue(group, topic.name, queue_id))
        low, _ = context.store.queue_bounds(topic.topic_id, queue_id)
        if offset > low:
            event = OffsetEvent(EventKind.STARTED, context.clock.wall_ms(), low, offset)
            self.propose(group, topic.name, [(queue_id, event)])

    def advances(
        self,
        queue: GroupQueue,
        manner: Manner,
        *,
        first: int | None = None,
        flush: Callable[[], None] = lambda: None,
    ) -> None:
        """Begin a period unless the open period has the same manner.

        Args:
            queue: The queue whose offset is about to change.
            manner: The way in which it changes.
            first: The offset at which the group begins, if it has no stored offset.
            flush: Proposes the earlier offset changes, which belong to the previous period.

        Raises:
            DLedgerError: The event was not proposed, so the offset must not be stored.
        """
        context = self._context
        period, term = context.activity.period(queue), context.raft.term
        if first is not None or (period is not None and period.term != term):
            period = None
        if period is not None and period.manner == manner:
            return
        now_ms = context.clock.wall_ms()
        if period is None or not 0 <= now_ms - period.counted_ms < CHANGES_WINDOW_MS:
            changes, counted_ms = 1, now_ms
        elif period.changes > CHANGES_MAX:
            return  # `MIXED` lasts until the window ends
        else:
            changes, counted_ms = period.changes + 1, period.counted_ms
        if changes > CHANGES_MAX:
            manner = MIXED
        flush()
        kind, detail, by_sql, ttl_ms = manner
        event = OffsetEvent(kind, now_ms, first or 0, detail=detail, is_sql=by_sql, ttl_ms=ttl_ms)
        self.propose(queue.group, queue.topic, [(queue.queue_id, event)])
        context.activity.period_began(queue, Period(term, manner, changes, counted_ms))

    def propose(self, group: str, topic: str, events: Events) -> None:
        """Propose events without waiting for their commit.

        Raises:
            DLedgerError: Nothing was proposed.
        """

        def done(_result: object, error: DLedgerError | None) -> None:
            if error is not None:
                logger.debug("cannot record offset history: group=%s reason=%s", group, error)
                for queue_id, _ in events:
                    self._context.activity.period_ended(GroupQueue(group, topic, queue_id))

        if not system_topics.is_system_group(group):
            self._context.gate.check()
            self._context.raft.propose(
                encode_entry(ResetOffsets(group, topic, [], [*events])), done
            )

    def trim_events(
        self, minimums: Iterable[tuple[Queue, int]]
    ) -> list[tuple[GroupQueue, OffsetEvent]]:
        """Return the events for retries and dead letters that new minimum offsets will delete."""
        store, found = self._context.store, []
        reader = MessageReader(store, self._context.log)
        for (topic_id, queue_id), minimum in minimums:
            topic = store.topic_by_id(topic_id)
            group = None if topic is None else _owner(topic.name)
            if topic is not None and group is not None:
                try:
                    stored_ms = reader.store_timestamp(topic_id, queue_id, minimum - 1)
                except InvariantError, DiskFailureError:
                    raise
                except DLedgerError as error:  # an unreadable message must not prevent deleting
                    self._context.tasks.health.record_failure(TASK, error)
                    continue
                if stored_ms is not None:
                    event = OffsetEvent(EventKind.TRIMMED, stored_ms, 0, minimum)
                    found.append((GroupQueue(group, topic.name, queue_id), event))
        return found

    def deleted(self, events: Iterable[tuple[GroupQueue, OffsetEvent]]) -> None:
        """Record deletions after the fact. Best effort, since deleting must work on a full disk."""
        by_topic: dict[tuple[str, str], list[tuple[int, OffsetEvent]]] = {}
        for queue, event in events:
            if self._context.store.group(queue.group) is not None:
                by_topic.setdefault((queue.group, queue.topic), []).append((queue.queue_id, event))
        left = DELETED_QUEUES_MAX
        with self._context.tasks.health.attempt(TASK):
            for (group, topic), some in islice(by_topic.items(), DELETIONS_MAX):
                self.propose(group, topic, some)
                if (left := left - len(some)) <= 0:
                    break


def is_skip(context: BrokerContext, group: str, topic_id: int, queue_id: int, target: int) -> bool:
    """Return whether a pending offset reset to `target` only skips the message before it."""
    for event in reversed(history_of(context.store.rows, group, topic_id, queue_id)):
        if event.kind in (EventKind.RESET, EventKind.SKIPPED):
            return event.kind == EventKind.SKIPPED and event.end == target
    return False


def _owner(topic: str) -> str | None:
    """Return the consumer group of a retry or dead-letter topic."""
    if system_topics.is_dead_letter_topic(topic):
        return topic.removeprefix(DEAD_LETTER_PREFIX)
    return system_topics.group_of_retry_topic(topic)
