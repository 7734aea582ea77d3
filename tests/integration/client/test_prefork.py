"""Small runs of the programs about clients in forked workers and the embedded cluster's end."""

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
def test_what_forked_workers_send_arrives_once(kind):
    if kind == "gunicorn" and find_spec("gunicorn") is None:
        pytest.skip("gunicorn is not installed")
    run("prefork", "--messages", "400", kind)


@pytest.mark.parametrize("kind", ["interrupted", "failing"])
def test_the_embedded_cluster_leaves_nothing(kind):
    run("embedded_cluster", "--runs", "1", kind)
