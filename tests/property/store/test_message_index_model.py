"""The message index against a dict, with replaced units, sealing, expiry and reloading."""

import tempfile
from itertools import combinations
from pathlib import Path
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from store.state import index_buffer, index_file, keys, message_index
from store.state.index_buffer import IndexChanges
from store.state.message_index import MessageIndex

OFFSETS = 40
QUEUES = [(1, 0), (1, 1), (2, 0)]
steps = st.one_of(
    st.tuples(st.just("add"), st.sampled_from(QUEUES), st.integers(0, 30), st.integers(1, 9)),
    st.tuples(st.sampled_from(["roll", "seal", "reload"])),
)


@settings(max_examples=150, deadline=None)
@given(script=st.lists(steps, max_size=25), base=st.sampled_from([0, (1 << 40) - 500, 1 << 50]))
def test_the_newest_unit_of_each_offset_and_every_key_are_found(script, base):
    with (
        tempfile.TemporaryDirectory() as directory,
        patch.object(index_file, "UNITS_PER_VALUE", 4),
        patch.object(index_buffer, "UNITS_PER_TOTAL", 3),
        patch.object(message_index, "FILES_OPEN_MAX", 1),
    ):
        index = MessageIndex(Path(directory), 0)
        units = {queue: {} for queue in QUEUES}
        keyed = {1: [], 2: []}
        position = base
        for kind, *arguments in script:
            if kind == "add":
                queue, first, count = arguments
                changes = IndexChanges()
                stem = keys.key_stem(queue[0], b"k", unique=False)
                for offset in range(first, first + count):
                    position += 100
                    units[queue][offset] = keys.UNIT.pack(position, 1 + position * 7 % 97, offset)
                    keyed[queue[0]].insert(0, position)
                    changes.keys[len(stem) + 8].append(stem + keys.KEY_TAIL.pack(position, 5))
                run = b"".join(units[queue][offset] for offset in range(first, first + count))
                changes.units.append((queue, first, run))
                index.add(changes, index.last_index + 1, 1)
                continue
            index.roll(index.last_index + 1)
            if kind != "roll":
                index.seal()
            if kind == "reload":
                index.load(index.last_index)
        for queue in QUEUES:
            check_queue(index, queue, units[queue])
        for topic_id, expected in keyed.items():
            stem = keys.key_stem(topic_id, b"k", unique=False)
            found = index.find(topic_id, stem, begin_ms=5, end_ms=5, count_max=999)
            assert [at for step in found for at in step] == expected
            assert not list(index.find(topic_id, stem, begin_ms=6, end_ms=9, count_max=999))
        index.close()


def check_queue(index, queue, units):
    for start in range(OFFSETS):
        stop = next(offset for offset in range(start, OFFSETS + 1) if offset not in units)
        assert index.read(queue, start, OFFSETS) == b"".join(map(units.get, range(start, stop)))
    extents = list(index.extents(queue, 0, OFFSETS))
    assert [n for extent in extents for n in range(extent.first, extent.stop)] == sorted(units)
    sizes = [keys.UNIT.unpack(units[n])[1] if n in units else 0 for n in range(OFFSETS)]
    for start, stop in combinations(range(OFFSETS + 1), 2):
        assert index.message_bytes(queue, start, stop) == sum(sizes[start:stop])
    for extent in extents:
        positions = [keys.UNIT.unpack(units[n])[0] for n in range(extent.first, extent.stop)]
        covered = index.range_of(extent)
        assert positions == sorted(positions)
        assert covered.offset_min <= positions[0] <= positions[-1] <= covered.offset_max
