"""CommitLog recovery: torn tails are truncated, and corruption is rejected."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from dledger.errors import Corruption, CorruptRecordError
from jepsen_tests.simulated_files import SimulatedFileSystem
from store.log.commit_log import CommitLog
from store.log.config import KIB, StoreConfig
from store.log.durable_mark import FILE_NAME as MARK_NAME
from store.log.durable_mark import DurableMark
from store.log.record import HEADER_BYTES, encode_record
from store.log.segment import parse_segment_name, segment_name
from store.log.verify import verify_directory
from tests.support.workers import ManualSyncWorker

CONFIG = StoreConfig(segment_bytes=64 * KIB, disk_free_bytes_min=0)
LOG = Path("/log")
SIZES = [0, 1, 10, 100, 37]
SYNCED = 3


def open_log(path: Path, fs: SimulatedFileSystem | None = None) -> CommitLog:
    return CommitLog.open(path, CONFIG, fs, sync_worker=ManualSyncWorker())


def bodies(log: CommitLog) -> list[bytes]:
    found: list[bytes] = []
    while len(found) < log.last_index:
        found += [bytes(e.body) for e in log.read_entries(len(found) + 1, 100, 1 << 30)]
    return found


def body_of(index: int, size: int) -> bytes:
    return bytes((index * 31 + place) % 251 + 1 for place in range(size))


BODIES = [body_of(index, size) for index, size in enumerate(SIZES, 1)]
STARTS = [sum(HEADER_BYTES + size for size in SIZES[:place]) for place in range(len(SIZES) + 1)]


def half_synced() -> SimulatedFileSystem:
    """Return the disk after a process crash with five records, three of them synced."""
    fs = SimulatedFileSystem()
    log = open_log(LOG, fs)
    for index, body in enumerate(BODIES, 1):
        log.append(index, 1, body)
        if index == SYNCED:
            log.sync()
    return fs.process_death()


def damaged(position: int, replacement: bytes) -> SimulatedFileSystem:
    fs = half_synced()
    file = fs.open(LOG / segment_name(0))
    fs.write(file, position, [replacement])
    fs.sync(file)
    fs.close(file)
    return fs


def expect_corruption(fs: SimulatedFileSystem, offset: int) -> CorruptRecordError:
    with pytest.raises(CorruptRecordError) as caught:
        open_log(LOG, fs)
    assert caught.value.physical_offset == offset
    assert caught.value.path == str(LOG / segment_name(0))
    assert "must be rebuilt" in str(caught.value)
    with pytest.raises(CorruptRecordError):  # the first attempt repaired nothing
        open_log(LOG, fs)
    report = verify_directory(LOG, CONFIG, fs)
    assert report.problem is not None and report.problem.physical_offset == offset
    return caught.value


def test_all_written_records_survive_the_process() -> None:
    assert bodies(open_log(LOG, half_synced())) == BODIES


@pytest.mark.parametrize("fill", [b"\0", b"\xff", b"\x44"], ids=["zeros", "ones", "garbage"])
def test_the_tail_cut_at_every_byte(fill: bytes) -> None:
    """A cut above the durable mark recovers a prefix; a cut below it is corruption."""
    for cut in range(STARTS[-1]):
        fs = damaged(cut, fill * (STARTS[-1] - cut))
        whole = max(place for place in range(len(STARTS)) if STARTS[place] <= cut)
        if whole < SYNCED:
            expect_corruption(fs, STARTS[whole])
            continue
        log = open_log(LOG, fs)
        assert bodies(log) == BODIES[:whole], cut
        log.append(whole + 1, 2, b"new")
        log.close()
        assert bodies(open_log(LOG, fs)) == [*BODIES[:whole], b"new"]


def test_the_file_cut_at_every_byte(tmp_path: Path) -> None:
    for cut in range(STARTS[-1] + 1):
        fs = half_synced()
        file = fs.open(LOG / segment_name(0))
        fs.truncate(file, cut)
        whole = max(place for place in range(len(STARTS)) if STARTS[place] <= cut)
        if whole < SYNCED:
            expect_corruption(fs, STARTS[whole])
        else:
            assert bodies(open_log(LOG, fs)) == BODIES[:whole]


def test_every_bit_flipped() -> None:
    """A flipped bit is corruption in a synced record, and a torn tail otherwise."""
    for position in range(STARTS[-1]):
        whole = max(place for place in range(len(STARTS)) if STARTS[place] <= position)
        for bit in range(8) if position < STARTS[2] else (position % 8,):
            fs = half_synced()
            fs.flip_bit(LOG / segment_name(0), position, bit)
            if whole < SYNCED:
                expect_corruption(fs, STARTS[whole])
            else:
                assert bodies(open_log(LOG, fs)) == BODIES[:whole]


@pytest.mark.parametrize("whole", range(5))
def test_without_a_mark_a_later_valid_record_means_corruption(whole: int) -> None:
    fs = damaged(STARTS[whole] + 9, b"\xee")
    fs.remove(LOG / MARK_NAME)
    if whole < 4:
        expect_corruption(fs, STARTS[whole])
    else:
        assert bodies(open_log(LOG, fs)) == BODIES[:4]


def test_without_a_mark_an_undamaged_log_opens() -> None:
    fs = half_synced()
    fs.remove(LOG / MARK_NAME)
    log = open_log(LOG, fs)
    assert bodies(log) == BODIES
    log.close()
    assert DurableMark.peek(fs, LOG) == STARTS[-1]


@pytest.mark.parametrize("slot", [0, 1])
def test_a_damaged_mark_slot_is_ignored(slot: int) -> None:
    fs = half_synced()
    fs.flip_bit(LOG / MARK_NAME, slot * 4096 + 17)
    assert bodies(open_log(LOG, fs)) == BODIES


def test_records_embedded_in_a_body_are_not_recovered() -> None:
    """Without a mark, the scan must not mistake a message that contains a log for records."""
    inner = b"".join(encode_record(offset, 1, 1, b"x") for offset in (0, 41, 82, 500))
    fs = SimulatedFileSystem()
    log = open_log(LOG, fs)
    log.append(1, 1, b"first")
    end = log.offset_end
    log.append(2, 1, inner)
    log.close()
    fs.remove(LOG / MARK_NAME)
    fs.flip_bit(LOG / segment_name(0), end + 8)
    assert bodies(open_log(LOG, fs)) == [b"first"]


def test_truncated_records_never_reappear() -> None:
    """A stale valid record is ignored even if it starts exactly where a new record ends."""
    fs = damaged(STARTS[3] + 5, b"\xff")  # record 4 torn, record 5 valid
    log = open_log(LOG, fs)
    assert log.last_index == 3
    log.append(4, 1, bytes(SIZES[3]))  # same size as the torn record
    fs = fs.process_death()
    log = open_log(LOG, fs)
    assert bodies(log) == [*BODIES[:3], bytes(SIZES[3])]
    assert not any(fs.content(LOG / segment_name(0))[STARTS[4] :])


def test_segments_after_a_torn_record_are_removed() -> None:
    fs = SimulatedFileSystem()
    log = open_log(LOG, fs)
    while log.offset_end < 2 * CONFIG.segment_bytes:
        log.append(log.last_index + 1, 1, bytes(1000))
    fs = fs.process_death()
    fs.flip_bit(LOG / segment_name(0), 10 * (HEADER_BYTES + 1000) + HEADER_BYTES)
    log = open_log(LOG, fs)
    assert log.last_index == 10
    names = [name for name in fs.list_directory(LOG) if parse_segment_name(name) is not None]
    assert names == [segment_name(0)]


@pytest.mark.parametrize(
    ("position", "data", "reason"),
    [
        pytest.param(0, b"X", Corruption.BAD_MAGIC, id="magic"),
        pytest.param(0, b"\0\0\0\0", Corruption.BAD_MAGIC, id="blank"),
        pytest.param(4, b"\xff", Corruption.BAD_CHECKSUM, id="checksum"),
        pytest.param(8, b"\x7f", Corruption.BAD_LENGTH, id="length beyond the limit"),
        pytest.param(9, b"\x20", Corruption.TRUNCATED_BODY, id="length beyond the file"),
        pytest.param(16, encode_record(1, 1, 1, b"")[16:24], Corruption.BAD_CHECKSUM, id="offset"),
        pytest.param(0, encode_record(41, 1, 1, b""), Corruption.BAD_SEQUENCE, id="moved"),
        pytest.param(0, encode_record(0, 0, 1, b""), Corruption.BAD_SEQUENCE, id="index zero"),
    ],
)
def test_the_corruption_reason_is_reported(position: int, data: bytes, reason: Corruption) -> None:
    assert expect_corruption(damaged(position, data), 0).reason is reason


@pytest.fixture(scope="module")
def many_segments(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("log")
    log = CommitLog.open(path, CONFIG, sync_worker=ManualSyncWorker())
    for index in range(1, 301):
        log.append(index, 1 + index // 100, body_of(index, 1000))
    log.close()
    return path


@pytest.fixture
def copy(many_segments: Path, tmp_path: Path) -> Path:
    shutil.copytree(many_segments, tmp_path / "log")
    return tmp_path / "log"


def flip(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 0x10
    path.write_bytes(data)


def segments_of(path: Path) -> list[Path]:
    return sorted(file for file in path.iterdir() if file.name.isdigit())


def test_damage_in_a_sealed_segment_is_found_when_read(copy: Path) -> None:
    """Opening skips sealed segments, so that its duration is independent of the log size."""
    flip(segments_of(copy)[1], 5 * 1040 + 500)
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    base = int(segments_of(copy)[1].name)
    bad = base // 1040 + 1 + 5
    assert log.read_entries(bad - 1, 1, 1)[0].body == body_of(bad - 1, 1000)
    for read in (
        lambda: log.read_entries(bad, 1, 1),
        lambda: log.read_records(bad - 2, 10_000),
        lambda: log.read((bad - 1) * 1040 + 50, 10),
    ):
        with pytest.raises(CorruptRecordError) as caught:
            read()
        assert caught.value.physical_offset == base + 5 * 1040
    assert log.read_entries(bad + 1, 1, 1)[0].body == body_of(bad + 1, 1000)
    report = log.verify()
    assert report.problem is not None
    assert report.problem.physical_offset == base + 5 * 1040
    assert report.problem.reason is Corruption.BAD_CHECKSUM
    assert report.record_count == bad - 1
    log.close()


def test_no_term_is_taken_from_a_damaged_record(copy: Path) -> None:
    """A wrong term would look like a conflict and make a follower truncate acked entries."""
    second = segments_of(copy)[1]
    base = int(second.name)
    bad = base // 1040 + 1 + 5
    flip(second, 5 * 1040 + HEADER_BYTES - 1)
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    assert log.term_at(bad - 1) == 1 + (bad - 1) // 100
    with pytest.raises(CorruptRecordError) as caught:
        log.term_at(bad)
    assert caught.value.physical_offset == base + 5 * 1040
    log.close()
    # A damaged first record must not determine the terms of the previous segment either.
    third = segments_of(copy)[2]
    header = bytearray(third.read_bytes()[:HEADER_BYTES])
    first = int(third.name) // 1040 + 1
    assert header[-1] == 2
    header[-1] = 1  # suggests that the second segment has a single term
    third.write_bytes(bytes(header) + third.read_bytes()[HEADER_BYTES:])
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    assert log.term_at(first - 1) == 2
    with pytest.raises(CorruptRecordError):
        log.term_at(first)
    log.close()


def test_truncation_removes_a_damaged_record(copy: Path) -> None:
    second = segments_of(copy)[1]
    first = int(second.name) // 1040 + 1
    flip(second, 5 * 1040 + 500)
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    log.truncate_from(first + 5)
    log.append(first + 5, 9, b"in its place")
    assert [log.term_at(index) for index in (first + 4, first + 5)] == [1 + (first + 4) // 100, 9]
    log.close()


def test_damage_in_the_newest_segment_is_rejected(copy: Path) -> None:
    newest = segments_of(copy)[-1]
    flip(newest, 3 * 1040 + 1)
    with pytest.raises(CorruptRecordError) as caught:
        CommitLog.open(copy, CONFIG)
    assert caught.value.path == str(newest)
    assert caught.value.physical_offset == int(newest.name) + 3 * 1040


@pytest.mark.parametrize("which", [1, 3, -1])
def test_a_missing_segment_is_rejected(copy: Path, which: int) -> None:
    segments_of(copy)[which].unlink()
    with pytest.raises(CorruptRecordError):
        CommitLog.open(copy, CONFIG)
    assert verify_directory(copy, CONFIG).problem is not None


def test_a_log_with_all_segments_missing_is_rejected(copy: Path) -> None:
    for path in segments_of(copy):
        path.unlink()
    with pytest.raises(CorruptRecordError) as caught:
        CommitLog.open(copy, CONFIG)
    assert caught.value.reason is Corruption.MISSING_SEGMENT


def test_a_truncated_sealed_segment_is_rejected(copy: Path) -> None:
    victim = segments_of(copy)[2]
    victim.write_bytes(victim.read_bytes()[:-1])
    with pytest.raises(CorruptRecordError) as caught:
        CommitLog.open(copy, CONFIG)
    assert caught.value.path == str(victim)


@pytest.mark.parametrize("damage", ["missing", "empty", "flipped", "short", "foreign"])
def test_a_missing_or_damaged_index_file_is_rebuilt(copy: Path, damage: str) -> None:
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    assert log.read_entries(70, 1, 1)[0].body == body_of(70, 1000)
    log.close()
    index = Path(f"{segments_of(copy)[1]}.index")
    before = index.read_bytes()
    if damage == "missing":
        index.unlink()
    elif damage == "empty":
        index.write_bytes(b"")
    elif damage == "flipped":
        flip(index, 60)
    elif damage == "short":
        index.write_bytes(before[:-4])
    else:
        index.write_bytes(Path(f"{segments_of(copy)[2]}.index").read_bytes())
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    assert [log.read_entries(i, 1, 1)[0].body for i in range(1, 301)] == [
        body_of(i, 1000) for i in range(1, 301)
    ]
    assert index.read_bytes() == before
    log.close()


def test_foreign_files_are_left_alone(copy: Path) -> None:
    (copy / "notes.txt").write_text("keep me")
    (copy / f"{segment_name(777)}.index").write_text("orphan")
    (copy / f"{segment_name(0)}.index.tmp").write_text("half made")
    CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker()).close()
    assert (copy / "notes.txt").read_text() == "keep me"
    assert not (copy / f"{segment_name(777)}.index").exists()
    assert not (copy / f"{segment_name(0)}.index.tmp").exists()


def test_verify_reports_progress_and_a_torn_tail(copy: Path) -> None:
    seen: list[tuple[int, int]] = []
    report = verify_directory(copy, CONFIG, progress=lambda done, total: seen.append((done, total)))
    assert report.problem is None and report.torn_tail_at is None
    assert (report.record_count, report.size_bytes) == (300, 300 * 1040)
    assert len(seen) == len(segments_of(copy)) and seen == sorted(seen)
    newest = segments_of(copy)[-1]
    with newest.open("r+b") as file:
        file.seek(300 * 1040 - int(newest.name))
        file.write(b"half a record")
    report = verify_directory(copy, CONFIG)
    assert report.problem is None and report.torn_tail_at == 300 * 1040


def test_a_vote_is_corrected_after_one_flipped_bit_and_rejected_after_two(copy: Path) -> None:
    log = CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker())
    log.save_vote(12, "broker-a-2")
    log.close()
    vote = copy / "vote"
    good = vote.read_bytes()
    for position in range(18 + len("broker-a-2")):
        flip(vote, position)
        CommitLog.open(copy, CONFIG, sync_worker=ManualSyncWorker()).close()
        assert vote.read_bytes() == good
        flip(vote, position)
        flip(vote, (position + 1) % 28)
        with pytest.raises(CorruptRecordError, match="vote"):
            CommitLog.open(copy, CONFIG)
        vote.write_bytes(good)
    vote.write_bytes(good[:27])
    with pytest.raises(CorruptRecordError):
        CommitLog.open(copy, CONFIG)
