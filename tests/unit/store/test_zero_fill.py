"""Zeros ahead of small records: when they are written, and that they harm nothing."""

from store.filesystem import OsFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.preallocation import FILL_BYTES, SMALL_BYTES, SMALL_COUNT, ZeroFill


def fills(sizes, fill=None, capacity=1 << 30):
    """Returns where zeros are written while a segment gets writes of these sizes."""
    fill, end, found = fill or ZeroFill(), 0, []
    for size in sizes:
        end += size
        if zeros := fill.after(end - size, end, capacity):
            found.append((end, end + zeros))
    return found


def test_small_writes_find_zeros_that_were_written_once():
    first = SMALL_COUNT * 1024
    assert fills([1024] * 1000, capacity=1_024_000) == [
        (start, min(start + FILL_BYTES, 1_024_000)) for start in range(first, 1_024_000, FILL_BYTES)
    ]


def test_small_writes_among_large_ones_get_none():
    assert fills(([100] * (SMALL_COUNT - 1) + [SMALL_BYTES + 1]) * 10) == []


def test_the_next_segment_gets_its_own():
    fill = ZeroFill()
    assert fills([1024] * 1000, fill)
    assert fills([1024], fill) == [(1024, 1024 + FILL_BYTES)]


class CountsZeros(OsFileSystem):
    zeros = 0

    def write(self, file, position, buffers):
        if not any(buffers[-1]):
            size = sum(map(len, buffers))
            assert self.read(file, position, size) == bytes(size)  # within the file, on no record
            self.zeros += len(buffers[-1])
        super().write(file, position, buffers)


async def test_a_log_is_whole_across_segments_and_a_truncation(tmp_path):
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
