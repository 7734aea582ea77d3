"""A server's log stays small while it runs."""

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
from dledger import log_file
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
    """Runs the server with its output in a log; returns what the log holds then."""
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


def test_a_full_log_becomes_the_old_one_and_nothing_is_lost_between(tmp_path: Path) -> None:
    new = run(tmp_path)
    old = (tmp_path / "broker.log.1").read_text()
    assert len(old) < 1100 and len(new) < 1100
    lines = (old + new).splitlines()
    numbers = [int(line.rpartition(" ")[2]) for line in lines[:-2]]
    assert numbers == list(range(numbers[0], 100))
    assert lines[-2:] == ["a crash", "and more"]
    assert len(list(tmp_path.iterdir())) == 2


def test_a_log_that_somebody_has_moved_is_left_to_them(tmp_path: Path) -> None:
    assert run(tmp_path, "moved") == ""
    assert (tmp_path / "mine").read_text().endswith("and more\n")


def test_logs_for_programs_and_as_many_old_ones_as_wanted(tmp_path: Path) -> None:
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
def test_what_the_environment_wants_of_logs_makes_sense_or_is_refused(
    name: str, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=name):
        log_to_standard_error("INFO")


def test_the_size_of_a_log_may_have_a_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DLEDGER_LOG_BYTES", "1 MB")
    assert bytes_max() == 1_000_000
