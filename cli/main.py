"""The `dledger` command."""

from __future__ import annotations

import errno
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from cli.commands import (
    acl,
    broker_group,
    cert,
    cluster,
    config,
    consumer,
    dlq,
    message,
    quota,
    replica,
    service,
    topic,
    up,
    user,
)
from cli.commands.backup import backup, restore
from cli.commands.bench import bench
from cli.commands.console import console
from cli.commands.consume import consume
from cli.commands.consumer_why import give_up, retry, skip, why
from cli.commands.demo import demo
from cli.commands.doctor import doctor
from cli.commands.message import explain, trace, waiting
from cli.commands.produce import produce
from cli.commands.servers import broker_app, nameserver_app
from cli.errors import CommandError, ExitCode
from cli.output import note, open_outputs, say
from cli.runner import finish
from dledger.config import expand_path
from dledger.errors import ConfigError, DLedgerError, InvariantError, NotPermittedError
from dledger.runtime.logs import TextFormatter
from dledger.tls.config import VARIABLE
from dledger.version import VERSION
from jepsen_tests import commands

# The parser's own errors. typer brings its copy of click, whose module is private: the public
# BadParameter leads to the root of the family.
_LINE_ERRORS: tuple[type[Exception], ...] = tuple(
    kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "ClickException"
)

# Standard output goes to a file on a full disk.
_NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

app = typer.Typer(
    name="dledger",
    help="A Raft-replicated message broker with Apache RocketMQ's model and wire protocol.",
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
topic.app.command("quota")(quota.topic_quota)
consumer.app.command("quota")(quota.group_quota)
consumer.app.command("guard")(quota.group_guard)
consumer.app.command("why")(why)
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
app.add_typer(cluster.app, name="cluster")
app.add_typer(service.app, name="service")
app.add_typer(topic.app, name="topic")
app.add_typer(consumer.app, name="consumer")
app.add_typer(broker_group.app, name="group")
app.add_typer(replica.app, name="replica")
app.add_typer(message.app, name="message")
app.add_typer(config.app, name="config")
app.add_typer(dlq.app, name="dlq")
app.add_typer(nameserver_app, name="nameserver")
app.add_typer(broker_app, name="broker")
app.add_typer(cert.app, name="cert")
app.add_typer(user.app, name="user")
app.add_typer(acl.app, name="acl")
app.add_typer(commands.app, name="jepsen")


def main() -> None:
    """Runs the command line of this process and ends it."""
    open_outputs()
    if not sys.stdout.isatty():
        # What a program reads has no colours, whatever FORCE_COLOR says; typer asks this variable.
        os.environ["_TYPER_FORCE_DISABLE_TERMINAL"] = "1"
    # A command says itself what fails, in one line.
    logging.getLogger("dledger").addHandler(logging.NullHandler())
    if logging.lastResort is not None:  # all other loggers, such as the web console's
        logging.lastResort.setFormatter(TextFormatter())
    sys.exit(run(sys.argv[1:]))


def run(arguments: Sequence[str]) -> int:
    """Runs one command line; returns its exit code (`cli.errors.ExitCode`, 130 after Ctrl-C).

    Every expected failure becomes one line on standard error, without a traceback.
    """
    return finish(_run(arguments))


def _run(arguments: Sequence[str]) -> int:
    try:
        return int(app(list(arguments), prog_name="dledger", standalone_mode=False) or 0)
    except _LINE_ERRORS as error:
        return _misused(error)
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
        # The reader of our output has gone (`dledger consume t | head`).
        _drop_output()
        return ExitCode.FAILED
    except OSError as error:
        if error.errno in _NO_ROOM:
            _drop_output()
            return _fail(CommandError(f"cannot write: {error.strerror}"), ExitCode.FAILED)
        return _fail(CommandError(_explain(error)), ExitCode.FAILED)
    except (KeyboardInterrupt, typer.Abort):
        return 130


def _misused(error: Exception) -> int:
    """Reports what the command line parser refused."""
    context = getattr(error, "ctx", None)
    text = error.format_message() if hasattr(error, "format_message") else str(error)
    if type(error).__name__ == "NoArgsIsHelpError":
        # Its making has printed the help already, if rich does the printing.
        if text.strip():
            say(text)
        return ExitCode.USAGE
    path = context.command_path if context is not None else "dledger"
    note(f"error: {text} (see `{path} --help`)")
    return ExitCode.USAGE


def _drop_output() -> None:
    """Keeps the interpreter from complaining again when it flushes standard output at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _explain(error: OSError) -> str:
    """Returns what the system refused, in one line."""
    try:
        Path.cwd()
    except FileNotFoundError:
        return "the folder that this runs in was deleted; go to another one"
    what = f"{error.filename}: " if error.filename else ""
    return f"{what}{error.strerror or error}"


def _fail(error: Exception, code: ExitCode) -> int:
    note(f"error: {error}")
    return code


def _version(wanted: bool) -> None:
    if wanted:
        say(f"dledger {VERSION}")
        raise typer.Exit


@app.callback()
def _root(
    show_version: Annotated[
        bool,
        typer.Option("--version", callback=_version, is_eager=True, help="Print the version."),
    ] = False,
    tls: Annotated[
        bool | None,
        typer.Option(help=f"Use TLS, or plain text; default: ${VARIABLE}."),
    ] = None,
    ca: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            parser=expand_path,
            help=f"Use TLS and trust these authorities (PEM); default: ${VARIABLE}_CA.",
        ),
    ] = None,
    certificate: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            parser=expand_path,
            help=f"Your own certificate and key; default: ${VARIABLE}_CERTIFICATE.",
        ),
    ] = None,
    credentials: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            parser=expand_path,
            help="File with your user name and secret; default: $DLEDGER_CREDENTIALS.",
        ),
    ] = None,
) -> None:
    # Every client of this process looks there, whichever command makes it.
    if tls is not None:
        os.environ[VARIABLE] = str(int(tls))
    files = {
        f"{VARIABLE}_CA": ca,
        f"{VARIABLE}_CERTIFICATE": certificate,
        "DLEDGER_CREDENTIALS": credentials,
    }
    os.environ.update({name: str(path) for name, path in files.items() if path is not None})
