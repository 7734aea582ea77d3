"""Tests for taking snapshots, and for installing them atomically despite faults."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import lmdb
import pytest

from broker.config import BrokerConfig
from broker.disk import snapshot_scheduler
from broker.disk.install_marker import read_marker
from broker.disk.snapshot_install import Installer
from broker.disk.snapshot_scheduler import Snapshotter
from broker.disk.stores import Stores, open_stores
from broker.replicated.feature_levels import NEWEST
from broker.task_health import TaskHealth
from dledger.errors import DiskFailureError, DiskFullError, DLedgerError
from dledger.raft.interfaces import SnapshotWriter
from jepsen_tests.simulated_files import SimulatedFileSystem
from store import durable_io
from store.log.record import encode_record
from store.state.snapshots import SnapshotInfo, Snapshots
from store.state.state_store import StateStore
from tests.support.brokers import config_for
from tests.support.clocks import ManualClock
from tests.support.waiting import until
from tests.support.workers import InlineMaintenance, ManualSyncWorker

FIRST = encode_record(500_000, 900, 3, b"\x01first")
APPLIED = 903
REPLICA = {"id": "a", "address": "127.0.0.1:1", "raft_address": "127.0.0.1:2"}


class YieldingMaintenance(InlineMaintenance):
    """Inline maintenance that yields to the event loop around each job, like a thread."""

    async def run(
        self, work: Callable[[], Any], meanwhile: Callable[[], None] | None = None
    ) -> Any:
        await asyncio.sleep(0)
        result = work()
        await asyncio.sleep(0)
        return result


class Replica:
    """The storage of one replica, and a snapshot from its leader to install."""

    def __init__(self, directory: Path, *, flush: str = "sync") -> None:
        store = {"segment_bytes": 64 * 1024, "disk_free_min_bytes": 1, "flush": flush}
        self.config: BrokerConfig = config_for(directory, "a", [REPLICA], store=store)
        self.fs = SimulatedFileSystem()
        self.worker = ManualSyncWorker()
        self.boot = 1
        self.stores = self.open()
        self.installer = self.make_installer()
        leader = StateStore.open(directory / "leader", map_bytes=1 << 20, boot_id=lambda: "b")
        with leader.write() as batch:
            batch.set_applied(APPLIED, 3)
        self.sent = Snapshots(directory / "sent")
        with leader.copying() as copy_to:
            self.info: SnapshotInfo = self.sent.prepare(copy_to)
        self.sent.commit(self.info)
        leader.close()

    def open(self) -> Stores:
        return open_stores(
            self.config,
            self.fs,
            ManualClock(),
            sync_worker=self.worker,
            boot_id=lambda: f"boot-{self.boot}",
        )

    def make_installer(self) -> Installer:
        return Installer(self.config.data_directory, self.stores, YieldingMaintenance())

    def append(self, first: int, last: int, term: int) -> None:
        for index in range(first, last + 1):
            self.stores.log.append(index, term, b"\x01entry")
        self.stores.log.sync()

    def apply(self, index: int, term: int) -> None:
        with self.stores.store.write() as batch:
            batch.raise_level(NEWEST)
            batch.set_applied(index, term)
        self.stores.store.flush()

    async def receive(self) -> SnapshotWriter:
        writer = self.installer.receive(
            self.info.applied_index, self.info.size_bytes, self.info.crc
        )
        writer.write(self.sent.data_file(self.info).read_bytes())
        return writer

    async def install(self, writer: SnapshotWriter) -> int:
        """Install the snapshot and return the applied index, or raise the failure."""
        result: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def done(applied_index: int | None, error: DLedgerError | None) -> None:
            if error is not None:
                result.set_exception(error)
            elif applied_index is not None:
                result.set_result(applied_index)

        self.installer.install(writer, FIRST, lambda: True, done)
        return await result

    def restart(self, *, power_cut: int | None = None) -> None:
        """Reopen the stores after a kill, or after a power loss seeded by `power_cut`."""
        self.stores.store.close(clean=False)
        if power_cut is None:
            self.fs = self.fs.process_death()
        else:
            self.boot += 1
            self.fs = self.fs.power_loss(Random(power_cut))
        self.worker = ManualSyncWorker()
        self.stores = self.open()
        self.installer = self.make_installer()


async def test_the_event_loop_tolerates_the_deletion_of_the_newest_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(tmp_path)
    await replica.install(await replica.receive())
    snapshots = replica.stores.snapshots
    snapshots.data_file(snapshots.newest).unlink()
    monkeypatch.setattr(lmdb, "open", None)  # the file may also be damaged
    assert not snapshots.has_old_format
    assert replica.installer.open_newest() is None


def test_a_snapshot_is_taken_when_the_replay_limit_is_reached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_scheduler, "REPLAY_ENTRIES_MAX", 10)
    monkeypatch.setattr(snapshot_scheduler, "POLL_S", 0.001)

    async def scenario() -> None:
        replica = Replica(tmp_path)
        replica.append(1, 19, 1)
        replica.apply(9, 1)
        snapshotter = Snapshotter(replica.stores, YieldingMaintenance())
        running = asyncio.create_task(snapshotter.run(3600.0, TaskHealth()))
        await asyncio.sleep(0.01)
        assert replica.stores.snapshots.newest is None

        def newest() -> int:
            info = replica.stores.snapshots.newest
            return 0 if info is None else info.applied_index

        async def taken(index: int) -> None:
            await until(lambda: newest() == index)

        for index in (10, 20, 35):
            if index > replica.stores.log.last_index:
                replica.append(replica.stores.log.last_index + 1, index, 1)
            replica.apply(index, 1)
            await taken(index)
        # After a reboot, a long log is replayed. The next snapshot waits until the replay has
        # caught up.
        replica.append(36, 70, 1)
        for index in (45, 60):
            replica.apply(index, 1)
            await asyncio.sleep(0.05)
            assert newest() == 35
        replica.apply(61, 1)
        await taken(61)
        running.cancel()

    asyncio.run(scenario())


def test_an_installation_waits_for_a_snapshot_in_progress(tmp_path: Path) -> None:
    async def scenario(turns: int) -> None:
        replica = Replica(tmp_path / str(turns))
        replica.append(1, 5, 1)
        replica.apply(5, 1)
        snapshotter = Snapshotter(replica.stores, YieldingMaintenance())
        installing = asyncio.create_task(replica.install(await replica.receive()))
        for _ in range(turns):
            await asyncio.sleep(0)
        taken = await snapshotter.take()
        assert await installing == APPLIED
        assert taken.applied_index in (5, APPLIED)
        newest = replica.stores.snapshots.newest
        assert newest is not None and newest.applied_index == APPLIED
        replica.restart()
        assert replica.stores.store.applied_index == APPLIED

    for turns in range(12):
        asyncio.run(scenario(turns))


async def test_a_disk_that_fills_up_during_installation_is_not_fatal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Entries acknowledged after the installation also survive a restart."""

    replica = Replica(tmp_path)
    replica.append(1, 5, 1)
    writer = await replica.receive()
    reset_to = replica.stores.log.reset_to

    def reset_and_fill_up(record: bytes) -> None:
        reset_to(record)
        monkeypatch.setattr(durable_io, "write_file", full)

    def full(path: Path, _data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    monkeypatch.setattr(replica.stores.log, "reset_to", reset_and_fill_up)
    assert await replica.install(writer) == APPLIED
    replica.append(901, 902, 3)
    replica.restart()
    assert replica.stores.log.last_index == 902
    assert replica.stores.store.applied_index == APPLIED
    replica.append(903, 904, 3)
    replica.worker.run_pending()
    assert read_marker(replica.config.data_directory) is None


async def test_a_full_disk_before_installation_leaves_the_replica_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(tmp_path)
    replica.append(1, 5, 1)

    def full(path: Path, _data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    writer = await replica.receive()
    with monkeypatch.context() as patch:
        patch.setattr(durable_io, "write_file", full)
        with pytest.raises(DiskFullError):
            await replica.install(writer)
    replica.append(6, 7, 1)
    replica.restart()
    assert (replica.stores.log.last_index, replica.stores.store.applied_index) == (7, 0)
    assert await replica.install(await replica.receive()) == APPLIED


async def test_a_partial_installation_is_fatal_and_completes_on_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(tmp_path)
    replica.append(1, 5, 1)

    def fails(_checksums: object) -> None:
        raise DiskFullError("no room")

    monkeypatch.setattr(replica.stores.store, "replace", fails)
    with pytest.raises(DiskFailureError, match="half-way: no room"):
        await replica.install(await replica.receive())
    replica.restart()
    assert (replica.stores.log.last_index, replica.stores.store.applied_index) == (900, APPLIED)


async def test_a_received_but_uninstalled_snapshot_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The local snapshot is used even if the log reaches the received snapshot's index."""

    replica = Replica(tmp_path)
    replica.append(1, 5, 1)
    replica.apply(5, 1)
    await Snapshotter(replica.stores, InlineMaintenance()).take()
    replica.append(6, 1000, 1)  # never committed
    monkeypatch.setattr("broker.disk.snapshot_install.begin_installation", _dies)
    with pytest.raises(DiskFailureError):
        await replica.install(await replica.receive())
    replica.restart(power_cut=1)
    assert (replica.stores.log.last_index, replica.stores.store.applied_index) == (1000, 5)


def _dies(*_arguments: object) -> None:
    raise DiskFailureError("killed")


@pytest.mark.parametrize(("term", "applied"), [(3, APPLIED), (2, 0)])
def test_a_snapshot_is_used_only_if_its_entry_is_in_the_log(
    tmp_path: Path, term: int, applied: int
) -> None:
    """An earlier version stored received snapshots among the replica's own."""
    replica = Replica(tmp_path)
    replica.append(1, 1000, term)
    own = replica.config.data_directory / "snapshots"
    own.rmdir()
    replica.sent.directory.rename(own)
    replica.restart(power_cut=1)
    assert replica.stores.store.applied_index == applied


async def test_an_installation_completes_only_when_the_log_is_synced(tmp_path: Path) -> None:
    """With flush "async", entries count as durable early and a power cut can lose them."""

    replica = Replica(tmp_path, flush="async")
    replica.append(1, 5, 1)
    assert await replica.install(await replica.receive()) == APPLIED
    log = replica.stores.log
    for index in range(901, 905):
        log.append(index, 3, b"entry")
    log.request_sync()
    replica.worker.run_posted()
    assert (log.durable_index, log.synced_index) == (904, 900)
    replica.restart(power_cut=1)
    assert 900 <= replica.stores.log.last_index < 904
    assert replica.stores.store.applied_index == APPLIED


async def test_a_damaged_snapshot_is_replaced_before_the_log_is_trimmed(
    tmp_path: Path,
) -> None:
    replica = Replica(tmp_path)
    replica.append(1, 9, 1)
    replica.apply(5, 1)
    found = await Snapshotter(replica.stores, InlineMaintenance()).take()
    path = replica.stores.snapshots.data_file(found)
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    replica.apply(8, 1)
    replica.restart()
    assert replica.stores.snapshots.newest == found
    covering = await Snapshotter(replica.stores, InlineMaintenance()).covering(3)
    assert covering.applied_index == 8
    assert replica.stores.snapshots.verify(8)
