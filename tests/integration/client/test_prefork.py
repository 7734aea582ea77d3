"""Smoke tests for the `prefork` and `embedded_cluster` scripts in benchmarks/."""

import subprocess
import sys
from importlib.util import find_spec

import pytest


def run(program, *arguments):
    done = subprocess.run(
        [sys.executable, f"benchmarks/{program}.py", *arguments],
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("kind", ["gunicorn", "pool", "executor"])
def test_messages_from_forked_workers_arrive_exactly_once(kind):
    if kind == "gunicorn" and find_spec("gunicorn") is None:
        pytest.skip("gunicorn is not installed")
    run("prefork", "--messages", "400", kind)


@pytest.mark.parametrize("kind", ["interrupted", "failing"])
def test_the_embedded_cluster_cleans_up_after_an_abnormal_exit(kind):
    run("embedded_cluster_leaks", "--runs", "1", kind)
