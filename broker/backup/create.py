"""Backup of a broker group from the files of one replica, which may be running.

The log is copied up to its last valid record. The copy does not stop at the durable mark, the
position up to which the log is known to be synced: with `flush = "async"`, and after a power
failure, acknowledged entries can be above it. As in recovery, the mark only distinguishes
corruption (below it) from a torn tail (above it).

New files are staged and verified before they are moved into the backup, so a failed attempt leaves
the previous backup intact. Unchanged segments and snapshots are not read again. If retention
removes a file during the copy, the copy starts again. `thinning` chooses the snapshots that stay,
and `generations` keeps the previous backup if the log does not continue it.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from broker.backup import generations
from broker.backup.files import (
    STEP_BYTES,
    BackupError,
    copy_file,
    copy_snapshot,
    moment_text,
    read_facts,
    read_first_index,
)
from broker.backup.forwarded_outputs import SKEW_MAX_MS
from broker.backup.manifest import (
    NAME,
    CommitRange,
    Cut,
    Manifest,
    SnapshotFacts,
    SourceFile,
    read_manifest,
    write_manifest,
)
from broker.backup.thinning import retentions_in_force, snapshots_to_keep
from broker.cluster.raft_setup import describe
from broker.config import BrokerConfig
from broker.disk.join_marker import STAGING
from dledger.errors import Corruption, CorruptRecordError, DataDirectoryLockedError
from dledger.raft.membership import stored_configuration, stored_identity
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.runtime.private_files import make_folder, make_private
from store.durable_io import make_directory, open_file, sync_directory, sync_file
from store.filesystem import OsFileSystem
from store.log import recovery
from store.log.commit_log import LOCK_NAME
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.members_file import load_members, peek_members
from store.log.segment import parse_segment_name, segment_name
from store.state.lmdb_env import DATA_FILE, store_errors
from store.state.snapshots import MANIFEST, SnapshotInfo, Snapshots, decode_manifest

logger = logging.getLogger(__name__)

ATTEMPTS_MAX: Final = 10
_UNLIMITED_MS: Final = 1 << 62

Progress = Callable[[int, int], None]  # bytes copied, total bytes


@dataclass(frozen=True, kw_only=True)
class _LogCopy:
    """A verified copy of a replica's log.

    Each segment is either in the staging directory or, if unchanged, already in the backup.
    """

    segments: dict[str, SourceFile]
    first_index: int
    last_index: int
    last_term: int
    end: int


class _SourceFileSystem(OsFileSystem):
    """The replica's file system, which may be mounted read-only."""

    def open(self, path: Path) -> int:
        try:
            return super().open(path)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
        return open_file(path, os.O_RDONLY)


def take_backup(
    config: BrokerConfig,
    target: Path,
    configuration: GroupConfiguration,
    *,
    taken_ms: int,
    commit_index: int = 0,
    commit_term: int = 0,
    earlier_index: int = 0,
    clock_error_ms: int = 0,
    is_retention_known: bool = True,
    progress: Progress | None = None,
) -> Manifest:
    """Copy a replica's data, or the changes since the previous backup.

    Args:
        config: The replica's configuration.
        target: The broker group's backup directory. It may hold a backup of the same replica.
        configuration: The members of the broker group.
        taken_ms: The time after which acknowledged entries may be missing.
        commit_index: An entry that the backup must include. With `earlier_index`, the commit
            index after `taken_ms`: a restore to that time includes no later entry.
        commit_term: That entry's term.
        earlier_index: An entry that was committed before `taken_ms`. A restore to that time
            includes it, whatever the times in the log say.
        clock_error_ms: How far the replicas' clocks differ at least from that of `taken_ms`.
        is_retention_known: Whether `config` has the retention in force. If not, nothing expires.
        progress: Called after each segment.

    Returns:
        The manifest of the backup. It keeps the previous cut, so that a run which fails after this
        copy leaves a consistent backup. The caller replaces the cut with `amend_manifest`.

    Raises:
        BackupError: The directory holds other data, or the replica's data is corrupt, incomplete
            or keeps changing.
        StoreError: A disk is full or has failed, or another backup is writing to the directory.

    Durability: synced on return. An interrupted backup can be repeated.
    """
    source, staging = config.data_directory, target / STAGING
    with store_errors(target):
        _check_target(target, config)
        make_directory(target / "log")
        make_directory(target / "snapshots")
        make_private(target / name for name in ("log", "snapshots", NAME))
        lock = OsFileSystem().lock(target / LOCK_NAME)
    try:
        previous = read_manifest(target)
        snapshot, log = _stage(source, target, previous, progress)
        if log.last_index < commit_index or log.last_term < commit_term:
            wanted = f"{commit_index} of term {commit_term}" if commit_term else commit_index
            raise BackupError(
                f"{source / 'log'} ends at entry {log.last_index} of term {log.last_term}, before "
                f"the committed entry {wanted}; check that it is the data of the running replica"
            )
        newest = generations.newest_manifest(target)
        if newest is not None and log.last_index < newest.last_index:
            raise BackupError(
                f"{target} holds entries up to {newest.last_index}, but {config.replica_id} "
                f"only up to {log.last_index}: back up into another folder"
            )
        retentions, window_ms = newest.retentions if newest else {}, _UNLIMITED_MS
        if is_retention_known:
            retention_ms = int(config.store.retention_hours * 3_600_000)
            retentions = retentions_in_force(retentions, retention_ms, taken_ms)
            window_ms = max(retentions)
        with store_errors(target):
            kept = {snapshot.applied_index: _facts(target, snapshot, previous)} if snapshot else {}
            is_continued = previous is not None and _continues(target, log, previous)
            if previous is not None and is_continued:
                held = _held_snapshots(target, previous) | kept
                kept = {i: held[i] for i in snapshots_to_keep(held, log.first_index, window_ms)}
                if kept:
                    log = _extended(log, target, previous, min(kept), kept[min(kept)])
        manifest = Manifest(
            cluster_name=config.cluster_name,
            broker_name=config.broker_name,
            replica_id=config.replica_id,
            taken_ms=taken_ms,
            configuration=configuration,
            first_index=log.first_index,
            last_index=log.last_index,
            last_term=log.last_term,
            log_end=log.end,
            segments=log.segments,
            snapshots={index: kept[index] for index in kept if index >= log.first_index},
            retentions=retentions,
            known_groups=newest.known_groups if newest else [],
            known_ms=newest.known_ms if newest else 0,
        )
        cut = newest.cut if newest and newest.cut and newest.cut.groups else None
        loses_cut = (
            cut is not None
            and not cut.is_archived
            and not (previous and is_continued and manifest.reaches(cut.index, previous))
        )
        if cut is not None and loses_cut:
            cut = msgspec.structs.replace(cut, is_archived=True)
        earlier = previous.cut_indexes() if previous and is_continued else {}
        copies = previous.copies if previous and is_continued else {}
        committed = CommitRange(earlier_index, max(earlier_index, commit_index))
        copies = {taken_ms: committed} | copies
        manifest = msgspec.structs.replace(
            manifest,
            cut=cut,
            earlier_cuts={at_ms: at for at_ms, at in earlier.items() if at >= log.first_index},
            copies={at_ms: at for at_ms, at in copies.items() if at.low >= log.first_index},
        )
        errors = (previous.clock_errors if previous else {}) | {taken_ms: clock_error_ms}
        manifest = _with_clock_errors(manifest, errors)
        with store_errors(target):
            if previous is not None and (loses_cut or not is_continued):
                generations.archive(target, previous)
            _publish(target, manifest)
            generations.prune(target, window_ms)
        if previous is not None and not is_continued:
            logger.warning(
                "the log no longer continues the previous backup, so `restore --until` cannot "
                "reach all times since then; back up more often: broker_name=%s previous=%s",
                config.broker_name,
                moment_text(previous.taken_ms),
            )
        return manifest
    finally:
        shutil.rmtree(staging, ignore_errors=True)
        lock.release()


def _with_clock_errors(manifest: Manifest, errors: Mapping[int, int]) -> Manifest:
    """Return a manifest that lists those errors which matter, and belong to one of its records."""
    times = manifest.commit_ranges()
    kept = {
        at: error_ms for at, error_ms in errors.items() if at in times and error_ms > SKEW_MAX_MS
    }
    return msgspec.structs.replace(manifest, clock_errors=kept)


@contextmanager
def locked_for_run(backup: Path, names: Iterable[str]) -> Iterator[None]:
    """Keep other runs from updating these broker groups' copies, which must fit one cut.

    Raises:
        BackupError: Another run has locked one of them.
        StoreError: The directory is not writable.
    """
    with ExitStack() as locks:
        with store_errors(backup):
            make_directory(backup)
            for name in sorted(names):
                try:
                    locks.callback(OsFileSystem().lock(backup / f".{name}.lock").release)
                except DataDirectoryLockedError as error:
                    raise BackupError(f"another backup of {name} is writing to {backup}") from error
        yield


def amend_manifest(target: Path, manifest: Manifest, **changes: object) -> Manifest:
    """Change fields of a backup's manifest, and return the changed one.

    Raises:
        StoreError: A disk is full or has failed, or another backup has written to the directory.

    Durability: synced on return.
    """
    amended = msgspec.structs.replace(manifest, **changes)
    with store_errors(target):
        lock = OsFileSystem().lock(target / LOCK_NAME)
        try:
            if read_manifest(target) != manifest:
                raise BackupError(f"another backup has written to {target} meanwhile: try again")
            write_manifest(target, amended)
        finally:
            lock.release()
    return amended


def check_source(config: BrokerConfig, incarnation: int, directory_id: str | None) -> None:
    """Check that the data directory is the one that the running replica uses.

    Args:
        config: The replica's configuration.
        incarnation: The running replica's incarnation.
        directory_id: The ID of its directory. Version 0.2 does not report it.

    Raises:
        BackupError: The directory is another one, or cannot be identified.
    """
    directory = config.data_directory
    log = directory / "log"
    with store_errors(log):
        members = peek_members(_SourceFileSystem(), log) if log.is_dir() else None
    if members is None:
        raise BackupError(
            f"{directory} holds no replica's data, or its file log/members is damaged: name the "
            "current data directory, or back up another replica"
        )
    found = stored_identity(members)
    if found.incarnation != incarnation or directory_id not in (None, found.directory_id):
        raise BackupError(
            f"{directory} is not the data directory of the running {config.replica_id}, and may be "
            "from before a restore or a rebuild: name the current data directory"
        )


def _check_target(target: Path, config: BrokerConfig) -> None:
    known = generations.newest_manifest(target)
    if known is None:
        if target.exists() and any(target.iterdir()) and not (target / "log").is_dir():
            raise BackupError(f"{target} contains something other than a backup")
    elif (known.broker_name, known.replica_id) != (config.broker_name, config.replica_id):
        raise BackupError(
            f"{target} is a backup of {known.replica_id}, not of {config.replica_id}: take it from "
            "the same replica, or into another folder"
        )


def _stage(
    source: Path, target: Path, previous: Manifest | None, progress: Progress | None
) -> tuple[SnapshotInfo | None, _LogCopy]:
    """Copy a snapshot and the log, enough to rebuild the state, to the staging directory."""
    staging = target / STAGING
    for _ in range(ATTEMPTS_MAX):
        try:
            shutil.rmtree(staging, ignore_errors=True)
            make_folder(staging / "log", exist_ok=False)
            make_folder(staging / "snapshots", exist_ok=False)
            newest = _newest_snapshot(source)
            snapshot = None if newest is None else _stage_snapshot(newest, target)
            log = _stage_log(source / "log", target, previous, progress)
            if snapshot is not None and log.first_index <= snapshot.applied_index <= log.last_index:
                return snapshot, log
            if log.first_index == 1:
                return None, log
            if _newest_snapshot(source) == newest:
                raise BackupError(
                    f"{source} has no intact snapshot within its log (entries {log.first_index} "
                    f"to {log.last_index}); back up another replica"
                )
        except FileNotFoundError as error:  # removed by retention, or by a newer snapshot
            if not (source / "log").is_dir():
                raise BackupError(f"{source} holds no replica's data") from error
        except CorruptRecordError as error:
            raise BackupError(
                f"{source / 'log'} or its copy is damaged at offset {error.physical_offset}: "
                f"{error.reason.value}; try again, or back up another replica"
            ) from error
        except OSError as error:
            raise BackupError(f"cannot copy {source} to {target}: {error}") from error
    raise BackupError(
        f"{source} kept changing while it was copied; try again when there is less load"
    )


def _newest_snapshot(source: Path) -> Path | None:
    return max((path for path in source.glob("snapshots/*") if path.name.isdigit()), default=None)


def _stage_snapshot(source: Path, target: Path) -> SnapshotInfo | None:
    """Copy a snapshot to the staging directory, unless the backup has an intact copy.

    Return None if the snapshot is corrupt.
    """
    if source.is_dir() and not (source / MANIFEST).exists():
        return None
    manifest = (source / MANIFEST).read_bytes()
    info = decode_manifest(manifest)
    if info is None:
        return None
    held = target / "snapshots" / source.name / MANIFEST
    is_held = held.exists() and held.read_bytes() == manifest
    if is_held and (
        _is_unchanged(held.with_name(DATA_FILE), info.size_bytes, target)
        or Snapshots(target / "snapshots").verify(info.applied_index)
    ):
        return info
    staged = target / STAGING / "snapshots"
    copy_snapshot(source, staged / source.name)
    return info if Snapshots(staged).verify(info.applied_index) else None


def _is_unchanged(path: Path, size_bytes: int, target: Path) -> bool:
    """Return whether a file of the backup was last written before the previous backup ended."""
    try:
        status, ended_ns = path.stat(), (target / NAME).stat().st_mtime_ns
    except FileNotFoundError:
        return False
    return status.st_size == size_bytes and status.st_mtime_ns < ended_ns


def _stage_log(
    source: Path, target: Path, previous: Manifest | None, progress: Progress | None
) -> _LogCopy:
    """Copy log segments to the staging directory and verify them.

    The copy starts at the first segment that has changed since the previous backup.
    """
    staged = target / STAGING / "log"
    # The mark is read first, so that everything below it is in the files listed next.
    mark = DurableMark.peek(_SourceFileSystem(), source)
    bases = sorted(
        base for name in os.listdir(source) if (base := parse_segment_name(name)) is not None
    )
    # The start is read last, because it is raised before a segment is deleted.
    start = DurableMark.peek_start(_SourceFileSystem(), source)
    if start is not None and bases and start < bases[0]:
        path = source / segment_name(start)
        raise CorruptRecordError(str(path), start, Corruption.MISSING_SEGMENT)
    before = {} if previous is None else previous.segments
    files: dict[str, SourceFile] = {}
    unchanged: list[Path] = []
    wanted: list[tuple[str, int]] = []
    for base, following in zip(bases, [*bases[1:], None], strict=False):
        name = segment_name(base)
        status = (source / name).stat()
        files[name] = SourceFile(status.st_size, status.st_mtime_ns)
        size = status.st_size if following is None else following - base
        held = target / "log" / name
        is_sealed = following is not None and following < (mark or 0)
        is_held = before.get(name) == files[name] and _has_size(held, size)
        if is_sealed and is_held and not wanted:
            unchanged.append(held)
        else:
            wanted.append((name, size))
    total, done = sum(size for _, size in wanted), 0
    for name, size in wanted:
        copy_file(source / name, staged / name, size)
        done += size
        if progress is not None:
            progress(done, total)
    if mark is not None and bases:
        mark = max(mark, bases[0])  # retention may have passed it since it was read
    found = _verify_and_trim(staged, mark)
    paths = unchanged + [segment.path for segment in found.segments]
    return _LogCopy(
        segments={path.name: files[path.name] for path in paths},
        first_index=read_first_index(paths[0]) if paths else 1,
        last_index=found.last_index,
        last_term=found.last_term,
        end=found.segments[-1].end if found.segments else 0,
    )


def _verify_and_trim(log: Path, mark: int | None) -> recovery.ScanResult:
    """Check every record and truncate the files after the last valid one.

    Raises:
        CorruptRecordError: The log is corrupt before `mark`, the position up to which it was
            synced.
    """
    found = recovery.ScanResult()
    try:
        recovery.scan_log(OsFileSystem(), log, StoreConfig(), mark, into=found, everything=True)
    finally:
        for segment in found.segments + found.dropped:
            segment.close()
    if found.segments and not found.segments[-1].count:
        found.dropped.append(found.segments.pop())
    for segment in found.dropped:
        segment.path.unlink()
    if found.segments:
        with found.segments[-1].path.open("rb+") as file:
            file.truncate(found.segments[-1].length)
            sync_file(file.fileno())
    return found


def _facts(target: Path, snapshot: SnapshotInfo, previous: Manifest | None) -> SnapshotFacts:
    """Describe the snapshot that `_stage` returned."""
    name = f"snapshots/{snapshot.applied_index:020d}/{DATA_FILE}"
    if (target / STAGING / name).exists():
        return read_facts(target / STAGING / name)
    known = {} if previous is None else previous.snapshots
    return known.get(snapshot.applied_index, SnapshotFacts())


def _held_snapshots(target: Path, previous: Manifest) -> dict[int, SnapshotFacts]:
    """Return the readable snapshots within the previous backup's log, by applied index.

    A log that begins with its first entry needs no snapshot, which counts as one at index 0.
    """
    paths = (path for path in target.glob(f"snapshots/*/{MANIFEST}") if path.parent.name.isdigit())
    return ({0: SnapshotFacts()} if previous.first_index == 1 else {}) | {
        info.applied_index: previous.snapshots.get(info.applied_index, SnapshotFacts())
        for path in paths
        if (info := decode_manifest(path.read_bytes())) is not None
        and previous.first_index <= info.applied_index <= previous.last_index
    }


def _extended(
    log: _LogCopy, target: Path, previous: Manifest, index: int, oldest: SnapshotFacts
) -> _LogCopy:
    """Prepend segments that only the backup still has, as far as the oldest snapshot needs them."""
    start = min(log.segments)
    for name in sorted((name for name in previous.segments if name < start), reverse=True):
        path, base = target / "log" / name, int(min(log.segments))
        has_messages = oldest.retained_offset is None or base <= oldest.retained_offset
        if (log.first_index <= index and has_messages) or not _has_size(path, base - int(name)):
            break
        if (first_index := read_first_index(path)) >= log.first_index:  # a damaged header
            break
        segments = {name: previous.segments[name], **log.segments}
        log = replace(log, segments=segments, first_index=first_index)
    return log


def _has_size(path: Path, size_bytes: int) -> bool:
    return path.exists() and path.stat().st_size == size_bytes


def _publish(target: Path, manifest: Manifest) -> None:
    """Move the staged files into the backup, write the manifest, and remove obsolete files."""
    for kind in ("log", "snapshots"):
        for path in (target / STAGING / kind).iterdir():
            if path.is_dir():
                shutil.rmtree(target / kind / path.name, ignore_errors=True)
            path.replace(target / kind / path.name)
        sync_directory(target / kind)
    write_manifest(target, manifest)
    for path in (target / "snapshots").iterdir():
        if path.name.isdigit() and int(path.name) not in manifest.snapshots:
            shutil.rmtree(path)
    for path in (target / "log").iterdir():
        if path.name not in manifest.segments:
            path.unlink()


def _continues(target: Path, log: _LogCopy, previous: Manifest) -> bool:
    """Return whether the new log fits the previous backup's segments, and contains the newest."""
    name = max(previous.segments, default=None)
    if name is None or name not in log.segments or not (target / "log" / name).exists():
        return False
    if (first := min(log.segments)) > min(previous.segments) and first not in previous.segments:
        return False  # after a repair, the log begins inside one of them
    staged = target / STAGING / "log" / name
    if not staged.exists():
        return True  # unchanged
    with (target / "log" / name).open("rb") as old, staged.open("rb") as new:
        while data := old.read(STEP_BYTES):
            if new.read(len(data)) != data:
                return False
    return True


def back_up_survivor(
    config: BrokerConfig, target: Path, *, durable_index: int = 0, progress: Progress | None = None
) -> Manifest:
    """Back up a running or stopped replica whose broker group has permanently lost its quorum.

    The backup contains the replica's whole log. Acknowledged entries that only the lost replicas
    had are missing, and entries that were never acknowledged may be included.

    Args:
        config: The replica's configuration.
        target: The broker group's backup directory.
        durable_index: The last entry that the replica has stored, if it is running.
        progress: Called after each segment.

    Raises:
        BackupError: The replica has no data, or the directory holds other data.
        StoreError: A disk is full or has failed, or the data is corrupt.

    Durability: synced on return.
    """
    log = config.data_directory / "log"
    members = load_members(_SourceFileSystem(), log) if log.is_dir() else None
    if members is None:
        raise BackupError(f"{config.data_directory} holds no replica's data")
    found = describe(stored_configuration(members))
    taken_ms = int(time.time() * 1000)
    manifest = take_backup(
        config,
        target,
        found,
        taken_ms=taken_ms,
        commit_index=durable_index,
        is_retention_known=False,
        progress=progress,
    )
    return amend_manifest(target, manifest, cut=Cut(taken_ms, manifest.last_index, []))


def last_written_s(config: BrokerConfig) -> float:
    """Return the time of a replica's last log write, in seconds since the epoch."""
    with os.scandir(config.data_directory / "log") as entries:
        return max(
            (entry.stat().st_mtime for entry in entries if entry.name.isdigit()), default=0.0
        )
