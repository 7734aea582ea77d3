"""Tests of CLI output: escaping of user text, closed streams and unusable paths."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cli.main import run
from cli.output import print_json, print_line, print_notice, print_table

ROOT = Path(__file__).resolve().parents[3]
ODD = "[red]a\x1b[31m\x9b1mb\n"


@pytest.mark.parametrize("rows", [1, 300])
@pytest.mark.parametrize("terminal", [False, True])
def test_markup_and_escape_codes_are_printed_literally(
    rows: int,
    terminal: bool,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    monkeypatch.setenv("COLUMNS", "150")
    monkeypatch.setenv("TERM", "dumb")
    print_table(["name", "count"], [[ODD, 7]] * rows, title=ODD.strip())
    print_line(ODD)
    print_notice(ODD)
    printed = capsys.readouterr()
    assert not set(printed.out + printed.err) & {"\x1b", "\x9b"}
    assert printed.out.count("[red]a\\x1b[31m\\x9b1mb") == rows + 2
    print_json({"name": ODD})
    text = capsys.readouterr().out
    assert json.loads(text) == {"name": ODD}
    assert "\x9b" not in text


def test_a_piped_table_is_not_wrapped_or_truncated(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    print_table(["name", "n"], [["x" * 300, 1], ["中", 1000], [None, None]])
    lines = capsys.readouterr().out.splitlines()
    assert lines[3:6] == [
        f"  {'x' * 300}       1",
        f"  中{' ' * 298}   1,000",
        f"  -{' ' * 299}       -",
    ]


def test_escape_codes_in_error_messages_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["topic", "show", "t", "--nameserver", "\x1b[31m:x"]) == 2
    assert "\x1b" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("shell", "code", "text"),
    [
        ("{dledger} --version >&-", 0, ""),
        ("{dledger} status --nameserver 127.0.0.1:1 >&-", 1, "no nameserver answers"),
        ("{dledger} status --nameserver 127.0.0.1:1 >&- 2>&-", 1, ""),
        ("{dledger} produce t --nameserver 127.0.0.1:1 <&-", 1, "standard input is closed"),
        ("mkdir x; cd x; rmdir ../x; {dledger} down", 1, "was deleted"),
        ("mkdir x; cd x; rmdir ../x; {dledger} up", 1, "was deleted"),
        ("{dledger} up --detach --data $(printf 'a\\377')", 2, "must have a name in UTF-8"),
        ("{dledger} status --data $(printf 'a\\377')", 2, "holds no cluster"),
        ("FORCE_COLOR=1 {dledger} --help | grep -c $(printf '\\033')", 1, ""),
    ],
)
def test_closed_streams_and_bad_paths_cause_no_traceback(
    tmp_path: Path, shell: str, code: int, text: str
) -> None:
    done = subprocess.run(
        ["sh", "-c", shell.format(dledger=f"{sys.executable} -P -m cli")],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        check=False,
        timeout=60,
    )
    told = done.stderr.decode()
    assert (done.returncode, told.count("\n")) == (code, 1 if text else 0), told
    assert text in told
