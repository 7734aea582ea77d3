"""The commands that talk to a cluster, as processes. These tests run on every platform."""

import json
import subprocess
import sys

import pytest

from dledger.testing import LocalCluster

TEXT = "Grüße, 世界"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as running:
        yield running


@pytest.fixture
def dledger(cluster, tmp_path):
    def run(line, data=b""):
        command = [
            sys.executable,
            "-m",
            "dledger",
            *line.split(),
            "--nameserver",
            cluster.nameserver,
        ]
        done = subprocess.run(command, cwd=tmp_path, input=data, capture_output=True, timeout=100)
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_bytes_pass_through_pipes_and_files_unchanged(cluster, dledger, tmp_path):
    cluster.create_topic("bytes", queue_count=1)
    lines = f"{TEXT}\nCtrl-Z \x1a ends a text file\n".encode()
    (tmp_path / "lines").write_bytes(lines)
    dledger("produce bytes --key k", lines)
    dledger("produce bytes lines")
    assert dledger("consume bytes --group g --from earliest --count 4") == lines * 2
    found = dledger("message query bytes --key k --json").decode("utf-8")
    assert TEXT in str([json.loads(line) for line in found.splitlines()])
