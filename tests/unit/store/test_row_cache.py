"""Cached lookups give the committed rows."""

from contextlib import closing, suppress
from random import Random

from store.state import row_cache
from store.state.feature_tables import LITE, POP
from store.state.row_cache import RowCache
from store.state.state_store import StateStore


def test_repeated_lookups_follow_commits_and_ignore_aborted_batches(tmp_path, monkeypatch):
    monkeypatch.setattr(row_cache, "BYTES_MAX", 100_000)
    random, tables = Random(1), {LITE: {}, POP: {}}

    def some_key(length_min):
        return bytes(random.choices(b"ab", k=random.randint(length_min, 3)))

    with closing(StateStore.open(tmp_path)) as store:
        for step in range(1000):
            name, key = random.choice((LITE, POP)), some_key(1)
            rows, value = tables[name], random.choice((None, b"%d" % step))
            with suppress(InterruptedError), store.write() as batch:
                if value is None:
                    batch.rows.delete(name, key)
                else:
                    batch.rows.put(name, key, value)
                if random.random() < 0.2:
                    raise InterruptedError
                rows[key] = value
            for _ in range(10):
                key, prefix, limit = some_key(1), some_key(0), random.choice((None, 1))
                start = random.choice((b"", b"ab"))
                assert store.rows.get(name, key) == rows.get(key)
                found = [
                    (k, v) for k, v in rows.items() if v and k.startswith(prefix) and k >= start
                ]
                scanned = store.rows.scan(name, prefix, start=start, limit=limit)
                assert scanned == sorted(found)[:limit]
                scanned.clear()  # the caller owns the list


def test_the_cache_is_bounded():
    cache = RowCache()
    for number in range(20_000):
        cache.put_value(POP, b"%d" % number, bytes(1000))
    assert 0 < 1000 * len(cache.values) <= row_cache.BYTES_MAX
