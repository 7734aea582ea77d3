"""Opening of a replica's log, state and snapshots, with checks that they are consistent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from broker.config import BrokerConfig
from broker.disk.indexer import BYTES_PER_READ, ENTRIES_PER_READ, PROGRESS_S, recover_index
from broker.disk.install_marker import Installation, finish_installation
from broker.disk.join_marker import DATA_NAMES, STAGING
from broker.replicated.feature_levels import check_level
from dledger.clock import Clock
from dledger.errors import ConfigError, Corruption, CorruptRecordError, StoreError
from dledger.raft.membership import pending_indexes
from dledger.runtime.private_files import make_private
from dledger.runtime.start_progress import StartProgress
from store.durable_io import make_directory
from store.filesystem import FileSystem
from store.log.commit_log import LOCK_NAME, CommitLog
from store.log.config import StoreConfig
from store.log.group_commit import SyncWorker
from store.log.level_marker import marked_level
from store.log.segment import segment_name
from store.log.verify import open_error
from store.state.clean_shutdown import read_mark
from store.state.id_file import IdFile
from store.state.lmdb_env import store_errors
from store.state.snapshots import Snapshots
from store.state.state_store import MARK_FILE, StateStore


class StateAheadError(StoreError):
    """The state store has applied entries that the log lacks; log or state was replaced."""

    definite = True


class StateBehindError(StoreError):
    """The log no longer contains the next entries that the state has to apply."""

    definite = True


@dataclass(frozen=True, slots=True)
class Stores:
    """The open log, state and snapshots of a replica.

    Attributes:
        catching_up: An installed snapshot, up to whose index the state may be ahead of the log.
        copying: Lock held while the state is copied or the set of snapshots changes.
        snapshot_resent: Set when a transfer of the snapshot is repeated, so it may be damaged.
    """

    log: CommitLog
    store: StateStore
    snapshots: Snapshots
    catching_up: Installation | None = None
    copying: asyncio.Lock = field(default_factory=asyncio.Lock)
    snapshot_resent: asyncio.Event = field(default_factory=asyncio.Event)

    def repair_counts(self) -> dict[str, int]:
        """Return how many damaged files were replaced since the start, by kind of file."""
        return {
            "index": self.store.index.rebuilt_count + self.store.ids.rebuilt_count,
            "snapshot": self.snapshots.damaged_count,
            "state": int(self.store.was_damaged),
        }

    def close(self, *, clean: bool) -> None:
        """Close the log and state. Mark the state clean only if the log closed successfully.

        Otherwise a power failure could leave the state with entries that the log has lost.
        """
        is_log_closed = False
        try:
            self.log.close()
            is_log_closed = True
        finally:
            self.store.close(clean=clean and is_log_closed)


def open_stores(
    config: BrokerConfig,
    fs: FileSystem,
    clock: Clock,
    *,
    sync_worker: SyncWorker | None = None,
    boot_id: Callable[[], str] | None = None,
) -> Stores:
    """Open a data directory, finish an interrupted snapshot installation, and complete the index.

    Raises:
        ConfigError: The directory cannot be created.
        DataDirectoryLockedError: Another process is using the directory.
        CorruptRecordError: The log is corrupt. Nothing was modified.
        StateAheadError, StateBehindError: The log and state do not match.
        StoreError: The directory cannot be used, or has a feature level that this version lacks.
    """
    directory, section = config.data_directory, config.store
    try:
        make_directory(directory)
    except OSError as error:
        raise ConfigError("data_directory", str(directory), str(error)) from error
    if (directory / STAGING).exists() and not (directory / "log").exists():
        raise StoreError(
            f"the restore into {directory} has not ended; if it was interrupted, restore this "
            "replica again, or use `dledger replica rebuild` if its broker group is serving"
        )
    make_private(directory / name for name in DATA_NAMES)
    log_config = StoreConfig(
        segment_bytes=section.segment_bytes,
        tail_cache_bytes=section.tail_cache_bytes,
        flush=section.flush,
        # Above the write gate's minimum, so that allocating a segment does not itself block writes.
        disk_free_bytes_min=2 * section.disk_free_min_bytes,
    )
    log_directory = directory / "log"
    try:
        fs.make_directory(log_directory)
        check_level(marked_level(fs, log_directory))
        lock = fs.lock(log_directory / LOCK_NAME)
    except OSError as error:
        raise open_error(log_directory, error) from error
    try:
        snapshots = Snapshots(directory / "snapshots")
        catching_up = finish_installation(directory, log_config, fs, snapshots)
    finally:
        lock.release()
    log = CommitLog.open(log_directory, log_config, fs, sync_worker=sync_worker, clock=clock)
    ahead_max = 0 if catching_up is None else catching_up.applied_index
    try:
        if is_of_earlier_release(config):
            _verify_log(log)
        _check_start(config, log, snapshots, boot_id)
        # Raft reads these entries while it is built, when damage would not be repaired.
        for index in pending_indexes(log.members) if log.members else ():
            log.term_at(index)
        # Keep only snapshots that match the log's index and term. The exception is a snapshot just
        # installed, which the log has not reached yet.
        snapshots.keep_only(
            lambda info: (
                info.applied_index == ahead_max
                or log.term_at(info.applied_index) == info.applied_term
            )
        )
        newest = snapshots.newest
        # A snapshot is usable only if the log continues from it without a gap.
        may_restore = newest is not None and newest.applied_index + 1 >= log.first_index
        store = StateStore.open(
            directory / "state",
            map_bytes=section.map_bytes,
            boot_id=boot_id,
            restore=snapshots.restore_into,
            applied_min=log.first_index - 1 if may_restore else 0,
        )
    except BaseException:
        log.close()
        raise
    try:
        if store.applied_index + 1 < log.first_index and snapshots.is_unreadable():
            raise StateBehindError(
                f"cannot read the snapshot in {snapshots.directory} to restore the state: check "
                "the disk and start again; rebuild this replica only if the error persists"
            )
        _check(config, log, store, ahead_max)
        recover_index(log, store)
        store.ids.keep_only(partial(_is_derived_from, log))
    except BaseException:
        store.close(clean=False)
        log.close()
        raise
    return Stores(log, store, snapshots, catching_up)


def is_of_earlier_release(config: BrokerConfig) -> bool:
    """Return whether a release whose state has no checksums was the last to open the state."""
    with store_errors(config.data_directory):
        mark = read_mark(config.data_directory / "state" / MARK_FILE)
    return mark is not None and not mark.has_checksums


def _verify_log(log: CommitLog) -> None:
    """Read the whole log, before opening the state discards the earlier release's message index.

    Neither release could build an index from a damaged log.
    """
    index = log.first_index
    progress = StartProgress("verifying the log", log.last_index + 1 - index, PROGRESS_S)
    while entries := log.read_entries(index, ENTRIES_PER_READ, BYTES_PER_READ):
        index += len(entries)
        progress.advance(len(entries))


def _is_derived_from(log: CommitLog, file: IdFile) -> bool:
    try:
        return log.term_at(file.last_index) == file.last_term
    except CorruptRecordError:  # possibly in a part that no replica needs any more
        return False


def open_state(
    config: BrokerConfig,
    boot_id: Callable[[], str] | None = None,
    snapshots: Snapshots | None = None,
) -> StateStore:
    """Open a stopped replica's state without its log. Close it with `clean=False`.

    Raises:
        StoreError: The state cannot be opened.
    """
    return StateStore.open(
        config.data_directory / "state",
        map_bytes=config.store.map_bytes,
        boot_id=boot_id,
        restore=(snapshots or Snapshots(config.data_directory / "snapshots")).restore_into,
    )


def read_retained_offset(
    config: BrokerConfig, boot_id: Callable[[], str] | None, snapshots: Snapshots | None = None
) -> int:
    """Return the offset below which retention has released a stopped replica's log.

    Raises:
        StoreError: The state cannot be opened.
    """
    store = open_state(config, boot_id, snapshots)
    try:
        return store.retained_offset
    finally:
        store.close(clean=False)


def _check_start(
    config: BrokerConfig, log: CommitLog, snapshots: Snapshots, boot_id: Callable[[], str] | None
) -> None:
    """Check that the log has not lost its oldest segments, unless retention had released them.

    The state alone cannot tell: after a crash or a snapshot installation, it may not have applied
    the entry that released a deleted segment.
    """
    start = log.recorded_start
    if start is not None and start < log.offset_min:
        start = max(start, read_retained_offset(config, boot_id, snapshots))
        if start < log.offset_min:
            path = config.data_directory / "log" / segment_name(start)
            raise CorruptRecordError(str(path), start, Corruption.MISSING_SEGMENT)
    log.record_start(log.offset_min)


def _check(config: BrokerConfig, log: CommitLog, store: StateStore, ahead_max: int) -> None:
    directory = config.data_directory
    # Applied entries were committed. If the log lacks them, this replica has lost entries that it
    # acknowledged and must not vote or lead.
    if store.applied_index > max(log.last_index, ahead_max):
        raise StateAheadError(
            f"{directory / 'state'} has applied entry {store.applied_index}, but "
            f"{directory / 'log'} ends with {log.last_index}: the log was replaced or lost; "
            "this replica must be rebuilt from its peers"
        )
    if store.applied_index + 1 < log.first_index:
        raise StateBehindError(
            f"{directory / 'state'} has applied entry {store.applied_index}, but "
            f"{directory / 'log'} begins with {log.first_index}: the state was lost and no "
            "snapshot could replace it; this replica must be rebuilt from its peers"
        )
