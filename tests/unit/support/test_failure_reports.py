"""Tests that the report of a failed test has its seed and the logs of its servers."""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SAMPLE = """
import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from tests.support.cluster import cluster
from tests.support.ports import free_port_base


@pytest.mark.virtual_time
async def test_in_this_process(tmp_path):
    async with cluster(tmp_path):
        pytest.fail("planted")


def test_in_other_processes(tmp_path):
    with LocalCluster(tmp_path / "data", ClusterSpec(replicas=1, port_base=free_port_base())):
        pytest.fail("planted")
"""


def test_a_failed_test_reports_its_seed_and_the_logs_of_its_replicas(tmp_path):
    tmp_path /= "too-long-for-the-path-of-a-unix-socket-" * 3
    tmp_path.mkdir()
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--seed", "7"],
        cwd=tmp_path,
        env=os.environ
        | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    in_process, _, processes = done.stdout.partition(" test_in_other_processes _")
    for report in (in_process, processes):
        assert re.search(r"^E +Failed: planted", report, re.MULTILINE), done.stdout
    assert "virtual time with --seed 7" in in_process
    log = in_process.partition("Log of the servers in this process")[2]
    assert re.search(r"\[broker-a-\d\] .* serving as leader", log), log
    assert "serving as leader" in processes.partition("End of ")[2]
