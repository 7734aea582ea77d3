"""Tests for read errors in a snapshot that a start needs."""

import errno
import io
from pathlib import Path

import pytest

from store.state.snapshots import Snapshots
from store.state.state_store import StateStore


class FailingFile(io.FileIO):
    def read(self, *_):
        raise OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize("name", ["manifest", "data.mdb"])
def test_a_snapshot_survives_a_start_that_cannot_read_it(tmp_path, monkeypatch, name):
    store = StateStore.open(tmp_path / "state", map_bytes=1 << 20, boot_id=lambda: "b")
    snapshots, real_open = Snapshots(tmp_path / "snapshots"), Path.open
    with store.copying() as copy_to:
        snapshots.commit(snapshots.prepare(copy_to))
    store.close()

    def start():
        found = Snapshots(snapshots.directory)
        found.keep_only(lambda _: True)
        return found.restore_into(tmp_path)

    def failing_open(path, *args):
        return FailingFile(path) if path.name == name else real_open(path, *args)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", failing_open)
        assert start() is None
    assert start() == snapshots.newest
