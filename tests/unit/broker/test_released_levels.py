"""What an entry does at the levels of released programs stays as it was, byte for byte.

While a group is upgraded, old programs apply the same entries. The logs were written, and their
states hashed, by the program of level 1 (commit aba68bc): random commands of every feature, some
before and some after a change of the level.
"""

import gzip
import hashlib
import json
from pathlib import Path

import pytest

from store.state.write_batch import DATABASE_NAMES
from tests.support.machine import Machine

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
def test_old_and_new_programs_make_the_same_of_a_log(tmp_path, number):
    entries = [bytes.fromhex(entry) for entry in LOGS[number]["entries"]]
    machine = Machine(tmp_path, level=0)
    for at, expected in enumerate(LOGS[number]["hashes"]):
        machine.apply(*entries[at * STRIDE : (at + 1) * STRIDE])
        assert state_hash(machine.store) == expected, f"after entry {(at + 1) * STRIDE}"
    machine.store.close()
