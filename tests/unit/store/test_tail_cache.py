"""TailCache keeps exactly the newest entries under random appends and truncations."""

from __future__ import annotations

from random import Random

import pytest

from store.log import tail_cache
from store.log.record import LogEntry, encode_record
from store.log.tail_cache import TailCache


@pytest.mark.parametrize("seed", range(10))
def test_lookups_find_exactly_the_cached_entries(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tail_cache, "_COMPACT_AT", 5)
    random, cache = Random(seed), TailCache(8000)
    entries: dict[int, tuple[int, bytes]] = {}  # index -> (offset, record)
    last = offset = most = 0
    for _ in range(300):
        action = random.random()
        if action < 0.85:
            last += 1
            body = bytes(random.randrange(200))
            record = encode_record(offset, last, 1, body)
            cache.add(LogEntry(last, 1, memoryview(body), memoryview(record)), offset)
            entries[last] = (offset, record)
            offset += len(record)
        elif action < 0.95 and last:
            last -= random.randrange(min(last, 9))
            cache.truncate_from(last)
            for index in [index for index in entries if index >= last]:
                offset = min(offset, entries.pop(index)[0])
            last -= 1
        else:
            cache.drop_before(last - random.randrange(9))
        held = [index for index in entries if cache.get(index) is not None]
        most = max(most, len(held))
        assert held == sorted(entries)[len(entries) - len(held) :], "the newest ones"
        for index in held:
            begin, record = entries[index]
            found = cache.get(index)
            assert found is not None and bytes(found.record) == record
            for place in (begin, begin + len(record) - 1):
                assert cache.find(place) == (found, begin)
        below = entries[held[0]][0] - 1 if held else offset
        assert cache.find(below) is None
    assert most > 10
