"""The recorded start of the log tells deleted segments from lost ones."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from jepsen_tests.simulated_files import PowerLossError, SimulatedFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.durable_mark import FILE_NAME, encode_slot
from store.log.head_removal import COPY_NAME
from store.log.raw_records import RawRecords, RecordId, identify
from store.log.record import encode_record
from tests.support.workers import ManualSyncWorker

CONFIG = StoreConfig(segment_bytes=64 << 10, disk_free_bytes_min=0)


def open_log(directory: Path, fs: SimulatedFileSystem | None = None) -> CommitLog:
    return CommitLog.open(directory, CONFIG, fs, sync_worker=ManualSyncWorker())


def filled(directory: Path, fs: SimulatedFileSystem | None = None, count: int = 20) -> CommitLog:
    log = open_log(directory, fs)
    log.record_start(0)
    for index in range(1, count + 1):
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


def record_id(log: CommitLog, index: int) -> RecordId:
    return identify(log.read_entries(index, 1, 1)[0].record)


async def run_inline(work: Callable[[], None]) -> None:
    work()


@pytest.mark.parametrize("is_open", [True, False])
@pytest.mark.parametrize("count", [4, 20], ids=["active", "sealed"])
async def test_no_power_loss_during_a_head_removal_loses_a_record(
    count: int, is_open: bool
) -> None:
    directory, is_done = Path("/log"), False
    for step_count in range(100):
        fs, steps = SimulatedFileSystem(), iter(range(step_count))
        log = filled(directory, fs, count)
        first = record_id(log, 3)
        if not is_open:
            log.close()

        def step(_operation: str, _path: Path, steps: Iterator[int] = steps) -> None:
            if next(steps, None) is None:
                raise PowerLossError

        fs.on_call = step
        with contextlib.suppress(PowerLossError):
            if is_open:
                (await log.detach_head(first, run_inline)).run()
            else:
                RawRecords(fs, directory, CONFIG.record_bytes_max).remove_before(first.offset)
            is_done = True
        for seed in range(4):
            disk = fs.power_loss(Random(seed))
            with contextlib.closing(open_log(directory, disk)) as log:
                assert log.first_index in ((3,) if is_done else (1, 3)), (step_count, seed)
                assert log.recorded_start >= log.offset_min
                assert (log.last_index, log.verify().problem) == (count, None)
                assert COPY_NAME not in disk.list_directory(directory)
        if is_done:
            return
    pytest.fail("the removal never ends")


async def test_a_log_is_read_and_written_after_a_head_removal(tmp_path: Path) -> None:
    with contextlib.closing(filled(tmp_path, count=4)) as log:
        first = record_id(log, 3)
        (await log.detach_head(first, run_inline)).run()
        assert (log.first_index, log.offset_min, log.term_at(2)) == (3, first.offset, None)
        log.truncate_from(4)
        log.append(4, 2, b"next")
        assert [entry.term for entry in log.read_entries(3, 10, 1 << 20)] == [1, 2]
        assert log.verify().problem is None


async def test_a_head_removal_yields_to_a_truncation(tmp_path: Path) -> None:
    async def run_and_truncate(work: Callable[[], None]) -> None:
        work()
        log.truncate_from(4)

    with contextlib.closing(filled(tmp_path, count=4)) as log:
        assert await log.detach_head(record_id(log, 3), run_and_truncate) is None
        assert (log.first_index, log.last_index) == (1, 3)
        assert not (tmp_path / COPY_NAME).exists()
