"""The recorded start of the log tells deleted segments from lost ones."""

from __future__ import annotations

import contextlib
from pathlib import Path
from random import Random

import pytest

from jepsen_tests.simulated_files import PowerLossError, SimulatedFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.durable_mark import FILE_NAME, encode_slot
from store.log.group_commit import ManualSyncWorker
from store.log.record import encode_record

CONFIG = StoreConfig(segment_bytes=64 << 10, disk_free_bytes_min=0)


def open_log(directory: Path, fs: SimulatedFileSystem | None = None) -> CommitLog:
    return CommitLog.open(directory, CONFIG, fs, sync_worker=ManualSyncWorker())


def filled(directory: Path, fs: SimulatedFileSystem | None = None) -> CommitLog:
    log = open_log(directory, fs)
    log.record_start(0)
    for index in range(1, 21):
        log.append(index, 1, bytes(10_000))
    log.sync()
    return log


@pytest.mark.parametrize("step_count", range(12))
def test_no_power_loss_makes_a_deletion_look_like_a_loss(step_count: int) -> None:
    fs, steps = SimulatedFileSystem(), iter(range(step_count))
    log = filled(Path("/log"), fs)

    def step(_operation: str, _path: Path) -> None:
        if next(steps, None) is None:
            raise PowerLossError

    fs.on_call = step
    with contextlib.suppress(PowerLossError):
        log.detach_old_segments(log.offset_end, log.last_index).run()
    for seed in range(8):
        with contextlib.closing(open_log(Path("/log"), fs.power_loss(Random(seed)))) as log:
            assert log.recorded_start is None or log.recorded_start >= log.offset_min


def test_a_reset_records_the_start(tmp_path: Path) -> None:
    with contextlib.closing(filled(tmp_path)) as log:
        log.reset_to(bytes(encode_record(10**6, 99, 2, b"first")))
    with contextlib.closing(open_log(tmp_path)) as log:
        assert log.recorded_start == log.offset_min == 10**6


def test_a_write_by_an_older_release_voids_the_start(tmp_path: Path) -> None:
    with contextlib.closing(filled(tmp_path)) as log:
        end = log.offset_end
    with (tmp_path / FILE_NAME).open("r+b") as file:
        file.write(encode_slot(1000, end))
    with contextlib.closing(open_log(tmp_path)) as log:
        assert log.recorded_start is None
