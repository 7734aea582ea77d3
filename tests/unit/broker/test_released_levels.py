"""Check that entries at released feature levels still produce byte-identical state.

During a rolling upgrade, old and new versions apply the same entries. The version with feature
level 1 (commit aba68bc) wrote the test logs and hashed their states. The logs contain random
commands of every feature, both before and after a level change.
"""

import gzip
import hashlib
import json
from pathlib import Path

import pytest

from store.state.write_batch import DATABASE_NAMES
from tests.support.state_machine import Machine

LOGS = json.loads(
    gzip.decompress((Path(__file__).parents[1] / "testdata/level_1.json.gz").read_bytes())
)
STRIDE = 10


def state_hash(store):
    hasher = hashlib.sha256()
    for name in DATABASE_NAMES:
        for key, value in store._range(name, b""):
            hasher.update(f"{name} {key.hex()} {value.hex()}\n".encode())
    return hasher.hexdigest()[:16]


@pytest.mark.parametrize("number", range(len(LOGS)))
def test_a_log_produces_the_same_state_as_in_the_released_version(tmp_path, number):
    entries = [bytes.fromhex(entry) for entry in LOGS[number]["entries"]]
    machine = Machine(tmp_path, level=0)
    for at, expected in enumerate(LOGS[number]["hashes"]):
        machine.apply(*entries[at * STRIDE : (at + 1) * STRIDE])
        assert state_hash(machine.store) == expected, f"after entry {(at + 1) * STRIDE}"
    machine.store.close()
