"""CommitLog head truncation: deleting the oldest segments, and recovery after a crash."""

from __future__ import annotations

import contextlib
from pathlib import Path
from random import Random

import pytest

from dledger.errors import OffsetOutOfRangeError
from jepsen_tests.simulated_files import PowerLossError, SimulatedFileSystem
from store.log.commit_log import CommitLog
from store.log.config import KIB, StoreConfig
from store.log.index_file import SUFFIX
from store.log.record import encode_record
from store.log.segment import segment_name
from tests.support.workers import InlineSyncWorker

CONFIG = StoreConfig(segment_bytes=64 * KIB, disk_free_bytes_min=0)
DIRECTORY = Path("/log")


def opened(fs: SimulatedFileSystem) -> CommitLog:
    return CommitLog.open(DIRECTORY, CONFIG, fs, sync_worker=InlineSyncWorker())


def filled(fs: SimulatedFileSystem, last: int = 400) -> CommitLog:
    log = opened(fs)
    for index in range(1, last + 1):
        log.append(index, 1 + index // 100, b"%08d" % index * 100)
    log.sync()
    return log


def check(log: CommitLog, last: int = 400) -> None:
    index = log.first_index
    while index <= last:
        entries = log.read_entries(index, 100, 1 << 20)
        assert entries[0].index == index
        for entry in entries:
            assert bytes(entry.body) == b"%08d" % entry.index * 100
            assert log.term_at(entry.index) == 1 + entry.index // 100
        index = entries[-1].index + 1
    assert log.last_index == last


def test_whole_segments_are_deleted_and_offsets_are_unchanged() -> None:
    fs = SimulatedFileSystem()
    log = filled(fs)
    segments = log.segments()
    assert len(segments) >= 4
    removal = log.detach_old_segments(segments[2].base + 10, log.last_index)
    assert removal is not None
    removal.run()
    assert (log.first_index, log.offset_min) == (segments[2].first_index, segments[2].base)
    assert log.size_bytes == log.offset_end - segments[2].base
    assert log.term_at(segments[1].last_index) is None
    assert log.read_entries(segments[1].last_index, 10, 1000) == []
    with pytest.raises(OffsetOutOfRangeError):
        log.read(segments[1].base, 10)
    check(log)
    end = log.offset_end
    log.close()
    log = opened(fs)
    assert (log.first_index, log.offset_min) == (segments[2].first_index, segments[2].base)
    assert log.offset_end == end
    check(log)
    log.append(401, 9, b"more")
    log.sync()
    log.truncate_from(300)
    assert log.last_index == 299
    log.close()


def test_segments_still_needed_are_kept() -> None:
    fs = SimulatedFileSystem()
    log = filled(fs)
    segments = log.segments()
    end = log.offset_end
    assert log.detach_old_segments(segments[0].end - 1, log.last_index) is None
    assert log.detach_old_segments(end, segments[0].last_index) is None
    assert log.detach_old_segments(end, 0) is None
    # The segment with the given entry is kept, and so is the active segment.
    removal = log.detach_old_segments(end, segments[1].last_index + 1)
    assert removal is not None
    assert removal.segments == segments[:2]
    removal.run()
    removal = log.detach_old_segments(end + 1, log.last_index + 1)
    assert removal is not None
    removal.run()
    assert log.segments() == []
    assert log.last_index == 400
    check(log)
    log.close()
    log = opened(fs)
    check(log)
    log.close()


def test_the_tail_cache_drops_deleted_entries() -> None:
    fs = SimulatedFileSystem()
    log = filled(fs)
    assert log.statistics().tail_cache_count == 400
    removal = log.detach_old_segments(log.offset_end, log.last_index)
    assert removal is not None
    assert log.statistics().tail_cache_count == log.last_index - log.first_index + 1
    assert log.term_at(1) is None
    log.close()


@pytest.mark.parametrize("seed", range(30))
def test_a_power_cut_at_any_point_leaves_no_gap(seed: int) -> None:
    chance = Random(seed)
    fs = SimulatedFileSystem()
    log = filled(fs)
    segments = log.segments()
    removal = log.detach_old_segments(segments[3].base, log.last_index)
    assert removal is not None
    left = chance.randrange(10)

    def call(_operation: str, _path: Path) -> None:
        nonlocal left
        left -= 1
        if left < 0:
            raise PowerLossError

    fs.on_call = call
    with contextlib.suppress(PowerLossError):
        removal.run()
    fs = fs.power_loss(chance)
    log = opened(fs)
    assert log.first_index in {facts.first_index for facts in segments[:4]}
    check(log)
    log.close()


def test_the_next_open_deletes_detached_segments_after_a_crash() -> None:
    fs = SimulatedFileSystem()
    log = filled(fs)
    segments = log.segments()
    assert log.detach_old_segments(segments[3].base, log.last_index) is not None
    log = opened(fs.process_death())
    assert log.first_index == segments[3].first_index
    check(log)
    log.close()


def test_a_pending_removal_is_harmless_after_a_reset() -> None:
    fs = SimulatedFileSystem()
    log = filled(fs)
    removal = log.detach_old_segments(log.offset_end, log.last_index)
    assert removal is not None
    log.reset_to(encode_record(5_000_000, 900, 9, b"first"))
    removal.run()
    assert (log.first_index, log.last_index) == (900, 900)
    log.close()
    log = opened(fs)
    assert log.read_entries(900, 1, 1)[0].body == b"first"
    log.close()


def test_reset_works_without_space_for_a_whole_segment() -> None:
    fs = SimulatedFileSystem(capacity_bytes=100 * KIB)
    log = opened(fs)
    log.append(1, 1, bytes(1000))
    log.sync()
    fs.capacity_bytes = 32 * KIB  # other files took the remaining space
    log.reset_to(encode_record(5_000_000, 900, 9, b"first"))
    fs.capacity_bytes = 100 * KIB
    log.append(901, 9, b"second")
    log.close()
    log = opened(fs)
    assert [log.read_entries(index, 1, 1)[0].body for index in (900, 901)] == [b"first", b"second"]
    log.close()


def test_a_segment_mapped_before_sealing_is_read_without_its_index() -> None:
    fs = SimulatedFileSystem()
    config = StoreConfig(segment_bytes=64 * KIB, disk_free_bytes_min=0, tail_cache_bytes=0)
    log = CommitLog.open(DIRECTORY, config, fs, sync_worker=InlineSyncWorker())
    for index in range(1, 101):
        log.append(index, 1 + index // 100, b"%08d" % index * 100)
        assert log.read_entries(index, 1, 1)[0].index == index  # maps the allocated size
    log.sync()
    assert log.segments()
    for facts in log.segments():
        fs.remove(DIRECTORY / (segment_name(facts.base) + SUFFIX))
    check(log, 100)
    log.close()
