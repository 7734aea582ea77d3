"""Tests for read errors in snapshots."""

import errno
import io
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from dledger.errors import DiskFailureError, DiskFullError
from store.state.snapshots import Snapshots
from store.state.state_store import StateStore


class FailingFile(io.FileIO):
    def read(self, *_):
        raise OSError(errno.EIO, "Input/output error")


@contextmanager
def unreadable(pattern):
    real_open = Path.open

    def failing_open(path, *args, **options):
        return FailingFile(path) if path.match(pattern) else real_open(path, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "open", failing_open)
        yield


def take(snapshots):
    path = snapshots.directory.with_name("state")
    with closing(StateStore.open(path, map_bytes=1 << 20)) as store, store.copying() as copy_to:
        snapshots.commit(snapshots.prepare(copy_to))


def restored(directory):
    found = Snapshots(directory / "snapshots")
    found.keep_only(lambda _: True)
    return found.restore_into(directory)


@pytest.fixture
def snapshots(tmp_path):
    take(found := Snapshots(tmp_path / "snapshots"))
    return found


@pytest.mark.parametrize("name", ["manifest", "data.mdb"])
def test_a_snapshot_survives_a_start_that_cannot_read_it(tmp_path, snapshots, name):
    with unreadable(name):
        assert restored(tmp_path) is None
    assert restored(tmp_path) == snapshots.newest


def test_a_copy_that_cannot_be_read_replaces_no_snapshot(tmp_path, snapshots):
    with unreadable("new/data.mdb"), pytest.raises(DiskFailureError, match="unreadable at byte 0"):
        take(snapshots)
    assert restored(tmp_path) == snapshots.newest


def test_the_scrub_notices_a_file_that_is_longer_than_its_manifest_says(snapshots):
    with snapshots.data_file(snapshots.newest).open("ab") as file:
        file.write(b"x")
    assert not any(snapshots.check_in_steps(snapshots.newest, 4096))


@pytest.mark.parametrize("name", ["0*/manifest", "0*/data.mdb"])
def test_an_unreadable_snapshot_stays_until_it_is_replaced(tmp_path, snapshots, name):
    info = snapshots.newest
    with unreadable(name):
        assert not snapshots.verify(info.applied_index)
    assert snapshots.newest is None
    assert restored(tmp_path) == info
    with unreadable(name):
        take(snapshots)
    assert restored(tmp_path) == snapshots.newest is not None


def test_an_unreadable_snapshot_makes_room_for_its_replacement(snapshots):
    def copy_to_full_disk(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with unreadable("data.mdb"):
        snapshots.verify(snapshots.newest.applied_index)
    with pytest.raises(DiskFullError):
        snapshots.prepare(copy_to_full_disk)
    assert not any(snapshots.directory.iterdir())


def test_a_read_error_does_not_lose_a_received_snapshot(tmp_path, snapshots):
    info = snapshots.newest
    snapshots.data_file(info).parent.rename(snapshots.incoming)
    with unreadable("incoming/manifest"), pytest.raises(DiskFailureError):
        snapshots.use(info)
    snapshots.use(info)
    assert restored(tmp_path) == info
