"""Tests of the replicated summary of the ids in the log, against a list of their rows."""

import random
from contextlib import closing

import pytest

from broker.replicated import id_ranges
from broker.replicated.id_ranges import Ids
from store.state.feature_tables import DEDUP_IDS, RowChanges, RowReader
from store.state.lmdb_env import MAP_BYTES_MAX, MAP_BYTES_MIN, LmdbEnvironment

HOUR_MS = 3_600_000


@pytest.fixture
def rows(tmp_path):
    sizes = {"map_bytes": MAP_BYTES_MIN, "map_bytes_max": MAP_BYTES_MAX}
    with closing(LmdbEnvironment(tmp_path, database_names=(DEDUP_IDS,), **sizes)) as environment:
        yield RowChanges(RowReader(environment))


def expire(rows, now_ms):
    while id_ranges.has_expired(rows, now_ms):
        id_ranges.expire(rows, now_ms)


@pytest.mark.parametrize("seed", range(20))
def test_every_live_id_stays_in_a_range_until_it_expires(rows, monkeypatch, seed):
    monkeypatch.setattr(id_ranges, "RANGE_BYTES_MIN", 1500)
    rng, now_ms, logged, topics = random.Random(seed), 0, [], [1, 2, 3]
    for index in range(1, 400):
        now_ms += rng.choice([0, 10, 60_000, 600_000])
        logged = [(at, ids) for at, ids in logged if ids.expires_ms > now_ms]
        action, oldest = rng.random(), id_ranges.ranges(rows, 1)
        if action < 0.02:
            gone = topics.pop(rng.randrange(3))
            topics.append(index + 3)
            id_ranges.drop_topic(rows, gone)
            logged = [(at, ids) for at, ids in logged if ids.topic_id != gone]
        elif action < 0.2 and oldest:
            first = oldest[0].first_index
            stop = rng.randint(first, oldest[0].last_index) + 1
            moved = [ids for at, ids in logged if first <= at < stop]
            id_ranges.release(rows, first, stop, moved)
            for ids in moved:
                id_ranges.add(rows, index, now_ms, ids)
            logged = [(index if first <= at < stop else at, ids) for at, ids in logged]
        elif action < 0.4:
            expire(rows, now_ms)
        else:
            window_ms, count = rng.choice([1000, HOUR_MS, 24 * HOUR_MS]), rng.randint(1, 5)
            logged.append((index, Ids(rng.choice(topics), now_ms + window_ms, count, 60 * count)))
            id_ranges.add(rows, index, now_ms, logged[-1][1])
        ranges = id_ranges.ranges(rows)
        for at, _ in logged:
            assert sum(each.first_index <= at <= each.last_index for each in ranges) == 1
            assert id_ranges.bytes_before(ranges, at + 1)
        totals = id_ranges.totals(rows)
        assert totals.id_count >= sum(ids.id_count for _, ids in logged)
        assert totals.size_bytes == sum(each.size_bytes for each in ranges) == 60 * totals.id_count
    expire(rows, now_ms + 25 * HOUR_MS)
    assert [key for key, _ in rows.scan(DEDUP_IDS, b"", limit=9)] == [b"h"]
    assert id_ranges.totals(rows)[1:] == (0, 0)


def test_three_days_of_three_thousand_ids_per_second_take_few_rows(rows):
    most = 0
    for index, now_ms in enumerate(range(0, 72 * HOUR_MS, 60_000), 1):
        id_ranges.add(rows, index, now_ms, Ids(1, now_ms + 24 * HOUR_MS, 180_000, 18_000_000))
        expire(rows, now_ms)
        if index % 100 == 0:
            most = max(most, len(rows.scan(DEDUP_IDS, b"", limit=10_000)))
    assert 259_200_000 <= id_ranges.totals(rows).id_count <= 259_200_000 * 65 // 64
    assert most < 500


def test_an_outdated_move_releases_nothing(rows):
    ids = Ids(1, HOUR_MS, 1, 60)
    for index in (5, 6, 7):
        id_ranges.add(rows, index, 0, ids)
    id_ranges.release(rows, 4, 8, [ids])
    assert (id_ranges.first_index(rows), id_ranges.totals(rows).id_count) == (5, 3)
