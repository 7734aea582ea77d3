"""The parsers of command groups, which load their commands from the table on first use.

Contexts and commands are typed `Any` because recent typer versions keep those classes private.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from cli.command_table import COMMANDS, SECTIONS
from cli.errors import CommandError, ExitCode
from dledger.runtime.platforms import RUNS_SERVERS, no_servers_text

# Alternative command names, which are accepted but not listed in `--help`.
ALIASES: Final = {"group": "broker-group"}

# The commands that run servers on this machine or work on their files.
SERVER_COMMANDS: Final = (
    *("up", "down", "demo", "backup", "restore", "broker start", "nameserver start"),
    *("cluster init", "cluster start", "cluster stop", "service install", "service remove"),
    *("broker-group add-replica", "replica rebuild"),
    *("jepsen run", "jepsen sim", "jepsen matrix", "jepsen controls"),
)


class LazyCommands(Mapping[str, Any]):
    """Commands by name, each of which is loaded on first access."""

    def __init__(self, loaded: Mapping[str, Any], loaders: Mapping[str, Callable[[], Any]]) -> None:
        self._names = [*loaded, *loaders]
        self._loaded = dict(loaded)
        self._loaders = loaders

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            self._loaded[name] = self._loaders[name]()
        return self._loaded[name]

    def get(self, name: str, default: Any = None) -> Any:
        """Return a command, without hiding a `KeyError` from the import of its module."""
        return self[name] if name in self._names else default

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


class CommandGroup(TyperGroup):
    """A command group that keeps Python types out of `--help`."""

    commands: Any

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of the subcommands without loading them."""
        return list(self.commands)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return the subcommand with this name, or None."""
        command = self.commands.get(cmd_name)
        if command is not None:
            _hide_python_types(command, ctx)
            words = cmd_name if ctx is None or ctx.parent is None else f"{self.name} {cmd_name}"
            if not RUNS_SERVERS and words in SERVER_COMMANDS:
                command.callback = partial(_refuse_server_command, words)
        return command

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help of the command group, without Python types."""
        _hide_python_types(self, ctx)
        super().format_help(ctx, formatter)


class RootGroup(CommandGroup):
    """The `dledger` command itself, whose subcommands are `COMMANDS` and `ALIASES`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        loaders = {
            name: partial(_load, name, entry.source, entry.subcommands)
            for name, entry in COMMANDS.items()
        }
        self.commands = LazyCommands({}, loaders)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return the subcommand with this name or alias, or None."""
        return super().get_command(ctx, ALIASES.get(cmd_name, cmd_name))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help with the summaries from the table, so that no command is loaded."""
        commands = self.commands
        self.commands = {
            name: TyperCommand(name, help=entry.summary, rich_help_panel=heading)
            for heading, section in SECTIONS.items()
            for name, entry in section.items()
        }
        try:
            super().format_help(ctx, formatter)
        finally:
            self.commands = commands


def _load(name: str, source: str, subcommands: Mapping[str, str]) -> Any:
    """Import a command or a command group, and return its parser."""
    found = pkgutil.resolve_name(source)
    parent = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
    if not isinstance(found, typer.Typer):
        parent.command(name)(found)
        return get_command(parent)
    parent.add_typer(found, name=name, cls=CommandGroup)
    root: Any = get_command(parent)
    group = root.commands[name]
    loaders = {word: partial(_load, word, each, {}) for word, each in subcommands.items()}
    group.commands = LazyCommands(group.commands, loaders)
    return group


def _refuse_server_command(words: str, /, **_options: object) -> None:
    raise CommandError(no_servers_text(f"`dledger {words}`"), ExitCode.USAGE)


def _hide_python_types(command: Any, context: Any) -> None:
    """Keep typer from showing Python types, as in `--json <bool>` and `TOPIC <list[str]>`.

    A flag takes no value, and a positional argument is described by its metavar alone.
    """
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
        elif parameter.param_type_name == "argument":
            # typer has no setting for the type column of an argument.
            parameter.display_type_rich = _no_type
        elif parameter.metavar is None and parameter.multiple:
            parameter.metavar = "VALUE"


def _no_type(ctx: Any) -> None:
    """Leave the type column of `--help` empty."""
