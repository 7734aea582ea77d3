"""A running replica finds damage in its state, snapshot and index, and loses no message."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from broker.disk import state_repair
from broker.disk.snapshot_scheduler import Snapshotter
from broker.replicated.feature_levels import Level
from store.state.page_checksums import DamagedPageError
from store.state.state_store import MARK_FILE
from tests.integration.broker.test_disks import config, serving, until
from tests.support.workers import InlineMaintenance
from tests.unit.store.test_page_checksums import flip_at

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("kind", ["index", "index folder", "snapshot", "state"])
async def test_the_scrub_finds_damage_and_it_is_repaired(tmp_path: Path, monkeypatch, kind) -> None:
    monkeypatch.setattr(state_repair, "PAUSE_MIN_S", 0.05)
    settings = config(tmp_path)
    broker, client = await serving(settings)
    await until(lambda: broker.store.level >= Level.DATA_IN_LOG, "the level is raised")
    await client.create_topic("orders", queues=1)
    assert (await client.send("orders", b"pay 100")).code == 0
    await client.close()
    await broker.stop()  # writes an index file
    broker, client = await serving(settings)
    stores = broker._services.stores
    info = await Snapshotter(stores, InlineMaintenance()).take()
    path = {
        "index": stores.store.index.readers[0].path,
        "snapshot": stores.snapshots.data_file(info),
        "state": settings.data_directory / "state" / "data.mdb",
    }.get(kind)
    if path is None:
        shutil.rmtree(stores.store.index.directory)
        kind = "index"
    else:
        flip_at(path, 100)
    if kind == "state":
        await until(lambda: broker.failure is not None, "the replica stops")
        assert isinstance(broker.failure, DamagedPageError)
        await client.close()
        await broker.stop()
        broker, client = await serving(settings)
        stores = broker._services.stores
    await until(lambda: stores.repair_counts()[kind] == 1, "the repair is counted")
    assert b"pay 100" in bytes((await client.pull("orders", 0)).body)
    assert broker.failure is None
    await client.close()
    await broker.stop()


async def test_a_snapshot_that_is_sent_again_is_verified_at_once(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(state_repair, "PAUSE_MIN_S", 3600)
    broker, client = await serving(config(tmp_path))
    await until(lambda: broker.store.level >= Level.DATA_IN_LOG, "the level is raised")
    stores = broker._services.stores
    flip_at(stores.snapshots.data_file(await Snapshotter(stores, InlineMaintenance()).take()), 100)
    for _ in range(2):
        broker.raft._snapshots.open_newest().close()
    await until(lambda: stores.repair_counts()["snapshot"] == 1, "the snapshot is removed")
    await client.close()
    await broker.stop()


async def test_the_scrub_rewrites_a_damaged_mark_but_not_a_removed_one(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(state_repair, "PAUSE_MIN_S", 0.05)
    broker, client = await serving(config(tmp_path))
    await client.close()
    try:
        path = broker.config.data_directory / "state" / MARK_FILE
        intact = path.read_bytes()
        path.write_bytes(bytes([intact[0] ^ 1]) + intact[1:])
        await until(lambda: path.read_bytes() == intact, "the mark is rewritten")
        broker.store.distrust()
        broker.store.repair_mark()
        assert not path.exists()
    finally:
        await broker.stop()
