"""Durable file replacement and snapshots: synced before use, cleaned up on failure."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dledger.model import TopicConfig
from jepsen_tests.simulated_files import SimulatedFileSystem
from store.durable_io import replace_file
from store.log import atomic_file
from store.state.snapshots import NEW, Snapshots
from store.state.state_store import StateStore

pytestmark = pytest.mark.real_disk


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Collect the inodes of synced files and directories."""
    found: set[int] = set()
    for name in ("fsync", "fdatasync"):
        sync = getattr(os, name)

        def note(file: int, sync: Any = sync) -> None:
            sync(file)
            found.add(os.fstat(file).st_ino)

        monkeypatch.setattr(os, name, note)
    return found


def inodes(*paths: Path) -> set[int]:
    return {path.stat().st_ino for path in paths}


def test_content_and_name_of_a_replaced_file_are_synced(tmp_path: Path, synced: set[int]) -> None:
    replace_file(tmp_path / "file", b"new")
    assert synced == inodes(tmp_path, tmp_path / "file")


def test_a_failed_replace_removes_the_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_file(tmp_path / "file", b"old")

    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(Path, "replace", fail)
    with pytest.raises(OSError, match="Input"):
        replace_file(tmp_path / "file", b"new")
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("file", b"old")]


def test_a_snapshot_is_fully_synced_before_its_commit(tmp_path: Path, synced: set[int]) -> None:
    snapshots = Snapshots(tmp_path / "snapshots")
    store = StateStore.open(tmp_path / "state", map_bytes=1 << 20, boot_id=lambda: "b")
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="t"))
        batch.set_applied(1, 1)
    synced.clear()
    with store.copying() as copy_to:
        snapshots.prepare(copy_to)
    new = tmp_path / "snapshots" / NEW
    assert inodes(new, *new.iterdir()) <= synced
    store.close()


@pytest.mark.parametrize("seed", range(10))
def test_a_replaced_vote_or_configuration_survives_a_loss_of_power(seed: int) -> None:
    fs, path = SimulatedFileSystem(), Path("/log/vote")
    for content in (b"old" * 700, b"new" * 700):
        atomic_file.replace_file(fs, path, content, 4096)
    after = fs.power_loss(Random(seed))
    assert atomic_file.read_file(after, path, 2100) == b"new" * 700
