"""Rotation and configuration of a server's log file."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from dledger.errors import ConfigError
from dledger.runtime.logs import bytes_max, log_to_standard_error

SERVER = """
import logging, os, sys
from dledger.runtime import logs as log_file
log_file.LOG_BYTES_MAX = 1000
log_file.log_to_standard_error(logging.INFO)
for number in range(100):
    logging.info("line %d", number)
    if number == 50 and "moved" in sys.argv:
        os.rename("broker.log", "mine")
os.write(2, b"a crash\\n")
os.write(1, b"and more\\n")
"""


def run(folder: Path, *arguments: str, **environ: str) -> str:
    """Run the server with its output redirected to a log and return the log's text."""
    with (folder / "broker.log").open("ab") as log:
        subprocess.run(
            [sys.executable, "-c", SERVER, *arguments],
            cwd=folder,
            env={
                "DLEDGER_LOG_FILE": "broker.log",
                **environ,
                "PYTHONPATH": str(Path(__file__).resolve().parents[3]),
            },
            stdout=log,
            stderr=log,
            check=True,
            timeout=60,
        )
    return (folder / "broker.log").read_text() if (folder / "broker.log").exists() else ""


def test_full_log_is_rotated_without_losing_lines(tmp_path: Path) -> None:
    new = run(tmp_path)
    old = (tmp_path / "broker.log.1").read_text()
    assert len(old) < 1100 and len(new) < 1100
    lines = (old + new).splitlines()
    numbers = [int(line.rpartition(" ")[2]) for line in lines[:-2]]
    assert numbers == list(range(numbers[0], 100))
    assert lines[-2:] == ["a crash", "and more"]
    assert len(list(tmp_path.iterdir())) == 2


def test_externally_moved_log_is_not_rotated(tmp_path: Path) -> None:
    assert run(tmp_path, "moved") == ""
    assert (tmp_path / "mine").read_text().endswith("and more\n")


def test_json_format_and_backup_count_are_configurable(tmp_path: Path) -> None:
    new = run(tmp_path, DLEDGER_LOG_FORMAT="json", DLEDGER_LOG_OLD="3")
    names = [f"broker.log.{number}" for number in (3, 2, 1)]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["broker.log", *sorted(names)]
    lines = "".join((tmp_path / name).read_text() for name in names) + new
    found = [json.loads(line) for line in lines.splitlines()[:-2]]
    assert [line["message"] for line in found][-1] == "line 99"
    assert set(found[0]) == {"time", "level", "logger", "message"}


@pytest.mark.parametrize(
    ("name", "value"),
    [("DLEDGER_LOG_FORMAT", "xml"), ("DLEDGER_LOG_BYTES", "16"), ("DLEDGER_LOG_OLD", "-1")],
)
def test_invalid_log_environment_variables_are_rejected(
    name: str, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=name):
        log_to_standard_error("INFO")


def test_the_size_of_a_log_may_have_a_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DLEDGER_LOG_BYTES", "1 MB")
    assert bytes_max() == 1_000_000
