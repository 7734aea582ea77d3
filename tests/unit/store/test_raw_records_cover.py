"""A repair of missing segments creates none that is larger than the log's own."""

from store.filesystem import OsFileSystem
from store.log.raw_records import RawRecords
from store.log.segment import segment_name

MIB = 1 << 20


def test_a_repair_does_not_merge_missing_segments(tmp_path):
    (tmp_path / segment_name(0)).write_bytes(bytes(6 * MIB))
    files = RawRecords(OsFileSystem(), tmp_path, MIB)
    for offset in range(6 * MIB, 20 * MIB, MIB):
        files.cover(offset, MIB)
        files.write(offset, bytes(MIB))
    assert [path.stat().st_size // MIB for path in sorted(tmp_path.iterdir())] == [6, 6, 6, 2]
