"""Retention: the leader decides which messages expire, and each replica deletes its files.

The leader checks its sealed segments. If the oldest are too old, the log is too large or the disk
is nearly full, it proposes two steps:

1. TRIM_QUEUES raises the minimum offset of every queue with messages in those segments.
2. TRIM_LOG allows the log before a physical offset to be deleted.

Each replica then deletes its own segments that end at or before that offset, as soon as no
snapshot, unapplied entry or lagging follower needs them.

Messages that are deleted before a consumer group has read them are counted and logged.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from broker.context import BrokerContext
from broker.disk.maintenance_thread import Maintenance
from broker.disk.segment_age import DatedSegment, SegmentAges
from broker.disk.snapshot_scheduler import Snapshotter
from broker.disk.stores import Stores
from broker.replicated import commands
from broker.transactions.half_message_preservation import preserve_half_messages
from dledger.errors import DiskFailureError, DiskFullError, DLedgerError
from store.filesystem import FileSystem

logger = logging.getLogger(__name__)

GROUPS_PER_ITERATION: Final = 50  # between yields to the event loop
COUNTED_MAX: Final = 10_000  # distinct (topic, group) counters
_NAMED_MAX: Final = 20  # warnings per retention pass


class UnconsumedTracker:
    """Tracker of the unconsumed messages that one retention pass deletes."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._offsets: dict[tuple[int, int], list[tuple[str, int]]] = {}
        self._lost: Counter[tuple[str, str]] = Counter()

    async def load_offsets(self) -> None:
        """Load the consumer offsets, skipping consumer groups that have left the topic."""
        store, has_left = self._context.store, self._context.clients.has_left
        for number, group in enumerate(store.groups_with_offsets(), 1):
            for (name, queue_id), offset in store.consumer_offsets(group).items():
                topic = store.topic(name)
                if topic is not None and not has_left(group, name):
                    key = (topic.topic_id, queue_id)
                    self._offsets.setdefault(key, []).append((group, offset))
            if number % GROUPS_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def record(self, topic: str, queue: tuple[int, int], low: int, minimum: int) -> None:
        """Record that a queue's messages in `[low, minimum)` are being deleted."""
        for group, offset in self._offsets.get(queue, ()):
            count = minimum - max(low, offset)
            if count > 0:
                self._lost[topic, group] += count

    def report(self, why: str) -> None:
        """Count and log the messages that were deleted before a consumer group read them."""
        totals = self._context.counters.unread_deleted
        for key, count in self._lost.items():
            if key in totals or len(totals) < COUNTED_MAX:
                totals[key] = totals.get(key, 0) + count
        for (topic, group), count in self._lost.most_common(_NAMED_MAX):
            logger.warning(
                "retention deleted messages that a consumer group had not read: count=%d "
                "topic=%s group=%s reason=%s",
                count,
                topic,
                group,
                why,
            )
        if len(self._lost) > _NAMED_MAX:
            logger.warning(
                "retention also deleted unread messages of consumer groups not listed "
                "above: groups=%d",
                len(self._lost) - _NAMED_MAX,
            )


MINIMUMS_PER_COMMAND: Final = 1000
QUEUES_PER_ITERATION: Final = 128  # between yields to the event loop: about 2 ms


def choose_boundary(
    segments: Sequence[DatedSegment],
    *,
    now_ms: int,
    retention_ms: int,
    bytes_max: int,
    bytes_short: int,
    log_bytes: int,
    index_max: int,
) -> int | None:
    """Return the physical offset before which the log may be deleted, or None. No I/O.

    Args:
        segments: The sealed segments, oldest first. A segment without messages takes the age of
            the next segment that has some.
        now_ms: The current time, on the clock that dated the segments.
        retention_ms: The maximum age of messages.
        bytes_max: The maximum size of the log, or 0 for no limit.
        bytes_short: The number of bytes that must be freed.
        log_bytes: The current size of the log.
        index_max: The oldest entry that must be kept.
    """
    ages: list[int | None] = []
    newer: int | None = None
    for segment in reversed(segments):
        newer = segment.newest_ms if segment.newest_ms is not None else newer
        ages.append(newer)
    boundary: int | None = None
    dropped = 0
    for segment, newest_ms in zip(segments, reversed(ages), strict=True):
        is_old = newest_ms is not None and now_ms - newest_ms > retention_ms
        is_too_much = bool(bytes_max) and log_bytes - dropped > bytes_max
        # Only a prefix of the log can be deleted, so stop at the first segment that must stay.
        if segment.facts.last_index >= index_max:
            break
        if not (is_old or is_too_much or dropped < bytes_short):
            break
        boundary = segment.facts.end
        dropped += segment.facts.end - segment.facts.base
    return boundary


@dataclass
class _FollowerWait:
    """The progress of a follower that delays the deletion of segments.

    Attributes:
        begun: The time at which the wait started.
        moved: The time at which the follower last made progress.
        goal: The index that the follower must pass to end the wait.
    """

    begun: float
    moved: float
    goal: int
    match_index: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    is_over: bool = False

    def update(self, now: float, theirs: Mapping[str, int]) -> None:
        """Record `now` as the time of the follower's last progress, if it has advanced.

        Resent chunks of the same snapshot are not progress. A newer snapshot is measured from zero,
        because it may be smaller than the part of an older one that was received.
        """
        match = theirs["match_index"]
        snapshot = theirs.get("snapshot_index", 0)
        received = theirs.get("snapshot_bytes", 0)
        if snapshot and snapshot != self.snapshot_index:
            self.snapshot_index, self.snapshot_bytes = snapshot, 0
        if match > self.match_index or received > self.snapshot_bytes:
            self.moved = now
            self.match_index = max(self.match_index, match)
            self.snapshot_bytes = max(self.snapshot_bytes, received)


class FollowerRetention:
    """Policy for keeping old segments for followers that still need them. No I/O.

    Segments are kept for a follower that makes progress, however slowly. If the log were truncated
    during a snapshot transfer or the following catch-up, the follower would need a new snapshot,
    and might never catch up. They are not kept for a follower that makes no progress for `wait_s`
    (a full or failed disk, a paused process, a lost connection). If this replica is low on space,
    the follower gets only `wait_s` per segment, and otherwise has to start over.
    """

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._waits: dict[str, _FollowerWait] = {}

    def needed_index(
        self,
        now: float,
        oldest: int | None,
        progress: Mapping[str, Mapping[str, int]],
        *,
        is_short: bool = False,
    ) -> int | None:
        """Return the oldest log index that must be retained for lagging followers, or None.

        Args:
            now: The monotonic time.
            oldest: The last index of the oldest segment, if that is to be deleted.
            progress: The result of `RaftNode.peer_progress`. A disconnected follower counts only
                if the wait for it began while it was connected. Otherwise it gets a snapshot if it
                returns too late.
            is_short: Whether this replica is low on disk space.
        """
        needed = [
            theirs["match_index"]
            for peer, theirs in progress.items()
            if (theirs["connected"] or peer in self._waits)
            and not self._is_over(peer, now, oldest, theirs, is_short=is_short)
        ]
        for peer in self._waits.keys() - progress.keys():
            del self._waits[peer]
        return min(needed, default=None)

    def _is_over(
        self,
        peer: str,
        now: float,
        oldest: int | None,
        theirs: Mapping[str, int],
        *,
        is_short: bool,
    ) -> bool:
        """Return whether to stop keeping segments for a follower."""
        match = theirs["match_index"]
        wait = self._waits.get(peer)
        if wait is not None and match > wait.goal:
            wait = None
        if wait is None:
            self._waits.pop(peer, None)
            if oldest is None or match > oldest:
                return not theirs["connected"]
            wait = self._waits[peer] = _FollowerWait(now, now, oldest, match)
        wait.update(now, theirs)
        waited_s = now - (wait.begun if is_short else wait.moved)
        is_over = waited_s >= self._wait_s
        if is_over and not wait.is_over:
            logger.warning(
                "retention stops waiting for a lagging replica, which may need a snapshot "
                "to catch up: replica=%s match_index=%d waited_s=%.1f disk_nearly_full=%s",
                peer,
                match,
                waited_s,
                is_short,
            )
        wait.is_over = is_over
        return is_over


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
    ) -> None:
        """`wall_clocks` fetches the wall clock times of other replicas."""
        self._context = context
        self._stores = stores
        self._snapshotter = snapshotter
        self._maintenance = maintenance
        self._fs = fs
        self._followers = FollowerRetention(context.config.timing.retention_wait_s)
        self._wall_clocks = wall_clocks
        self._ages = SegmentAges(context, stores)

    async def run(self, interval_s: float) -> None:
        """Run a retention pass every `interval_s` seconds, forever."""
        while True:
            await asyncio.sleep(interval_s)
            try:
                await self.run_once()
            except DiskFullError as error:
                logger.warning("retention cannot delete old messages: reason=%s", error)

    async def run_once(self) -> None:
        """Run one retention pass.

        Raises:
            DiskFullError: There is no space for the snapshot that must precede the deletion.
            DiskFailureError: The disk failed.
        """
        if self._context.raft.is_serving:
            try:
                await self._trim_state()
            except DiskFailureError:
                raise
            except DLedgerError as error:
                logger.info("retention failed to delete old messages, will retry: reason=%s", error)
        await self._shorten_log()

    # --- on the leader ----------------------------------------------------------------------

    async def _trim_state(self) -> None:
        section = self._context.config.store
        stores = self._stores
        retention_ms = int(section.retention_hours * 3_600_000)
        clock = self._context.group_clock
        if clock.runs:
            await self._ages.replicate_time(retention_ms)
        now_ms = clock.now_ms()
        by_age = partial(
            choose_boundary,
            self._ages.dated(),
            retention_ms=retention_ms,
            log_bytes=stores.log.size_bytes,
        )
        bytes_short = self._bytes_short()
        choose = partial(by_age, bytes_max=section.retention_bytes, bytes_short=bytes_short)
        applied = stores.store.applied_index
        wanted = choose(index_max=applied, now_ms=now_ms)
        if wanted is None or wanted <= stores.store.retained_offset:
            return
        if not clock.runs:
            # Without the group clock, use the slowest wall clock. One clock that runs ahead must
            # not delete messages for good.
            peers = [peer for peer, theirs in self._progress().items() if theirs["connected"]]
            now_ms = min([now_ms, *await self._wall_clocks(peers)])
        # Never expire an entry that is unapplied here, or that a progressing follower needs.
        boundary = choose(index_max=min(applied, self._needed_index()), now_ms=now_ms)
        if boundary is None or boundary <= stores.store.retained_offset:
            return
        try:
            await preserve_half_messages(self._context, boundary)
        except DiskFullError as error:
            # Freeing space takes priority, as it does over unconsumed messages.
            logger.warning(
                (
                    "retention cannot preserve the messages of open transactions before "
                    "deleting old log segments; they may be lost: reason=%s"
                ),
                error,
            )
        old = by_age(bytes_max=0, bytes_short=0, index_max=applied, now_ms=now_ms)
        is_for_space = boundary > (old or 0) and bytes_short > 0
        unread = UnconsumedTracker(self._context)
        await unread.load_offsets()
        count = await self._trim_queues(boundary, unread)
        why = "the disk is nearly full" if is_for_space else "retention"
        unread.report(why)
        # TRIM_LOG must follow every TRIM_QUEUES, so that no queue points into a deleted segment. If
        # leadership is lost in between, the next leader finishes the job.
        await self._context.raft.submit(commands.encode_trim_log(boundary))
        level = logging.WARNING if is_for_space else logging.INFO
        logger.log(
            level,
            (
                "retention deleted old messages from the start of the log: offset_min=%d "
                "queues=%d reason=%s"
            ),
            boundary,
            count,
            why,
        )

    async def _trim_queues(self, boundary: int, unread: UnconsumedTracker) -> int:
        """Raise the minimum offset of each queue with messages before `boundary`.

        Return the number of such queues.
        """
        names = {topic.topic_id: name for name, topic in self._stores.store.topics.items()}
        store, raft = self._stores.store, self._context.raft
        count = 0
        minimums: list[tuple[int, int, int]] = []
        for number, (topic_id, queue_id) in enumerate(list(store.queues)):
            low, _ = store.queue_bounds(topic_id, queue_id)
            minimum = self._first_kept(topic_id, queue_id, boundary)
            if minimum > low:
                minimums.append((topic_id, queue_id, minimum))
                unread.record(names.get(topic_id, ""), (topic_id, queue_id), low, minimum)
                count += 1
            if len(minimums) == MINIMUMS_PER_COMMAND:
                await raft.submit(commands.encode_trim_queues(minimums))
                minimums = []
            elif number % QUEUES_PER_ITERATION == QUEUES_PER_ITERATION - 1:
                await asyncio.sleep(0)
        if minimums:
            await raft.submit(commands.encode_trim_queues(minimums))
        return count

    def _first_kept(self, topic_id: int, queue_id: int, boundary: int) -> int:
        """Return the first queue offset whose message is at or after `boundary`.

        Physical offsets increase within a queue, so later appends cannot invalidate the result.
        """
        store = self._stores.store
        low, high = store.queue_bounds(topic_id, queue_id)
        first = True
        while low < high:
            # Probe the first message first: most queues have nothing to delete.
            middle = low if first else (low + high) // 2
            first = False
            unit = store.read_units(topic_id, queue_id, middle, 1)[0]
            if unit.physical_offset < boundary:
                low = middle + 1
            else:
                high = middle
        return low

    def _progress(self) -> dict[str, dict[str, int]]:
        return self._context.raft.peer_progress()

    def _needed_index(self) -> int:
        """Return the oldest index that must be kept for followers."""
        oldest = next((facts.last_index for facts in self._stores.log.segments()), None)
        needed = self._followers.needed_index(
            self._context.clock.monotonic(), oldest, self._progress(), is_short=self._is_short()
        )
        return self._stores.store.applied_index if needed is None else needed

    def _bytes_short(self) -> int:
        """Return the number of bytes that retention must free on disk.

        The result is at least 1 if followers with full disks are blocking writes.
        """
        config = self._context.config
        wanted_bytes = config.store.retention_free_bytes
        least = 1 if wanted_bytes and self._context.raft.full_replicas else 0
        return max(least, wanted_bytes - self._fs.free_bytes(config.data_directory))

    def _is_short(self) -> bool:
        """Return whether space is too low to keep extra segments for slow followers.

        The threshold is above the one at which the leader transfers leadership.
        """
        config = self._context.config
        least = max(config.store.retention_free_bytes, 4 * config.store.disk_free_min_bytes)
        return self._fs.free_bytes(config.data_directory) < least

    # --- on every replica -------------------------------------------------------------------

    async def _shorten_log(self) -> None:
        stores = self._stores
        limit = stores.store.retained_offset
        doomed = [facts for facts in stores.log.segments() if facts.end <= limit]
        if not doomed:
            return
        try:
            # After a crash, the state is rebuilt from the newest snapshot and the log after it. A
            # segment may therefore be deleted only when a durable snapshot covers it.
            newest = await self._snapshotter.covering(doomed[-1].last_index)
        except DiskFullError as error:
            # Deleting the segments that the existing snapshot covers frees space for the next.
            if stores.snapshots.newest is None:
                raise
            logger.warning(
                (
                    "retention cannot take a snapshot, so it deletes only the log segments "
                    "that the previous snapshot covers: reason=%s"
                ),
                error,
            )
            newest = stores.snapshots.newest
        # Keep every entry needed for recovery, for applying, or by a lagging follower.
        index_max = min(newest.applied_index, stores.store.applied_index, self._needed_index())
        removal = stores.log.detach_old_segments(limit, index_max)
        if removal is None:
            return
        try:
            await self._maintenance.run(removal.run)
        except OSError as error:
            raise DiskFailureError(f"cannot remove old log segments: {error}") from error
