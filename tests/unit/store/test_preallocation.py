"""Zero filling ahead of small log writes: when it happens, and that records stay intact."""

import pytest

from store.filesystem import OsFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.preallocation import FILL_BYTES, SMALL_BYTES, SMALL_COUNT, ZeroFill

pytestmark = pytest.mark.real_disk


def fills(sizes, fill=None, capacity=1 << 30):
    """Return the ranges that are zero-filled for segment writes of the given sizes."""
    fill, end, found = fill or ZeroFill(), 0, []
    for size in sizes:
        end += size
        if zeros := fill.after(end - size, end, capacity):
            found.append((end, end + zeros))
    return found


def test_small_writes_zero_fill_each_range_once():
    first = SMALL_COUNT * 1024
    assert fills([1024] * 1000, capacity=1_024_000) == [
        (start, min(start + FILL_BYTES, 1_024_000)) for start in range(first, 1_024_000, FILL_BYTES)
    ]


def test_small_writes_among_large_ones_trigger_no_fill():
    assert fills(([100] * (SMALL_COUNT - 1) + [SMALL_BYTES + 1]) * 10) == []


def test_zero_filling_restarts_in_the_next_segment():
    fill = ZeroFill()
    assert fills([1024] * 1000, fill)
    assert fills([1024], fill) == [(1024, 1024 + FILL_BYTES)]


class CountsZeros(OsFileSystem):
    zeros = 0

    def write(self, file, position, buffers):
        if not any(buffers[-1]):
            size = sum(map(len, buffers))
            assert self.read(file, position, size) == bytes(size)  # in bounds, overwrites no record
            self.zeros += len(buffers[-1])
        super().write(file, position, buffers)


async def test_the_log_stays_intact_across_segments_and_a_truncation(tmp_path):
    fs, config = CountsZeros(), StoreConfig(segment_bytes=300 * 1024)
    bodies = [b"\x10%01000d" % number for number in range(1000)]
    log = CommitLog.open(tmp_path, config, fs)
    for index, body in enumerate([*bodies[:500], *[b"\x10lost" * 200] * 200], 1):
        log.append(index, 1, body)
    log.truncate_from(501)
    for index, body in enumerate(bodies[500:], 501):
        log.append(index, 2, body)
    log.close()
    assert fs.zeros > 1_000_000

    log = CommitLog.open(tmp_path, config, fs)
    held = [bytes(log.read_entries(at + 1, 1, 4096)[0].body) for at in range(log.last_index)]
    log.close()
    assert held == bodies
