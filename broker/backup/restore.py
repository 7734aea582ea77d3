"""Restoration of a backup into the data directory of a new broker group's replica.

The new broker group has the same log and state but new members. Each replica gets an incarnation
number that the old broker group never assigned, so neither broker group accepts the other's
replicas.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from broker.backup.create import STAGING, BackupError, copy_file, copy_snapshot
from broker.backup.manifest import Manifest, read_manifest
from broker.config import BrokerConfig
from broker.disk.join_marker import DATA_NAMES, JOIN_FILE, Joining, write_joining
from broker.replicated.command_types import CommandType
from broker.replicated.messages_command import HEAD
from broker.replicated.move_command import MoveBuilder, decode_move, restamped
from broker.replicated.state_machine import messages_of
from dledger.errors import CorruptRecordError
from dledger.message import stored_physical_offset
from dledger.remoting.bodies.membership import GroupConfiguration, GroupMember
from dledger.runtime.private_files import chown_to_parent
from store.durable_io import make_directory, sync_directory
from store.filesystem import OsFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.segment import parse_segment_name
from store.log.vote_file import Vote, save_vote
from store.state.lmdb_env import store_errors
from store.state.snapshots import Snapshots

_NEAR_ENTRIES, _NEAR_BYTES = 1000, 16 * 1024 * 1024


def restore_replica(backup: Path, config: BrokerConfig, *, until_ms: int | None = None) -> Manifest:
    """Restore a backup into an empty data directory, and return the backup's manifest.

    All replicas of the new broker group must be restored from the same backup with the same
    `until_ms`.

    Args:
        backup: The broker group's backup directory.
        config: The new replica's configuration.
        until_ms: Omit entries stored after this time. If None, restore everything.

    Raises:
        BackupError: There is no backup, the data directory is in use, or the time is too early.
        StoreError: The backup is corrupt, or a disk is full or has failed.

    Durability: synced on return. After an error the directory holds no data. The log is moved into
    place last, so a replica cannot start from a partial copy.
    """
    manifest = read_manifest(backup)
    if manifest is None:
        raise BackupError(f"{backup} holds no backup")
    directory = config.data_directory
    held = [name for name in DATA_NAMES if (directory / name).exists()]
    if held:
        raise BackupError(f"{directory} already holds data ({', '.join(held)}): move it away first")
    try:
        _restore(manifest, backup, config, until_ms)
    except BaseException as error:
        for name in DATA_NAMES:
            shutil.rmtree(directory / name, ignore_errors=True)
        with contextlib.suppress(OSError):
            (directory / JOIN_FILE).unlink()
        if isinstance(error, CorruptRecordError):
            raise BackupError(f"{backup} is damaged: {error.reason.value}") from error
        raise
    finally:
        shutil.rmtree(directory / STAGING, ignore_errors=True)
    return manifest


def _restore(manifest: Manifest, backup: Path, config: BrokerConfig, until_ms: int | None) -> None:
    directory = config.data_directory
    staging = directory / STAGING
    is_new = not directory.exists()
    with store_errors(directory):
        shutil.rmtree(staging, ignore_errors=True)
        _copy(manifest, backup, staging)
        save_vote(OsFileSystem(), staging / "log", Vote(manifest.last_term + 1, None))
    # Without a durable mark, opening checks every record.
    log = CommitLog.open(staging / "log", StoreConfig(segment_bytes=config.store.segment_bytes))
    try:
        if log.last_index < manifest.last_index:  # opening truncated it at a corrupt record
            raise BackupError(f"{backup / 'log'} is damaged after entry {log.last_index}")
        snapshots = Snapshots(staging / "snapshots")
        if until_ms is not None:
            _cut(log, snapshots, until_ms)
        if not _keep_newest_usable(snapshots, log) and log.first_index > 1:
            raise BackupError(f"the state in {backup / 'snapshots'} is missing or damaged")
        last_index, last_term = log.last_index, log.last_term
    finally:
        log.close()
    write_joining(directory, _new_identity(manifest, config, last_index, last_term))
    with store_errors(directory):
        for name in ("snapshots", "log"):
            (staging / name).rename(directory / name)
            sync_directory(directory)
        for path in [directory] if is_new else [directory / name for name in DATA_NAMES]:
            if path.exists():
                chown_to_parent(path)
        sync_directory(directory)


def _copy(manifest: Manifest, backup: Path, staging: Path) -> None:
    """Copy the snapshots, and the segments that the manifest lists."""
    make_directory(staging / "snapshots")
    make_directory(staging / "log")
    for path in backup.glob("snapshots/*"):
        if path.name.isdigit():
            copy_snapshot(path, staging / "snapshots" / path.name)
    for name in manifest.segments:
        path = backup / "log" / name
        if parse_segment_name(name) is None or not path.exists():
            raise BackupError(f"{backup} is damaged: the segment {name!r} is missing")
        copy_file(path, staging / "log" / name)


def _keep_newest_usable(snapshots: Snapshots, log: CommitLog) -> bool:
    """Keep only the newest intact snapshot that matches the log. Return whether it exists."""
    snapshots.keep_only(lambda info: log.term_at(info.applied_index) == info.applied_term)
    while (newest := snapshots.newest) is not None and not snapshots.verify(newest.applied_index):
        pass  # `verify` has removed it
    snapshots.keep_only(lambda info: info == newest)
    return newest is not None


def _new_identity(
    manifest: Manifest, config: BrokerConfig, last_index: int, last_term: int
) -> Joining:
    first = manifest.configuration.next_incarnation
    members = tuple(
        GroupMember(
            id=replica.id,
            number=number,
            incarnation=first + number,
            address=replica.address,
            raft_address=replica.raft_address,
            is_voter=True,
        )
        for number, replica in enumerate(config.replicas)
    )
    configuration = GroupConfiguration(
        index=last_index,
        term=last_term,
        next_incarnation=first + len(members),
        members=members,
        is_settled=True,
    )
    return Joining(config.replica_id, first + config.number, configuration)


def _cut(log: CommitLog, snapshots: Snapshots, until_ms: int) -> None:
    """Drop the entries stored after a time, and the snapshots that include them."""
    low, high = log.first_index, log.last_index + 1
    while low < high:  # find the first later entry; assumes little skew between leaders
        middle = (low + high) // 2
        stored_ms = _stored_ms(log, middle)
        if stored_ms is None or stored_ms > until_ms:
            high = middle
        else:
            low = middle + 1
    snapshots.keep_only(lambda info: info.applied_index < low)
    if (snapshots.newest is None and log.first_index > 1) or low <= log.first_index:
        raise BackupError(
            "the backup does not go back to the requested time; take backups more often"
        )
    # Messages that were stored earlier may have been moved later, out of segments that are gone.
    with tempfile.TemporaryFile(dir=snapshots.directory) as spool:
        sizes = [spool.write(command) for command in _moves_from(log, low)]
        log.truncate_from(low)
        spool.seek(0)
        for size_bytes in sizes:
            command = restamped(spool.read(size_bytes), log.offset_end + log.record_header_bytes)
            log.append(log.last_index + 1, log.last_term, command)


def _moves_from(log: CommitLog, first: int) -> Iterator[bytes]:
    """Yield MOVE_MESSAGES commands for the messages that only entries from `first` on contain."""
    while entries := log.read_entries(first, _NEAR_ENTRIES, _NEAR_BYTES):
        first += len(entries)
        for entry in entries:
            if entry.body[0] == CommandType.MOVE_MESSAGES:
                command = MoveBuilder()
                for _, message in decode_move(entry.body):
                    if stored_physical_offset(message.stored) < log.offset_min:
                        command.add(message)
                if command.count:
                    yield command.encode(0)


def _stored_ms(log: CommitLog, index: int) -> int | None:
    """Return the store time of the first messages at or after an index, or None."""
    while index <= log.last_index:
        entries = log.read_entries(index, _NEAR_ENTRIES, _NEAR_BYTES)
        for entry in entries:
            messages = messages_of(entry.body) if entry.body[0] >= 0x10 else None
            if messages is not None:
                return int(HEAD.unpack_from(messages)[6])
        index += len(entries)
    return None
