"""Check that entries at released feature levels still produce the same state.

During a rolling upgrade, old and new versions apply the same entries. The version with feature
level 1 (commit aba68bc) wrote the test logs and hashed their states. The logs contain random
commands of every feature, both before and after a level change.
"""

import gzip
import hashlib
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from broker.disk.indexer import recover_index
from dledger.errors import DiskFullError
from store.state import migration
from store.state.clean_shutdown import CleanMark, write_mark
from store.state.lmdb_env import DATA_FILE
from store.state.state_store import MARK_FILE, StateStore
from tests.support.state_machine import ListLog, LogEntry, Machine

TESTDATA = Path(__file__).parents[1] / "testdata"
LOGS = json.loads(gzip.decompress((TESTDATA / "level_1.json.gz").read_bytes()))
# The released version made state_format_1.mdb from this log, which has keys and timers.
STATE_LOG = json.loads(gzip.decompress((TESTDATA / "state_format_1.json.gz").read_bytes()))
STRIDE = 10
TABLES = [
    *("topics", "subscription_groups", "queues", "consumer_offsets", "producer_lanes"),
    *("locks", "transactions", "offset_resets", "pop", "settings", "topic_lives", "access"),
]


def state_hash(store):
    """Hash the content of the state, independently of how the index and timers are stored."""
    tables = store._tables
    rows = [(tables.applied_index, tables.next_topic_id, tables.level, tables.retained_offset)]
    rows += [(tables.digest, tables.checkpoints)]
    rows += [(name, *row) for name in TABLES for row in store.rows.scan(name, b"")]
    rows += map(tuple, store.timers.due(1 << 62, count_max=10**6, bytes_max=1 << 40))
    for queue, (low, high) in sorted(store.queues.items()):
        rows.append((queue, store.read_unit_bytes(*queue, low, high - low)))
    return hashlib.sha256(repr(rows).encode()).hexdigest()[:16]


@pytest.mark.parametrize("number", range(len(LOGS)))
def test_a_log_produces_the_same_state_as_in_the_released_version(tmp_path, number):
    entries = [bytes.fromhex(entry) for entry in LOGS[number]["entries"]]
    machine = Machine(tmp_path, level=0)
    for at, expected in enumerate(LOGS[number]["hashes"]):
        machine.apply(*entries[at * STRIDE : (at + 1) * STRIDE])
        machine.store.flush()
        assert state_hash(machine.store) == expected, f"after entry {(at + 1) * STRIDE}"
    machine.store.close()


def test_a_state_file_of_the_released_version_is_converted(tmp_path):
    old = gzip.decompress((TESTDATA / "state_format_1.mdb.gz").read_bytes())
    (tmp_path / DATA_FILE).write_bytes(old)
    (tmp_path / migration.DIRECTORY).mkdir()  # left by an interrupted conversion
    (tmp_path / migration.DIRECTORY / DATA_FILE).write_bytes(b"torn")
    write_mark(tmp_path / MARK_FILE, CleanMark("", clean=True))
    store = StateStore.open(tmp_path, map_bytes=1 << 20, boot_id=lambda: "b")
    entries = [LogEntry(n, 1, bytes.fromhex(e)) for n, e in enumerate(STATE_LOG["entries"], 1)]
    assert store.applied_index == len(entries)
    recover_index(ListLog(entries), store)
    assert state_hash(store) == STATE_LOG["hash"]
    store.close()
    assert not migration.has_old_format(tmp_path / DATA_FILE)
    assert not (tmp_path / migration.DIRECTORY).exists()


def test_without_free_space_the_conversion_changes_nothing(tmp_path, monkeypatch):
    old = gzip.decompress((TESTDATA / "state_format_1.mdb.gz").read_bytes())
    (tmp_path / DATA_FILE).write_bytes(old)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=40960))
    with pytest.raises(DiskFullError, match="only 40960 are free"):
        migration.migrate(tmp_path / DATA_FILE)
    assert (tmp_path / DATA_FILE).read_bytes() == old
