"""The CommitLog: a replica's Raft log and message store, kept in segment files.

The event loop writes records to the page cache. A worker thread makes them durable, covering many
writes with each sync (`store.log.group_commit`). The newest records are read from the tail cache
and older ones from verified copies. Opening a log scans only the segments that reach above the
durable mark (`store.log.recovery`).

Invariants:

* Indexes and physical offsets are contiguous, and terms never decrease.
* Only the last segment is written to, and only the last segment can be empty.
* Space is allocated before a record is written, so a full disk refuses an append without
  changing the log.
* A failed write or sync is permanent: the log accepts no further writes.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dledger.clock import Clock, SystemClock
from dledger.errors import (
    CorruptRecordError,
    DiskFailureError,
    DiskFullError,
    RepairPendingError,
    StoreClosedError,
    StoreError,
    invariant,
)
from store.durable_io import NO_SPACE_ERRNOS, SHORTAGE_ERRNOS
from store.filesystem import FileLock, FileSystem, OsFileSystem
from store.log import head_removal, recovery
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark, sync_mark
from store.log.group_commit import GroupCommit, Seal, SyncWorker, ThreadSyncWorker
from store.log.members_file import load_members, repair_members, save_members
from store.log.preallocation import (
    PAGE_BYTES,
    TINY_RECORD_BYTES,
    ZeroFill,
    choose_capacity,
    headroom_bytes,
    margin_bytes,
)
from store.log.raw_records import RawRecords, RecordId
from store.log.reader import LogReader
from store.log.record import (
    HEADER_BYTES,
    Buffer,
    LogEntry,
    decode_records,
    encode_record,
    stamped_offsets,
)
from store.log.recovery import remove_segment
from store.log.reset import reset_files
from store.log.segment import Segment, SegmentRange, Span, segment_name
from store.log.tail_cache import TailCache
from store.log.verify import VerifyReport, open_error, verify_directory
from store.log.vote_file import Vote, load_vote, recover_vote, repair_vote, save_vote

logger = logging.getLogger(__name__)


class MarkLostError(StoreError):
    """A Raft member's log has lost its durable mark, so its end is unknown."""


class LogHealth:
    """Classifier of disk errors: a resource shortage is transient, anything else is fatal."""

    def __init__(self, directory: Path, group: GroupCommit) -> None:
        self._directory = directory
        self._group = group
        self.is_closed = self.is_over_quota = False
        self.index_rebuild_count = 0

    def count_index_rebuild(self) -> None:
        """Count an index file that had to be rebuilt."""
        self.index_rebuild_count += 1

    def check(self) -> None:
        """Raise if the log is not writable.

        Raises:
            StoreClosedError: The log is closed.
            DiskFailureError: The log has failed.
        """
        if self.is_closed:
            raise StoreClosedError("the log is closed")
        if self._group.failure is not None:
            raise self._group.failure

    def fail(self, operation: str, error: OSError) -> StoreError:
        """Mark the log as permanently failed and return the error to raise."""
        failure = DiskFailureError(f"{operation} of the log failed: {error}; the replica must stop")
        self._group.fail(failure)
        return failure

    def space_error(self, error: OSError, size_bytes: int) -> StoreError:
        """Return the error to raise after a failure to create or extend a file."""
        if error.errno in NO_SPACE_ERRNOS or error.errno in SHORTAGE_ERRNOS:
            return DiskFullError(f"no room for {size_bytes} bytes in {self._directory}: {error}")
        return self.fail("creation of a file", error)

    @contextlib.contextmanager
    def fatal_errors(self, operation: str) -> Iterator[None]:
        """Fail the log on any `OSError` in the block, which may have left a partial change."""
        try:
            yield
        except OSError as error:
            raise self.fail(operation, error) from error

    @contextlib.contextmanager
    def replacing(self) -> Iterator[None]:
        """Convert errors of an atomic file replacement in the `with` block to store errors."""
        try:
            yield
        except DiskFailureError as error:
            # The rename may or may not be durable, so the replica cannot know which vote or
            # membership it would restart with.
            self._group.fail(error)
            raise
        except OSError as error:
            raise self.space_error(error, PAGE_BYTES) from error


class ActiveSegment:
    """The writable end of the log: allocates space, writes records and rolls segments."""

    def __init__(
        self,
        fs: FileSystem,
        directory: Path,
        config: StoreConfig,
        group: GroupCommit,
        health: LogHealth,
        segments: list[Segment],
        reader: LogReader,
    ) -> None:
        """Initialize the writer. `segments` is shared with the log and grows on each roll."""
        self._fs = fs
        self._directory = directory
        self._config = config
        self._group = group
        self._health = health
        self._segments = segments
        self._reader = reader
        self._margin_bytes = margin_bytes(config)
        self._headroom_bytes = headroom_bytes(config) + self._margin_bytes
        self._zero_fill = ZeroFill()
        self.segment: Segment | None = None
        self.spared_bytes = 0

    @property
    def is_nearly_full(self) -> bool:
        """Whether this segment is almost full and the disk has no space for another."""
        active = self.segment
        if active is not None and self._has_space(active, self._headroom_bytes):
            return False
        try:
            self._capacity_for(self._margin_bytes)
        except DiskFullError:
            return True
        except OSError as error:
            raise self._health.fail("free space", error) from error
        return False

    def reserve(self, size_bytes: int, base: int) -> None:
        """Allocate space for one write. See `CommitLog.reserve`.

        Args:
            size_bytes: Total size of the records, including headers.
            base: Physical offset at which a new segment would begin.
        """
        self._health.check()
        active = self.segment
        if active is not None and self._has_space(active, size_bytes + self._margin_bytes):
            return
        try:
            self._roll(size_bytes + self._margin_bytes, base)
        except DiskFullError:
            fits = active is not None and self._has_space(active, size_bytes)
            if size_bytes > TINY_RECORD_BYTES or not fits:
                raise

    def roll(self, base: int) -> None:
        """Start a new segment at a physical offset, unless the active one is empty."""
        self._health.check()
        if self.segment is not None and self.segment.length:
            self._roll(self._margin_bytes, base)

    def segment_for_write(self, size_bytes: int, base: int) -> Segment:
        """Call `reserve` and return the segment that receives the next write."""
        self.reserve(size_bytes, base)
        if self.segment is None:
            raise StoreClosedError("the log has no segment")
        return self.segment

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Write at the end of the segment, into space that the caller has reserved.

        Raises:
            DiskFailureError: The write failed, and the log has failed permanently.
        """
        active = self.segment
        if active is None or active.file is None:
            raise StoreClosedError("the segment is not open")
        end = active.length + sum(map(len, buffers))
        if zeros := self._zero_fill.after(active.length, end, active.capacity):
            buffers = [*buffers, bytes(zeros)]
        try:
            self._fs.write(active.file, active.length, buffers)
        except OSError as error:
            # The space was preallocated, so even ENOSPC is fatal here. Part of a record may have
            # been written. Recovery truncates it as a torn tail.
            raise self._health.fail("write", error) from error

    def _capacity_for(self, needed: int) -> int:
        segments = self._segments
        log_bytes = segments[-1].end - segments[0].base if segments else 0
        return choose_capacity(
            self._fs, self._directory, self._config, needed, log_bytes, self.spared_bytes
        )

    @staticmethod
    def _has_space(segment: Segment, size_bytes: int) -> bool:
        return segment.length + size_bytes <= segment.capacity

    def _roll(self, needed: int, base: int) -> None:
        """Start a new segment with a capacity of at least `needed` bytes."""
        active = self.segment
        try:
            capacity = self._capacity_for(needed)
        except OSError as error:
            raise self._health.fail("free space", error) from error
        if active is not None and not active.length:
            self._extend(active, capacity)
            return
        path = self._directory / segment_name(base)
        self._health.is_over_quota = False
        try:
            file = self._fs.create(path, capacity)
        except OSError as error:
            self._health.is_over_quota = error.errno == errno.EDQUOT
            raise self._health.space_error(error, capacity) from error
        # Syncing a file does not persist its directory entry. Without a directory sync, a power
        # loss could drop the new segment together with its confirmed records.
        self._group.mark_directory_dirty()
        if active is not None and active.file is not None:
            seal_file, active.file = active.file, None
            active.capacity = active.length
            self._group.add_seal(Seal(self._fs, active, seal_file))
            self._reader.mark_recently_used(active)
        segment = Segment(self._fs, path, base, record_bytes_max=self._config.record_bytes_max)
        segment.begin(file, capacity)
        segment.on_index_rebuilt = self._health.count_index_rebuild
        self._segments.append(segment)
        self.segment = segment
        logger.info(
            "started a new log segment file: base_offset=%d capacity_bytes=%d", base, capacity
        )

    def _extend(self, active: Segment, capacity: int) -> None:
        """Grow an empty segment instead of rolling: two segments cannot share a base offset."""
        if active.file is None:
            raise StoreClosedError("the log has no segment")
        try:
            self._fs.allocate(active.file, capacity)
        except OSError as error:
            raise self._health.space_error(error, capacity) from error
        active.unmap()
        active.capacity = capacity


def count_deletable(
    segments: Sequence[Segment], *, physical_offset: int, index_max: int, synced_offset: int
) -> int:
    """Return how many of the oldest segments can be deleted.

    Args:
        segments: All segments in order. The last is the active segment and is always kept.
        physical_offset: Keep all bytes from this offset on.
        index_max: Keep all entries from this index on.
        synced_offset: Keep segments that end above this offset. The sync worker may still be
            sealing them.
    """
    limit = min(physical_offset, synced_offset)
    count = 0
    for segment in segments[:-1]:
        if segment.end > limit or segment.last_index >= index_max or not segment.count:
            break
        count += 1
    return count


class SegmentDeletion:
    """Segments that were detached from the log and whose files `run` deletes."""

    def __init__(self, fs: FileSystem, directory: Path, segments: Sequence[SegmentRange]) -> None:
        self.segments = segments
        self._fs = fs
        self._directory = directory

    def run(self) -> None:
        """Delete the files, oldest first. Blocks, and may be called on any thread.

        Each deletion is synced before the next. Otherwise a power loss could bring back an older
        segment without its successor, and recovery would report the gap as corruption.

        Raises:
            OSError: The disk failed. The next open finds the remaining files, and retention
                deletes them again.
        """
        # Without the log's new start, the next open would take these segments for lost.
        sync_mark(self._fs, self._directory)
        for segment in self.segments:
            remove_segment(self._fs, self._directory, segment.base)
            self._fs.sync_directory(self._directory)


@dataclass(frozen=True, kw_only=True)
class CommitLogStatistics:
    """A point-in-time view of the log's metrics."""

    first_index: int
    last_index: int
    durable_index: int
    synced_index: int
    offset_min: int
    offset_max: int
    segment_count: int
    segments_mapped: int
    tail_cache_count: int
    tail_cache_bytes: int
    sync_count: int
    sync_seconds: float
    is_failed: bool


LOCK_NAME = "LOCK"


class CommitLog:
    """A replica's log. Implements the `LogStorage` protocol of `dledger.raft`.

    Create instances with `open`. Not thread-safe: call all methods on the event loop.

    Attributes:
        on_damage: Called when a read finds a damaged record. If it returns True, the record will be
            repaired, and the read raises `RepairPendingError` instead of `CorruptRecordError`.
        is_irreparable: Replaces `on_damage` for `read_optional`. If it returns False, the record
            will be repaired.
        truncation_count: How often entries were removed from the end, or the log was replaced.
    """

    record_header_bytes = HEADER_BYTES

    def __init__(
        self,
        directory: Path,
        config: StoreConfig,
        fs: FileSystem,
        group: GroupCommit,
        mark: DurableMark,
        lock: FileLock,
    ) -> None:
        self._directory = directory
        self._config = config
        self._fs = fs
        self._synced_types: frozenset[int] = frozenset()
        self._group = group
        self._mark = mark
        self._lock = lock
        self._health = LogHealth(directory, group)
        self._segments: list[Segment] = []
        self._cache = TailCache(config.tail_cache_bytes)
        self._reader = LogReader(self._segments, self._cache, config.segments_mapped_max)
        self._active = ActiveSegment(
            fs, directory, config, group, self._health, self._segments, self._reader
        )
        self._last_index = 0
        self._last_term = 0
        self._offset_end = 0
        self._vote = Vote(0, None)
        self._members: bytes | None = None
        self.on_damage: Callable[[CorruptRecordError], bool] = lambda _error: False
        self.is_irreparable: Callable[[CorruptRecordError], bool] = lambda _error: False
        self.truncation_count = 0

    @classmethod
    def open(
        cls,
        directory: Path | str,
        config: StoreConfig | None = None,
        fs: FileSystem | None = None,
        *,
        sync_worker: SyncWorker | None = None,
        clock: Clock | None = None,
    ) -> CommitLog:
        """Open the log, creating it if necessary, and run crash recovery.

        Args:
            directory: A directory used only by this log.
            config: The settings, or None for the defaults.
            fs: The file system, or None for the operating system's.
            sync_worker: The worker that runs syncs, or None for a thread.
            clock: Times the syncs and paces the syncs of the durable mark.

        Raises:
            DataDirectoryLockedError: Another process has the log open.
            CorruptRecordError: The log is damaged (see `store.log.recovery`). No segment was
                changed.
            DiskFullError: There is no space for the metadata files.
            DiskFailureError: The disk failed, or the directory is unusable.
            MarkLostError: A Raft member's log has lost its durable mark, so its end is unknown.

        Durability: every entry in the returned log is synced.

        Cost: reads the newest segment.
        """
        directory = Path(directory)
        config = config or StoreConfig()
        fs = fs or OsFileSystem()
        clock = clock or SystemClock()
        delay_s = config.flush_interval_ms / 1000 if config.flush == "async" else None
        with contextlib.ExitStack() as stack:
            try:
                fs.make_directory(directory)
                lock = fs.lock(directory / LOCK_NAME)
                stack.callback(lock.release)
                mark = DurableMark.open(fs, directory)
                stack.callback(mark.close)
                # The previous process may have crashed between a rename and the directory sync.
                # Sync first, so that a power loss cannot undo a vote or a segment that this process
                # has already relied on.
                fs.sync_directory(directory)
                stored = load_vote(fs, directory)
                members = load_members(fs, directory)
                if members is not None and mark.offset is None:
                    raise MarkLostError(
                        f"{directory} has lost durable.mark, so it may lack acknowledged messages: "
                        "this replica must be rebuilt, or see the runbook "
                        '"A majority is permanently lost" if no other replica can lead'
                    )
                found = recovery.open_log(fs, directory, config, mark)
                vote = recover_vote(fs, directory, stored, found.last_term)
                # Give a new log a valid mark. Without one, recovery would report a torn first write
                # as corruption if a later record happened to reach the disk. A mark of 0 may be
                # one that the previous process has not synced.
                if not mark.offset:
                    mark.lower_to(0)
            except OSError as error:
                raise open_error(directory, error) from error
            group = GroupCommit(
                fs,
                directory,
                mark,
                sync_worker or ThreadSyncWorker(),
                clock,
                async_delay_s=delay_s,
            )
            stack.callback(group.close)
            log = cls(directory, config, fs, group, mark, lock)
            log._adopt(found, vote, members)
            stack.pop_all()
        logger.info("commit log opened: directory=%s state=%s", directory, log)
        return log

    def __repr__(self) -> str:
        return (
            f"<CommitLog first_index={self.first_index} last_index={self._last_index} "
            f"durable_index={self.durable_index} offset_end={self._offset_end} "
            f"segments={len(self._segments)}>"
        )

    def _adopt(self, found: recovery.ScanResult, vote: Vote, members: bytes | None) -> None:
        self._segments.extend(found.segments)
        for segment in found.segments:
            segment.on_index_rebuilt = self._health.count_index_rebuild
        if found.segments:
            self._active.segment = found.segments[-1]
            self._offset_end = found.segments[-1].end
        self._last_index, self._last_term = found.last_index, found.last_term
        self._group.begin(found.last_index, self._offset_end)
        self._vote = vote
        self._members = members

    # --- bounds ---------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The index of the oldest entry, or 1 if the log is empty."""
        return self._reader.first_index

    @property
    def last_index(self) -> int:
        """The index of the newest entry, synced or not, or 0 if the log is empty."""
        return self._last_index

    @property
    def last_term(self) -> int:
        """The term of the newest entry, or 0 if the log is empty."""
        return self._last_term

    @property
    def durable_index(self) -> int:
        """The highest index that may be acknowledged: synced, or written if flush="async"."""
        return self._group.durable_index

    @property
    def synced_index(self) -> int:
        """The highest index that is synced to disk, in either flush mode."""
        return self._group.synced_index

    @property
    def offset_min(self) -> int:
        """The physical offset of the oldest byte."""
        return self._reader.offset_min

    @property
    def recorded_start(self) -> int | None:
        """The offset before which the log was deleted on purpose, or None if that is unknown."""
        return self._mark.start

    def record_start(self, physical_offset: int) -> None:
        """Record that the log must reach back to an offset, and no further.

        Raises:
            DiskFailureError: The log has failed permanently.

        Durability: synced on return.
        """
        if self._mark.start != physical_offset:
            with self._health.fatal_errors("write"):
                self._mark.set_start(physical_offset)
                sync_mark(self._fs, self._directory)

    @property
    def offset_end(self) -> int:
        """The physical offset at which the next record will begin."""
        return self._offset_end

    @property
    def size_bytes(self) -> int:
        """The total size of all records in the log."""
        return self._offset_end - self.offset_min

    @property
    def failure(self) -> StoreError | None:
        """The error that permanently failed the log, or None."""
        return self._group.failure

    # --- writing --------------------------------------------------------------------------------

    @property
    def is_nearly_full(self) -> bool:
        """Whether the disk has little more space than the entries in flight will need.

        Raises:
            DiskFailureError: The log has failed.
        """
        return self._active.is_nearly_full

    @property
    def is_over_quota(self) -> bool:
        """Whether a disk quota, which the free space does not show, refused the latest segment."""
        return self._health.is_over_quota

    @property
    def preallocated_bytes(self) -> int:
        """The space that is allocated to the active segment and not written yet."""
        active = self._active.segment
        return 0 if active is None else active.capacity - active.length

    def leave_free(self, size_bytes: int) -> None:
        """Keep new segments small rather than preallocate the last `size_bytes` of usable space."""
        self._active.spared_bytes = size_bytes

    def reserve(self, size_bytes: int) -> None:
        """Allocate space for one write of `size_bytes`, including record headers.

        When the disk is full, writes of up to `TINY_RECORD_BYTES` may use a margin that is reserved
        for the no-op entries of new leaders.

        Raises:
            DiskFullError: There is no space. The log is unchanged, and the call can be retried.
            DiskFailureError: The log has failed.
        """
        self._active.reserve(size_bytes, self._offset_end)

    def roll(self) -> None:
        """Start a new segment, unless the active one is empty. Raises like `reserve`."""
        self._active.roll(self._offset_end)

    def append(self, index: int, term: int, body: bytes | bytearray | memoryview) -> None:
        """Append one entry to the end of the log.

        Raises:
            DiskFullError: There is no space. The log is unchanged.
            DiskFailureError: The write failed, and the log has failed permanently.

        Durability: in the page cache on return. Call `request_sync` and watch `durable_index`.
        """
        record_bytes = HEADER_BYTES + len(body)
        invariant(
            index == self._last_index + 1 or (not self._last_index and index > 0),
            "append out of sequence",
            index=index,
            last_index=self._last_index,
        )
        invariant(
            term >= self._last_term, "term must not decrease", term=term, last=self._last_term
        )
        invariant(record_bytes <= self._config.record_bytes_max, "record too large", n=record_bytes)
        segment = self._active.segment_for_write(record_bytes, self._offset_end)
        offset = self._offset_end
        record = encode_record(offset, index, term, body)
        self._active.write([record])
        segment.add(index, term, record_bytes)
        self._offset_end = offset + record_bytes
        self._last_index, self._last_term = index, term
        self._cache.add(LogEntry(index, term, memoryview(record)[HEADER_BYTES:], record), offset)
        if self._synced_types and body and body[0] in self._synced_types:
            self._group.require_sync(index)

    def append_records(self, entries: Sequence[LogEntry]) -> None:
        """Append records received from the leader, unchanged and in one write.

        Args:
            entries: Consecutive entries from `decode_records` that continue the log. The tail
                cache retains them, so their underlying buffer must not be modified.

        Raises:
            DiskFullError: There is no space. The log is unchanged.
            DiskFailureError: The write failed, and the log has failed permanently.
            InvariantError: An index, term or physical offset does not continue the log.

        Durability: as for `append`.
        """
        if not entries:
            return
        index, term, offset = self._last_index, self._last_term, self._offset_end
        # Invariant: an entry has the same physical offset on every replica, because the replicated
        # indexes contain that offset. Check all entries before writing any.
        for entry, stamped in zip(entries, stamped_offsets(entries), strict=True):
            invariant(
                stamped == offset
                and entry.term >= term
                and (entry.index == index + 1 or not index),
                "records do not follow the log",
                index=entry.index,
                term=entry.term,
                physical_offset=stamped,
                last_index=index,
                last_term=term,
                offset_end=offset,
            )
            index, term, offset = entry.index, entry.term, offset + len(entry.record)
        segment = self._active.segment_for_write(offset - self._offset_end, self._offset_end)
        self._active.write([entry.record for entry in entries])
        start = self._offset_end
        for entry in entries:
            segment.add(entry.index, entry.term, len(entry.record))
            self._cache.add(entry, start)
            start += len(entry.record)
            if self._synced_types and entry.body and entry.body[0] in self._synced_types:
                self._group.require_sync(entry.index)
        self._last_index, self._last_term, self._offset_end = index, term, offset

    def decode_records(self, data: memoryview) -> list[LogEntry]:
        """Decode records received from a peer. The entries are views of `data`.

        Raises:
            RemoteProtocolError: The records are incomplete, invalid or not consecutive.
        """
        return decode_records(data, self._config.record_bytes_max)

    def truncate_from(self, index: int) -> None:
        """Delete all entries from `index` on. Do nothing if `index` is past the end.

        Blocks the event loop for a few syncs. Raft truncates only after a leader change.

        Raises:
            CorruptRecordError: An entry that would be kept is damaged. The log is unchanged.
            DiskFailureError: The log has failed permanently.

        Durability: on return, no crash can restore the deleted entries, and the rest are synced.
        """
        self._health.check()
        if index > self._last_index:
            return
        invariant(index >= self.first_index, "truncating below the first entry", index=index)
        self._sync_now()
        # The sync above has left the worker idle, so it can neither raise the mark nor use a
        # descriptor that the truncation closes.
        target = self._reader.segment_of_index(index)
        try:
            offset = target.base + target.bounds(index)[0]
            term, runs = self.term_at(index - 1), target.term_runs_before(index)
        except CorruptRecordError as error:
            raise self._read_error(error) from None
        self.truncation_count += 1
        with self._health.fatal_errors("truncation"):
            # Invariant: the mark never exceeds the end of the log, so lower it first. In the other
            # order, a crash between the steps would leave a log that ends below its mark, which
            # recovery reports as corruption.
            self._mark.lower_to(offset)
            self._drop_after(target)
            target.cut(index, runs)
            recovery.reopen(self._fs, target, self._config)
        self._active.segment = target
        self._reader.forget_from(index, target)
        self._last_index = index - 1 if self._segments[0].count else 0
        self._last_term = term or 0
        self._offset_end = offset
        self._group.restart(self._last_index, offset)
        logger.info(
            "removed entries from the end of the commit log: last_index=%d offset_end=%d",
            self._last_index,
            offset,
        )

    def reset_to(self, record: bytes) -> None:
        """Replace the whole log with one that contains only `record`. Keep term and vote.

        Blocks the event loop while the segment files are deleted.

        Raises:
            DiskFailureError: The log has failed permanently. A full disk is also fatal here.

        Durability: synced on return. An interrupted reset must be repeated (`store.log.reset`).
        """
        self._health.check()
        self._sync_now()
        with self._health.fatal_errors("replacement"):
            for segment in self._segments:
                segment.close()
            self._segments.clear()
            self._active.segment = None
            self._reader.close()
            reset_files(self._fs, self._directory, self._config, self._mark, record)
            found = recovery.open_log(self._fs, self._directory, self._config, self._mark)
        self.truncation_count += 1
        self._segments.extend(found.segments)
        self._active.segment = found.segments[-1]
        self._active.segment.on_index_rebuilt = self._health.count_index_rebuild
        self._offset_end = found.segments[-1].end
        self._last_index, self._last_term = found.last_index, found.last_term
        self._group.restart(self._last_index, self._offset_end)
        logger.info("replaced the whole commit log to install a snapshot: state=%s", self)

    def segments(self) -> list[SegmentRange]:
        """Return the ranges of all segments except the active one, oldest first."""
        return [segment.to_range() for segment in self._segments[:-1]]

    def oldest_segment(self) -> SegmentRange | None:
        """Return the range of the oldest segment, or None if that is the active one."""
        return self._segments[0].to_range() if len(self._segments) > 1 else None

    def detach_old_segments(self, physical_offset: int, index_max: int) -> SegmentDeletion | None:
        """Detach the oldest segments from the log, without deleting their files yet.

        Args:
            physical_offset: Keep all bytes from this offset on.
            index_max: Keep all entries from this index on.

        Returns:
            The pending deletion, or None if no segment qualifies. If the process exits before the
            deletion has run, the next open deletes the segments.
        """
        self._health.check()
        count = count_deletable(
            self._segments,
            physical_offset=physical_offset,
            index_max=index_max,
            synced_offset=self._group.synced_offset,
        )
        if not count:
            return None
        with self._health.fatal_errors("write"):
            self._mark.set_start(self._segments[count].base)
        dropped = self._segments[:count]
        del self._segments[:count]
        self._reader.forget_before(self._segments[0])
        for segment in dropped:
            segment.close()
        logger.info(
            "old log segments deleted: first_index=%d offset_min=%d segments_dropped=%d",
            self.first_index,
            self.offset_min,
            count,
        )
        return SegmentDeletion(
            self._fs, self._directory, [segment.to_range() for segment in dropped]
        )

    async def detach_head(
        self, first: RecordId, run: Callable[[Callable[[], None]], Awaitable[None]]
    ) -> SegmentDeletion | None:
        """Detach the oldest segment's records before `first`. See `store.log.head_removal`.

        Args:
            first: A committed record.
            run: Runs the blocking copy of the rest of the segment.

        Returns:
            The pending deletion, or None if `first` is not, or no longer, inside that segment.

        Raises:
            OSError: The copy failed, and the log is unchanged. Other errors are as in `roll`.
        """
        fs, directory, old = self._fs, self._directory, self._segments[0]
        if not old.base < first.offset < old.end:
            return None
        if old is self._active.segment:
            self.roll()
        self.sync()
        truncation_count = self.truncation_count
        await run(partial(head_removal.copy_rest, fs, directory, old.base, first.offset, old.end))
        self._health.check()
        if self._segments[0] is not old or self.truncation_count != truncation_count:
            head_removal.discard_rest(fs, directory)
            return None
        self.record_start(first.offset)
        with self._health.fatal_errors("replacement"):
            head_removal.publish_rest(fs, directory, first.offset)
        self._segments[0] = old.rest(first.offset, first.index, first.term)
        self._reader.forget_before(self._segments[0])
        old.close()
        return SegmentDeletion(fs, directory, [old.to_range()])

    def _drop_after(self, target: Segment) -> None:
        position = self._segments.index(target)
        for segment in reversed(self._segments[position + 1 :]):
            segment.close()
            recovery.remove_segment(self._fs, self._directory, segment.base)
        # Persist the deletions before the target is truncated and appended to. Otherwise a power
        # loss could restore an old segment that overlaps newly confirmed records.
        if position + 1 < len(self._segments):
            self._fs.sync_directory(self._directory)
        del self._segments[position + 1 :]

    # --- durability -----------------------------------------------------------------------------

    def always_sync(self, types: frozenset[int]) -> None:
        """Treat the entries that begin with one of these bytes as with flush="sync"."""
        if self._config.flush == "async":
            self._synced_types = types

    def request_sync(self) -> None:
        """Schedule a sync of all appended entries. Cheap: call it once per loop iteration.

        Call on the event loop, which then also runs the subscribers' callbacks.
        """
        active = self._active.segment
        if active is not None and not self._health.is_closed:
            self._group.request(self._last_index, self._offset_end, active.file)

    def sync(self) -> None:
        """Sync all appended entries and block until done. For tools, tests and shutdown.

        Raises:
            DiskFailureError: The log has failed permanently.
        """
        self._health.check()
        self._sync_now()

    def subscribe_durable(self, callback: Callable[[int], None]) -> None:
        """Register a callback that runs on the event loop when `durable_index` advances."""
        self._group.subscribe_durable(callback)

    def subscribe_failure(self, callback: Callable[[StoreError], None]) -> None:
        """Register a callback that runs once if the log fails. The replica must then stop."""
        self._group.subscribe_failure(callback)

    @property
    def term(self) -> int:
        """The persisted Raft term."""
        return self._vote.term

    @property
    def voted_for(self) -> str | None:
        """The candidate that this replica voted for in `term`, or None."""
        return self._vote.voted_for

    def save_vote(self, term: int, voted_for: str | None) -> None:
        """Persist the term and the vote.

        Raises:
            DiskFullError: The previous vote is still in place.
            DiskFailureError: The log has failed permanently.

        Durability: synced on return.
        """
        self._health.check()
        vote = Vote(term, voted_for)
        if vote == self._vote:
            return
        with self._health.replacing():
            save_vote(self._fs, self._directory, vote)
        self._vote = vote

    @property
    def members(self) -> bytes | None:
        """The encoded Raft membership last passed to `save_members`, or None."""
        return self._members

    def save_members(self, content: bytes) -> None:
        """Persist the Raft membership. Errors and durability are as for `save_vote`."""
        self._health.check()
        with self._health.replacing():
            save_members(self._fs, self._directory, content)
        self._members = content

    def _sync_now(self) -> None:
        active = self._active.segment
        if active is not None:
            self._group.sync_now(self._last_index, self._offset_end, active.file)

    # --- reading --------------------------------------------------------------------------------

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the entry is not in the log."""
        if index == self._last_index and index:
            return self._last_term
        try:
            return self._reader.term_at(index)
        except CorruptRecordError as error:
            raise self._read_error(error) from None

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Return consecutive entries from `first`, or none if `first` is not in the log.

        Args:
            first: Log index of the first entry.
            count_max: Maximum number of entries, at least 1.
            bytes_max: Limit on the total record size. The first entry may exceed it.

        Returns:
            Views of the tail cache or of a copy that was verified after it was read from disk.

        Raises:
            CorruptRecordError: A stored record is damaged.
        """
        try:
            return self._reader.read_entries(first, count_max, bytes_max)
        except CorruptRecordError as error:
            raise self._read_error(error) from None

    def peek_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Return entries like `read_entries`, but do not report damage to `on_damage`."""
        return self._reader.read_entries(first, count_max, bytes_max)

    def read_records(self, first: int, bytes_max: int) -> tuple[list[bytes | memoryview], int]:
        """Return the encoded records from index `first` on, and the index of the last.

        Return `([], first - 1)` if `first` is not in the log. Otherwise behave like `read_entries`.
        """
        try:
            return self._reader.read_records(first, bytes_max)
        except CorruptRecordError as error:
            raise self._read_error(error) from None

    def read(self, physical_offset: int, size_bytes: int) -> memoryview:
        """Return a byte range that lies within one segment, usually within one record.

        Returns:
            A read-only view of the tail cache or of a verified copy. Its bytes never change.

        Raises:
            OffsetOutOfRangeError: The range is outside the log or spans segments.
            CorruptRecordError: A record in the range is damaged.
        """
        try:
            return self._reader.read(physical_offset, size_bytes)
        except CorruptRecordError as error:
            raise self._read_error(error) from None

    def read_optional(self, physical_offset: int, size_bytes: int) -> memoryview | None:
        """Read bytes that are not worth stopping for. Return None if no intact copy exists."""
        try:
            return self._reader.read(physical_offset, size_bytes)
        except CorruptRecordError as error:
            if self.is_irreparable(error):
                return None
            raise self._pending_error(error) from None

    def locate(self, physical_offset: int) -> tuple[int, int] | None:
        """Return (index, term) of the record that contains `physical_offset`, or None."""
        try:
            return self._reader.locate(physical_offset)
        except CorruptRecordError as error:
            raise self._read_error(error) from None

    def offset_of(self, index: int) -> int:
        """Return the physical offset of an entry that is in the log. Raises like `span`."""
        return self._reader.span(index, index, 1).offset

    def verified_range(self, physical_offset: int) -> tuple[int, int]:
        """Return the range that a read at an offset verifies. It is empty in the tail cache."""
        try:
            return self._reader.verified_range(physical_offset)
        except CorruptRecordError as error:
            raise self._read_error(error) from None

    def _read_error(self, error: CorruptRecordError) -> StoreError:
        return self._pending_error(error) if self.on_damage(error) else error

    @staticmethod
    def _pending_error(error: CorruptRecordError) -> RepairPendingError:
        return RepairPendingError(
            f"the log is damaged at physical offset {error.physical_offset} and awaits repair from "
            "another replica; retry later"
        )

    # --- scrub and repair -----------------------------------------------------------------------

    def span(self, first: int, last: int, bytes_max: int) -> Span:
        """Return the place of entries from `first` to at most `last`, within one segment.

        Raises:
            CorruptRecordError: The segment is damaged and has no index file.
        """
        return self._reader.span(first, last, bytes_max)

    def last_in_segment(self, index: int) -> int:
        """Return the last index of the segment that contains the entry `index`."""
        return self._reader.segment_of_index(index).last_index

    def segment_end(self, physical_offset: int) -> int:
        """Return the end of the segment that contains an offset."""
        return self._reader.segment_at(physical_offset).end

    def raw_records(self) -> RawRecords:
        """Return access to the segment files that exist now. Write only within `repairing`."""
        self._health.check()
        return RawRecords(self._fs, self._directory, self._config.record_bytes_max)

    def repairing(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which a failed write or sync fails the log."""
        return self._health.fatal_errors("repair")

    def recreate_if_lost(self, physical_offset: int) -> int | None:
        """Replace the lost file of an offset's segment with an empty one, and return its base.

        Return None if the file exists.

        Raises:
            DiskFailureError: The log has failed, for example because it was writing to that file.
        """
        segment = self._reader.segment_at(physical_offset)
        with self.repairing():
            if segment.path.name in self._fs.list_directory(self._directory):
                return None
            if segment is self._active.segment:
                raise FileNotFoundError(f"{segment.path} has vanished, and a restart fetches it")
            self._fs.close(self._fs.create(segment.path, 0))
            self._fs.sync_directory(self._directory)
            segment.unmap()
        return segment.base

    def repair_small_files(self) -> None:
        """Restore the vote and members files, and a lost durable mark. Raises like `save_vote`.

        They are otherwise read only at startup, by when the damage may be too much to correct.
        """
        self._health.check()
        with self._health.replacing():
            self._mark.recreate_if_lost(self._directory)
            if self._vote.term:
                repair_vote(self._fs, self._directory, self._vote)
            if self._members is not None:
                repair_members(self._fs, self._directory, self._members)

    @property
    def index_rebuild_count(self) -> int:
        """How many missing or damaged index files were rebuilt."""
        return self._health.index_rebuild_count

    # --- inspection and shutdown ----------------------------------------------------------------

    def verify(self, progress: recovery.Progress | None = None) -> VerifyReport:
        """Check every record on disk, blocking until done. See `verify_directory`."""
        with contextlib.suppress(StoreError):
            self.sync()
        return verify_directory(self._directory, self._config, self._fs, progress=progress)

    def statistics(self) -> CommitLogStatistics:
        """Return the log's current metrics."""
        return CommitLogStatistics(
            first_index=self.first_index,
            last_index=self._last_index,
            durable_index=self._group.durable_index,
            synced_index=self._group.synced_index,
            offset_min=self.offset_min,
            offset_max=self._offset_end,
            segment_count=len(self._segments),
            segments_mapped=sum(segment.is_mapped for segment in self._segments),
            tail_cache_count=len(self._cache),
            tail_cache_bytes=self._cache.size_bytes,
            sync_count=self._group.sync_count,
            sync_seconds=self._group.sync_seconds,
            is_failed=self._group.failure is not None,
        )

    def close(self) -> None:
        """Sync the log unless it has failed, then release the files and the lock. Idempotent."""
        if self._health.is_closed:
            return
        try:
            if self._group.failure is None:
                self._sync_now()
                with contextlib.suppress(OSError):
                    self._mark.sync()
                    self._mark.recreate_if_lost(self._directory)
        finally:
            self._health.is_closed = True
            self._group.close()
            self._reader.close()
            for segment in self._segments:
                segment.close()
            self._mark.close()
            self._lock.release()
