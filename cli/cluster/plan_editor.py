"""Changes settings in a plan's file and leaves everything else in it as somebody has written it."""

from __future__ import annotations

import copy
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from broker.cluster.plan import ClusterPlan
from cli.errors import CommandError
from dledger.config import build_config, render_toml
from dledger.errors import ConfigError
from dledger.runtime.private_files import PUBLIC, write_whole

DEFAULT: Final = "default"


def change_plan(path: Path, changes: Mapping[str, str]) -> list[str]:
    """Sets keys of `broker.toml` for all replicas of a plan; `default` takes one out.

    Args:
        path: The plan.
        changes: Texts by dotted names.

    Returns:
        The replicas whose settings they are.

    Raises:
        ConfigError: A name or a value is wrong; the file is as it was.
        CommandError: The file has the table in a form that only a person can change.
    """
    text = path.read_text(encoding="utf-8")
    for name, value in changes.items():
        text = _with_setting(text, name, None if value == DEFAULT else _typed(value))
    try:
        plan = build_config(ClusterPlan, tomllib.loads(text))
    except ConfigError as error:
        raise ConfigError(f"{path}: {error.field}", error.value, error.rule) from error
    write_whole(path, text.encode(), PUBLIC)
    return [replica.id for replica in plan.replicas()]


def _typed(value: str) -> object:
    """Returns a value as TOML has it: what is no number, truth or list is a string."""
    try:
        return tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return value


def _with_setting(text: str, name: str, value: object) -> str:
    """Returns a plan's text in which one setting is another."""
    tables, _, key = f"broker.{name}".rpartition(".")
    wanted = _set(tomllib.loads(text), [*tables.split("."), key], value)
    line = "" if value is None else render_toml({key: value})
    lines = text.splitlines(keepends=True)
    start = next((n for n, each in enumerate(lines, 1) if _is_head(each, tables)), None)
    if start is None:
        changed = text if value is None else f"{text.rstrip()}\n\n[{tables}]\n{line}"
    else:
        rest = range(start, len(lines))
        stop = next((n for n in rest if lines[n].lstrip().startswith("[")), len(lines))
        place = next((n for n in range(start, stop) if _sets(lines[n], key)), None)
        lines[start if place is None else place : start if place is None else place + 1] = [line]
        changed = "".join(lines)
    try:
        if tomllib.loads(changed) == wanted:
            return changed
    except tomllib.TOMLDecodeError:
        pass
    raise CommandError(f"{name} cannot be changed by itself in this plan: edit the file")


def _set(content: dict[str, Any], names: list[str], value: object) -> dict[str, Any]:
    found = copy.deepcopy(content)
    table = found
    for name in names[:-1]:
        if value is None and name not in table:
            return found
        table = table.setdefault(name, {})
    if value is None:
        table.pop(names[-1], None)
    else:
        table[names[-1]] = value
    return found


def _is_head(line: str, table: str) -> bool:
    return re.fullmatch(rf"\s*\[\s*{re.escape(table)}\s*\]\s*(#.*)?", line.rstrip()) is not None


def _sets(line: str, key: str) -> bool:
    return re.match(rf"\s*{re.escape(key)}\s*=", line) is not None
