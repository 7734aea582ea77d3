"""A short run of `benchmarks/shutdown.py`; and its judge sees what it is there for."""

import subprocess
import sys

from benchmarks.shutdown import Row, report


def test_programs_lose_nothing_when_they_are_ended():
    done = subprocess.run(
        [sys.executable, "benchmarks/shutdown.py", "--moments", "26", "--side-by-side", "4"],
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_lost_message_and_a_hanging_program_are_faults():
    assert report({("Producer", "SIGTERM"): Row(moments=1, repeated=3)}) == 0
    assert report({("Producer", "SIGTERM"): Row(moments=1, lost=1)}) == 1
    assert report({("Producer", "SIGTERM"): Row(moments=1, hanging=1)}) == 1
