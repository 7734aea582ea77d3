"""Copying the LMDB state never blocks writes: the copy is aborted instead."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from broker.disk.maintenance_thread import MaintenanceThread
from broker.disk.snapshot_scheduler import Snapshotter
from broker.replicated.feature_levels import NEWEST
from store.state import lmdb_env
from store.state.lmdb_env import DATA_FILE, CopyAbortedError, LmdbEnvironment, StateCopy
from store.state.snapshots import Snapshots
from store.state.state_store import StateStore
from tests.support.waiting import DEADLINE_S
from tests.unit.store.test_lmdb_env import MIB, count, opened, put


class SlowDisk:
    """Stand-in for `open_file` that sends the copy into a pipe, blocking it until read."""

    def __init__(self) -> None:
        self.reading, self.writing = os.pipe()
        self.opened = threading.Event()

    def open_file(self, path: Path, flags: int) -> int:
        if path.name != DATA_FILE or not flags & os.O_TRUNC:
            return os.open(path, flags)
        self.opened.set()
        return self.writing

    def take_all(self) -> int:
        size = 0
        while data := os.read(self.reading, MIB):
            size += len(data)
        os.close(self.reading)
        return size


def copied(environment: LmdbEnvironment, path: Path) -> list[BaseException | None]:
    ended: list[BaseException | None] = []
    try:
        environment.copy_to(path)
        ended.append(None)
    except Exception as error:
        ended.append(error)
    return ended


def test_a_copy_is_aborted_when_writes_exhaust_the_map_headroom(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lmdb_env, "_COPY_HEADROOM_BYTES", 4 * MIB)
    environment = opened(tmp_path)
    put(environment, 0, 5000)
    disk = SlowDisk()
    monkeypatch.setattr(lmdb_env, "open_file", disk.open_file)
    taking, abort = threading.Thread(target=disk.take_all), os.dup2

    def then_take(*arguments: Any, **more: Any) -> None:
        abort(*arguments, **more)
        taking.start()

    environment.begin_copy()
    room = environment.map_bytes
    outcome: list[Any] = []
    thread = threading.Thread(target=lambda: outcome.extend(copied(environment, tmp_path)))
    thread.start()
    assert disk.opened.wait(DEADLINE_S)
    with monkeypatch.context() as patch:
        patch.setattr(os, "dup2", then_take)
        while environment.map_bytes == room:
            put(environment, 0, 500)  # overwrites use extra space only during a copy
    thread.join(DEADLINE_S)
    taking.join(DEADLINE_S)
    assert isinstance(outcome[0], CopyAbortedError)
    environment.end_copy()
    assert count(environment) == 5000
    environment.close()


def test_a_copy_aborted_before_it_starts_never_runs(tmp_path: Path) -> None:
    copy = StateCopy()
    assert copy.abort()
    with pytest.raises(CopyAbortedError):
        copy.write(tmp_path / "copy", lambda _file: pytest.fail("it begins"))


def test_a_finished_copy_does_not_block_writes(tmp_path: Path) -> None:
    copy = StateCopy()
    copy.write(tmp_path / "copy", lambda file: None)
    assert copy.abort()


def test_an_aborted_snapshot_is_retried_with_a_larger_map(tmp_path: Path) -> None:
    async def run() -> None:
        store = StateStore.open(tmp_path / "state", map_bytes=MIB, boot_id=lambda: "b")
        with store.write() as batch:
            batch.raise_level(NEWEST)
        snapshots = Snapshots(tmp_path / "snapshots")
        attempts = []

        def prepare(copy_to: Any) -> Any:
            attempts.append(store.statistics().map_bytes)
            if len(attempts) < 3:
                store._environment._grow_map(attempts[-1] + 1)  # as a large write would
            return Snapshots.prepare(snapshots, copy_to)

        snapshots.prepare = prepare  # type: ignore[method-assign]
        stores = SimpleNamespace(
            store=store,
            snapshots=snapshots,
            copying=asyncio.Lock(),
            log=SimpleNamespace(synced_index=0, offset_end=0),
        )
        maintenance = MaintenanceThread()
        info = await Snapshotter(stores, maintenance).take()  # type: ignore[arg-type]
        assert len(attempts) == 3
        assert attempts == sorted(set(attempts))
        assert snapshots.newest == info
        maintenance.close()
        store.close()

    asyncio.run(run())


def test_an_io_error_fails_the_copy_and_closes_its_file(tmp_path: Path) -> None:
    files: list[int] = []

    def fail(file: int) -> None:
        files.append(file)
        raise OSError(5, "Input/output error")

    with pytest.raises(OSError, match="Input"):
        StateCopy().write(tmp_path / "copy", fail)
    with pytest.raises(OSError, match="Bad file"):
        os.fstat(files[0])
