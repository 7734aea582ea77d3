"""The typer group class of `dledger` and of its subcommand groups."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

# Alternative command names, which are accepted but not listed in `--help`.
ALIASES: Final = {"group": "broker-group"}


class CommandGroup(TyperGroup):
    """A command group that resolves `ALIASES` and keeps Python types out of `--help`.

    Contexts and commands are typed `Any` because recent typer versions keep those classes private.
    """

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return the subcommand with this name or alias, or None."""
        name = cmd_name if cmd_name in self.commands else ALIASES.get(cmd_name, cmd_name)
        command = super().get_command(ctx, name)
        if command is not None:
            _hide_python_types(command, ctx)
        return command

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help of the command group, without Python types."""
        _hide_python_types(self, ctx)
        super().format_help(ctx, formatter)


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
