"""The message index: every ConsumeQueue and the key index.

The index is a function of the log alone, and local to a replica. It is neither part of a snapshot
nor of a backup, so its cost per message does not depend on how many messages are retained.

Applied entries are added to an in-memory buffer. A full buffer is *sealed*: written once to an
index file, which is deleted when the log no longer has its entries. After a crash, the buffers are
rebuilt from the log (`broker.disk.indexer`).

The index also contains deleted topics and expired messages until their files go. Only the state
knows which offsets are valid.

Not thread-safe: use it only on the event loop.
"""

from __future__ import annotations

import logging
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final

from store.durable_io import make_directory
from store.state import keys
from store.state.index_buffer import (
    Buffer,
    IndexBuffer,
    IndexChanges,
    IndexRange,
    Queue,
    Run,
    bucket_of,
    candidates,
)
from store.state.index_file import (
    EXTENT,
    SUFFIX,
    IndexFile,
    Summary,
    path_of,
    read_summary,
    write_index_file,
)
from store.state.lmdb_env import store_errors
from store.state.queue_extents import Extent, QueueExtents

logger = logging.getLogger(__name__)

FILES_OPEN_MAX: Final = 12
# A message is *recent* while it is within this much log, or this much time, of the newest.
RECENT_BYTES: Final = 256 << 20
RECENT_MS: Final = 120_000


class MessageIndex:
    """The index files in a directory, followed by the buffers that are not written yet.

    Attributes:
        rebuilt_count: The number of damaged files that were replaced.
        on_damaged: Called when a file is found damaged. `rebuilt` must follow eventually.
    """

    def __init__(self, directory: Path, applied_index: int) -> None:
        """Load the index files. See `load`."""
        self.directory = directory
        self.rebuilt_count = 0
        self.on_damaged: Callable[[], None] = lambda: None
        self._open: dict[int, IndexFile] = {}  # least recently read first
        with store_errors(directory):
            make_directory(directory)
        self.load(applied_index)

    def load(self, applied_index: int) -> None:
        """Discard the buffers and read the summary of every file.

        Files that are damaged, unfinished or ahead of `applied_index` are deleted.
        """
        self.close()
        self._files: dict[int, IndexFile] = {}  # by first log index, oldest first
        self._topic_ids: dict[int, array[int]] = {}  # sorted, for each file
        self._extents: dict[Queue, QueueExtents] = defaultdict(QueueExtents)
        last_index = 0
        with store_errors(self.directory):
            for path in sorted(self.directory.iterdir()):
                summary = read_summary(path) if path.suffix == SUFFIX else None
                if summary is None and path.suffix == SUFFIX:
                    logger.warning(
                        "damaged or old index file removed, it is rebuilt: path=%s", path
                    )
                    self.rebuilt_count += 1
                if (
                    summary is None
                    or summary.range.first_index <= last_index
                    or summary.range.last_index > applied_index
                ):
                    path.unlink()
                else:
                    self._attach(summary)
                    last_index = summary.range.last_index
        self._buffers = [IndexBuffer(last_index + 1)]  # oldest first; only the last one grows

    def close(self) -> None:
        """Close the open files."""
        while self._open:
            self._open.popitem()[1].close()

    @property
    def last_index(self) -> int:
        """The index of the last log entry that was added."""
        return self._buffers[-1].range.last_index

    @property
    def files(self) -> list[IndexRange]:
        """The part of the log that each file covers, oldest first."""
        return [file.range for file in self._files.values()]

    @property
    def readers(self) -> list[IndexFile]:
        """The files, oldest first."""
        return list(self._files.values())

    # --- writing ----------------------------------------------------------------------------

    def add(self, changes: IndexChanges, last_index: int, last_term: int) -> None:
        """Add the entries that follow `self.last_index`, up to `last_index`."""
        buffer = self._buffers[-1]
        buffer.add(changes, last_index, last_term)
        if buffer.is_full:
            self.roll(last_index + 1)

    def roll(self, first_index: int) -> None:
        """Start a new buffer with the entry `first_index`. The current one becomes sealable."""
        if self._buffers[-1].is_empty:
            self._buffers.pop()
        self._buffers.append(IndexBuffer(first_index))

    @property
    def sealable(self) -> IndexBuffer | None:
        """The oldest buffer that no longer changes, or None."""
        return self._buffers[0] if len(self._buffers) > 1 else None

    def sealed(self, buffer: IndexBuffer, summary: Summary) -> None:
        """Replace a buffer with the file that `write_index_file` has made of it."""
        self._attach(summary)
        if buffer in self._buffers:  # unless it expired meanwhile
            self._buffers.remove(buffer)

    def seal(self) -> None:
        """Write all sealable buffers, blocking until done. Raises like `write_index_file`."""
        while (buffer := self.sealable) is not None:
            self.sealed(buffer, write_index_file(self.directory, buffer))

    def rebuilt(self, damaged: IndexFile, summary: Summary) -> None:
        """Read a damaged file's replacement, which lacks the entries that have left the log."""
        key = damaged.range.first_index
        self._open.pop(key, None)
        self._files[key] = self._reader_of(summary)
        self.rebuilt_count += 1
        if summary.range != damaged.range:
            spans: dict[Queue, list[tuple[int, int]]] = defaultdict(list)
            for topic_id, queue_id, first, stop, _ in EXTENT.iter_unpack(summary.extents):
                spans[topic_id, queue_id].append((first, stop))
            for queue, extents in self._extents.items():
                extents.restrict(key, spans.get(queue, ()))

    def detach_before(self, first_index: int) -> list[Path]:
        """Forget the files and buffers that end before a log entry. Return the files to delete."""
        while (buffer := self.sealable) is not None and buffer.range.last_index < first_index:
            self._buffers.remove(buffer)
        expired = [key for key, file in self._files.items() if file.range.last_index < first_index]
        if not expired:
            return []
        for queue, extents in list(self._extents.items()):
            extents.drop_before(expired[-1] + 1)
            if not extents:
                del self._extents[queue]
        for key in expired:
            self._open.pop(key, None)
            self._files.pop(key).close()
            del self._topic_ids[key]
        return [path_of(self.directory, key) for key in expired]

    def _attach(self, summary: Summary) -> None:
        key, topic_ids = summary.range.first_index, set()
        for topic_id, queue_id, first, stop, size_bytes in EXTENT.iter_unpack(summary.extents):
            self._extents[topic_id, queue_id].put(Extent(first, stop, key, size_bytes))
            topic_ids.add(topic_id)
        self._files[key] = self._reader_of(summary)
        self._topic_ids[key] = array("I", sorted(topic_ids))

    def _reader_of(self, summary: Summary) -> IndexFile:
        path = path_of(self.directory, summary.range.first_index)
        return IndexFile(path, summary.range, self._report_damage)

    def _report_damage(self) -> None:
        self.on_damaged()

    # --- reading ----------------------------------------------------------------------------

    def read(self, queue: Queue, start: int, stop: int) -> bytes:
        """Return a queue's packed units [start, stop), up to the first that is not indexed.

        Raises:
            IndexRebuildingError: An index file is damaged.
        """
        pieces: list[Buffer] = []
        while start < stop:
            holder, end = self._locate(queue, start, stop)
            if isinstance(holder, Run):
                units: Buffer = holder.slice(start, end)
            elif holder is not None:
                units = self._reading(holder.part).read(queue, start, end)
            else:
                break
            pieces.append(units)
            start += len(units) // keys.UNIT_BYTES
        return b"".join(pieces)

    def extents(self, queue: Queue, start: int, stop: int) -> Iterator[Extent]:
        """Yield the extents that hold a queue's units [start, stop), skipping missing units."""
        while start < stop:
            holder, end = self._locate(queue, start, stop)
            if isinstance(holder, Run):
                holder = Extent(holder.first, holder.stop, holder.part)
            if holder is not None:
                yield holder.within(start, end)
            start = end

    def message_bytes(self, queue: Queue, start: int, stop: int) -> int:
        """Return the total size of a queue's indexed messages [start, stop).

        Cost: a few reads for each extent of which the range covers only a part.

        Raises:
            IndexRebuildingError: An index file is damaged.
        """
        size_bytes = 0
        while start < stop:
            holder, end = self._locate(queue, start, stop)
            if isinstance(holder, Run):
                size_bytes += holder.bytes_before(end) - holder.bytes_before(start)
            elif holder is not None:
                known_bytes = holder.within(start, end).known_bytes
                size_bytes += known_bytes or self._reading(holder.part).message_bytes(
                    queue, start, end
                )
            start = end
        return size_bytes

    def range_of(self, extent: Extent) -> IndexRange:
        """Return the part of the log that the file or buffer with an extent covers."""
        file = self._files.get(extent.part)
        if file is not None:
            return file.range
        return next(each.range for each in self._buffers if each.range.first_index == extent.part)

    def _locate(self, queue: Queue, start: int, stop: int) -> tuple[Run | Extent | None, int]:
        """Return the holder of the unit at `start`, and the offset at which that changes."""
        # Newest first, because a later entry can replace a unit.
        for buffer in reversed(self._buffers):
            run = buffer.first_from(queue, start)
            if run is not None:
                if run.first <= start:
                    return run, min(stop, run.stop)
                stop = min(stop, run.first)
        extents = self._extents.get(queue)
        extent = None if extents is None else extents.first_from(start)
        if extent is None:
            return None, stop
        if extent.first > start:
            return None, min(stop, extent.first)
        return extent if extent.part in self._files else None, min(stop, extent.stop)

    def find(
        self, topic_id: int, stem: bytes, *, begin_ms: int, end_ms: int, count_max: int
    ) -> Iterator[list[int]]:
        """Yield the physical offsets that may have a key, newest first, one list per file.

        The index may change between two steps, so the caller can yield to the event loop there.

        Args:
            topic_id: Files without this topic are skipped.
            stem: The key, from `keys.key_stem`.
            begin_ms, end_ms: Files without store timestamps in this inclusive range are skipped.
            count_max: Maximum length of each list.
        """
        number = bucket_of(stem)
        for part in list(self._parts()):
            covered = part.range
            if covered.time_min_ms <= end_ms and begin_ms <= covered.time_max_ms:
                slots = self._bucket(part, topic_id, number)
                if slots:
                    yield candidates(slots, stem, covered.offset_min, count_max)

    def find_recent(self, topic_id: int, stem: bytes, count_max: int) -> list[int]:
        """Return the physical offsets of recent messages that may have a key, newest first.

        Cost: independent of the number of older files.
        """
        number, offset_max, time_max_ms = bucket_of(stem), 0, 0
        found: list[int] = []
        for part in self._parts():
            covered = part.range
            if covered.offset_min > covered.offset_max:
                continue  # no messages
            offset_max = max(offset_max, covered.offset_max)
            time_max_ms = max(time_max_ms, covered.time_max_ms)
            if (
                covered.offset_max < offset_max - RECENT_BYTES
                and covered.time_max_ms < time_max_ms - RECENT_MS
            ):
                break
            if slots := self._bucket(part, topic_id, number):
                found += candidates(slots, stem, covered.offset_min, count_max)
        return found[:count_max]

    def find_moved(self, origin: int) -> Iterator[int]:
        """Yield the physical offsets to which a message may have been moved, newest first."""
        for part in self._parts():
            covered = part.range
            if covered.origin_min <= origin <= covered.origin_max:
                stem = keys.moved_stem(origin)
                reader = (
                    part if isinstance(part, IndexBuffer) else self._reading(covered.first_index)
                )
                yield from candidates(reader.bucket(bucket_of(stem)), stem, covered.offset_min, 32)

    def _parts(self) -> Iterator[IndexBuffer | IndexFile]:
        """Yield the buffers and files, newest first."""
        return chain(reversed(self._buffers), reversed(self._files.values()))

    def _bucket(self, part: IndexBuffer | IndexFile, topic_id: int, number: int) -> bytes:
        if isinstance(part, IndexBuffer):
            return bytes(part.bucket(number))
        topic_ids = self._topic_ids.get(part.range.first_index, ())  # none if it was detached
        at = bisect_left(topic_ids, topic_id)
        if at == len(topic_ids) or topic_ids[at] != topic_id:
            return b""
        return self._reading(part.range.first_index).bucket(number)

    def _reading(self, key: int) -> IndexFile:
        """Return a file for reading, and close the least recently read if too many are open."""
        self._open.pop(key, None)
        file = self._open[key] = self._files[key]
        if len(self._open) > FILES_OPEN_MAX:
            self._open.pop(next(iter(self._open))).close()
        return file
