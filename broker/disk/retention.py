"""Dropping old messages: which, by the leader's choice; then each replica's files.

The leader looks at its own sealed segments. When the oldest are old enough (or too many, or the
disk is nearly full), it first has the minimum offsets of all queues raised that have messages in
them, by entries that every replica applies, and then has the log before a physical offset declared
dispensable. After that each replica removes the segments of its own that lie wholly before it, as
soon as nothing needs them any more.

Messages that are deleted before a consumer group has read them: counted, and said in the log.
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
from broker.transactions.retention import keep_open_halves
from dledger.errors import DiskFailureError, DiskFullError, DLedgerError
from store.filesystem import FileSystem

logger = logging.getLogger(__name__)

GROUPS_PER_TURN: Final = 50  # looked at in one turn of the loop
COUNTED_MAX: Final = 10_000  # topics and groups that are counted apart
_NAMED_MAX: Final = 20  # in one go, in the log


class UnreadWatch:
    """Takes note of what goes unread from some queues. One for each time that old messages go."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._offsets: dict[tuple[int, int], list[tuple[str, int]]] = {}
        self._lost: Counter[tuple[str, str]] = Counter()

    async def look(self) -> None:
        """Finds out where groups are. Those that have left a topic do not count."""
        store, has_left = self._context.store, self._context.clients.has_left
        for number, group in enumerate(store.groups_with_offsets(), 1):
            for (name, queue_id), offset in store.consumer_offsets(group).items():
                topic = store.topic(name)
                if topic is not None and not has_left(group, name):
                    place = (topic.topic_id, queue_id)
                    self._offsets.setdefault(place, []).append((group, offset))
            if number % GROUPS_PER_TURN == 0:
                await asyncio.sleep(0)

    def note(self, topic: str, queue: tuple[int, int], low: int, minimum: int) -> None:
        """Takes note that the messages of a queue in `[low, minimum)` go."""
        for group, offset in self._offsets.get(queue, ()):
            count = minimum - max(low, offset)
            if count > 0:
                self._lost[topic, group] += count

    def tell(self, why: str) -> None:
        """Counts and logs what went unread."""
        totals = self._context.counters.unread_deleted
        for place, count in self._lost.items():
            if place in totals or len(totals) < COUNTED_MAX:
                totals[place] = totals.get(place, 0) + count
        for (topic, group), count in self._lost.most_common(_NAMED_MAX):
            logger.warning(
                "deleted %d messages of %s that the consumer group %s had not read: %s",
                count,
                topic,
                group,
                why,
            )
        if len(self._lost) > _NAMED_MAX:
            logger.warning(
                "%d more consumer groups lost messages too", len(self._lost) - _NAMED_MAX
            )


MINIMUMS_PER_COMMAND: Final = 1000
QUEUES_PER_TURN: Final = 128  # looked at in one turn of the loop: about 2 ms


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
    """Returns the physical offset before which the log may go, None if all of it stays. Pure.

    Args:
        segments: The sealed ones, the oldest first. One without messages counts as old as the
            next that has some.
        now_ms: The present, by the clock that dates the segments.
        retention_ms: Older messages go.
        bytes_max: What the log may take; 0 for no limit.
        bytes_short: What is lacking in free space.
        log_bytes: What the log takes.
        index_max: The entry with this index and all newer ones stay.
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
        if segment.facts.last_index >= index_max:
            break
        if not (is_old or is_too_much or dropped < bytes_short):
            break
        boundary = segment.facts.end
        dropped += segment.facts.end - segment.facts.base
    return boundary


@dataclass
class _Hold:
    """Since when a follower keeps segments from going, what it took last, and what ends that."""

    begun: float
    moved: float
    goal: int
    match_index: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    is_over: bool = False

    def take_note(self, now: float, theirs: Mapping[str, int]) -> None:
        """Looks whether the follower took something since the last time.

        Pieces that it got before, of the same snapshot, are nothing new. A newer snapshot counts
        from its own beginning: it may never get as far as an older one did.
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


class Patience:
    """How long old segments are kept for a follower that still needs them. Pure.

    A follower that takes something, however slowly, is waited for: were the log's front to move on
    while a snapshot is under way, or the log behind it, all of it would be in vain, and the next
    snapshot would meet the same fate. One that takes nothing for so long (a full or dead disk, a
    stopped process, no connection) is not waited for. When this replica's own disk is short of
    space, its pace counts as well: it has that long for a segment, or has to begin anew.
    """

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._holds: dict[str, _Hold] = {}

    def needed_index(
        self,
        now: float,
        oldest: int | None,
        progress: Mapping[str, Mapping[str, int]],
        *,
        is_short: bool = False,
    ) -> int | None:
        """Returns the first index that followers may keep, None if there is none.

        Args:
            now: Monotonic time.
            oldest: Last index of the oldest segment, if that is to go.
            progress: `RaftNode.peer_progress`. Followers away do not count, unless they were
                waited for when the connection broke: one that is away for longer than messages
                are kept gets a snapshot when it is back.
            is_short: Whether this replica's disk lacks space.
        """
        needed = [
            theirs["match_index"]
            for peer, theirs in progress.items()
            if (theirs["connected"] or peer in self._holds)
            and not self._is_over(peer, now, oldest, theirs, is_short=is_short)
        ]
        for peer in self._holds.keys() - progress.keys():
            del self._holds[peer]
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
        """Whether a follower has been waited for long enough."""
        match = theirs["match_index"]
        hold = self._holds.get(peer)
        if hold is not None and match > hold.goal:
            hold = None
        if hold is None:
            self._holds.pop(peer, None)
            if oldest is None or match > oldest:
                return not theirs["connected"]
            hold = self._holds[peer] = _Hold(now, now, oldest, match)
        hold.take_note(now, theirs)
        waited_s = now - (hold.begun if is_short else hold.moved)
        is_over = waited_s >= self._wait_s
        if is_over and not hold.is_over:
            logger.warning(
                "old segments are no longer kept for a replica that makes no progress: "
                "replica=%s match_index=%d waited_s=%.1f disk_short=%s",
                peer,
                match,
                waited_s,
                is_short,
            )
        hold.is_over = is_over
        return is_over


class Retention:
    """Drops old messages of one replica's group (as leader) and old files of this replica."""

    def __init__(
        self,
        context: BrokerContext,
        stores: Stores,
        snapshotter: Snapshotter,
        maintenance: Maintenance,
        fs: FileSystem,
        wall_clocks: Callable[[Iterable[str]], Awaitable[list[int]]],
    ) -> None:
        """`wall_clocks` asks other replicas what time it is; see `PeerQuestions`."""
        self._context = context
        self._stores = stores
        self._snapshotter = snapshotter
        self._maintenance = maintenance
        self._fs = fs
        self._patience = Patience(context.config.timing.retention_wait_s)
        self._wall_clocks = wall_clocks
        self._ages = SegmentAges(context, stores)

    async def run(self, interval_s: float) -> None:
        """Looks for old messages now and then. For ever."""
        while True:
            await asyncio.sleep(interval_s)
            try:
                await self.look()
            except DiskFullError as error:
                logger.warning("no old messages deleted: %s", error)

    async def look(self) -> None:
        """Drops what may be dropped now.

        Raises:
            DiskFullError: No room for a snapshot that must come first.
            DiskFailureError: The disk failed.
        """
        if self._context.raft.is_serving:
            try:
                await self._trim_state()
            except DiskFailureError:
                raise
            except DLedgerError as error:
                logger.info("deleting old messages failed, trying again later: %s", error)
        await self._shorten_log()

    # --- the leader's part ------------------------------------------------------------------

    async def _trim_state(self) -> None:
        section = self._context.config.store
        stores = self._stores
        retention_ms = int(section.retention_hours * 3_600_000)
        clock = self._context.group_clock
        if clock.runs:
            await self._ages.note_time(retention_ms)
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
            # What one clock that is wrong takes for old would be gone for good.
            peers = [peer for peer, theirs in self._progress().items() if theirs["connected"]]
            now_ms = min([now_ms, *await self._wall_clocks(peers)])
        boundary = choose(index_max=min(applied, self._needed_index()), now_ms=now_ms)
        if boundary is None or boundary <= stores.store.retained_offset:
            return
        try:
            await keep_open_halves(self._context, boundary)
        except DiskFullError as error:
            # As unread messages do: what must be dropped for want of space is dropped.
            logger.warning("open transactions may lose their messages: %s", error)
        old = by_age(bytes_max=0, bytes_short=0, index_max=applied, now_ms=now_ms)
        is_for_room = boundary > (old or 0) and bytes_short > 0
        unread = UnreadWatch(self._context)
        await unread.look()
        count = await self._trim_queues(boundary, unread)
        why = "the disk is nearly full" if is_for_room else "retention"
        unread.tell(why)
        await self._context.raft.submit(commands.encode_trim_log(boundary))
        level = logging.WARNING if is_for_room else logging.INFO
        logger.log(
            level, "old messages dropped: offset_min=%d queues=%d reason=%s", boundary, count, why
        )

    async def _trim_queues(self, boundary: int, unread: UnreadWatch) -> int:
        """Raises the minimum of every queue that has messages before the boundary."""
        names = {topic.topic_id: name for name, topic in self._stores.store.topics.items()}
        store, raft = self._stores.store, self._context.raft
        count = 0
        minimums: list[tuple[int, int, int]] = []
        for number, (topic_id, queue_id) in enumerate(list(store.queues)):
            low, _ = store.queue_bounds(topic_id, queue_id)
            minimum = self._first_kept(topic_id, queue_id, boundary)
            if minimum > low:
                minimums.append((topic_id, queue_id, minimum))
                unread.note(names.get(topic_id, ""), (topic_id, queue_id), low, minimum)
                count += 1
            if len(minimums) == MINIMUMS_PER_COMMAND:
                await raft.submit(commands.encode_trim_queues(minimums))
                minimums = []
            elif number % QUEUES_PER_TURN == QUEUES_PER_TURN - 1:
                await asyncio.sleep(0)
        if minimums:
            await raft.submit(commands.encode_trim_queues(minimums))
        return count

    def _first_kept(self, topic_id: int, queue_id: int, boundary: int) -> int:
        """Returns the first queue offset whose message lies at or behind the boundary.

        Physical offsets rise within a queue, and messages added later lie further behind.
        """
        store = self._stores.store
        low, high = store.queue_bounds(topic_id, queue_id)
        first = True
        while low < high:
            # Most queues have nothing to drop: their first message tells.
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
        """Returns the first index that a follower still needs and may keep."""
        oldest = next((facts.last_index for facts in self._stores.log.segments()), None)
        needed = self._patience.needed_index(
            self._context.clock.monotonic(), oldest, self._progress(), is_short=self._is_short()
        )
        return self._stores.store.applied_index if needed is None else needed

    def _bytes_short(self) -> int:
        """Returns what this replica's disk lacks in free space; something if others' are full."""
        config = self._context.config
        wanted_bytes = config.store.retention_free_bytes
        least = 1 if wanted_bytes and self._context.raft.full_replicas else 0
        return max(least, wanted_bytes - self._fs.free_bytes(config.data_directory))

    def _is_short(self) -> bool:
        """Whether followers must not keep more of the log here; before a leader hands over."""
        config = self._context.config
        least = max(config.store.retention_free_bytes, 4 * config.store.disk_free_min_bytes)
        return self._fs.free_bytes(config.data_directory) < least

    # --- every replica's part ---------------------------------------------------------------

    async def _shorten_log(self) -> None:
        stores = self._stores
        limit = stores.store.retained_offset
        doomed = [facts for facts in stores.log.segments() if facts.end <= limit]
        if not doomed:
            return
        try:
            newest = await self._snapshotter.covering(doomed[-1].last_index)
        except DiskFullError as error:
            # What the one that there is covers makes room for the next.
            if stores.snapshots.newest is None:
                raise
            logger.warning("no new snapshot, deleting only what the last one covers: %s", error)
            newest = stores.snapshots.newest
        index_max = min(newest.applied_index, stores.store.applied_index, self._needed_index())
        removal = stores.log.release_front(limit, index_max)
        if removal is None:
            return
        try:
            await self._maintenance.run(removal.run)
        except OSError as error:
            raise DiskFailureError(f"removing old segments: {error}") from error
