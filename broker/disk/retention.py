"""Retention: the leader decides which messages expire, and each replica deletes its files.

A message expires when it is older than its topic's retention, or when the log is too large or the
disk nearly full and it is among the oldest. In a topic that is kept until consumed, it must also be
acknowledged by all consumer groups. The leader proposes three steps:

1. TRIM_QUEUES raises the minimum offset of every queue with expired messages.
2. MOVE_MESSAGES copies the remaining messages out of the oldest segments (`compaction`).
3. TRIM_LOG allows the log before a physical offset to be deleted.

Each replica then deletes its own segments that end at or before that offset, as soon as no
snapshot, unapplied entry or lagging follower needs them. If leadership is lost between two steps,
the next leader finishes the job.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from broker import system_topics
from broker.context import BrokerContext
from broker.disk.compaction import Compactor, moved_bytes
from broker.disk.disk_budget import DiskBudget
from broker.disk.maintenance_thread import Maintenance
from broker.disk.queue_positions import QueuePositions
from broker.disk.queue_trimmer import trim_queues
from broker.disk.segment_age import DatedSegment, SegmentAges
from broker.disk.segment_deleter import SegmentDeleter
from broker.disk.snapshot_scheduler import Snapshotter
from broker.disk.stores import Stores
from broker.messages.retention_policy import RetentionPolicy, policy_of
from broker.replicated import commands
from broker.replicated.feature_levels import Level
from broker.replicated.group_clock import complete_by
from broker.task_health import FATAL_ERRORS
from broker.topics.consumption import Consumption
from broker.transactions.half_message_preservation import preserve_half_messages
from dledger.errors import DiskFullError, DLedgerError
from dledger.retention import FOREVER_MS
from store.filesystem import FileSystem
from store.state.index_buffer import Queue

logger = logging.getLogger(__name__)

QUEUES_PER_ITERATION: Final = 32  # between yields to the event loop
# The state has its own copy of these topics' messages for as long as they matter.
_EXPENDABLE_TOPICS: Final = (
    system_topics.SCHEDULE_TOPIC,
    system_topics.TIMER_TOPIC,
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
)

Review = Callable[
    [list[tuple[Queue, int]], Callable[[Queue], int]], Awaitable[list[tuple[Queue, int]]]
]


def age_boundary(segments: Sequence[DatedSegment], expired_ms: int) -> int:
    """Return the end of the oldest segments whose messages were stored before a time, or 0.

    A segment without messages takes the age of the next segment that has some.
    """
    boundary = 0
    for segment in segments:
        if segment.newest_ms is not None:
            if segment.newest_ms >= expired_ms:
                break
            boundary = segment.facts.end
    return boundary


def space_boundary(
    segments: Sequence[DatedSegment], needed_bytes: int, kept_before: Callable[[int], int]
) -> int:
    """Return the end of the oldest segments that free `needed_bytes`, or as much as possible.

    Args:
        segments: The sealed segments, oldest first.
        needed_bytes: The space to free. If it is not positive, return 0.
        kept_before: Returns the size of the messages before a physical offset that must stay.
    """
    if needed_bytes <= 0 or not segments:
        return 0
    start, ends = segments[0].facts.base, [segment.facts.end for segment in segments]
    at = bisect_left(ends, needed_bytes, key=lambda end: end - start - kept_before(end))
    return ends[min(at, len(ends) - 1)]


class Retention:
    """The service that expires messages (on the leader) and deletes local segments."""

    def __init__(
        self,
        context: BrokerContext,
        stores: Stores,
        snapshotter: Snapshotter,
        maintenance: Maintenance,
        fs: FileSystem,
        wall_clocks: Callable[[Iterable[str]], Awaitable[list[int]]],
        *,
        review: Review | None = None,
    ) -> None:
        """`wall_clocks` fetches the wall clock times of other replicas.

        `review` may lower the new minimum offsets; see `broker.admin.deletion_guard`.
        """
        self._review = review
        self._context = context
        self._stores = stores
        self._wall_clocks = wall_clocks
        self._budget = DiskBudget(context, stores, fs)
        self._deleter = SegmentDeleter(context, stores, snapshotter, maintenance, self._budget)
        self._ages = SegmentAges(context, stores)
        self._positions = QueuePositions(stores.store, stores.log)
        self._compactor = Compactor(context, self._positions)
        self._checked_offset = 0  # the end of the log at the leader's last pass

    @property
    def is_urgent(self) -> bool:
        """Whether this leader's disk is short, or fills so fast that a pass should run now."""
        if not self._context.raft.is_serving:
            return False
        grown_bytes = self._stores.log.offset_end - self._checked_offset
        return self._budget.bytes_short() > 0 or grown_bytes > max(
            self._budget.usable_bytes() // 16, 1 << 20
        )

    async def run_once(self) -> None:
        """Run one retention pass. Raises like `delete_segments`."""
        store = self._stores.store
        if self._context.raft.is_serving and store.index.last_index == store.applied_index:
            self._checked_offset = self._stores.log.offset_end
            try:
                await self._expire()
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                logger.info("retention could not finish its pass, will retry: reason=%s", error)
        await self.delete_segments()

    async def delete_segments(self) -> None:
        """Delete this replica's released segments. See `SegmentDeleter.delete_released`."""
        await self._deleter.delete_released()

    async def date_log(self) -> None:
        """End the active segment and record the time of the whole log. For skipping time in tests.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        self._stores.log.roll()
        await self._ages.mark(self._stores.log.offset_end, self._retentions(self._policies()))

    async def _expire(self) -> None:
        context, log, budget = self._context, self._stores.log, self._budget
        policies = self._policies()
        retentions = self._retentions(policies)
        if context.group_clock.runs:
            await self._ages.replicate_time(retentions, self._message_count(policies))
        self._positions.forget_deleted()
        unconsumed = await self._unconsumed(policies)
        kept_bytes = self._kept_before(unconsumed, log.offset_end)
        budget.reserve_for(kept_bytes)

        segments = self._ages.dated()
        old = await self._age_boundary(segments, retentions[0])
        bytes_short = max(budget.bytes_short(), int(budget.must_free_for_followers()))
        bytes_max = context.config.store.retention_bytes
        # Unconsumed messages that are kept do not count toward the size limit.
        needed_bytes = max(bytes_short, bytes_max and log.size_bytes - kept_bytes - bytes_max)
        forced = space_boundary(segments, needed_bytes, partial(self._kept_before, unconsumed))
        # A shorter retention than the cluster's frees space anywhere in the log.
        target = log.offset_end if min(retentions) < retentions[0] else max(old, forced)
        # Never expire an entry that is unapplied here, or that a progressing follower needs.
        needed_index = self._deleter.needed_index(is_due=target > log.offset_min)
        ends = [s.end for s, _ in segments if s.end <= target and s.last_index < needed_index]
        old, forced = (min(boundary, max(ends, default=0)) for boundary in (old, forced))

        is_short = bytes_short > 0 and forced > old
        reason = "the disk is nearly full" if is_short else "retention"
        store, now_ms = context.store, context.group_clock.now_ms()
        expired = {each: complete_by(store.rows, now_ms - each) for each in retentions}
        # The cluster's retention goes by segments. Only moved messages outlive their segment.
        old = max(old, min(expired[retentions[0]], store.retained_offset))
        minimums = await self._minimums(policies, unconsumed, expired, old, forced)
        if self._review is not None:
            minimums = await self._review(minimums, lambda q: self._positions.first_from(q, 0))
        await trim_queues(context, minimums, reason)
        # Compacting up to an expiry boundary moves only the messages of longer-lived topics.
        limits = (max(old, forced), *expired.values(), target)
        for count in sorted({bisect_right(ends, limit) for limit in limits}):
            if some := [end for end in ends[:count] if end > store.retained_offset]:
                await self._release(some, reason, is_short=is_short)

    async def _release(self, ends: Sequence[int], reason: str, *, is_short: bool) -> None:
        """Empty and delete as many as is worthwhile of the segments that end at `ends`."""
        queues = self._queues(expendable=False)
        async for end in self._compactor.empty(ends, queues, is_short=is_short):
            await self._trim_log(end, reason, logging.WARNING if is_short else logging.INFO)
            await self.delete_segments()

    def _policies(self) -> dict[int, RetentionPolicy]:
        """Return the policies that differ from the cluster's retention, by topic ID."""
        store = self._stores.store
        if store.level < Level.FOURTH_RELEASE:
            return {}
        policies = ((topic.topic_id, policy_of(topic)) for topic in store.topics.values())
        return {
            topic_id: policy
            for topic_id, policy in policies
            if policy.keep_until_consumed or policy.retention_ms is not None
        }

    def _retentions(self, policies: Mapping[int, RetentionPolicy]) -> list[int]:
        """Return the cluster's retention, followed by the topics' own finite retentions, in ms."""
        own = {policy.retention_ms or FOREVER_MS for policy in policies.values()}
        cluster_ms = int(self._context.config.store.retention_hours * 3_600_000)
        return [cluster_ms, *sorted(each for each in own if each < FOREVER_MS)]

    def _message_count(self, policies: Mapping[int, RetentionPolicy]) -> int:
        """Return the number of messages ever stored in the topics with their own retention."""
        own = {topic_id for topic_id, policy in policies.items() if policy.retention_ms}
        queues = self._stores.store.queues.items() if own else ()
        return sum(high for (topic_id, _), (_, high) in queues if topic_id in own)

    def _queues(self, *, expendable: bool) -> list[Queue]:
        store = self._stores.store
        topics = map(store.topic, _EXPENDABLE_TOPICS)
        topic_ids = {topic.topic_id for topic in topics if topic is not None}
        return [queue for queue in store.queues if (queue[0] in topic_ids) == expendable]

    async def _unconsumed(self, policies: Mapping[int, RetentionPolicy]) -> dict[Queue, int]:
        """Return the first unconsumed offset of each queue that keeps messages until consumed."""
        store = self._stores.store
        kept = {topic_id for topic_id, policy in policies.items() if policy.keep_until_consumed}
        bounds = store.queues.items() if kept else ()
        queues = [queue for queue, (low, high) in bounds if queue[0] in kept and low < high]
        if not queues:
            return {}
        consumption, offsets = await Consumption.load(self._context), {}
        for number, queue in enumerate(queues, 1):
            if (topic := store.topic_by_id(queue[0])) is not None:
                offsets[queue] = consumption.first_unconsumed(topic, queue[1]).offset
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return offsets

    def _kept_before(self, unconsumed: Mapping[Queue, int], end: int) -> int:
        """Return the size of the unconsumed messages that lie before a physical offset."""
        extents = self._positions.extents_before
        return sum(moved_bytes(extents(queue, end, start)) for queue, start in unconsumed.items())

    async def _age_boundary(self, segments: Sequence[DatedSegment], retention_ms: int) -> int:
        """Return the end of the segments that are older than the cluster's retention, or 0."""
        context = self._context
        now_ms = context.group_clock.now_ms()
        if not context.group_clock.runs and age_boundary(segments, now_ms - retention_ms):
            # Without the group clock, use the slowest wall clock. One clock that runs ahead must
            # not delete messages for good.
            progress = context.raft.peer_progress()
            peers = [peer for peer, theirs in progress.items() if theirs["connected"]]
            now_ms = min([now_ms, *await self._wall_clocks(peers)])
        return age_boundary(segments, now_ms - retention_ms)

    async def _minimums(
        self,
        policies: Mapping[int, RetentionPolicy],
        unconsumed: Mapping[Queue, int],
        expired: Mapping[int, int],
        old: int,
        forced: int,
    ) -> list[tuple[Queue, int]]:
        """Return the new minimum offset of each queue that has expired messages.

        Args:
            policies, unconsumed: From the methods of the same name.
            expired: For each retention in ms, the end of the messages that are older.
            old: The end of the messages that the cluster's retention deletes.
            forced: The end of the segments that must go for lack of space.
        """
        store, positions = self._stores.store, self._positions
        minimums = []
        for number, queue in enumerate(list(store.queues), 1):
            low, _ = store.queue_bounds(*queue)
            policy = policies.get(queue[0])
            own_ms = None if policy is None else policy.retention_ms
            boundary = old if own_ms is None else expired.get(own_ms, 0)
            minimum = positions.first_from(queue, max(boundary, forced))
            if policy is not None and policy.keep_until_consumed:
                first_stored = positions.first_from(queue, 0)
                minimum = max(first_stored, min(minimum, unconsumed.get(queue, low)))
            if minimum > low:
                minimums.append((queue, minimum))
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return minimums

    async def _trim_log(self, end: int, reason: str, level: int) -> None:
        """Allow the log before `end` to be deleted. Only expendable messages may be left in it."""
        context, store = self._context, self._stores.store
        try:
            await preserve_half_messages(context, end)
        except DiskFullError as error:
            # Freeing space takes priority, as it does over unconsumed messages.
            logger.warning(
                "cannot copy the messages of open transactions before deleting old segments; "
                "they may be lost: reason=%s",
                error,
            )
        firsts = [(q, self._positions.first_from(q, end)) for q in self._queues(expendable=True)]
        minimums = [(q, first) for q, first in firsts if first > store.queue_bounds(*q)[0]]
        await trim_queues(context, minimums, reason)
        await context.raft.submit(commands.encode_trim_log(end))
        logger.log(level, "old segments can be deleted: before_offset=%d reason=%s", end, reason)
