"""Recovery and upkeep of the message index (`store.state.message_index`).

Applying an entry normally adds it to the index. The index is behind the state, and is completed
from the log, in these cases:

* After a crash, which loses the buffers that were not sealed.
* After a snapshot installation, while the log catches up with the state.
* After an upgrade or a restore, or when the start finds an index file damaged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from broker.disk.maintenance_thread import Maintenance
from broker.replicated.command_types import CommandType
from broker.replicated.messages_command import decode_messages
from broker.replicated.move_command import index_move
from broker.replicated.state_machine import Entry, messages_of
from broker.task_health import TaskHealth
from dledger.errors import DiskFailureError, DiskFullError, RepairPendingError
from dledger.runtime.start_progress import StartProgress
from store.filesystem import FileSystem
from store.log.commit_log import CommitLog
from store.state.index_buffer import IndexBuffer, IndexChanges
from store.state.index_file import IndexFile, write_index_file
from store.state.message_index import MessageIndex
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

INTERVAL_S: Final = 1.0
PROGRESS_S: Final = 5.0
ENTRIES_PER_READ: Final = 1000
BYTES_PER_READ: Final = 4 << 20
_BYTES_PER_ITERATION: Final = 256 << 10  # while the replica serves
_TASK: Final = "indexer"


def changes_of(entries: Iterable[Entry]) -> IndexChanges:
    """Return the ConsumeQueue units and key records of log entries. No I/O."""
    changes = IndexChanges()
    for entry in entries:
        if entry.body[0] == CommandType.MOVE_MESSAGES:
            index_move(changes, entry.body)
        elif (body := messages_of(entry.body)) is not None:
            command = decode_messages(body)
            for topic_id, queue_id, first, units in command.runs:
                changes.units.append(((topic_id, queue_id), first, units))
            for key_bytes, records in command.key_groups:
                changes.keys[key_bytes].append(records)
    return changes


def _read(log: CommitLog, first: int, last: int) -> Iterator[tuple[IndexChanges, int, int]]:
    """Yield the entries [first, last] in steps: their changes, last index and last term."""
    while first <= last:
        entries = log.read_entries(first, min(ENTRIES_PER_READ, last + 1 - first), BYTES_PER_READ)
        yield changes_of(entries), entries[-1].index, entries[-1].term
        first += len(entries)


def _first_retained(log: CommitLog, retained_offset: int) -> int:
    """Return the first entry that may hold a retained message.

    Earlier entries are not indexed: if one is damaged, the peers may have deleted their copies.
    """
    found = log.locate(retained_offset) if retained_offset else None
    return log.first_index if found is None else found[0]


def _missing(log: CommitLog, store: StateStore) -> Iterator[tuple[IndexChanges, int, int]]:
    """Yield the applied entries that are in the log but not yet in the index. See `_read`."""
    if store.index.last_index + 1 < log.first_index:
        store.index.roll(log.first_index)
    return _read(log, store.index.last_index + 1, min(store.applied_index, log.durable_index))


def recover_index(log: CommitLog, store: StateStore) -> None:
    """Make the index cover the applied entries that are retained. Blocks, and logs its progress.

    Every finished file is kept, so an interrupted call does not start from the beginning again.

    Raises:
        CorruptRecordError: The log is damaged.
        DiskFullError: There is no space to replace a damaged index file.
    """
    index = store.index
    start = _first_retained(log, store.retained_offset)
    _remove(index.detach_before(start))
    # By Raft's log matching, if the newest file belongs to this log, the older ones do too.
    while (files := index.files) and log.term_at(files[-1].last_index) != files[-1].last_term:
        index.load(files[-1].first_index - 1)
    gaps = _gaps(index, start)
    tail = (max(index.last_index + 1, start), min(store.applied_index, log.durable_index))
    total = sum(last + 1 - first for first, last in (*gaps, tail))
    progress = StartProgress("rebuilding the message index from the log", total, PROGRESS_S)
    for first, last in gaps:
        _rebuild(index.directory, _read(log, first, last), first, progress)
    if gaps:
        index.load(store.applied_index)
    if index.last_index + 1 < start:
        index.roll(start)
    has_space = True
    for step in _missing(log, store):
        progress.advance(step[1] - index.last_index)
        index.add(*step)
        # A replica must start even with a full disk, or retention could never free it.
        if has_space:
            try:
                index.seal()
            except (DiskFullError, DiskFailureError) as error:
                logger.warning("cannot write an index file, keeping it in memory: error=%s", error)
                has_space = False


def _gaps(index: MessageIndex, first_index: int) -> list[tuple[int, int]]:
    """Return the ranges of entries that are missing before an index file."""
    gaps = []
    for covered in index.files:
        if covered.first_index > first_index:
            gaps.append((first_index, covered.first_index - 1))
        first_index = covered.last_index + 1
    return gaps


def _rebuild(
    directory: Path,
    steps: Iterable[tuple[IndexChanges, int, int]],
    first: int,
    progress: StartProgress,
) -> None:
    """Write the index files for a gap that starts with the entry `first`."""
    buffer = IndexBuffer(first)
    for step in steps:
        if buffer.is_full:
            write_index_file(directory, buffer)
            buffer = IndexBuffer(buffer.range.last_index + 1)
        progress.advance(step[1] - buffer.range.last_index)
        buffer.add(*step)
    write_index_file(directory, buffer)


async def rebuild_file(
    log: CommitLog,
    index: MessageIndex,
    damaged: IndexFile,
    maintenance: Maintenance,
    retained_offset: int = 0,
) -> None:
    """Replace a damaged index file while the replica runs, unless it expires meanwhile.

    Raises:
        StoreError: The log cannot be read, or the file cannot be written. The call may be repeated.
    """
    covered = damaged.range
    buffer = IndexBuffer(covered.first_index)
    start = min(_first_retained(log, retained_offset), covered.last_index)
    while (first := max(buffer.range.last_index + 1, log.first_index, start)) <= covered.last_index:
        count = min(ENTRIES_PER_READ, covered.last_index + 1 - first)
        entries = log.read_entries(first, count, _BYTES_PER_ITERATION)
        buffer.add(changes_of(entries), entries[-1].index, entries[-1].term)
        await asyncio.sleep(0)
    if buffer.range.last_index < covered.last_index:
        return
    # The old file goes first, so that the new one fits on a full disk.
    await maintenance.run(partial(_remove, [damaged.path]))
    summary = await maintenance.run(partial(write_index_file, index.directory, buffer))
    if damaged in index.readers:
        index.rebuilt(damaged, summary)
        logger.warning("damaged index file rebuilt from the log: path=%s", damaged.path)
    else:
        await maintenance.run(partial(_remove, [damaged.path]))


class Indexer:
    """The service that flushes the state, and completes, seals and deletes parts of the index."""

    def __init__(
        self,
        log: CommitLog,
        store: StateStore,
        maintenance: Maintenance,
        fs: FileSystem,
        free_bytes_min: int,
        health: TaskHealth | None = None,
    ) -> None:
        """Create it before Raft starts, so that the index catches up before entries are applied.

        Sealing a buffer must leave `free_bytes_min` free.
        """
        self._log = log
        self._store = store
        self._maintenance = maintenance
        self._fs = fs
        self._free_bytes_min = free_bytes_min
        self._health = health or TaskHealth()
        log.subscribe_durable(self._catch_up)

    def _catch_up(self, _durable_index: int = 0) -> None:
        index = self._store.index
        if index.last_index < self._store.applied_index:
            with contextlib.suppress(RepairPendingError):  # the next call continues
                for step in _missing(self._log, self._store):
                    index.add(*step)

    async def run(self) -> None:
        """Call `run_once` every second, forever."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            with self._health.attempt(_TASK):
                await self.run_once()

    async def run_once(self) -> None:
        """Do all pending work. Work that finds no disk space is left for the next call."""
        index = self._store.index
        self._catch_up()
        if expired := index.detach_before(self._log.first_index):
            await self._maintenance.run(partial(_remove, expired))
        with contextlib.suppress(DiskFullError):
            self._store.flush()
        while (buffer := index.sealable) is not None and self._has_space_for(buffer):
            try:
                summary = await self._maintenance.run(
                    partial(write_index_file, index.directory, buffer)
                )
            except (DiskFullError, DiskFailureError) as error:
                # LMDB can report a full disk as an I/O error. A failed disk also stops the log.
                self._health.record_failure(_TASK, error)
                return
            index.sealed(buffer, summary)

    def _has_space_for(self, buffer: IndexBuffer) -> bool:
        # The last free bytes are for the snapshot and the commands that retention needs.
        free_bytes = self._fs.free_bytes(self._store.index.directory)
        return free_bytes - 2 * buffer.size_bytes >= self._free_bytes_min


def _remove(paths: Iterable[Path]) -> None:
    """Delete expired index files. One that remains is deleted at the next start."""
    for path in paths:
        with contextlib.suppress(OSError):
            path.unlink()
