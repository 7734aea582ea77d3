"""The CommitLog: one replica's Raft log and message store, in segment files.

Writes happen on the event loop, into the page cache; one sync at a time makes durable all that has
gathered (`store.log.group_commit`). Reads of the newest records come from memory, older
ones from read-only mappings. Memory and opening time do not depend on the length of the log. How a
log is opened after a crash, and what counts as damage, is told in `store.log.recovery`; the layout
of each file in its own module.

The segment that a log is written to, and the change to the next one.

Dropping the oldest segments of a log.

Whether a log may still be written, and what its disk's errors mean for it.

What the metrics read from a CommitLog.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from dledger.clock import Clock, SystemClock
from dledger.errors import (
    DiskFailureError,
    DiskFullError,
    StoreClosedError,
    StoreError,
    invariant,
)
from store.durable_io import NO_SPACE_ERRNOS, SHORTAGE_ERRNOS
from store.filesystem import FileLock, FileSystem, OsFileSystem
from store.log import recovery
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.group_commit import GroupCommit, Seal, SyncWorker, ThreadSyncWorker
from store.log.members_file import load_members, save_members
from store.log.preallocation import (
    PAGE_BYTES,
    TINY_RECORD_BYTES,
    ZeroFill,
    choose_capacity,
    headroom_bytes,
    margin_bytes,
)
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
from store.log.segment import Segment, SegmentFacts, segment_name
from store.log.tail_cache import TailCache
from store.log.verify import VerifyReport, open_error, verify_directory
from store.log.vote_file import Vote, load_vote, save_vote, settle_vote

logger = logging.getLogger(__name__)


class LogHealth:
    """Turns errors of the disk into ours; all but a lack of space stop the log for good."""

    def __init__(self, directory: Path, group: GroupCommit) -> None:
        self._directory = directory
        self._group = group
        self.is_closed = False

    def check(self) -> None:
        """Raises why the log cannot be written, if it cannot.

        Raises:
            StoreClosedError: It is closed.
            DiskFailureError: It has failed.
        """
        if self.is_closed:
            raise StoreClosedError("the log is closed")
        if self._group.failure is not None:
            raise self._group.failure

    def fail(self, what: str, error: OSError) -> StoreError:
        """Stops the log for good; returns what to raise."""
        failure = DiskFailureError(f"{what} of the log failed: {error}; the replica must stop")
        self._group.fail(failure)
        return failure

    def space_error(self, error: OSError, size_bytes: int) -> StoreError:
        """Returns what to raise when a file could not be made or enlarged."""
        if error.errno in NO_SPACE_ERRNOS or error.errno in SHORTAGE_ERRNOS:
            return DiskFullError(f"no room for {size_bytes} bytes in {self._directory}: {error}")
        return self.fail("creation of a file", error)

    @contextlib.contextmanager
    def fatal_errors(self, what: str) -> Iterator[None]:
        """Around what must not fail half-way: any error of the disk stops the log."""
        try:
            yield
        except OSError as error:
            raise self.fail(what, error) from error

    @contextlib.contextmanager
    def replacing(self) -> Iterator[None]:
        """Around the replacement of a small file, which either happens or changes nothing."""
        try:
            yield
        except DiskFailureError as error:
            self._group.fail(error)
            raise
        except OSError as error:
            raise self.space_error(error, PAGE_BYTES) from error


class ActiveSegment:
    """Where the next record goes: room for it is allocated before it is written."""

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
        """Begins without a segment.

        Args:
            fs: The disk.
            directory: Of the log.
            config: Sizes.
            group: Seals the segments that are left.
            health: Is told of errors.
            segments: The log's; new ones are added at the end.
            reader: Of the same segments.
        """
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

    @property
    def is_nearly_full(self) -> bool:
        """Whether little more can be written: no new segment can be made, and this one ends."""
        active = self.segment
        if active is not None and self._has_room(active, self._headroom_bytes):
            return False
        try:
            choose_capacity(self._fs, self._directory, self._config, self._margin_bytes)
        except DiskFullError:
            return True
        except OSError as error:
            raise self._health.fail("free space", error) from error
        return False

    def reserve(self, size_bytes: int, base: int) -> None:
        """Makes room for one write; see `CommitLog.reserve`.

        Args:
            size_bytes: Of records, headers included.
            base: Physical offset at which a new segment would begin.
        """
        self._health.check()
        active = self.segment
        if active is not None and self._has_room(active, size_bytes + self._margin_bytes):
            return
        try:
            self._roll(size_bytes + self._margin_bytes, base)
        except DiskFullError:
            fits = active is not None and self._has_room(active, size_bytes)
            if size_bytes > TINY_RECORD_BYTES or not fits:
                raise

    def room(self, size_bytes: int, base: int) -> Segment:
        """Returns the segment that the next write goes to. Arguments and errors as `reserve`."""
        self.reserve(size_bytes, base)
        if self.segment is None:
            raise StoreClosedError("the log has no segment")
        return self.segment

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Writes behind what the segment holds; `room` was called for it.

        Raises:
            DiskFailureError: The log has failed for good.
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
            # Not even a full disk is expected here: the space was allocated.
            raise self._health.fail("write", error) from error

    @staticmethod
    def _has_room(segment: Segment, size_bytes: int) -> bool:
        return segment.length + size_bytes <= segment.capacity

    def _roll(self, needed: int, base: int) -> None:
        """Begins a new segment with room for this many bytes."""
        active = self.segment
        try:
            capacity = choose_capacity(self._fs, self._directory, self._config, needed)
        except OSError as error:
            raise self._health.fail("free space", error) from error
        if active is not None and not active.length:
            self._extend(active, capacity)
            return
        path = self._directory / segment_name(base)
        try:
            file = self._fs.create(path, capacity)
        except OSError as error:
            raise self._health.space_error(error, capacity) from error
        self._group.note_names_changed()
        if active is not None and active.file is not None:
            seal_file, active.file = active.file, None
            active.capacity = active.length
            self._group.add_seal(Seal(self._fs, active, seal_file))
            self._reader.note_read(active)
        segment = Segment(self._fs, path, base, record_bytes_max=self._config.record_bytes_max)
        segment.begin(file, capacity)
        self._segments.append(segment)
        self.segment = segment
        logger.info("segment rolled base_offset=%d capacity_bytes=%d", base, capacity)

    def _extend(self, active: Segment, capacity: int) -> None:
        """Enlarges an empty segment: a second one cannot begin at the same offset."""
        if active.file is None:
            raise StoreClosedError("the log has no segment")
        try:
            self._fs.allocate(active.file, capacity)
        except OSError as error:
            raise self._health.space_error(error, capacity) from error
        active.unmap()
        active.capacity = capacity


def droppable(
    segments: Sequence[Segment], *, physical_offset: int, index_max: int, synced_offset: int
) -> int:
    """Returns how many segments, from the oldest, may be dropped.

    Args:
        segments: All of them in order; the last one is open for appending and always stays.
        physical_offset: What lies at or behind it stays.
        index_max: The entry with this index and all newer ones stay.
        synced_offset: A segment that is not wholly synced, and thereby sealed, stays.
    """
    limit = min(physical_offset, synced_offset)
    count = 0
    for segment in segments[:-1]:
        if segment.end > limit or segment.last_index >= index_max or not segment.count:
            break
        count += 1
    return count


class FrontRemoval:
    """Segments that the log has let go of; `run` removes their files."""

    def __init__(self, fs: FileSystem, directory: Path, segments: Sequence[SegmentFacts]) -> None:
        self.segments = segments
        self._fs = fs
        self._directory = directory

    def run(self) -> None:
        """Removes the files, the oldest first. On any thread; blocks for as long as that takes.

        Each removal is durable before the next: a power cut in between must not leave a gap.

        Raises:
            OSError: The disk failed. What is left is found, and dropped again, later.
        """
        for segment in self.segments:
            remove_segment(self._fs, self._directory, segment.base)
            self._fs.sync_directory(self._directory)


@dataclass(frozen=True, kw_only=True)
class CommitLogStatistics:
    """A snapshot of the log's numbers."""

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
    """One replica's log. Satisfies `dledger.raft`'s `LogStorage`.

    Concurrency: everything belongs to one thread, the event loop's.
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
        """Use `open`."""
        self._directory = directory
        self._config = config
        self._fs = fs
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
        """Opens the log in a directory of its own, creating it if missing.

        Args:
            directory: Holds nothing else.
            config: Defaults if None.
            fs: The operating system's if None.
            sync_worker: A thread if None.
            clock: For statistics only.

        Raises:
            DataDirectoryLockedError: Another process has it open.
            CorruptRecordError: The log is damaged; see `store.log.recovery`. Nothing was changed.
            DiskFullError: No room even for the first small files.
            DiskFailureError: The disk failed, or the directory cannot be used.

        Durability: everything the opened log holds is synced.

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
                # What is found is built upon from here, so it must be durable first, names too:
                # the last process may have died between a change and its sync.
                fs.sync_directory(directory)
                stored = load_vote(fs, directory)
                members = load_members(fs, directory)
                found = recovery.open_log(fs, directory, config, mark)
                vote = settle_vote(fs, directory, stored, found.last_term)
                if mark.offset is None:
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
        logger.info("log opened directory=%s %s", directory, log)
        return log

    def __repr__(self) -> str:
        return (
            f"<CommitLog first_index={self.first_index} last_index={self._last_index} "
            f"durable_index={self.durable_index} offset_end={self._offset_end} "
            f"segments={len(self._segments)}>"
        )

    def _adopt(self, found: recovery.Examination, vote: Vote, members: bytes | None) -> None:
        self._segments.extend(found.segments)
        if found.segments:
            self._active.segment = found.segments[-1]
            self._offset_end = found.segments[-1].end
        self._last_index, self._last_term = found.last_index, found.last_term
        self._group.begin(found.last_index, self._offset_end)
        self._vote = vote
        self._members = members

    # --- where the log begins and ends ----------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Returns the index of the oldest entry; 1 if there is none."""
        return self._reader.first_index

    @property
    def last_index(self) -> int:
        """Returns the index of the newest entry, written; 0 if there is none."""
        return self._last_index

    @property
    def last_term(self) -> int:
        """Returns the term of the newest entry; 0 if there is none."""
        return self._last_term

    @property
    def durable_index(self) -> int:
        """Returns up to where entries may be acknowledged: synced, or written if flush="async"."""
        return self._group.durable_index

    @property
    def synced_index(self) -> int:
        """Returns up to where entries are on disk, also if flush="async"."""
        return self._group.synced_index

    @property
    def offset_min(self) -> int:
        """Returns the physical offset of the oldest byte."""
        return self._reader.offset_min

    @property
    def offset_end(self) -> int:
        """Returns the physical offset at which the next record will begin."""
        return self._offset_end

    @property
    def size_bytes(self) -> int:
        """Returns the bytes of all records held."""
        return self._offset_end - self.offset_min

    @property
    def failure(self) -> StoreError | None:
        """Returns why the log has stopped for good, or None."""
        return self._group.failure

    # --- writing --------------------------------------------------------------------------------

    @property
    def is_nearly_full(self) -> bool:
        """Whether there is room for little more than what is on its way already.

        Raises:
            DiskFailureError: The log has failed.
        """
        return self._active.is_nearly_full

    def reserve(self, size_bytes: int) -> None:
        """Makes room for one write of this many record bytes, headers included.

        Records of less than `TINY_RECORD_BYTES` may also use a margin that is kept for the no-ops
        of leaders when the disk is full.

        Raises:
            DiskFullError: There is no room. Nothing has changed; try again later.
            DiskFailureError: The log has failed.
        """
        self._active.reserve(size_bytes, self._offset_end)

    def append(self, index: int, term: int, body: bytes | bytearray | memoryview) -> None:
        """Appends the entry that follows the newest one.

        Raises:
            DiskFullError: There is no room. Nothing has changed.
            DiskFailureError: The write failed; the log has failed for good.

        Durability: written on return; synced after `request_sync`, see `durable_index`.
        """
        record_bytes = HEADER_BYTES + len(body)
        invariant(
            index == self._last_index + 1 or (not self._last_index and index > 0),
            "append out of sequence",
            index=index,
            last_index=self._last_index,
        )
        invariant(term >= self._last_term, "term goes back", term=term, last=self._last_term)
        invariant(record_bytes <= self._config.record_bytes_max, "record too large", n=record_bytes)
        segment = self._active.room(record_bytes, self._offset_end)
        offset = self._offset_end
        record = encode_record(offset, index, term, body)
        self._active.write([record])
        segment.add(index, term, record_bytes)
        self._offset_end = offset + record_bytes
        self._last_index, self._last_term = index, term
        self._cache.add(LogEntry(index, term, memoryview(record)[HEADER_BYTES:], record), offset)

    def append_records(self, entries: Sequence[LogEntry]) -> None:
        """Appends records as they came from the leader, in one write.

        Args:
            entries: From `decode_records`: consecutive, the first following the newest entry. They
                are kept, and so is the memory that they are views of: it must not change.

        Raises:
            DiskFullError: There is no room. Nothing has changed.
            DiskFailureError: The write failed; the log has failed for good.
            InvariantError: They do not belong here: index, term or physical offset differ.

        Durability: as `append`.
        """
        if not entries:
            return
        index, term, offset = self._last_index, self._last_term, self._offset_end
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
        segment = self._active.room(offset - self._offset_end, self._offset_end)
        self._active.write([entry.record for entry in entries])
        start = self._offset_end
        for entry in entries:
            segment.add(entry.index, entry.term, len(entry.record))
            self._cache.add(entry, start)
            start += len(entry.record)
        self._last_index, self._last_term, self._offset_end = index, term, offset

    def decode_records(self, data: memoryview) -> list[LogEntry]:
        """Returns the entries in bytes that a peer has sent, as views of them.

        Raises:
            RemoteProtocolError: The bytes are not whole, valid, consecutive records.
        """
        return decode_records(data, self._config.record_bytes_max)

    def truncate_from(self, index: int) -> None:
        """Drops this entry and all newer ones; nothing if it is beyond the end.

        Raises:
            DiskFailureError: The log has failed for good.

        Durability: on return the dropped entries can never come back, and all others are synced.

        Concurrency: blocks the loop for a few syncs. It happens when leaders change.
        """
        self._health.check()
        if index > self._last_index:
            return
        invariant(index >= self.first_index, "truncating below the first entry", index=index)
        self._settle()
        target = self._reader.segment_of_index(index)
        offset = target.base + target.bounds(index)[0]
        term = self.term_at(index - 1)
        with self._health.fatal_errors("truncation"):
            # Lowered first: else a crash in between would look like loss of synced records.
            self._mark.lower_to(offset)
            self._drop_after(target)
            target.cut(index)
            recovery.reopen(self._fs, target, self._config)
        self._active.segment = target
        self._reader.forget_from(index, target)
        self._last_index = index - 1 if self._segments[0].count else 0
        self._last_term = term or 0
        self._offset_end = offset
        self._group.restart(self._last_index, offset)
        logger.info("log truncated last_index=%d offset_end=%d", self._last_index, offset)

    def reset_to(self, record: bytes) -> None:
        """Replaces the whole log by one that begins with this record. Term and vote stay.

        Raises:
            DiskFailureError: The log has failed for good; so also if the disk is full.

        Durability: synced on return; interrupted, it must be done again: see `log_reset`.

        Concurrency: blocks the loop for as long as removing the files takes.
        """
        self._health.check()
        self._settle()
        with self._health.fatal_errors("replacement"):
            for segment in self._segments:
                segment.close()
            self._segments.clear()
            self._active.segment = None
            self._reader.close()
            reset_files(self._fs, self._directory, self._config, self._mark, record)
            found = recovery.open_log(self._fs, self._directory, self._config, self._mark)
        self._segments.extend(found.segments)
        self._active.segment = found.segments[-1]
        self._offset_end = found.segments[-1].end
        self._last_index, self._last_term = found.last_index, found.last_term
        self._group.restart(self._last_index, self._offset_end)
        logger.info("log replaced %s", self)

    def segments(self) -> list[SegmentFacts]:
        """Returns where the sealed segments lie, the oldest first."""
        return [segment.facts() for segment in self._segments[:-1]]

    def release_front(self, physical_offset: int, index_max: int) -> FrontRemoval | None:
        """Lets go of whole segments at the front; their files are removed by the result's `run`.

        Args:
            physical_offset: Everything from here on stays.
            index_max: The entry with this index and all newer ones stay.

        Returns:
            What is to be removed, None if nothing is. Until it has run, or if the process dies
            before, the segments are found again at the next opening.
        """
        self._health.check()
        count = droppable(
            self._segments,
            physical_offset=physical_offset,
            index_max=index_max,
            synced_offset=self._group.synced_offset,
        )
        if not count:
            return None
        dropped = self._segments[:count]
        del self._segments[:count]
        self._reader.forget_before(self._segments[0])
        for segment in dropped:
            segment.close()
        logger.info(
            "old segments deleted first_index=%d offset_min=%d segments_dropped=%d",
            self.first_index,
            self.offset_min,
            count,
        )
        return FrontRemoval(self._fs, self._directory, [segment.facts() for segment in dropped])

    def _drop_after(self, target: Segment) -> None:
        place = self._segments.index(target)
        for segment in reversed(self._segments[place + 1 :]):
            segment.close()
            recovery.remove_segment(self._fs, self._directory, segment.base)
        if place + 1 < len(self._segments):
            self._fs.sync_directory(self._directory)
        del self._segments[place + 1 :]

    # --- durability -----------------------------------------------------------------------------

    def request_sync(self) -> None:
        """Tells the sync worker that there is something to sync. Cheap; call it once a turn.

        Concurrency: on the event loop, which then receives the subscribers' callbacks.
        """
        active = self._active.segment
        if active is not None and not self._health.is_closed:
            self._group.request(self._last_index, self._offset_end, active.file)

    def sync(self) -> None:
        """Syncs everything, here and now; for tools, tests and shutdown.

        Raises:
            DiskFailureError: The log has failed for good.

        Durability: everything written is synced on return.
        """
        self._health.check()
        self._settle()

    def subscribe_durable(self, callback: Callable[[int], None]) -> None:
        """Calls back on the loop with the new `durable_index` whenever it has risen."""
        self._group.subscribe_durable(callback)

    def subscribe_failure(self, callback: Callable[[StoreError], None]) -> None:
        """Calls back once when a write or sync has failed: the replica must stop."""
        self._group.subscribe_failure(callback)

    @property
    def term(self) -> int:
        """Returns the stored term."""
        return self._vote.term

    @property
    def voted_for(self) -> str | None:
        """Returns whom this replica voted for in `term`."""
        return self._vote.voted_for

    def save_vote(self, term: int, voted_for: str | None) -> None:
        """Stores term and vote.

        Raises:
            DiskFullError: Nothing has changed.
            DiskFailureError: The log has failed for good.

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
        """Returns what `save_members` stored last; None if nothing ever was."""
        return self._members

    def save_members(self, content: bytes) -> None:
        """Stores who belongs to the group. Errors and durability as `save_vote`."""
        self._health.check()
        with self._health.replacing():
            save_members(self._fs, self._directory, content)
        self._members = content

    def _settle(self) -> None:
        active = self._active.segment
        if active is not None:
            self._group.settle(self._last_index, self._offset_end, active.file)

    # --- reading --------------------------------------------------------------------------------

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry, or None if it is not held."""
        if index == self._last_index and index:
            return self._last_term
        return self._reader.term_at(index)

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Returns consecutive entries from `first`, at least one if it is held, else none.

        Args:
            first: Log index.
            count_max: At least 1.
            bytes_max: Of records; the first is returned even if it is larger.

        Returns:
            Views of memory or of mapped files, valid until the entries are truncated.

        Raises:
            CorruptRecordError: A stored record fails its check.
        """
        return self._reader.read_entries(first, count_max, bytes_max)

    def read_records(self, first: int, bytes_max: int) -> tuple[list[bytes | memoryview], int]:
        """Returns the bytes of consecutive records from `first`, and the last index among them.

        At least one record if it is held, else `([], first - 1)`. Arguments, views and errors as
        `read_entries`.
        """
        return self._reader.read_records(first, bytes_max)

    def read(self, physical_offset: int, size_bytes: int) -> memoryview:
        """Returns stored bytes that lie within one segment, usually within one record.

        Returns:
            A read-only view of memory or of a mapped file, valid until truncated.

        Raises:
            OffsetOutOfRangeError: The bytes are not all held, or not in one segment.
            CorruptRecordError: A record among them fails its check.
        """
        return self._reader.read(physical_offset, size_bytes)

    def locate(self, physical_offset: int) -> tuple[int, int] | None:
        """Returns index and term of the entry whose record holds a byte, None if none does."""
        return self._reader.locate(physical_offset)

    # --- the whole ------------------------------------------------------------------------------

    def verify(self, progress: recovery.Progress | None = None) -> VerifyReport:
        """Checks every record on disk; see `verify_directory`. Blocks for as long as that takes."""
        with contextlib.suppress(StoreError):
            self.sync()
        return verify_directory(self._directory, self._config, self._fs, progress=progress)

    def statistics(self) -> CommitLogStatistics:
        """Returns the log's numbers."""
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
        """Syncs, unless the log has failed, and lets go of files and lock. May be called twice.

        Durability: everything written is synced if no error is raised.
        """
        if self._health.is_closed:
            return
        try:
            if self._group.failure is None:
                self._settle()
                with contextlib.suppress(OSError):
                    self._mark.sync()
        finally:
            self._health.is_closed = True
            self._group.close()
            self._reader.close()
            for segment in self._segments:
                segment.close()
            self._mark.close()
            self._lock.release()
