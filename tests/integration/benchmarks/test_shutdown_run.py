"""Tests for `benchmarks/shutdown.py`: a short run, and its failure reporting."""

import subprocess
import sys

import pytest

from benchmarks.shutdown import Row, report

pytestmark = pytest.mark.slow


def test_programs_lose_no_messages_on_shutdown():
    done = subprocess.run(
        [sys.executable, "benchmarks/shutdown.py", "--moments", "26", "--side-by-side", "4"],
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_lost_messages_and_hung_programs_fail_the_report():
    assert report({("Producer", "SIGTERM"): Row(moments=1, repeated=3)}) == 0
    assert report({("Producer", "SIGTERM"): Row(moments=1, lost=1)}) == 1
    assert report({("Producer", "SIGTERM"): Row(moments=1, hanging=1)}) == 1
