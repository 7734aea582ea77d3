"""Retention: the leader decides which messages expire, and each replica deletes its files.

A message expires when it is older than its topic's retention. If the log is still too large for its
size limit or for the disks, the oldest messages expire early (`space_reclaimer`). In a topic that
is kept until consumed, a message must also be acknowledged by all consumer groups. In any topic,
a job that runs or waits for a retry goes only for a short disk (`unfinished_jobs`). The leader
proposes three steps:

1. TRIM_QUEUES raises the minimum offset of every queue with expired messages.
2. MOVE_MESSAGES copies the remaining messages out of the oldest segments (`compaction`).
3. TRIM_LOG allows the log before a physical offset to be deleted.

Each replica then deletes its own segments that end at or before that offset, as soon as no
snapshot, unapplied entry or lagging follower needs them. If leadership is lost between two steps,
the next leader finishes the job.
"""

from __future__ import annotations

import contextlib
import logging
from bisect import bisect_right
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from broker import system_topics
from broker.append.kept_share import FAILED
from broker.context import BrokerContext
from broker.disk.compaction import Compactor, moved_bytes, unqueued_bytes
from broker.disk.disk_budget import DiskBudget
from broker.disk.maintenance_thread import Maintenance
from broker.disk.queue_positions import QueuePositions
from broker.disk.queue_trimmer import Decision, Minimums, trim_queues
from broker.disk.queue_walk import TASK, skipping_on_error
from broker.disk.segment_age import DatedSegment, SegmentAges
from broker.disk.segment_deleter import SegmentDeleter
from broker.disk.snapshot_scheduler import Snapshotter
from broker.disk.space_reclaimer import SpaceReclaimer
from broker.disk.stores import Stores
from broker.messages.retention_policy import RetentionPolicy, policy_of
from broker.replicated import commands
from broker.replicated.group_clock import complete_by
from broker.replicated.unfinished_jobs import abandoned_before_ms, first_job
from broker.scheduling.background_reads import background_reads
from broker.scheduling.time_slices import paced
from broker.task_health import FATAL_ERRORS
from broker.topics.consumption import Consumption
from broker.topics.owed_rows import owed_by_all_parents
from broker.transactions.half_message_preservation import (
    owed_half_bytes,
    preservable_end,
    preserve_half_messages,
)
from dledger.attribute_types import FOREVER_MS
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import DiskFailureError, DiskFullError, DLedgerError, NotLeaderError, StoreError
from dledger.model import TopicConfig
from dledger.teams import Quota
from store.log.commit_log import CommitLog
from store.state.index_buffer import Queue

logger = logging.getLogger(__name__)

# Timers and open transactions refer to these topics' messages directly, not through their queues.
_EXPENDABLE_TOPICS: Final = (
    system_topics.SCHEDULE_TOPIC,
    system_topics.TIMER_TOPIC,
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
)
# What the log entry of a single message adds to it. Compaction cannot free that cheaply.
ENTRY_OVERHEAD_BYTES: Final = 320
_AGE: Final = "retention"
_DISK: Final = "the disk is nearly full"

Review = Callable[[Minimums, Callable[[Queue], int]], Awaitable[Minimums]]


class _Facts(NamedTuple):
    """What the leader has measured.

    Attributes:
        policies, unconsumed: From the methods of `Retention` with the same name.
        kept_bytes: The size of all that cannot be deleted early.
        exempt_bytes: What else does not count toward the size limit: the entries around those
            messages, and the messages that stay for unfinished jobs.
        offset_end: The end of the log before that was measured. Later messages may be kept too.
        measured_s: The monotonic time at which the measurement ended.
    """

    policies: Mapping[int, RetentionPolicy]
    unconsumed: Mapping[Queue, int]
    kept_bytes: int
    exempt_bytes: int
    offset_end: int
    measured_s: float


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


class Retention:
    """The service that expires messages (on the leader) and deletes local segments."""

    def __init__(
        self,
        context: BrokerContext,
        stores: Stores,
        snapshotter: Snapshotter,
        maintenance: Maintenance,
        budget: DiskBudget,
        *,
        review: Review | None = None,
        can_review: Callable[[], Awaitable[bool]] | None = None,
        held_topics: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Create the service.

        `review` may lower the new minimum offsets, and `held_topics` returns the topics in which it
        currently allows no deletion; see `broker.admin.deletion_guard`. No message is deleted early
        while `can_review` returns False.
        """
        self._can_review = can_review
        self._held_topics = held_topics
        self._review = review
        self._context = context
        self._stores = stores
        self._budget = budget
        self._deleter = SegmentDeleter(context, stores, snapshotter, maintenance, self._budget)
        self._ages = SegmentAges(context, stores)
        self._positions = QueuePositions(stores.store, stores.log)
        self._compactor = Compactor(context, self._positions, budget.has_room_to_move, self._submit)
        self._reclaimer = SpaceReclaimer(context, self._positions, maintenance)
        self._checked = 0, 0  # the term and the end of the log at the leader's last pass
        self._facts = _Facts({}, {}, 0, 0, 0, 0.0)  # the latest; each pass measures first

    @property
    def is_urgent(self) -> bool:
        """Whether the disks are short, or fill so fast that this leader should run a pass now."""
        raft = self._context.raft
        if not raft.is_serving:
            return False
        if self._context.gate.kept_now().is_full:
            return True  # only a pass finds that consumers have made room
        space, (term, offset_end) = self._budget.measure(), self._checked
        if term != raft.term:
            offset_end = self._stores.log.offset_min  # the reserves for this log are not known yet
        grown_bytes = self._stores.log.offset_end - offset_end
        return space.bytes_short() > 0 or grown_bytes > max(space.usable_bytes() // 16, 1 << 20)

    async def run_once(self) -> None:
        """Run one retention pass, and report its outcome to the task health.

        Raises:
            DiskFailureError: The disk failed.
        """
        context, store = self._context, self._stores.store
        with context.tasks.health.attempt(TASK):
            try:
                if context.raft.is_serving and store.index.last_index == store.applied_index:
                    if self._checked[0] != context.raft.term:
                        self._positions.forget_all()
                    self._checked = context.raft.term, self._stores.log.offset_end
                    await confirm_log_start(context, self._stores.log, self._budget)
                    with background_reads():
                        await self._expire_and_shrink()
                else:
                    await self._reserve(await self._kept_bytes({}), self._policies())
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                context.tasks.health.record_failure(TASK, error)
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

    async def _submit(self, command: object) -> object:
        """Replicate a command, unless the term has changed during the pass.

        A former leader's index may lag behind a snapshot, so that messages seem to be lost. Nothing
        that the pass has read since then may take effect, even if the replica leads again.
        """
        raft = self._context.raft
        if raft.term != self._checked[0]:
            raise NotLeaderError(raft.leader_id, self._checked[0])
        return await raft.submit(command)

    async def _expire_and_shrink(self) -> None:
        facts = await self._measure()
        with self._despite_full_disk():
            for ends in await self._expire(facts):
                if ends := [end for end in ends if end > self._stores.store.retained_offset]:
                    movable = await self._reclaimer.movable(ends, self._queues(expendable=False))
                    await self._release(movable, _AGE, is_short=False)
        await self._shrink()

    @contextlib.contextmanager
    def _despite_full_disk(self) -> Iterator[None]:
        """Record a lack of space, and continue. The rest of the pass may make room."""
        try:
            yield
        except DiskFullError as error:
            self._context.tasks.health.record_failure(TASK, error)

    async def _measure(self) -> _Facts:
        """Date the log, and tell the write gate the size of what must stay."""
        context, policies = self._context, self._policies()
        count = await self._message_count(policies)
        await self._ages.replicate_time(self._retentions(policies), count)
        self._positions.forget_deleted()
        offset_end = self._stores.log.offset_end
        unconsumed = await self._unconsumed(policies)
        context.gate.held_topics = frozenset(self._held_topics())
        first_kept, store = unconsumed | self._held_queues(), self._stores.store
        context.usage.observe_kept(first_kept)
        await context.usage.refresh()
        sizes = await self._sizes(first_kept)
        counts = [store.queue_bounds(*q)[1] - at async for q, at in paced(first_kept.items())]
        kept_count = store.timers.count() + sum(n for n in counts if n > 0)  # or it was deleted
        kept_bytes = self._unqueued_bytes() + sizes.total()
        await self._reserve(kept_bytes, policies)
        context.gate.observe_owed_rows(await owed_by_all_parents(context))
        self._budget.limit_kept(kept_bytes, self._holders(policies, sizes))
        exempt_bytes = ENTRY_OVERHEAD_BYTES * kept_count + await self._job_bytes(first_kept)
        context.gate.uncounted_bytes = kept_bytes + exempt_bytes
        now_s = context.clock.monotonic()
        self._facts = _Facts(policies, unconsumed, kept_bytes, exempt_bytes, offset_end, now_s)
        return self._facts

    async def _reserve(self, kept_bytes: int, policies: Mapping[int, RetentionPolicy]) -> None:
        self._context.gate.owed_half_bytes = await owed_half_bytes(self._context)
        self._budget.reserve_for(kept_bytes, has_policies=bool(policies))

    async def _expire(self, facts: _Facts) -> list[list[int]]:
        """Delete the messages that are older than their retention.

        Returns:
            The prefixes of the log that may be worth compacting, each as the ends of its segments.
        """
        context, store = self._context, self._stores.store
        policies, unconsumed, kept_bytes, *_ = facts
        retentions = self._retentions(policies)
        old = age_boundary(self._ages.dated(), context.group_clock.now_ms() - retentions[0])
        # A shorter retention than the cluster's frees space anywhere in the log.
        is_shorter = min(retentions) < retentions[0]
        target = max(old, await preservable_end(context, kept_bytes)) if is_shorter else old
        ends = self._releasable_ends(target)
        old = min(old, max(ends, default=0))
        now_ms = context.group_clock.now_ms()
        expired = {each: complete_by(store.rows, now_ms - each) for each in retentions}
        # The cluster's retention goes by segments. Only moved messages outlive their segment.
        old = max(old, min(expired[retentions[0]], store.retained_offset))
        minimums = await self._minimums(policies, unconsumed, expired, old)
        await self._trim(await self._reviewed(minimums), policies, _AGE, spares_jobs=True)
        # Compacting up to an expiry boundary moves only the messages of longer-lived topics.
        counts = {bisect_right(ends, at) for at in (old, *expired.values(), target)}
        return [ends[:count] for count in sorted(counts)]

    async def _shrink(self) -> None:
        """Free what the size limit and the disks still require: dead bytes, then old messages."""
        kept_bytes = self._facts.kept_bytes
        if self._budget.measure().bytes_short():
            await self._budget.poll_peers()  # never delete on an outdated report
        if self._excess(kept_bytes)[0] <= 0 or (self._can_review and not await self._can_review()):
            return
        policies = self._policies()
        unconsumed = await self._unconsumed(policies)
        spares_jobs = not self._budget.measure().bytes_to_delete()
        evict = partial(self._evict, policies=policies, spares_jobs=spares_jobs)
        deletable_before = {
            queue: self._first_kept(queue, policies, unconsumed, spares_jobs=spares_jobs)
            async for queue in paced(self._queues(expendable=False))
        }
        if not await evict(deletable_before, kept_bytes):
            # A review of the whole log is costly, so it waits until a plan has been refused.
            allowed = dict(await self._reviewed(list(deletable_before.items())))
            bounds = self._stores.store.queue_bounds
            deletable_before = {
                queue: allowed.get(queue, bounds(*queue)[0])
                async for queue in paced(deletable_before)
            }
            held = {q: at for q, at in deletable_before.items() if at < bounds(*q)[1]}
            await evict(deletable_before, await self._kept_bytes(held))

    def _excess(self, kept_bytes: int) -> tuple[int, str]:
        """Return the number of bytes to free, if positive, and the reason."""
        log, store, section = self._stores.log, self._stores.store, self._context.config.store
        space = self._budget.measure()
        deletable_bytes = space.bytes_to_delete()
        bytes_short = deletable_bytes or space.bytes_short()
        size_bytes = self._facts.offset_end - max(store.retained_offset, log.offset_min)
        # Messages that cannot be deleted early do not count toward the size limit.
        kept_bytes += self._facts.exempt_bytes
        bytes_over = section.retention_bytes and size_bytes - kept_bytes - section.retention_bytes
        is_for_disk = bytes_short > max(0, bytes_over) and (bytes_over <= 0 or deletable_bytes > 0)
        return (bytes_short, _DISK) if is_for_disk else (bytes_over, _AGE)

    async def _evict(
        self,
        deletable_before: Mapping[Queue, int],
        kept_bytes: int,
        *,
        policies: Mapping[int, RetentionPolicy],
        spares_jobs: bool,
    ) -> bool:
        """Plan how to free the excess, and do so. Return False if the review refuses the plan.

        A refused plan moves nothing, because it has no room for the messages that it would delete.
        """
        context, log, store = self._context, self._stores.log, self._stores.store
        needed_bytes, reason = self._excess(kept_bytes)
        if needed_bytes <= 0:
            return True
        target = await preservable_end(context, kept_bytes)
        ends = [end for end in self._releasable_ends(target) if end > store.retained_offset]
        if not ends:
            if reason == _DISK and target < log.offset_end:
                raise _held_by_transactions(target)
            return True
        # Later segments wait for a follower or a transaction, and may hold only dead bytes. They
        # count toward a short disk, whose plan therefore covers them, but not toward the limit.
        applied = (each for each in log.segments() if each.last_index < store.applied_index)
        waiting = [each.end for each in applied if each.end > ends[-1]]
        needed_bytes, reason = self._excess(kept_bytes + max(ends + waiting) - ends[-1])
        if needed_bytes <= 0:
            return True
        space = self._budget.measure()
        eviction = await self._reclaimer.plan(
            ends + [end for end in waiting if end <= target],
            deletable_before,
            needed_bytes,
            may_delete=reason != _DISK or space.bytes_to_delete() > 0,
            is_disk_short=space.bytes_short() > 0,
            is_stuck=context.gate.is_disk_full and ends[-1] == log.segments()[-1].end,
        )
        minimums = await self._reviewed(eviction.minimums)
        allowed = dict(minimums)
        if any(allowed.get(q, store.queue_bounds(*q)[0]) < at for q, at in eviction.minimums):
            return False
        await self._trim(minimums, policies, reason, spares_jobs=spares_jobs)
        if minimums and reason == _DISK:
            context.counters.early_deletion_s = context.clock.monotonic()
        if len(eviction.ends) <= len(ends):  # otherwise a later pass plans the rest again
            self._reclaimer.charge(eviction)
        await self._release(eviction.ends[: len(ends)], reason, is_short=True)
        return True

    def _releasable_ends(self, target: int) -> list[int]:
        """Return the ends up to `target` of the segments that no replica is about to read."""
        log = self._stores.log
        needed_index = self._deleter.needed_index(target)
        return [s.end for s in log.segments() if s.end <= target and s.last_index < needed_index]

    async def _reviewed(self, minimums: Sequence[tuple[Queue, int]]) -> Sequence[tuple[Queue, int]]:
        """Return the minimums as the review lowers them. It omits queues that may lose nothing."""
        if not minimums or self._review is None:
            return minimums
        return await self._review(list(minimums), self._first_stored)

    def _first_stored(self, queue: Queue) -> int:
        return self._positions.first_from(queue, 0)

    async def _trim(
        self,
        minimums: Sequence[tuple[Queue, int]],
        policies: Mapping[int, RetentionPolicy],
        reason: str,
        *,
        spares_jobs: bool,
    ) -> None:
        """Raise minimum offsets, except where the facts have changed since `policies`."""

        def has_same_policy(topic: TopicConfig) -> bool:
            return _own_policy(topic) == policies.get(topic.topic_id)

        since_ms = self._jobs_since_ms() if spares_jobs else 0
        decision = Decision(has_same_policy, self._first_stored, since_ms)
        await trim_queues(self._context, self._submit, minimums, reason, decision)

    async def _release(self, ends: Sequence[int], reason: str, *, is_short: bool) -> None:
        """Empty and delete the segments that end at `ends`. See `Compactor.empty`."""
        if not ends:
            return
        context, queues = self._context, self._queues(expendable=False)
        async for end in self._compactor.empty(ends, queues, is_short=is_short):
            await self._trim_log(end, reason)
            await self.delete_segments()
            # This can take minutes. Messages that expire meanwhile need not be moved, and topics
            # that consumers have drained must accept sends again.
            age_s = context.clock.monotonic() - self._facts.measured_s
            if end < ends[-1] and age_s >= context.config.timing.retention_check_s:
                facts = await self._measure()
                with self._despite_full_disk():
                    await self._expire(facts)

    def _policies(self) -> dict[int, RetentionPolicy]:
        """Return the policies that differ from the cluster's retention, by topic ID."""
        topics = self._stores.store.topics.values()
        return {topic.topic_id: policy for topic in topics if (policy := _own_policy(topic))}

    def _retentions(self, policies: Mapping[int, RetentionPolicy]) -> list[int]:
        """Return the cluster's retention, followed by the topics' own finite retentions, in ms."""
        own = {policy.retention_ms or FOREVER_MS for policy in policies.values()}
        cluster_ms = int(self._context.config.store.retention_hours * 3_600_000)
        return [cluster_ms, *sorted(each for each in own if each < FOREVER_MS)]

    async def _message_count(self, policies: Mapping[int, RetentionPolicy]) -> int:
        """Return the number of messages ever stored in the topics with their own retention."""
        own = {topic_id for topic_id, policy in policies.items() if policy.retention_ms}
        queues = self._stores.store.queues.items() if own else ()
        return sum([high async for (topic_id, _), (_, high) in paced(queues) if topic_id in own])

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
        async for queue in paced(queues):
            offsets[queue] = store.queue_bounds(*queue)[0]
            with skipping_on_error(self._context.tasks.health, queue):
                if (topic := store.topic_by_id(queue[0])) is not None:
                    offsets[queue] = consumption.first_unconsumed(topic, queue[1]).offset
        return offsets

    def _held_queues(self) -> dict[Queue, int]:
        """Return the minimum offset of each queue in which the review allows no deletion."""
        store, names = self._stores.store, self._context.gate.held_topics
        held = {topic.topic_id for topic in map(store.topic, names) if topic}
        bounds = store.queues.items() if held else ()
        return {queue: low for queue, (low, _) in bounds if queue[0] in held}

    def _first_kept(
        self,
        queue: Queue,
        policies: Mapping[int, RetentionPolicy],
        unconsumed: Mapping[Queue, int],
        *,
        spares_jobs: bool = False,
    ) -> int:
        """Return the first offset of a queue that must stay, whatever its age."""
        low, high = self._stores.store.queue_bounds(*queue)
        policy = policies.get(queue[0])
        if policy and policy.keep_until_consumed:
            return unconsumed.get(queue, low)
        return self._first_job(queue) if spares_jobs else high

    def _first_job(self, queue: Queue) -> int:
        store = self._stores.store
        return first_job(store, queue, store.queue_bounds(*queue)[1], self._jobs_since_ms())

    def _jobs_since_ms(self) -> int:
        return abandoned_before_ms(self._context.group_clock.now_ms())

    async def _job_bytes(self, first_kept: Mapping[Queue, int]) -> int:
        """Return the size of what unfinished jobs keep in other queues, under a size limit."""
        store = self._stores.store
        queues = store.queues if self._context.config.store.retention_bytes else ()
        firsts = {q: self._first_job(q) async for q in paced(queues) if q not in first_kept}
        count = sum(max(0, store.queue_bounds(*queue)[1] - at) for queue, at in firsts.items())
        return (await self._sizes(firsts)).total() + ENTRY_OVERHEAD_BYTES * count

    async def _kept_bytes(self, first_kept: Mapping[Queue, int]) -> int:
        """Return the size of the messages from these offsets on, delayed ones and ids."""
        return self._unqueued_bytes() + (await self._sizes(first_kept)).total()

    def _unqueued_bytes(self) -> int:
        return unqueued_bytes(self._context, self._stores.log.offset_end)

    async def _sizes(self, first_kept: Mapping[Queue, int]) -> Counter[int]:
        """Return the size of the messages from these offsets on, by topic ID."""
        store, sizes = self._stores.store, Counter[int]()
        async for queue, start in paced(first_kept.items()):
            stop = store.queue_bounds(*queue)[1]
            sizes[queue[0]] += moved_bytes(
                store.index, queue, store.index.extents(queue, start, stop)
            )
        return sizes

    def _holders(
        self, policies: Mapping[int, RetentionPolicy], sizes: Counter[int]
    ) -> dict[str, int]:
        """Return the sizes of the kept topics, by holder of the kept share."""
        kept = (topic_id for topic_id, policy in policies.items() if policy.keep_until_consumed)
        holders = Counter[str]()
        for topic in filter(None, map(self._stores.store.topic_by_id, kept)):
            is_failed = topic.name.startswith(GROUP_TOPIC_PREFIXES)
            holders[FAILED if is_failed else topic.name] += sizes[topic.topic_id]
        return holders

    async def _minimums(
        self,
        policies: Mapping[int, RetentionPolicy],
        unconsumed: Mapping[Queue, int],
        expired: Mapping[int, int],
        old: int,
    ) -> Minimums:
        """Return the new minimum offset of each queue that has expired messages.

        Args:
            policies, unconsumed: From the methods of the same name.
            expired: For each retention in ms, the end of the messages that are older.
            old: The end of the messages that the cluster's retention deletes.
        """
        store, positions = self._stores.store, self._positions
        minimums, exact = [], max(old, expired.get(self._retentions({})[0], 0))
        async for queue in paced(store.queues):
            policy = policies.get(queue[0])
            own_ms = None if policy is None else policy.retention_ms
            default = exact if self._has_size_quota(queue) else old
            with skipping_on_error(self._context.tasks.health, queue):
                boundary = default if own_ms is None else expired.get(own_ms, 0)
                minimum = positions.first_from(queue, boundary)
                kept = self._first_kept(queue, policies, unconsumed, spares_jobs=True)
                if minimum > kept:
                    minimum = max(kept, self._first_stored(queue))  # skip what is lost
                if minimum > store.queue_bounds(*queue)[0]:
                    minimums.append((queue, minimum))
        return minimums

    def _has_size_quota(self, queue: Queue) -> bool:
        """Return whether a queue's team could be refused the sends that would seal a segment."""
        topic = self._stores.store.topic_by_id(queue[0])
        team = None if topic is None else self._context.teams.owner(topic.name)
        return team is not None and Quota.STORED_BYTES in team.quotas

    async def _trim_log(self, end: int, reason: str) -> None:
        """Allow the log before `end` to be deleted. Only expendable messages may be left in it.

        Raises:
            DiskFullError: An open transaction holds part of it. The segments before are released.
        """
        context, store = self._context, self._stores.store
        pinned = await preserve_half_messages(context, end)
        if pinned is not None:
            end = max((s.end for s in self._stores.log.segments() if s.end <= pinned), default=0)
        if end > store.retained_offset:
            queues = self._queues(expendable=True)
            firsts = [(queue, self._positions.first_from(queue, end)) for queue in queues]
            minimums = [(q, first) for q, first in firsts if first > store.queue_bounds(*q)[0]]
            await trim_queues(context, self._submit, minimums, reason)
            await self._submit(commands.encode_trim_log(end))
            level = logging.WARNING if reason == _DISK else logging.INFO
            logger.log(
                level, "old segments can be deleted: before_offset=%d reason=%s", end, reason
            )
        if pinned is not None:
            raise _held_by_transactions(pinned)


def _own_policy(topic: TopicConfig) -> RetentionPolicy | None:
    """Return a topic's policy, or None if the cluster's retention applies."""
    policy = policy_of(topic)
    return policy if policy.keep_until_consumed or policy.retention_ms is not None else None


def _held_by_transactions(physical_offset: int) -> DiskFullError:
    return DiskFullError(
        f"the log is kept from offset {physical_offset} on until a transaction ends, because its "
        "half message cannot be copied"
    )


async def confirm_log_start(context: BrokerContext, log: CommitLog, budget: DiskBudget) -> None:
    """Return if no voter retains anything before the start of this leader's log.

    A start notices lost segments only if the log's start was recorded (`store.log.durable_mark`),
    which older releases do not do. Retention would take the messages of such segments for deleted.
    All voters lack the same messages if an older release has restored them to a point in time.

    Raises:
        DiskFailureError: A voter has such messages. The next start fetches them.
        StoreError: A voter does not respond.
    """
    start, retained = log.offset_min, context.store.retained_offset
    if start <= retained:
        return
    await budget.poll_peers()
    reports = {name: each for name, each in budget.measure().peers.items() if each is not None}
    lack = f"this replica lacks the log from physical offset {retained} to {start}"
    if any(report.retained_offset < start for report in reports.values()):
        log.record_start(retained)
        raise DiskFailureError(f"{lack}; restart it to fetch that from its peers")
    unknown = set(context.raft.configuration.voters) - {context.config.replica_id, *reports}
    if unknown:
        raise StoreError(f"{lack}, and retention waits until {min(unknown)} confirms that")
