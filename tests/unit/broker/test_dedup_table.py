"""Tests of the state rows of deduplication ids and their index, against a dict."""

import random
from contextlib import closing
from functools import partial

import pytest

from broker.dedup import index as index_module
from broker.dedup.index import StateRowIndex
from broker.replicated import dedup_table
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.dedup_table import ExpireIds, IdRow, PutIds
from store.state.feature_tables import DEDUP_IDS, RowChanges, RowReader, write_rows
from store.state.lmdb_env import MAP_BYTES_MAX, MAP_BYTES_MIN, LmdbEnvironment


class Batch:
    def __init__(self, rows):
        self.rows = RowChanges(rows)
        self.level = 3


@pytest.mark.parametrize("seed", range(5))
def test_the_index_finds_exactly_the_stored_ids_while_it_is_rebuilt(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(index_module, "ROWS_PER_STEP", 3)
    rng, expiries, gone = random.Random(seed), {}, []
    sizes = {"map_bytes": MAP_BYTES_MIN, "map_bytes_max": MAP_BYTES_MAX}
    with closing(LmdbEnvironment(tmp_path, database_names=(DEDUP_IDS,), **sizes)) as environment:
        rows = RowReader(environment)
        index = StateRowIndex(rows)

        def is_found(digest):
            numbers = [number for _, number in index.candidates([digest])]
            return any(digest in dedup_table.id_row(rows, each).digests for each in numbers)

        for now_ms in range(200):
            batch, effects = Batch(rows), AppliedEffects()
            for _ in range(rng.randrange(6)):
                # Few prefixes, so that buckets and marks collide, also across slot boundaries.
                prefixes = [bytes(rng.choices(b"\0\1", k=5)) for _ in range(rng.randint(1, 4))]
                digests = [prefix + rng.randbytes(11) for prefix in prefixes]
                row = IdRow(1, 0, now_ms + rng.randrange(30), b"".join(digests))
                dedup_table.apply_put(batch, PutIds(now_ms, [row]), effects)
                expiries.update(dict.fromkeys(digests, row.expires_ms))
            dedup_table.apply_expire(batch, ExpireIds(now_ms), effects)
            write = partial(write_rows, environment, rows=batch.rows.pending)
            environment.write(write, bytes_estimate=batch.rows.pending.bytes_estimate)
            rows.mark_written(rows.pending)
            gone = [digest for digest, at_ms in expiries.items() if at_ms <= now_ms]
            expiries = {digest: at_ms for digest, at_ms in expiries.items() if at_ms > now_ms}
            index.rows_added()
            for number, topic_id, digests in effects.ids_deleted:
                index.row_deleted(number, topic_id, digests)
            if rng.random() < 0.03:
                index.reset()
            while not index.is_complete and rng.random() < 0.8:
                index.step()
            assert dedup_table.counts(rows)[1] == len(expiries)
            if index.is_complete:
                assert all(map(is_found, expiries)) and not any(map(is_found, gone))
                assert sum(map(len, index._buckets)) == 8 * len(expiries)
