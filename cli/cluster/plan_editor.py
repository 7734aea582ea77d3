"""Editing of the settings in a cluster plan, preserving the file's comments and formatting."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import tomlkit
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import Table

from broker.cluster.plan import ClusterPlan
from cli.errors import CommandError
from dledger.config import build_config, read_config_text, read_toml
from dledger.errors import ConfigError
from dledger.runtime.private_files import PUBLIC, write_atomic

DEFAULT: Final = "default"


def change_plan(path: Path, changes: Mapping[str, str]) -> list[str]:
    """Change settings in a cluster plan's `[broker]` table and return all its replica IDs.

    The file is left unchanged on error.

    Args:
        path: The cluster plan's file.
        changes: Values as text, by dotted setting name. The value `default` removes the setting.

    Raises:
        ConfigError: The file is not valid TOML, or a name or value is invalid.
        CommandError: The setting cannot be edited without changing the rest of the plan.
    """
    read_toml(path)  # reports a syntax error
    text = read_config_text(path)
    for name, value in changes.items():
        text = _with_setting(text, name, None if value == DEFAULT else _parse_value(value))
    try:
        plan = build_config(ClusterPlan, tomllib.loads(text))
    except ConfigError as error:
        raise ConfigError(f"{path}: {error.field}", error.value, error.rule) from error
    write_atomic(path, text.encode(), PUBLIC)
    return [replica.id for replica in plan.replicas()]


def _parse_value(value: str) -> object:
    """Parse a TOML value; any other text is taken as a string."""
    try:
        return tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return value


def _with_setting(text: str, name: str, value: object) -> str:
    """Return the cluster plan's text with one setting changed, or removed if `value` is None."""
    expected = tomllib.loads(text)
    with suppress(TOMLKitError, TypeError, ValueError):
        document = tomlkit.parse(text)
        _set(expected, name, value)
        _set(document, name, value)
        # Brokers read the plan with tomllib, so check the result with that parser.
        if tomllib.loads(changed := document.as_string()) == expected:
            return changed
    raise CommandError(
        f"cannot change {name} without affecting the rest of the cluster plan: edit the file"
    )


def _set(table: MutableMapping[str, Any], name: str, value: object) -> None:
    *parents, key = f"broker.{name}".split(".")
    for parent in parents:
        if parent not in table:
            if value is None:
                return
            table[parent] = {}
        table = table[parent]
    if value is not None:
        if isinstance(table, Table) and table.is_super_table():
            # The table gets a header now, which would repeat the comment of its first subtable.
            table.trivia.comment = table.trivia.comment_ws = ""
        table[key] = value
    elif key in table:
        del table[key]
