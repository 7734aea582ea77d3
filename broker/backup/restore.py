"""Restoration of a backup into the data directory of a new broker group's replica.

The new broker group has the same log and state, but new members and its own origin. It accepts
neither the old broker group's replicas nor those of another restore; see `dledger.group_origin`.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import shutil
from pathlib import Path

from broker.backup import forwarded_outputs
from broker.backup.completeness import complete, drop_lost
from broker.backup.files import (
    BackupError,
    copy_file,
    copy_snapshot,
    read_facts,
    read_first_index,
)
from broker.backup.generations import (
    Generation,
    generations,
    last_finished,
    newest_manifest,
    records,
)
from broker.backup.manifest import Manifest
from broker.backup.point_in_time import (
    OutOfReachError,
    cut,
    departures_from,
    is_dated_from,
    is_undated,
)
from broker.backup.replay import replaying
from broker.backup.restore_point import (
    check_generations,
    check_history,
    check_lost_entries,
    first_dropped,
    is_abandoned,
    with_earlier_records,
)
from broker.config import BrokerConfig
from broker.disk.join_marker import DATA_NAMES, JOIN_FILE, STAGING, Joining, write_joining
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.fence import SetFenced
from dledger.errors import CorruptRecordError
from dledger.group_origin import GroupOrigin
from dledger.remoting.bodies.membership import GroupConfiguration, GroupMember
from dledger.runtime.private_files import chown_to_parent
from store.durable_io import make_directory, sync_directory
from store.filesystem import OsFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.segment import parse_segment_name
from store.log.vote_file import Vote, save_vote
from store.state.lmdb_env import store_errors
from store.state.snapshots import SnapshotInfo, Snapshots

logger = logging.getLogger(__name__)


def restore_replica(
    backup: Path,
    config: BrokerConfig,
    *,
    until_ms: int | None = None,
    ignores_clock_errors: bool = False,
    is_forgotten: bool = False,
    restored_ms: int = 0,
) -> Manifest:
    """Restore a backup into an empty data directory, and return the backup's manifest.

    All replicas of the new broker group must be restored from the same backup with the same
    `until_ms`.

    Args:
        backup: The broker group's backup directory.
        config: The new replica's configuration.
        until_ms: Omit entries stored after this time. If None, restore the whole backup.
        ignores_clock_errors: Whether to use `until_ms` even if a clock was wrong around it.
        is_forgotten: Whether to fence the broker group, because the others continued without it.
        restored_ms: The current time, which ranks the new broker group above former ones.

    Raises:
        BackupError: There is no backup, the data directory is in use, or `until_ms` is too
            early, is needed, or lies where a clock was wrong.
        StoreError: The backup is corrupt, or a disk is full or has failed.

    Durability: synced on return. After an error the directory holds no data. The log is moved into
    place last, so a replica cannot start from a partial copy.
    """
    found = generations(backup)
    if not found:
        raise BackupError(f"{backup} holds no backup")
    if found[-1].directory != backup:
        logger.warning(
            "the newest backup is unfinished or lacks backup.json, so an earlier one is restored "
            "from the archive: directory=%s",
            found[-1].directory,
        )
    directory = config.data_directory
    held = [name for name in DATA_NAMES if (directory / name).exists()]
    if held:
        raise BackupError(f"{directory} already holds data ({', '.join(held)}): move it away first")
    is_new = not directory.exists()
    try:
        manifest = _stage(found, config, until_ms, ignores_clock_errors)
        if is_forgotten:
            _fence(config, manifest.taken_ms)
        _publish(found[-1].manifest, config, restored_ms, is_new=is_new)
    except BaseException as error:
        discard_restored(config)
        if isinstance(error, CorruptRecordError):
            raise BackupError(f"{backup} is damaged: {error.reason.value}") from error
        raise
    finally:
        shutil.rmtree(directory / STAGING, ignore_errors=True)
    return manifest


def discard_restored(config: BrokerConfig) -> None:
    """Delete the data that `restore_replica` has written for a replica that has not started."""
    for name in DATA_NAMES:
        shutil.rmtree(config.data_directory / name, ignore_errors=True)
    with contextlib.suppress(OSError):
        (config.data_directory / JOIN_FILE).unlink()


def _stage(
    found: list[Generation], config: BrokerConfig, until_ms: int | None, ignores_clock_errors: bool
) -> Manifest:
    """Stage the generation that covers a time, or else the newest, and return its manifest."""
    finished = last_finished(found)
    recorded = [each for each in found if until_ms in each.manifest.commit_ranges()]
    is_archived = bool(recorded) and all(
        until_ms not in each.manifest.commit_ranges() for each in (finished, found[-1])
    )
    if until_ms is not None and not recorded and not ignores_clock_errors:
        check_generations([each.manifest for each in found], until_ms)
    if until_ms is None or (finished.manifest.ends_at_cut(until_ms) and not is_archived):
        _stage_generation(found, finished, config, None)
        if until_ms is not None and not ignores_clock_errors:
            with contextlib.closing(_open_log(config)) as log:
                _first_dropped(found, finished, log, until_ms)  # refuses a cut dated too early
        return finished.manifest
    manifests = [each.manifest for each in found]
    usable = [
        each
        for at, each in enumerate(found)
        if each in recorded or not is_abandoned(each.manifest, manifests[at + 1 :], until_ms)
    ]
    later = (at for at, each in enumerate(usable) if each.manifest.taken_ms >= until_ms)
    last = usable.index(recorded[0]) if recorded else next(later, len(usable))
    errors = []
    for generation in reversed(usable[: last + 1]):
        try:
            has_later = _stage_generation(found, generation, config, until_ms, ignores_clock_errors)
        except OutOfReachError as error:
            errors.append(error)
            continue
        # An archived generation lacks whatever was stored between it and the next one.
        covers = has_later or generation in recorded or until_ms <= generation.manifest.taken_ms
        if covers or generation is found[-1]:
            return generation.manifest
        break
    raise errors[-1]


def _stage_generation(
    found: list[Generation],
    generation: Generation,
    config: BrokerConfig,
    until_ms: int | None,
    ignores_clock_errors: bool = False,
) -> bool:
    """Copy one of the generations in `found` to the staging directory, and check it.

    Returns:
        Whether the generation has a dated entry from after `until_ms`.
    """
    (backup, manifest), staging = generation, config.data_directory / STAGING
    exact = manifest.cut_index_at(until_ms)
    last_usable = exact or forwarded_outputs.last_usable_index(manifest, until_ms)
    with store_errors(config.data_directory):
        shutil.rmtree(staging, ignore_errors=True)
        snapshots = _copy_snapshots(backup, staging)
        snapshots.keep_only(lambda info: info.applied_index <= last_usable, warns=False)
        names = sorted(manifest.segments)
        if until_ms is None:
            names = _needed_segments(generation, snapshots)
        make_directory(staging / "log")
        for name in names:
            copy_file(_segment(backup, name), staging / "log" / name)
        save_vote(OsFileSystem(), staging / "log", Vote(manifest.last_term + 1, None))
    try:
        log = _open_log(config)  # without a durable mark, opening checks every record
    except CorruptRecordError as error:
        raise BackupError(
            f"{backup / 'log' / Path(error.path).name} is damaged at physical offset "
            f"{error.physical_offset}: {error.reason.value}"
        ) from error
    with contextlib.closing(log):
        if log.last_index < manifest.last_index:  # opening truncated it at a corrupt record
            raise BackupError(f"{backup / 'log'} is damaged after entry {log.last_index}")
        if until_ms is not None and not exact:
            low = _first_dropped(found, generation, log, until_ms, ignores_clock_errors)
        else:
            low = (exact or log.last_index) + 1
        departures = departures_from(log, low)
        low = _after_retirements(generation.root, log, departures.retired, low, until_ms)
        has_later = is_dated_from(log, low)
        is_forgotten = departures.learns_of_fence(low, until_ms or manifest.taken_ms)
        is_cut = (until_ms is not None or low <= log.last_index) and cut(log, snapshots, low)
        snapshot = _keep_newest_usable(snapshots, log)
        if snapshot is None and log.first_index > 1:
            raise BackupError(f"the state in {backup / 'snapshots'} is missing or damaged")
        retained = 0 if snapshot is None else read_facts(snapshot).retained_offset or 0
        may_lack_messages = retained < log.offset_min
        first = 1 if snapshots.newest is None else snapshots.newest.applied_index + 1
        has_forwarded = not exact and forwarded_outputs.has_forwarded(log, first, until_ms or 0)
    if has_forwarded:
        if until_ms is None:
            raise forwarded_outputs.UnknownCopyTimeError(manifest.broker_name)
        with replaying(staging, config) as replay:
            forwarded_outputs.resend(replay, until_ms)
    if may_lack_messages and is_cut:
        complete(staging, config)
    elif may_lack_messages and manifest.is_of_survivor:
        drop_lost(staging, config, manifest.taken_ms)
    if is_forgotten:
        _fence(config, manifest.taken_ms)
    return has_later


def _first_dropped(
    found: list[Generation],
    generation: Generation,
    log: CommitLog,
    until_ms: int,
    ignores_clock_errors: bool = False,
) -> int:
    """Return the first entry to drop from a generation, in view of those before it."""
    at, manifest = found.index(generation), generation.manifest
    previous = found[at - 1].manifest if at else None
    for earlier in reversed(found[:at]):
        manifest = with_earlier_records(manifest, earlier.manifest, until_ms)
    low = first_dropped(manifest, log, until_ms, ignores_clock_errors=ignores_clock_errors)
    if previous is not None and until_ms > previous.taken_ms:
        check_history(manifest, previous, log, low)
        check_lost_entries(manifest, previous, until_ms)
    return low


def _fence(config: BrokerConfig, fence_id: int) -> None:
    """Keep a staged broker group from accepting sends, because it has missed later changes."""
    with replaying(config.data_directory / STAGING, config) as replay:
        for entries in replay.unapplied():
            if replay.store.level >= Level.DATA_IN_LOG:
                break
            replay.apply(entries)
        remedy = "check its topics with `dledger doctor` before producers start"
        if replay.store.level >= Level.DATA_IN_LOG:
            replay.append(encode_entry(SetFenced(True, fence_id)))
            remedy = "it refuses sends until `dledger broker-group add`; `retire` empties it"
    logger.warning("%s had been forgotten by the restored time: %s", config.broker_name, remedy)


def _after_retirements(
    root: Path, log: CommitLog, retired: dict[str, int], low: int, until_ms: int | None
) -> int:
    """Return the first entry to drop, from `low` on, so that omitted broker groups have left.

    Warn about each broker group that leaves later and has no copy.
    """
    for name, index in retired.items():
        if not (root / name).is_dir():
            logger.warning(
                "the backup has no copy of a broker group that was retired after the restored "
                "time; any messages that it had then are missing: broker=%s",
                name,
            )
        elif until_ms is not None and (theirs := newest_manifest(root / name)) is not None:
            is_omitted = theirs.retired_ms is not None and theirs.retired_ms <= until_ms
            if is_omitted and is_undated(log, low, index) and not records(root / name, until_ms):
                low = index + 1
    return low


def _open_log(config: BrokerConfig) -> CommitLog:
    log_config = StoreConfig(segment_bytes=config.store.segment_bytes)
    return CommitLog.open(config.data_directory / STAGING / "log", log_config)


def _publish(manifest: Manifest, config: BrokerConfig, restored_ms: int, *, is_new: bool) -> None:
    """Move the staged data into place, as a member of a group that follows the manifest's."""
    directory = config.data_directory
    staging = directory / STAGING
    with contextlib.closing(_open_log(config)) as log:
        log.record_start(log.offset_min)
        write_joining(directory, _new_identity(manifest, config, log, restored_ms))
    with store_errors(directory):
        for name in ("snapshots", "log"):
            (staging / name).rename(directory / name)
            sync_directory(directory)
        for path in [directory] if is_new else [directory / name for name in DATA_NAMES]:
            if path.exists():
                chown_to_parent(path)
        sync_directory(directory)


def _copy_snapshots(backup: Path, staging: Path) -> Snapshots:
    make_directory(staging / "snapshots")
    for path in backup.glob("snapshots/*"):
        if path.name.isdigit():
            copy_snapshot(path, staging / "snapshots" / path.name)
    return Snapshots(staging / "snapshots")


def _needed_segments(generation: Generation, snapshots: Snapshots) -> list[str]:
    """Keep only the newest intact snapshot, and return the segments that a replay from it needs."""
    backup, manifest = generation
    names = sorted(manifest.segments)
    if (newest := _keep_newest_intact(snapshots)) is None:
        return names
    retained = read_facts(snapshots.data_file(newest)).retained_offset or 0
    for at in reversed(range(len(names))):
        path = _segment(backup, names[at])
        if int(path.name) <= retained and read_first_index(path) <= newest.applied_index:
            return names[at:]
    return names


def _segment(backup: Path, name: str) -> Path:
    """Return the path of a segment that the manifest lists."""
    path = backup / "log" / name
    if parse_segment_name(name) is None or not path.exists():
        raise BackupError(f"{backup} is damaged: the segment {name!r} is missing")
    return path


def _keep_newest_usable(snapshots: Snapshots, log: CommitLog) -> Path | None:
    """Keep only the newest intact snapshot that matches the log, and return its data file."""
    snapshots.keep_only(lambda info: log.term_at(info.applied_index) == info.applied_term)
    newest = _keep_newest_intact(snapshots)
    return None if newest is None else snapshots.data_file(newest)


def _keep_newest_intact(snapshots: Snapshots) -> SnapshotInfo | None:
    while (newest := snapshots.newest) is not None and not snapshots.verify(newest.applied_index):
        pass  # `verify` has removed it
    snapshots.keep_only(lambda info: info == newest, warns=False)
    return newest


def _new_identity(
    manifest: Manifest, config: BrokerConfig, log: CommitLog, restored_ms: int
) -> Joining:
    former = manifest.configuration.origin or GroupOrigin()
    first = manifest.configuration.next_incarnation
    members = tuple(
        GroupMember(
            id=replica.id,
            number=number,
            incarnation=first + number,
            address=replica.address,
            raft_address=replica.raft_address,
            is_voter=not replica.standby,
            is_standby=replica.standby,
        )
        for number, replica in enumerate(config.replicas)
    )
    configuration = GroupConfiguration(
        index=log.last_index,
        term=log.last_term,
        next_incarnation=first + len(members),
        members=members,
        is_settled=True,
        origin=GroupOrigin(
            _restore_id(log, members),
            restored_ms=max(restored_ms, former.restored_ms + 1),
            restored_term=log.last_term,
        ),
    )
    return Joining(config.replica_id, first + config.number, configuration)


def _restore_id(log: CommitLog, members: tuple[GroupMember, ...]) -> str:
    """Return a digest that is equal on hosts that restore the same log for the same members."""
    names = " ".join(f"{member.id}={member.incarnation}" for member in members)
    digest = hashlib.sha256(f"{log.last_index} {log.last_term} {log.offset_end} {names}".encode())
    for entry in log.read_entries(log.last_index, 1, log.size_bytes):
        digest.update(entry.body)
    return digest.hexdigest()[:16]
