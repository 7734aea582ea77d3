"""One consumer group's progress in its queues, for GET_BACKLOG."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from broker import system_topics
from broker.activity.consumer_activity import GroupQueue, Pop
from broker.context import BrokerContext
from broker.lite.reports import LiteReport
from broker.messages.retention_policy import policy_of
from broker.monitoring.backlogs import queue_lag
from broker.monitoring.delivery_holds import DeliveryHolds
from broker.reading.message_reader import MessageReader
from broker.replicated.attempts import Phase
from broker.replicated.bindings import is_routed
from broker.replicated.history_table import history_of
from broker.replicated.offset_resets import is_pending
from broker.replicated.pop_leases import holder_of
from broker.replicated.pop_table import (
    RunKey,
    RunRow,
    queue_key,
    queue_row,
    run_of_message,
    run_row,
    runs_by_time,
    unpack_bits,
    valid_cursor,
)
from broker.replicated.topic_generations import first_offset, generation_of
from broker.scheduling.background_reads import background_reads
from dledger.codes import Permission
from dledger.errors import RepairPendingError
from dledger.jobs import Ending
from dledger.model import TopicConfig
from dledger.offset_history import EventKind
from dledger.remoting.bodies.backlogs import LiteMessage, QueueBacklog, UnackedRange

RUNS_SHOWN_MAX: Final = 20  # per queue


class QueueProgress:
    """Reader of a consumer group's state in its queues. Create one for each request."""

    def __init__(
        self, context: BrokerContext, reader: MessageReader, group: str, holds: DeliveryHolds
    ) -> None:
        self._holds = holds
        self._context = context
        self._reader = reader
        self._group = group
        self._holders = {holder_of(each): each for each in context.clients.client_ids(group)}

    def of_queue(
        self,
        topic: TopicConfig,
        queue_id: int,
        offset: int | None,
        wanted: int | None,
        *,
        may_read: bool,
    ) -> QueueBacklog:
        """Describe a queue.

        Args:
            topic, queue_id: The queue.
            offset: The committed offset, if there is one.
            wanted: The offset of a message whose lease must be included, if it has one.
            may_read: Whether the user may see the reasons of failures.
        """
        context, group, rows = self._context, self._group, self._context.store.rows
        low, high = context.store.queue_bounds(topic.topic_id, queue_id)
        lag = queue_lag(context, group, topic, queue_id, offset)
        queue, key = (
            GroupQueue(group, topic.name, queue_id),
            queue_key(group, topic.topic_id, queue_id),
        )
        row = queue_row(rows, key)
        # An offset reset invalidates the pop cursor; unacked messages are then redelivered.
        cursor = valid_cursor(row, -1 if offset is None else offset)
        run_count = row.run_count if row is not None and cursor >= 0 else 0
        runs: list[RunKey | None] = []
        if run_count:
            runs += [run for _, run in runs_by_time(rows, key, RUNS_SHOWN_MAX)]
        named = [at for at in (lag.first, wanted) if at is not None]
        if topic.is_lite:
            named += self._most_delivered(key, filter(None, runs))
        lite = self._lite_messages(topic, named) if topic.is_lite else None
        named += [each.blocker for each in lite or () if each.blocker is not None]
        if run_count > RUNS_SHOWN_MAX:
            runs += [run_of_message(rows, key, at) for at in named]
        out = [it for run in dict.fromkeys(runs) if run for it in self._ranges(queue, key, run)]
        out = out if may_read else [replace(each, reason="") for each in out]
        pulled = context.statistics.pull_offset(group, topic.topic_id, queue_id) or 0
        next_ms = self._stored_ms(topic, queue_id, lag.first)
        return QueueBacklog(
            topic=topic.name,
            queue_id=queue_id,
            offset_min=low,
            offset_max=high,
            offset=-1 if offset is None else offset,
            next_ms=next_ms,
            moved_ms=context.activity.moved_ms(queue),
            given=cursor if cursor >= 0 else pulled,
            is_popped=cursor >= 0,
            acked=lag.acked,
            out=out,
            is_out_whole=run_count <= RUNS_SHOWN_MAX,
            first=lag.first,
            in_flight=lag.unacked if lag.is_popped or self._holders else 0,
            retries=lag.retries,
            is_readable=bool(topic.permission & Permission.READ),
            is_routed=is_routed(rows, topic.topic_id, group),
            is_moving=is_pending(rows, group, topic.topic_id, queue_id),
            checked=wanted,
            offset_origin=first_offset(rows, topic.name, queue_id) if low else 0,
            ttl_ms=policy_of(topic).ttl_ms or 0,
            history=history_of(rows, group, topic.topic_id, queue_id),
            lite=lite,
            holds=self._holds.of_queue(topic, queue_id, lag, next_ms),
            filters=[] if wanted is None else [*context.filters.of(group, topic.name)],
        )

    def copies_deleted_ms(self) -> int:
        """Return the time up to which retries or dead letters may have been deleted, or 0."""
        store, now_ms = self._context.store, self._context.clock.wall_ms()
        found = [0]
        for name in (
            system_topics.retry_topic(self._group),
            system_topics.dead_letter_topic(self._group),
        ):
            topic = store.topic(name)
            if topic is None:
                found += [now_ms] if any(generation_of(store.rows, name).starts) else []
                continue
            for queue_id in range(topic.read_queue_count):
                low, _ = store.queue_bounds(topic.topic_id, queue_id)
                if low:
                    history = history_of(store.rows, self._group, topic.topic_id, queue_id)
                    times = [
                        e.at_ms for e in history if (e.kind, e.end) == (EventKind.TRIMMED, low)
                    ]
                    oldest_ms = self._stored_ms(topic, queue_id, low)
                    found.append(min(times, default=oldest_ms or now_ms))
        return max(found)

    def _stored_ms(self, topic: TopicConfig, queue_id: int, offset: int) -> int:
        with suppress(RepairPendingError):  # a hold reports it
            return self._reader.store_timestamp(topic.topic_id, queue_id, offset) or 0
        return 0

    def _most_delivered(self, key: bytes, runs: Iterable[RunKey]) -> list[int]:
        """Return the offset of the lite message with the most redeliveries, if any has one."""
        rows = ((run, run_row(self._context.store.rows, key, run)) for run in runs)
        repeated = [(row.deliveries, run.start) for run, row in rows if row and row.deliveries > 1]
        return [max(repeated)[1]] if repeated else []

    def _lite_messages(self, parent: TopicConfig, offsets: list[int]) -> list[LiteMessage] | None:
        """Return the states of messages, or None if the group does not consume lite topics."""
        report = LiteReport(self._context, self._reader, parent, self._group)
        if report.table.group(self._group) is None:
            return None
        with suppress(RepairPendingError), background_reads():
            return list(filter(None, map(report.message, dict.fromkeys(offsets))))
        return []

    @cached_property
    def _pops(self) -> dict[GroupQueue, list[Pop]]:
        return self._context.activity.pops_of(self._group)

    def _ranges(self, queue: GroupQueue, key: bytes, run: RunKey) -> Iterator[UnackedRange]:
        """Yield the unacknowledged messages of a run, for each of its consumers."""
        if (row := run_row(self._context.store.rows, key, run)) is None:
            return
        left = unpack_bits(row.bits)
        for pop in self._context.activity.pops_in(queue, run):
            if bits := left & pop.bits:
                left ^= bits
                yield self._range(queue, run, row, bits, pop)
        if left:
            yield self._range(queue, run, row, left, None)

    def _range(
        self, queue: GroupQueue, run: RunKey, row: RunRow, bits: int, pop: Pop | None
    ) -> UnackedRange:
        context = self._context
        skipped = (bits & -bits).bit_length() - 1
        offset = run.start + skipped
        # A lease renewal moves a message to a new run, so look for the pop that delivered it.
        pop = pop or next((each for each in self._pops.get(queue, ()) if each.holds(offset)), None)
        is_retry = row.phase == Phase.WAITING
        return UnackedRange(
            offset=offset,
            count=bits.bit_count(),
            bits=f"{bits >> skipped:x}",
            since_ms=(run if pop is None else pop.run).pop_ms,
            is_renewed=pop is None,
            until_ms=context.clock.wall_ms() + row.until_ms - context.group_clock.now_ms(),
            deliveries=max(times for times, held in row.delivery_counts() if held & bits),
            client_id=self._holders.get(row.holder, "" if pop is None else pop.client_id),
            ending=Ending((row.history_of(0) or [Ending.SNOOZED])[-1]).label if is_retry else "",
            reason=row.reason,
        )
