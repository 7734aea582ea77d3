"""Tests for backup and restore of a replica's files: a backup is complete or fails."""

import contextlib
import errno
import os
import resource
import shutil
from pathlib import Path

import pytest

from broker.backup import create, restore
from broker.backup.create import amend_manifest, take_backup
from broker.backup.files import BackupError
from broker.backup.generations import generations
from broker.backup.manifest import Cut, Manifest, read_manifest, write_manifest
from broker.backup.restore import restore_replica
from broker.backup.thinning import SNAPSHOTS_MAX, retentions_in_force
from broker.disk.join_marker import move_aside
from broker.disk.stores import open_stores
from broker.replicated.timer_commands import encode_cancel
from dledger.errors import StoreError
from dledger.raft.member_configuration import Configuration, Member
from dledger.raft.membership import Membership
from dledger.remoting.bodies.membership import GroupConfiguration
from store.filesystem import OsFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.state.snapshots import Snapshots
from store.state.state_store import StateStore
from store.state.timer_rows import timer_key
from tests.support.brokers import config_for
from tests.support.clocks import ManualClock

SEGMENT_BYTES = 64 * 1024
LOG_CONFIG = StoreConfig(segment_bytes=SEGMENT_BYTES, disk_free_bytes_min=1)
REPLICAS = [{"id": "broker-a-0", "address": "127.0.0.1:1", "raft_address": "127.0.0.1:2"}]
MEMBERS = GroupConfiguration(index=0, term=0, next_incarnation=1, members=(), is_settled=True)


class Replica:
    """The data directory of a stopped replica."""

    def __init__(self, directory: Path) -> None:
        store = {"segment_bytes": SEGMENT_BYTES}
        self.config = config_for(directory, "broker-a-0", REPLICAS, store=store)
        self.directory = self.config.data_directory
        self.log = self.directory / "log"

    def append(self, count: int, fill: bytes = b"x") -> int:
        """Append `count` entries of 4 KiB and return the log's end offset."""
        Snapshots(self.directory / "snapshots")
        log = CommitLog.open(self.log, LOG_CONFIG)
        for _ in range(count):
            log.append(log.last_index + 1, 1, fill * 4096)
        log.close()
        return log.offset_end

    def set_mark(self, offset: int) -> None:
        mark = DurableMark.open(OsFileSystem(), self.log)
        mark.lower_to(offset)
        mark.close()

    def snapshot(self, index: int, *, is_trimmed: bool = True) -> Path:
        store = StateStore.open(self.directory / "state")
        with store.write() as batch:
            batch.set_applied(index, 1)
            batch.set_retained(int(segments(self.log)[0].name) if is_trimmed else 0)
        snapshots = Snapshots(self.directory / "snapshots")
        with store.copying() as copy_to:
            info = snapshots.prepare(copy_to)
        snapshots.commit(info)
        store.close()
        return snapshots.data_file(info)

    def back_up(self, target: Path, taken_ms: int = 0, **options) -> Manifest:
        return take_backup(self.config, target, MEMBERS, taken_ms=taken_ms, **options)


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    return Replica(tmp_path / "old")


@pytest.fixture
def target(tmp_path: Path) -> Path:
    return tmp_path / "backup"


def segments(log: Path) -> list[Path]:
    return sorted(path for path in log.iterdir() if path.name.isdigit())


def snapshot_indexes(backup: Path) -> list[int]:
    return sorted(int(path.name) for path in (backup / "snapshots").iterdir())


def flip(path: Path, position: int) -> None:
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)


def restored_last_index(backup: Path, **options) -> int:
    new = Replica(backup.parent / "new")
    restore_replica(backup, new.config, **options)
    log = CommitLog.open(new.log, LOG_CONFIG)
    log.close()
    shutil.rmtree(new.directory)
    return log.last_index


@pytest.mark.parametrize("fill", [b"x", b"\0"])
@pytest.mark.parametrize("unmarked", [1, 40], ids=["in one segment", "across segments"])
def test_entries_above_the_durable_mark_are_copied(
    replica: Replica, target: Path, unmarked: int, fill: bytes
) -> None:
    mark = replica.append(3)
    end = replica.append(unmarked, fill)
    replica.set_mark(mark)
    manifest = replica.back_up(target)
    assert (manifest.last_index, manifest.log_end) == (3 + unmarked, end)
    assert sum(path.stat().st_size for path in segments(target / "log")) == end
    assert restored_last_index(target) == 3 + unmarked


@pytest.mark.parametrize("mark", ["zero", "missing"])
def test_the_whole_log_is_copied_without_a_mark(replica: Replica, target: Path, mark: str) -> None:
    replica.append(40)
    replica.set_mark(0)
    if mark == "missing":
        (replica.log / "durable.mark").unlink()
    replica.back_up(target)
    assert restored_last_index(target) == 40


def test_a_log_may_have_more_segments_than_files_can_be_open(
    replica: Replica, target: Path
) -> None:
    replica.append(900)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    open_max = len(os.listdir("/proc/self/fd")) + len(segments(replica.log)) // 2
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_max, limits[1]))
    try:
        replica.back_up(target)
        assert restored_last_index(target) == 900
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_a_torn_tail_above_the_mark_is_truncated(replica: Replica, target: Path) -> None:
    mark = replica.append(3)
    end = replica.append(2)
    replica.append(40)
    replica.set_mark(mark)
    flip(segments(replica.log)[0], end + 100)
    assert replica.back_up(target).log_end == end
    assert restored_last_index(target) == 5


def test_a_log_that_ends_below_its_mark_is_rejected(replica: Replica, target: Path) -> None:
    replica.append(40)
    segments(replica.log)[-1].unlink()
    with pytest.raises(BackupError, match="damaged"):
        replica.back_up(target)
    assert read_manifest(target) is None


def test_a_log_that_lacks_committed_entries_is_rejected(replica: Replica, target: Path) -> None:
    replica.append(3)
    with pytest.raises(BackupError, match="committed entry 4"):
        replica.back_up(target, commit_index=4)
    assert replica.back_up(target, commit_index=3).last_index == 3


def test_unchanged_segments_are_not_copied_again(replica: Replica, target: Path) -> None:
    replica.append(40)
    replica.back_up(target)
    before = segments(target / "log")[0].stat()
    replica.append(40)
    replica.back_up(target)
    after = segments(target / "log")[0].stat()
    assert (after.st_ino, after.st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    assert restored_last_index(target) == 80


def test_a_truncated_segment_in_the_backup_is_copied_again(replica: Replica, target: Path) -> None:
    replica.append(40)
    replica.back_up(target)
    os.truncate(segments(target / "log")[0], 1000)
    replica.back_up(target)
    assert restored_last_index(target) == 40


def test_a_failed_backup_keeps_the_previous_one(replica: Replica, target: Path) -> None:
    replica.append(3)
    replica.back_up(target)
    replica.append(3)
    flip(segments(replica.log)[0], 100)
    with pytest.raises(StoreError):
        replica.back_up(target)
    assert restored_last_index(target) == 3


def test_a_shorter_log_does_not_replace_a_backup(replica: Replica, target: Path) -> None:
    replica.append(40)
    replica.back_up(target)
    shutil.rmtree(replica.directory)
    replica.append(1)
    with pytest.raises(BackupError, match="another folder"):
        replica.back_up(target)
    assert restored_last_index(target) == 40


@pytest.mark.parametrize("history", ["same", "other"])
def test_old_snapshots_are_kept_only_for_the_same_log(
    replica: Replica, target: Path, history: str
) -> None:
    replica.append(3)
    replica.snapshot(2)
    replica.back_up(target)
    if history == "other":
        shutil.rmtree(replica.directory)
    replica.append(40, b"y")
    replica.snapshot(30)
    replica.back_up(target)
    assert snapshot_indexes(target) == ([2, 30] if history == "same" else [30])


@pytest.mark.parametrize("log_turns_over", [False, True])
@pytest.mark.parametrize("groups", [["broker-a"], ["broker-a", "broker-b"]])
def test_an_unfinished_run_leaves_the_previous_cut_in_force(
    replica, target, log_turns_over, groups
):
    replica.append(5)
    amend_manifest(target, replica.back_up(target), cut=Cut(0, 4, groups))
    for last in (45, 85):
        replica.append(40)
        replica.snapshot(last)
        for path in segments(replica.log)[:-1] if log_turns_over else ():
            path.unlink()
        manifest = replica.back_up(target, taken_ms=last * 10**10)  # beyond the retention
        assert manifest.cut.is_archived == log_turns_over
        assert restored_last_index(target) == 4
    amend_manifest(target, manifest, cut=Cut(0, 85, groups))
    assert restored_last_index(target) == 85


def test_a_point_in_time_includes_the_undated_entries_before_an_earlier_cut(replica, target):
    for taken_ms, index in ((100, 5), (200, 10), (300, 15)):
        replica.append(5)
        amend_manifest(target, replica.back_up(target), cut=Cut(taken_ms, index, ["broker-a"]))
    found = [restored_last_index(target, until_ms=at_ms) for at_ms in (100, 199, 200, 300)]
    assert found == [5, 5, 10, 15]


@pytest.mark.parametrize("fault", ["damaged", "ahead of the log"])
def test_a_required_snapshot_must_be_usable(replica: Replica, target: Path, fault: str) -> None:
    replica.append(40)
    snapshot = replica.snapshot(30 if fault == "damaged" else 50)
    if fault == "damaged":
        flip(snapshot, 100)
    segments(replica.log)[0].unlink()
    with pytest.raises(BackupError, match="no intact snapshot"):
        replica.back_up(target)
    assert read_manifest(target) is None


def test_a_damaged_snapshot_is_skipped_if_the_log_is_complete(
    replica: Replica, target: Path
) -> None:
    replica.append(3)
    flip(replica.snapshot(2), 100)
    replica.back_up(target)
    assert restored_last_index(target) == 3


def test_a_snapshot_damaged_in_the_backup_is_copied_again(replica: Replica, target: Path) -> None:
    replica.append(40)
    snapshot = replica.snapshot(30)
    segments(replica.log)[0].unlink()
    replica.back_up(target)
    flip(target / snapshot.relative_to(replica.directory), 100)
    replica.back_up(target)
    assert restored_last_index(target) == 40


def test_repeated_backups_stay_bounded_and_reach_back_over_the_whole_log(
    replica: Replica, target: Path
) -> None:
    retained, entries = 16, 13  # segments, and the entries that fill one
    for number in range(1, 41):
        replica.append(entries)
        replica.snapshot(entries * number)
        for path in segments(replica.log)[:-retained]:
            path.unlink()
            path.with_suffix(".index").unlink(missing_ok=True)
        manifest = replica.back_up(target)
        indexes = snapshot_indexes(target)
        assert len(indexes) == min(number, SNAPSHOTS_MAX) or number > retained
        assert len(indexes) <= SNAPSHOTS_MAX
        assert len(segments(target / "log")) <= retained * 2.25
        first_retained = entries * max(1, number - retained) + 1
        assert manifest.first_index <= indexes[0] <= first_retained
        oldest = manifest.snapshots[indexes[0]]
        assert int(segments(target / "log")[0].name) <= oldest.retained_offset
        assert indexes[-1] == entries * number
    assert manifest.first_index > 1
    # The oldest snapshot alone suffices, as for a restore to the earliest time.
    for path in sorted((target / "snapshots").iterdir())[1:]:
        shutil.rmtree(path)
    assert restored_last_index(target) == 40 * entries


def test_an_unchanged_snapshot_is_not_read_again(
    replica: Replica, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.append(3)
    held = target / replica.snapshot(2).relative_to(replica.directory)
    replica.back_up(target)
    os.utime(held, (0, 0))  # file times are too coarse to order the writes of a quick backup
    monkeypatch.delattr(Snapshots, "verify")
    replica.back_up(target)
    assert (snapshot_indexes(target), held.stat().st_mtime) == ([2], 0)


def test_the_backup_restarts_if_retention_deletes_its_segments(
    replica: Replica, target: Path
) -> None:
    replica.append(60)
    first, second, *_ = segments(replica.log)

    def retention(_done: int, _total: int) -> None:
        if first.exists():
            replica.snapshot(50)
            first.unlink()
            second.unlink()

    assert replica.back_up(target, progress=retention).first_index > 1
    assert restored_last_index(target) == 60


@pytest.mark.parametrize("lost", ["first segment", "snapshot"])
def test_restore_rejects_an_incomplete_backup(replica: Replica, target: Path, lost: str) -> None:
    replica.append(60)
    replica.snapshot(50)
    segments(replica.log)[0].unlink()
    replica.back_up(target)
    if lost == "snapshot":
        shutil.rmtree(next((target / "snapshots").iterdir()))
    else:
        segments(target / "log")[0].unlink()
    with pytest.raises(BackupError, match="damaged"):
        restored_last_index(target)


def test_restore_syncs_the_snapshot(
    replica: Replica, target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.append(3)
    replica.snapshot(2)
    replica.back_up(target)
    synced = set()
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda file: synced.add(os.fstat(file).st_ino))
    new = Replica(tmp_path / "new")
    restore_replica(target, new.config)
    paths = [new.directory / "snapshots", *(new.directory / "snapshots").rglob("*")]
    assert len(paths) == 4
    assert [path for path in paths if path.stat().st_ino not in synced] == []


def test_an_interrupted_restore_leaves_no_log_to_start_from(
    replica: Replica, target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.append(3)
    replica.back_up(target)
    new = Replica(tmp_path / "new")

    def interrupt(*_: object) -> None:
        assert not new.log.exists()  # a process killed here would run no cleanup
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(restore, "write_joining", interrupt)
        with pytest.raises(KeyboardInterrupt):
            restore_replica(target, new.config)
    assert restored_last_index(target) == 3


def test_two_backups_cannot_write_to_one_folder(replica: Replica, target: Path) -> None:
    replica.append(3)

    def second_backup(_done: int, _total: int) -> None:
        with pytest.raises(StoreError, match="in use"):
            replica.back_up(target)

    replica.back_up(target, progress=second_backup)
    assert restored_last_index(target) == 3


@pytest.mark.parametrize("links", ["with hard links", "without"])
def test_an_interrupted_change_of_history_leaves_the_previous_backup(
    replica: Replica, target: Path, monkeypatch: pytest.MonkeyPatch, links: str
) -> None:
    def fail(*_arguments: object) -> None:
        raise OSError(errno.ENOSPC, "no space")

    replica.append(3)
    replica.snapshot(2)
    replica.back_up(target)
    shutil.rmtree(replica.directory)
    replica.append(40, b"y")
    with monkeypatch.context() as patch:
        patch.setattr(create, "write_manifest", fail)
        if links == "without":
            patch.setattr(os, "link", fail)
        with pytest.raises(StoreError, match="no space"):
            replica.back_up(target)
    assert restored_last_index(target) == 3
    replica.back_up(target)
    assert restored_last_index(target) == 40


def back_up_histories(replica: Replica, target: Path, count: int) -> int:
    """Back up unrelated logs at the times 1 to `count`, and return the retention in ms."""
    for number in range(1, count + 1):
        shutil.rmtree(replica.directory, ignore_errors=True)
        replica.append(number, bytes([number]))
        replica.back_up(target, taken_ms=number)
    return int(replica.config.store.retention_hours * 3_600_000)


def test_another_history_stays_until_it_is_older_than_the_retention(
    replica: Replica, target: Path
) -> None:
    count = SNAPSHOTS_MAX + 3
    window_ms = back_up_histories(replica, target, count)
    assert [each.manifest.last_index for each in generations(target)] == [*range(1, count + 1)]
    replica.back_up(target, taken_ms=window_ms + 3)
    assert [each.manifest.last_index for each in generations(target)] == [*range(3, count + 1)]


def test_an_unreadable_archived_manifest_is_skipped(replica: Replica, target: Path) -> None:
    window_ms = back_up_histories(replica, target, 3)
    damaged = generations(target)[0].directory
    flip(damaged / "backup.json", 0)
    replica.back_up(target, taken_ms=4)
    assert restored_last_index(target) == 3
    assert damaged.exists()
    replica.back_up(target, taken_ms=window_ms + 4)
    assert not damaged.exists()


def test_a_gap_between_backups_is_reported(replica: Replica, target: Path, caplog) -> None:
    back_up_histories(replica, target, 2)
    replica.back_up(target, taken_ms=3)
    assert caplog.text.count("`restore --until` cannot reach") == 1


def test_a_restore_from_the_archive_warns(replica: Replica, target: Path, caplog) -> None:
    back_up_histories(replica, target, 2)
    (target / "backup.json").unlink()
    restored_last_index(target)
    assert "an earlier one is restored from the archive" in caplog.text


def test_an_unreadable_newest_manifest_is_not_skipped(replica: Replica, target: Path) -> None:
    back_up_histories(replica, target, 2)
    flip(target / "backup.json", 0)
    with pytest.raises(StoreError, match="cannot be read"):
        restored_last_index(target)


@pytest.mark.parametrize("position", [2000, 24], ids=["in a body", "in the first index"])
def test_only_damage_in_a_needed_segment_fails_a_restore(
    replica: Replica, target: Path, position: int
) -> None:
    replica.append(60)
    replica.snapshot(2)
    replica.back_up(target)
    old, needed, *_ = segments(target / "log")
    (replica.log / old.name).unlink()
    replica.snapshot(50)
    assert replica.back_up(target).first_index == 1
    flip(old, position)
    assert restored_last_index(target) == 60
    replica.back_up(target)
    assert restored_last_index(target) == 60
    flip(needed, 2000)  # before the snapshot's index, but it may hold retained messages
    with pytest.raises(BackupError, match=f"{needed} is damaged at physical offset"):
        restored_last_index(target)


def test_a_longer_retention_stays_in_force_for_its_own_duration():
    assert retentions_in_force({100: 1}, 10, 1000) == {100: 1000, 10: 1000}
    assert retentions_in_force({100: 1000, 5: 1050}, 10, 1099) == {100: 1000, 10: 1099}
    assert retentions_in_force({100: 1000, 10: 1099}, 10, 1100) == {10: 1100}


def test_no_flipped_bit_changes_a_manifest_unnoticed(tmp_path):
    manifest = Manifest(
        cluster_name="c",
        broker_name="b",
        replica_id="r",
        taken_ms=5,
        configuration=GroupConfiguration(index=1, term=1, next_incarnation=1, members=()),
        first_index=1,
        last_index=315,
        last_term=1,
        log_end=9,
        segments={},
        cut=Cut(5, 315, ["b"]),
        earlier_cuts={4: 200},
    )
    write_manifest(tmp_path, manifest)
    assert read_manifest(tmp_path) == manifest
    intact = (tmp_path / "backup.json").read_bytes()
    for bit in range(8 * len(intact)):
        damaged = (int.from_bytes(intact) ^ 1 << bit).to_bytes(len(intact))
        (tmp_path / "backup.json").write_bytes(damaged)
        with contextlib.suppress(StoreError):
            assert read_manifest(tmp_path) == manifest


def test_a_replica_does_not_start_in_an_unfinished_restore(tmp_path):
    replica = {"id": "a", "address": "127.0.0.1:1", "raft_address": "127.0.0.1:2"}
    config = config_for(tmp_path, "a", [replica])
    (config.data_directory / "staging").mkdir(parents=True)
    with pytest.raises(StoreError, match="has not ended"):
        open_stores(config, OsFileSystem(), ManualClock())
    move_aside(config.data_directory, "rebuilt")
    open_stores(config, OsFileSystem(), ManualClock()).close(clean=True)


def test_a_start_blames_an_unreadable_snapshot(replica: Replica) -> None:
    replica.append(40)
    segments(replica.log)[0].unlink()
    manifest = replica.snapshot(40).with_name("manifest")
    shutil.rmtree(replica.directory / "state")
    manifest.unlink()
    manifest.mkdir()  # every read fails
    with pytest.raises(StoreError, match="cannot read the snapshot"):
        open_stores(replica.config, OsFileSystem(), ManualClock())


def test_a_survivor_is_restored_without_timers_whose_messages_it_lacks(replica, target, caplog):
    end = replica.append(40)
    segments(replica.log)[0].unlink()
    lost, held = timer_key(5, 100), timer_key(5, end - 1000)
    store = StateStore.open(replica.directory / "state")
    with contextlib.closing(store), store.write() as batch:
        batch.timers.add(lost, bytes(200), b"t", b"lost", 100)
        batch.timers.add(held, bytes(200), b"t", b"held", end - 1000)
        batch.set_applied(39, 1)
    replica.snapshot(40, is_trimmed=False)
    amend_manifest(target, replica.back_up(target), cut=Cut(0, 40, []))
    new = Replica(target.parent / "new")
    restore_replica(target, new.config)
    with contextlib.closing(CommitLog.open(new.log, LOG_CONFIG)) as log:
        assert [entry.body for entry in log.read_entries(41, 9, 4096)] == [encode_cancel([lost])]
    assert "lost_delayed_count=1" in caplog.text


def test_a_replica_is_copied_from_a_read_only_mount(replica, target, monkeypatch):
    replica.append(40)
    replica.snapshot(30)
    real_open = os.open

    def open_mounted(path, flags, *arguments, **options):
        if Path(path).is_relative_to(replica.directory) and flags & (os.O_RDWR | os.O_WRONLY):
            raise OSError(errno.EROFS, "Read-only file system")
        return real_open(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", open_mounted)
    replica.back_up(target)
    assert restored_last_index(target) == 40


def test_only_the_directory_of_the_running_replica_is_a_source(replica):
    members = Configuration(members=(Member(**REPLICAS[0], number=0),))
    with contextlib.closing(CommitLog.open(replica.log, LOG_CONFIG)) as log:
        Membership(log, "broker-a-0", members, directory_id="a")
    path = replica.log / "members"
    content = bytearray(path.read_bytes())
    content[20] ^= 1  # one flipped bit does not prevent a backup
    path.write_bytes(content)
    create.check_source(replica.config, 0, "a")
    create.check_source(replica.config, 0, None)
    for running in ((1, None), (0, "b")):
        with pytest.raises(BackupError, match="not the data directory of the running"):
            create.check_source(replica.config, *running)
    assert path.read_bytes() == content
    path.write_bytes(b"damaged")
    with pytest.raises(BackupError, match="damaged"):
        create.check_source(replica.config, 0, "a")


def test_a_stale_copy_with_a_long_uncommitted_tail_is_refused(replica, target):
    replica.append(40)
    with pytest.raises(BackupError, match="before the committed entry 30 of term 9"):
        replica.back_up(target, commit_index=30, commit_term=9)


def test_a_backup_is_restored_to_its_own_time_despite_undated_entries(replica, target):
    replica.append(60)
    segments(replica.log)[0].unlink()
    replica.snapshot(50)
    replica.back_up(target, taken_ms=9000, earlier_index=58)
    assert restored_last_index(target, until_ms=9000) == 58
    with pytest.raises(BackupError, match="does not go back"):
        restored_last_index(target, until_ms=8999)
