"""The typer group class of `dledger` and of its subcommand groups."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

# Alternative command names, which are accepted but not listed in `--help`.
ALIASES: Final = {"group": "broker-group"}


class CommandGroup(TyperGroup):
    """A command group that resolves `ALIASES` and shows flags without a value in `--help`.

    Contexts and commands are typed `Any` because recent typer versions keep those classes private.
    """

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return the subcommand with this name or alias, or None."""
        name = cmd_name if cmd_name in self.commands else ALIASES.get(cmd_name, cmd_name)
        command = super().get_command(ctx, name)
        if command is not None:
            _hide_flag_types(command, ctx)
        return command

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help of the command group, without value placeholders for flags."""
        _hide_flag_types(self, ctx)
        super().format_help(ctx, formatter)


def _hide_flag_types(command: Any, context: Any) -> None:
    """Keep typer from showing `--json <bool>`, which suggests that the flag takes a value."""
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
