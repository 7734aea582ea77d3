"""Cached lookups give the current rows."""

import tracemalloc
from contextlib import closing, suppress
from random import Random

import pytest

from store.state import feature_tables
from store.state.feature_tables import LITE, POP
from store.state.lmdb_env import LmdbEnvironment
from store.state.state_store import StateStore


@pytest.fixture
def store(tmp_path):
    with closing(StateStore.open(tmp_path)) as opened:
        yield opened


@pytest.mark.parametrize("cache_bytes", [500, 4000, 100_000])
def test_lookups_follow_commits_and_ignore_aborted_batches(store, monkeypatch, cache_bytes):
    monkeypatch.setattr(feature_tables, "CACHE_BYTES_MAX", cache_bytes)
    monkeypatch.setattr(feature_tables, "_CACHED_READ_BYTES_MAX", 1000)
    random, tables = Random(cache_bytes), {LITE: {}, POP: {}}

    def some_key(length_min):
        return bytes(random.choices(b"\0a\xff", k=random.randint(length_min, 3)))

    def check(reader, name, rows):
        for _ in range(random.randrange(4)):
            key, prefix, start = some_key(1), some_key(0), random.choice((b"", some_key(1)))
            assert reader.get(name, key) == rows.get(key)
            found = [row for row in rows.items() if row[0].startswith(prefix) and row[0] >= start]
            limit = random.choice((None, 0, 1, 3))
            scanned = reader.scan(name, prefix, start=start, limit=limit)
            assert scanned == sorted(found)[:limit]
            scanned.clear()  # the caller owns the list

    for step in range(1500):
        name = random.choice((LITE, POP))
        rows = dict(tables[name])
        with suppress(InterruptedError), store.write() as batch:
            for _ in range(random.randrange(4)):
                key, value = some_key(1), random.choice((None, None, b"", b"%d" % step))
                if value is None:
                    batch.rows.delete(name, key)
                    rows.pop(key, None)
                else:
                    batch.rows.put(name, key, value)
                    rows[key] = value
                check(batch.rows, name, rows)
            if random.random() < 0.05:
                batch.raise_level(batch.level + 1)  # needs a transaction
            if random.random() < 0.05:
                raise InterruptedError
            tables[name] = rows
        if random.random() < 0.1:
            store.flush()
        check(store.rows, name, tables[name])


def test_a_range_that_was_read_needs_no_lookup_after_it_has_changed(store, monkeypatch):
    assert store.rows.scan(POP, b"a") == []
    with store.write() as batch:
        batch.rows.put(POP, b"a1", b"x")
    store.flush()
    with monkeypatch.context() as patch:
        patch.delattr(LmdbEnvironment, "read")
        assert store.rows.scan(POP, b"a") == [(b"a1", b"x")]
        assert store.rows.get(POP, b"a2") is None


def test_the_cache_is_bounded(store, monkeypatch):
    monkeypatch.setattr(feature_tables, "CACHE_BYTES_MAX", 100_000)
    keys = [b"%d" % number for number in range(1000)]
    tracemalloc.start()
    try:
        for key in keys:
            with store.write() as batch:
                assert batch.rows.get(POP, key) is None
                batch.rows.put(POP, key, bytes(5000))
        assert all(store.rows.get(POP, key) for key in keys)
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()
