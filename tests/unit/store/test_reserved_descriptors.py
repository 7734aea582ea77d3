"""File descriptor exhaustion: the log uses its reserve, and other work fails retryably."""

from __future__ import annotations

import errno
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dledger.errors import DiskFullError
from dledger.net.descriptors import raise_limit
from store.log.commit_log import CommitLog
from store.log.config import KIB, StoreConfig
from store.reserved_descriptors import RESERVED_DESCRIPTORS
from store.state.snapshots import Snapshots
from store.state.state_store import StateStore
from tests.support.workers import InlineSyncWorker


@contextmanager
def all_taken() -> Iterator[None]:
    """Use up all file descriptors except the reserved ones."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = [os.open(os.devnull, os.O_RDONLY)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))), hard))
    try:
        while True:
            try:
                taken.append(os.dup(taken[0]))
            except OSError as error:
                assert error.errno == errno.EMFILE
                break
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for file in taken:
            os.close(file)


@pytest.fixture
def _reserved_descriptors() -> Iterator[None]:
    RESERVED_DESCRIPTORS.keep(12)
    yield
    RESERVED_DESCRIPTORS.keep(0)


@pytest.mark.usefixtures("_reserved_descriptors")
def test_the_log_keeps_working_on_reserved_descriptors(tmp_path: Path) -> None:
    config = StoreConfig(segment_bytes=64 * KIB, disk_free_bytes_min=0, tail_cache_bytes=0)
    log = CommitLog.open(tmp_path, config, sync_worker=InlineSyncWorker())
    log.append(1, 1, bytes(1000))
    with all_taken():
        for index in range(2, 200):  # creates segments and syncs the directory
            log.append(index, 1, bytes(1000))
            log.request_sync()
        log.save_vote(2, "a")
        assert [log.read_entries(index, 1, 1)[0].index for index in (1, 100, 199)] == [1, 100, 199]
    assert (log.durable_index, log.failure) == (199, None)
    log.close()


def test_a_snapshot_waits_for_a_descriptor(tmp_path: Path) -> None:
    store = StateStore.open(tmp_path / "state", map_bytes=1 << 20, boot_id=lambda: "b")
    snapshots = Snapshots(tmp_path / "snapshots")
    with all_taken(), store.copying() as copy_to, pytest.raises(DiskFullError):
        snapshots.prepare(copy_to)
    with store.copying() as copy_to:
        snapshots.commit(snapshots.prepare(copy_to))
    store.close()


def test_the_check_of_a_snapshot_waits_for_a_descriptor(tmp_path: Path) -> None:
    store = StateStore.open(tmp_path / "state", map_bytes=1 << 20, boot_id=lambda: "b")
    snapshots = Snapshots(tmp_path / "snapshots")
    with store.copying() as copy_to:
        snapshots.commit(snapshots.prepare(copy_to))
    store.close()
    with all_taken(), pytest.raises(DiskFullError):
        snapshots.verify(0)
    assert snapshots.verify(0)


def test_without_a_reserve_a_segment_roll_fails_retryably(
    tmp_path: Path,
) -> None:
    config = StoreConfig(segment_bytes=64 * KIB, disk_free_bytes_min=0)
    log = CommitLog.open(tmp_path, config, sync_worker=InlineSyncWorker())
    log.append(1, 1, bytes(50_000))
    with all_taken(), pytest.raises(DiskFullError, match="Too many open files"):
        log.append(2, 1, bytes(50_000))
    log.append(2, 1, bytes(50_000))
    log.close()


def test_the_soft_descriptor_limit_is_raised_to_the_hard_limit() -> None:
    code = f"""
import resource
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, hard))
from {raise_limit.__module__} import raise_limit
assert raise_limit() == resource.getrlimit(resource.RLIMIT_NOFILE)[0] == min(hard, 1 << 20)
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
