"""Tests for `benchmarks/path_costs.py`: a short run, its options and its table."""

import subprocess
import sys

import pytest

from benchmarks.path_cost_support.client import ROWS
from benchmarks.path_costs import table

pytestmark = pytest.mark.slow


def run(*options):
    command = [sys.executable, "benchmarks/path_costs.py", "--rounds", "1", "--turn-s", "0"]
    return subprocess.run(
        [*command, *options], capture_output=True, text=True, timeout=280, check=False
    )


def test_every_path_is_measured():
    done = run()
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(row.title in done.stdout for row in ROWS.values())


def test_chosen_paths_are_compared_with_another_checkout():
    done = run("--rows", "lite", "--other", ".")
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(ROWS["lite"].title) == done.stdout.count("÷ other") == 2
    assert ROWS["retry"].title not in done.stdout


@pytest.mark.parametrize(
    ("options", "error"),
    [(("--rows", "light"), "unknown row 'light'"), (("--other", "docs"), "is not a checkout")],
)
def test_invalid_options_are_refused(options, error):
    done = run(*options)
    assert done.returncode == 2
    assert error in done.stderr


def test_the_table_gives_ratios_to_the_baseline_and_to_the_other_checkout():
    found = {
        ("this", "batched"): {"servers": 40, "client": 10},
        ("this", "lite"): {"servers": 600, "client": 80},
        ("other", "batched"): {"servers": 40, "client": 10},
        ("other", "lite"): {"servers": 1200, "client": 100},
    }
    cells = table([found], "this", ["lite"]).split()[-6:]
    assert cells == ["600", "15.0", "0.50", "80", "8.0", "0.80"]
