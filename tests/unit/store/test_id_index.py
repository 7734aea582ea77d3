"""Tests of the id index and its files, against a dict."""

import random
from collections import defaultdict

import pytest

from broker.disk.id_indexer import next_merge
from store.state import id_index
from store.state.id_file import KEY_SPACE, Coverage, DamagedIdFileError, IdFile, IdFileWriter
from store.state.id_index import IdBuffer, IdIndex, key_ranges


def merged(directory, parts):
    count = sum(part.id_count for part in parts)
    writer = IdFileWriter(directory, Coverage(parts[0].first_index, parts[-1].last_index, 1, count))
    for start, stop in key_ranges(count):
        writer.add(sorted(s for part in parts for s in part.slots_between(start, stop)), stop)
    writer.publish()
    writer.close()
    return IdFile(writer.path)


def written(directory, digests, first=1):
    buffer = IdBuffer(first)
    buffer.add(first, 1, digests)
    return merged(directory, [buffer])


def merge_all(index):
    while parts := next_merge(index.parts, lambda *_: True, lambda _: False, 1 << 30):
        index.insert(merged(index.directory, parts))


DIGESTS = {
    "uniform": lambda rng: rng.randbytes(16),
    "one block": lambda rng: b"\x80\0\0\0" + rng.randbytes(12),
    "the edges": lambda rng: rng.choice([b"\0", b"\xff"]) * 4 + rng.randbytes(12),
    "repeated": lambda rng: bytes([rng.randrange(5) * 50]) * 16,
}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", DIGESTS)
def test_the_index_finds_every_entry_of_an_id_across_merges(tmp_path, monkeypatch, kind, seed):
    monkeypatch.setattr(id_index, "BUFFER_IDS", 150)
    monkeypatch.setattr(id_index, "STEP_IDS", 70)
    monkeypatch.setattr("broker.disk.id_indexer.SMALL_FILE_IDS", 0)
    rng, index, model = random.Random(seed), IdIndex(tmp_path, 0), defaultdict(list)
    for entry in range(1, 120):
        digests = {DIGESTS[rng.choice([kind, "uniform"])](rng) for _ in range(rng.randrange(30))}
        index.add(entry, 1, sorted(digests))
        for digest in digests:
            model[digest].insert(0, entry)
        if rng.random() < 0.3:
            merge_all(index)
    unknown = [rng.randbytes(16) for _ in range(500)]
    found = index.candidates([*model, *unknown])
    assert found.keys() == model.keys()
    assert all(set(entries) <= set(found[digest]) for digest, entries in model.items())
    assert sum(found[digest] != entries for digest, entries in model.items()) < 30  # collisions

    index.roll()
    merge_all(index)
    assert len(index.parts) <= 4
    index.close()
    reopened = IdIndex(tmp_path, 119)
    assert reopened.candidates([*model, *unknown]) == found
    assert reopened.first_gap([(1, reopened.parts[-1].last_index)]) is None
    reopened.close()


def test_every_changed_or_missing_byte_of_a_file_is_noticed(tmp_path):
    rng = random.Random(1)
    digests = [rng.randbytes(16) for _ in range(96)]  # so many that no padding follows the slots
    (file := written(tmp_path, digests)).close()
    data = file.path.read_bytes()
    for at in range(len(data)):
        flipped = data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]
        for damaged in (flipped, data[:at], data[:at] + bytes(len(data) - at)):
            if damaged == data:
                continue
            file.path.write_bytes(damaged)
            index = IdIndex(tmp_path, 1)
            if index.files:
                with pytest.raises(DamagedIdFileError):
                    index.files[0].verify(0, KEY_SPACE)
                with pytest.raises(DamagedIdFileError):
                    index.candidates(digests)
            assert (index.rebuilt_count, index.first_gap([(1, 1)])) == (1, (1, 1))
            assert not list(tmp_path.iterdir())


def test_a_start_removes_what_an_interrupted_merge_has_left(tmp_path):
    inputs = [written(tmp_path, [bytes([entry]) * 16], entry) for entry in (1, 2, 3)]
    output = merged(tmp_path, inputs[:2])
    (tmp_path / "unfinished.new").write_bytes(b"DLI1")
    for file in (*inputs, output):
        file.close()
    index = IdIndex(tmp_path, 3)
    assert sorted(tmp_path.iterdir()) == [output.path, inputs[2].path]
    assert index.rebuilt_count == 0
    index.close()


def test_entries_that_were_not_added_are_gaps(tmp_path):
    written(tmp_path, [bytes(16)], 20).close()
    index = IdIndex(tmp_path, 10)  # a state that was restored from a snapshot
    index.may_have_gaps = False
    index.add(15, 1, [b"a" * 16])
    assert index.may_have_gaps
    assert index.first_gap([(15, 30)]) == (15, 19)
    index.add(25, 1, [b"b" * 16])
    assert index.first_gap([(20, 30)]) is None
    index.skip_to(40)
    assert index.first_gap([(20, 25), (30, 50)]) == (30, 40)
    index.keep_only(lambda _: False)
    assert index.first_gap([(20, 25)]) == (20, 20)


def test_the_number_of_files_and_the_work_of_merging_stay_logarithmic():
    class File:
        def __init__(self, id_count):
            self.id_count = id_count

    parts, work, most, unit = [], 0, 0, id_index.BUFFER_IDS
    for _ in range(4000):  # 262 million ids
        parts.append(IdBuffer(1))
        parts[-1].id_count = unit
        while group := next_merge(parts, lambda *_: True, lambda _: False, 1 << 26):
            at = parts.index(group[0])
            parts[at : at + len(group)] = [File(sum(part.id_count for part in group))]
            work += parts[at].id_count
        most = max(most, len(parts))
    assert most <= 8
    assert work <= 9 * 4000 * unit
