"""`dledger run`."""

from __future__ import annotations

import os
import subprocess
import sys
from enum import StrEnum
from typing import Annotated

import typer

from cli.errors import UsageError
from cli.options import (
    DEFAULT_DATA,
    NAMESERVER_VARIABLE,
    DataOption,
    JsonLogOption,
    NameserverOption,
    nameservers,
)
from dledger.client.config import FALLBACK_VARIABLE
from dledger.runtime.logs import FORMAT_VARIABLE


class LogLevel(StrEnum):
    """The levels of `--log-level`."""

    DEBUG = "DEBUG"
    INFO = "INFO"
    WARNING = "WARNING"
    ERROR = "ERROR"


def run(
    target: Annotated[
        str,
        typer.Argument(
            metavar="MODULE:NAME",
            help="An Application or AsyncApplication. NAME defaults to app.",
            show_default=False,
        ),
    ],
    log_level: Annotated[
        LogLevel,
        typer.Option(case_sensitive=False, help="Used unless the application sets up logging."),
    ] = LogLevel.INFO,
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    json_output: JsonLogOption = False,
) -> None:
    """Run an application's handlers and schedules until SIGTERM or Ctrl-C.

    The module is imported from the current directory. If DJANGO_SETTINGS_MODULE is set, Django is
    set up first.
    """
    path, _, name = (part.strip() for part in target.partition(":"))
    module = path.removeprefix("./").removesuffix(".py").replace("/", ".")
    if not all(module.split(".")):
        raise UsageError(f"expected MODULE:NAME below this directory, as in shop:app, not {target}")
    addresses = nameservers(nameserver, data)  # may export the cluster's CA and credentials
    # Unless an option names the cluster, the application may do so, as with `load_dotenv`.
    is_named = bool(nameserver) or data != DEFAULT_DATA
    environment = {**os.environ, NAMESERVER_VARIABLE if is_named else FALLBACK_VARIABLE: addresses}
    if json_output:
        environment[FORMAT_VARIABLE] = "json"
    command = [sys.executable, "-P", "-m", "dledger.programs.run_application"]
    command += [f"{module}:{name or 'app'}", log_level]
    if sys.platform == "win32":  # its `exec` would detach the process from the console
        raise typer.Exit(subprocess.call(command, env=environment))
    os.execve(sys.executable, command, environment)  # noqa: S606
