"""Feature table scans over stored, unwritten and pending rows, against a dict model."""

import tempfile
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from store.state.feature_tables import POP
from store.state.state_store import StateStore

keys = st.lists(st.sampled_from(b"ab"), min_size=1, max_size=4).map(bytes)
changes = st.dictionaries(keys, st.sampled_from([None, b"1", b"2"]), max_size=12)
scans = st.tuples(st.sampled_from([b"", b"a", b"ab", b"b"]), st.one_of(st.just(b""), keys))


@settings(max_examples=80, deadline=None)
@given(
    batches=st.lists(st.tuples(changes, st.booleans()), min_size=2, max_size=4),
    asked=st.lists(scans, min_size=1, max_size=4),
)
def test_a_scan_matches_a_dict_model(batches, asked):
    with tempfile.TemporaryDirectory() as directory:
        store = StateStore.open(Path(directory), map_bytes=1 << 20, boot_id=lambda: "b")
        model = {}
        for index, (batch_changes, is_flushed) in enumerate(batches, 1):
            with store.write() as batch:
                batch.set_applied(index, 1)
                for key, value in batch_changes.items():
                    if value is None:
                        batch.rows.delete(POP, key)
                    else:
                        batch.rows.put(POP, key, value)
                model.update(batch_changes)
                for prefix, start in asked:
                    expected = [
                        (key, value)
                        for key, value in sorted(model.items())
                        if value is not None and key.startswith(prefix) and key >= start
                    ]
                    for limit in (1, 2, 3, 99):
                        found = batch.rows.scan(POP, prefix, start=start, limit=limit)
                        assert found == expected[:limit]
            if is_flushed:
                store.flush()
            expected = sorted(row for row in model.items() if row[1] is not None)
            assert store.rows.scan(POP, b"") == expected
            assert {key: store.rows.get(POP, key) for key in model} == model
        store.close()
