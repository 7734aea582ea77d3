"""Generator of the reference of the `dledger` command."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any, Final

import typer.main

from cli.__main__ import app
from docs.generators.docstrings import one_line
from docs.generators.markdown import anchor, code, escape, join, table

INTRODUCTION: Final = """# Commands

Every command has `--help`. Most commands also take these options:

| Option | Meaning |
| --- | --- |
| `--nameserver` | {nameserver} |
| `--json` | {json} |"""
EXIT_CODES: Final = """## Exit codes

| Code | Meaning |
| --- | --- |
| 0 | The command succeeded. |
| 1 | The command failed. The part that failed had no effect. |
| 2 | The usage was wrong. |
| 3 | The outcome is unknown. |
| 4 | A check found a problem. |
| 5 | A check was inconclusive. |
| 6 | `dledger apply --check` found a difference. |

A command names the broker groups that it could not reach. If it changed the other broker groups, it
exits with 3. Run it again when all broker groups are available, except in these cases:

* After `dledger broker-group add`, run `dledger topic extend` instead.
* `dledger user create` and `dledger user rotate` print the secret despite the error. Pass that
  secret to the second run with `--secret-from`.
* A second `dledger consumer reset` or `dledger consumer clone` moves all queues again.
* `dledger broker start` exits with 3 if the replica was removed from its broker group."""


def pages() -> dict[str, str]:
    """Return the page of commands."""
    root: Any = typer.main.get_command(app)
    common = {
        each.opts[0]: _meaning(each)
        for each in root.commands["topic"].commands["list"].params
        if each.opts[0] in ("--nameserver", "--json")
    }
    overview = (
        (f"[`{name}`](#{anchor(f'dledger {name}')})", _paragraphs(command)[0])
        for name, command in root.commands.items()
    )
    text = join(
        INTRODUCTION.format(nameserver=common["--nameserver"], json=common["--json"]),
        table(("Command", "Purpose"), overview),
        "## Global options",
        "These options go before the name of the command.",
        _options(root, common),
        EXIT_CODES,
        *_subcommands("dledger", root, common),
    )
    return {"cli.md": text}


def _subcommands(path: str, parent: Any, common: dict[str, str]) -> Iterator[str]:
    for name, command in parent.commands.items():
        if command.hidden:
            continue
        words = f"{path} {name}"
        yield join(f"{'#' * len(words.split())} {words}", *_paragraphs(command))
        if hasattr(command, "commands"):
            yield from _subcommands(words, command, common)
        else:
            yield join(code("text", _usage(words, command, common)), _options(command, common))


def _paragraphs(command: Any) -> list[str]:
    text = inspect.cleandoc(command.help or "")
    return [escape(one_line(paragraph)) for paragraph in text.split("\n\n")]


def _usage(words: str, command: Any, common: dict[str, str]) -> str:
    parts, has_options = [words], False
    for each in command.params:
        if each.required or each.param_type_name == "argument" or _is_common(each, common):
            parts.append(_name(each) if each.required else f"[{_name(each)}]")
        else:
            has_options = True
    return " ".join([*parts, "[OPTIONS]"] if has_options else parts)


def _options(command: Any, common: dict[str, str]) -> str:
    rows = [
        (f"`{_name(each)}`", _meaning(each))
        for each in command.params
        if each.help and not each.hidden and not _is_common(each, common)
    ]
    return table(("Parameter", "Meaning"), rows)


def _is_common(parameter: Any, common: dict[str, str]) -> bool:
    return common.get(parameter.opts[0]) == _meaning(parameter)


def _name(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        return str(parameter.metavar or parameter.name.upper())
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    if parameter.is_flag:
        return names
    return f"{names} {parameter.metavar or 'VALUE'}"


def _meaning(parameter: Any) -> str:
    text, default = escape(one_line(parameter.help or "")), parameter.default
    if isinstance(default, Enum):
        default = default.value
    is_shown = isinstance(default, str | int | float | Path) and not isinstance(default, bool)
    if is_shown and default != "" and "default" not in text.lower():
        return f"{text} Default: `{default}`."
    return text
