"""The packages that import their names on first use."""

import subprocess
import sys

PACKAGES = {"dledger": "Producer", "dledger.testing": "LocalCluster", "dledger.celery": "Transport"}


def test_mypy_rejects_a_misspelled_import(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(
        "".join(f"from {package} import {name}, {name}x\n" for package, name in PACKAGES.items())
    )
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", str(program)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    errors = [line for line in done.stdout.splitlines() if "error:" in line]
    assert len(errors) == len(PACKAGES), done.stdout
    for error, name in zip(errors, PACKAGES.values(), strict=True):
        assert f'no attribute "{name}x"' in error


def test_a_name_that_was_never_used_can_be_patched():
    program = """
from unittest import mock
import dledger
with mock.patch("dledger.Producer", autospec=True) as double:
    from dledger import Producer
    assert Producer is double and hasattr(double, "send")
assert dledger.Producer.__module__ == "dledger.client.sync.producer"
"""
    subprocess.run([sys.executable, "-c", program], check=True)
