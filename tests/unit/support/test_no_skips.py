"""Tests that the `no_skips` plugin turns every kind of skip into a failure."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize(
    ("source", "passes"),
    [
        ("def test_it(): pass", True),
        ("def test_it(): pytest.skip('no tool')", False),
        ("@pytest.mark.skipif(True, reason='no tool')\ndef test_it(): pass", False),
        ("pytest.importorskip('a_missing_module')", False),
    ],
)
def test_a_skipped_test_fails_the_run(tmp_path, source, passes):
    (tmp_path / "test_sample.py").write_text(f"import pytest\n{source}\n")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.support.no_skips"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode == 0) == passes, done.stdout
    assert ("skipping is not allowed" in done.stdout) != passes
