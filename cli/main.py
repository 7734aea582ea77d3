"""The `dledger` command tree, and the mapping of errors to exit codes."""

from __future__ import annotations

import copy
import errno
import logging
import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

from cli.commands import (
    acl,
    broker_group,
    cert,
    cluster,
    config,
    consumer,
    dlq,
    lite_topics,
    message,
    outbox,
    quota,
    replica,
    service,
    site,
    team,
    topic,
    topic_disk,
    up,
    user,
)
from cli.commands.backup import backup, restore
from cli.commands.bench import bench
from cli.commands.console import console
from cli.commands.consume import consume
from cli.commands.demo import demo
from cli.commands.doctor import doctor
from cli.commands.duplicates import duplicates
from cli.commands.message import explain, trace, waiting
from cli.commands.produce import produce
from cli.commands.servers import broker_app, nameserver_app
from cli.commands.stuck_consumers import give_up, history, retry, skip, why
from cli.errors import CommandError, ExitCode
from cli.options import file_option
from cli.output import open_outputs, print_line, print_notice
from cli.runner import finish
from dledger.errors import ConfigError, DLedgerError, InvariantError, NotPermittedError
from dledger.runtime.logs import TextFormatter
from dledger.runtime.platforms import RUNS_SERVERS, no_servers_text
from dledger.tls.config import VARIABLE
from dledger.version import VERSION

# The base class of the parser's errors. typer vendors click in a private module, so find the class
# among the bases of the public BadParameter.
_PARSER_ERRORS: tuple[type[Exception], ...] = tuple(
    kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "ClickException"
)

# Raised when standard output is redirected to a file on a full disk.
_DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

# Alternative command names, which are accepted but not listed in `--help`.
ALIASES: Final = {"group": "broker-group"}

# The commands that run servers on this machine or work on their files.
SERVER_COMMANDS: Final = (
    *("up", "down", "demo", "backup", "restore", "broker start", "nameserver start"),
    *("cluster init", "cluster start", "cluster stop", "service install", "service remove"),
    *("broker-group add-replica", "replica rebuild"),
    *("jepsen run", "jepsen sim", "jepsen matrix", "jepsen controls"),
)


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
            words = name if ctx is None or ctx.parent is None else f"{self.name} {name}"
            if not RUNS_SERVERS and words in SERVER_COMMANDS:
                command.callback = partial(_refuse_server_command, words)
        return command

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help of the command group, without Python types."""
        _hide_python_types(self, ctx)
        super().format_help(ctx, formatter)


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


app = typer.Typer(
    name="dledger",
    cls=CommandGroup,
    help="A Raft-replicated message broker with Apache RocketMQ's model and wire protocol.",
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def add_commands(name: str, commands: typer.Typer) -> None:
    """Add a group of subcommands as `dledger NAME`."""
    app.add_typer(commands, name=name, cls=CommandGroup)


topic.app.command("disk")(topic_disk.disk)
topic.app.command("duplicates")(duplicates)
topic.app.command("lite")(lite_topics.lite)
topic.app.command("purge")(lite_topics.purge)
topic.app.command("quota")(quota.topic_quota)
consumer.app.command("quota")(quota.group_quota)
consumer.app.command("guard")(quota.group_guard)
consumer.app.command("priority")(quota.group_priority)
consumer.app.command("why")(why)
consumer.app.command("history")(history)
message.app.command("explain")(explain)
message.app.command("waiting")(waiting)
message.app.command("retry")(retry)
message.app.command("skip")(skip)
message.app.command("give-up")(give_up)
message.app.command("trace")(trace)
app.command()(up.up)
app.command()(up.down)
app.command()(up.status)
app.command()(produce)
app.command()(consume)
app.command()(demo)
app.command()(doctor)
app.command()(console)
app.command()(bench)
app.command()(backup)
app.command()(restore)
add_commands("cluster", cluster.app)
add_commands("service", service.app)
add_commands("topic", topic.app)
add_commands("consumer", consumer.app)
add_commands("broker-group", broker_group.app)
add_commands("replica", replica.app)
add_commands("site", site.app)
add_commands("message", message.app)
add_commands("config", config.app)
add_commands("dlq", dlq.app)
add_commands("outbox", outbox.app)
add_commands("nameserver", nameserver_app)
add_commands("broker", broker_app)
add_commands("cert", cert.app)
add_commands("team", team.app)
add_commands("user", user.app)
add_commands("acl", acl.app)


def main() -> None:
    """Run the command given in `sys.argv` and exit."""
    open_outputs()
    if not sys.stdout.isatty():
        # Disable colours in redirected output, even with FORCE_COLOR. typer reads this variable.
        os.environ["_TYPER_FORCE_DISABLE_TERMINAL"] = "1"
    # Silence the client's log: a command reports its own errors, in one line.
    logging.getLogger("dledger").addHandler(logging.NullHandler())
    # An option without effect is not an error, so only the log reports it.
    logging.getLogger("dledger.client.ignored_options").addHandler(logging.StreamHandler())
    if logging.lastResort is not None:  # all other loggers, such as the web console's
        logging.lastResort.setFormatter(TextFormatter())
    sys.exit(run(sys.argv[1:]))


def run(arguments: Sequence[str]) -> int:
    """Run a command line and return its exit code: an `ExitCode`, or 130 after Ctrl-C.

    Expected failures are reported as one line on standard error, without a traceback.
    """
    return finish(_run(arguments))


def _commands_for(name: str) -> typer.Typer:
    """Return `app` with only the named command or group, or all of it for an unknown name.

    Building the parsers of all commands takes a fifth of the time of a short command.
    """
    part = copy.copy(app)
    part.registered_groups = [each for each in app.registered_groups if each.name == name]
    part.registered_commands = [
        each for each in app.registered_commands if each.callback and each.callback.__name__ == name
    ]
    return part if part.registered_groups or part.registered_commands else app


def _run(arguments: Sequence[str]) -> int:
    try:
        commands = _commands_for(arguments[0]) if arguments else app
        return int(commands(list(arguments), prog_name="dledger", standalone_mode=False) or 0)
    except _PARSER_ERRORS as error:
        return _report_usage_error(error)
    except CommandError as error:
        return _fail(error, error.exit_code)
    except ConfigError as error:
        return _fail(error, ExitCode.USAGE)
    except InvariantError:
        raise
    except NotPermittedError as error:
        return _fail(CommandError(error.remark), ExitCode.FAILED)
    except DLedgerError as error:
        return _fail(error, ExitCode.FAILED if error.definite else ExitCode.UNKNOWN)
    except BrokenPipeError:
        # The reader has closed the pipe, as in `dledger consume t | head`.
        _drop_output()
        return ExitCode.FAILED
    except OSError as error:
        if error.errno in _DISK_FULL_ERRNOS:
            _drop_output()
            return _fail(CommandError(f"cannot write: {error.strerror}"), ExitCode.FAILED)
        return _fail(CommandError(_explain(error)), ExitCode.FAILED)
    except (KeyboardInterrupt, typer.Abort):
        return 130


def _report_usage_error(error: Exception) -> int:
    """Report a usage error from the command-line parser."""
    context = getattr(error, "ctx", None)
    text = error.format_message() if hasattr(error, "format_message") else str(error)
    if type(error).__name__ == "NoArgsIsHelpError":
        # With rich, creating this exception has already printed the help.
        if text.strip():
            print_line(text)
        return ExitCode.USAGE
    path = context.command_path if context is not None else "dledger"
    print_notice(f"error: {text} (see `{path} --help`)")
    return ExitCode.USAGE


def _drop_output() -> None:
    """Redirect standard output to /dev/null, so that the flush at exit cannot fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _explain(error: OSError) -> str:
    """Describe an operating system error in one line."""
    try:
        Path.cwd()
    except FileNotFoundError:
        return "the working directory was deleted; change to another directory"
    what = f"{error.filename}: " if error.filename else ""
    return f"{what}{error.strerror or error}"


def _fail(error: Exception, code: ExitCode) -> int:
    print_notice(f"error: {error}")
    return code


def _version(wanted: bool) -> None:
    if wanted:
        print_line(f"dledger {VERSION}")
        raise typer.Exit


@app.callback()
def _root(
    show_version: Annotated[
        bool,
        typer.Option("--version", callback=_version, is_eager=True, help="Print the version."),
    ] = False,
    tls: Annotated[
        bool | None,
        typer.Option(help=f"Connect with TLS or in plain text. Default: ${VARIABLE}."),
    ] = None,
    ca: Annotated[
        Path | None,
        file_option(
            "--ca", f"Use TLS and trust the CAs in this PEM file. Default: ${VARIABLE}_CA."
        ),
    ] = None,
    certificate: Annotated[
        Path | None,
        file_option(
            "--certificate",
            f"PEM file with your client certificate and key. Default: ${VARIABLE}_CERTIFICATE.",
        ),
    ] = None,
    credentials: Annotated[
        Path | None,
        file_option(
            "--credentials", "File with your user name and secret. Default: $DLEDGER_CREDENTIALS."
        ),
    ] = None,
) -> None:
    # Every client that a command creates reads these environment variables.
    if tls is not None:
        os.environ[VARIABLE] = str(int(tls))
    files = {
        f"{VARIABLE}_CA": ca,
        f"{VARIABLE}_CERTIFICATE": certificate,
        "DLEDGER_CREDENTIALS": credentials,
    }
    os.environ.update({name: str(path) for name, path in files.items() if path is not None})
