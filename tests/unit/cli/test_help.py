"""Spellings of commands and options, and their appearance in `--help`."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from cli import command_table
from cli.__main__ import app, run

ROOT = get_command(app)


def walk(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield words, command
    for name, inner in getattr(command, "commands", {}).items():
        yield from walk(inner, (*words, name))


COMMANDS = dict(walk(ROOT))


@pytest.fixture(autouse=True)
def wide_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")


def test_flags_are_shown_without_a_value(capsys: pytest.CaptureFixture[str]) -> None:
    for words in COMMANDS:
        assert run([*words, "--help"]) == 0
        shown = capsys.readouterr().out
        assert "--help" in shown
        assert not re.search(r"<bool>|BOOLEAN", shown), words


def test_help_shows_no_python_types_for_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    for words in COMMANDS:
        assert run([*words, "--help"]) == 0
        shown = capsys.readouterr().out
        assert not re.search(r"\b(list|tuple|dict|set)\[", shown), words
        arguments = shown.partition("─ Arguments ─")[2].partition("─ Options ─")[0]
        assert not re.search(r"<[\w ]+>", arguments), words


def test_group_is_an_unlisted_alias_of_broker_group(capsys: pytest.CaptureFixture[str]) -> None:
    assert ("group",) not in COMMANDS
    for name in COMMANDS["broker-group",].commands:
        shown = []
        for spelling in ("broker-group", "group"):
            assert run([spelling, name, "--help"]) == 0
            out = capsys.readouterr().out
            shown.append(out.replace(f"dledger {spelling} {name}", "").split())
        assert shown[0] == shown[1]
    assert run(["topic", "group"]) == 2


@pytest.mark.parametrize(
    ("command", "rest", "new", "old"),
    [
        ("topic create", "t", "--broker-group", "--broker"),
        ("topic extend", "", "--broker-group", "--broker"),
        ("config set", "a=b", "--broker-group", "--group"),
        ("up", "", "--broker-groups", "--groups"),
        ("cluster init", "--hosts a", "--broker-groups", "--groups"),
        ("jepsen run", "--workload W1", "--broker-groups", "--groups"),
    ],
)
def test_both_spellings_of_an_option_work_and_are_shown(
    command: str, rest: str, new: str, old: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def parse(*words: str) -> Any:
        found = COMMANDS[tuple(command.split())]
        return found.make_context("dledger", [*rest.split(), *words]).params

    assert parse(new, "2") == parse(old, "2") != parse(new, "3")
    assert run([*command.split(), "--help"]) == 0
    assert {new, old} <= set(re.findall(r"--[\w-]+", capsys.readouterr().out))


def test_every_help_text_says_which_kind_of_group_it_means() -> None:
    for words, command in COMMANDS.items():
        for text in [command.help, *(getattr(each, "help", "") for each in command.params)]:
            prose = " ".join(re.sub(r"`.*?`|--[\w-]+", "", text or "").lower().split())
            if re.search(r"\bgroups?\b", prose):
                assert re.search(r"(broker|consumer|producer) group", prose), (words, text)


def test_help_lists_each_command_once_under_its_heading(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    panels = re.findall(r"╭─ (.+?) ─+╮\n(.*?)╰", capsys.readouterr().out, re.DOTALL)
    shown = {heading: re.findall(r"^│ (\w\S*)", rows, re.MULTILINE) for heading, rows in panels[1:]}
    assert shown == {heading: list(rows) for heading, rows in command_table.SECTIONS.items()}
    assert sum(map(len, shown.values())) == len(ROOT.commands)


@pytest.mark.parametrize("name", command_table.COMMANDS)
def test_the_table_has_the_summary_of_each_command(name: str) -> None:
    first_paragraph = " ".join(COMMANDS[name,].help.split("\n\n")[0].split())
    assert command_table.COMMANDS[name].summary == first_paragraph


@pytest.mark.parametrize(
    ("words", "unused"),
    [
        ("--help", {"cli.commands", "cli.cluster", "asyncio"}),
        ("topic list --help", {"cli.commands.topic_disk", "jepsen_tests", "tomlkit"}),
    ],
)
def test_a_command_imports_only_its_own_modules(words: str, unused: set[str]) -> None:
    script = "import sys; from cli.main import run; run(sys.argv[1:]); print(*sys.modules)"
    root = Path(__file__).resolve().parents[3]
    command = [sys.executable, "-c", script, *words.split()]
    printed = subprocess.check_output(command, cwd=root, timeout=60, text=True)
    assert "Usage: dledger" in printed
    assert unused.isdisjoint(printed.split())
