"""`dledger nameserver start` and `dledger broker start`: one server in the foreground.

The process execs the server, so the command line's libraries do not stay in memory.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Literal, NoReturn

import typer

from cli.cluster.processes import server_environment
from cli.errors import CommandError, UsageError
from cli.options import JsonLogOption, read_plan
from cli.path_options import directory_option, file_option
from dledger.runtime.logs import FORMAT_VARIABLE, LOG_FILE_VARIABLE
from dledger.runtime.private_files import make_folder, open_private

DEFAULT_LISTEN = "127.0.0.1:9876"

nameserver_app = typer.Typer(help="Run a nameserver.", no_args_is_help=True)
broker_app = typer.Typer(help="Run a broker replica.", no_args_is_help=True)


PlanFile = Annotated[
    Path | None, file_option("--cluster", "Read the settings from this cluster plan.")
]
LogFile = Annotated[
    Path | None, file_option("--log-file", "Log to this file. At 16 MiB it is rotated to .log.1.")
]


Listen = Annotated[
    str | None,
    typer.Option(
        "--listen",
        metavar="HOST:PORT",
        help=f"Address to listen on. Default: the cluster plan's, or {DEFAULT_LISTEN}.",
    ),
]
ExpirySeconds = Annotated[
    float,
    typer.Option(
        "--expiry-seconds",
        help="Unregister brokers that have been silent for this many seconds.",
    ),
]
ConnectionsMax = Annotated[
    int | None,
    typer.Option(
        "--connections-max",
        metavar="N",
        min=1,
        help="Accept this many connections of clients and brokers. Default: 4096.",
    ),
]
NameserverStartData = Annotated[
    Path | None,
    directory_option(
        "--data",
        "Directory for the key-value configuration. Default: the cluster plan's, or memory only.",
    ),
]
Name = Annotated[
    str | None,
    typer.Option("--name", help="With --cluster: the nameserver to run. Default: this host's."),
]
Tls = Annotated[
    Literal["disabled", "permissive", "enforcing"] | None,
    typer.Option(
        "--tls",
        help=("TLS mode: disabled, permissive (default) or enforcing, like a broker's tls.mode."),
    ),
]
Certificate = Annotated[
    Path | None, file_option("--tls-certificate", "PEM file with the server's certificate and key.")
]
Key = Annotated[
    Path | None,
    file_option("--tls-key", "PEM file with the server's key, if it is not in --tls-certificate."),
]
Ca = Annotated[
    Path | None, file_option("--tls-ca", "PEM file with the CAs of brokers and clients.")
]
Credentials = Annotated[
    Path | None,
    file_option(
        "--credentials",
        "Credentials file of the cluster's internal user. If given, only that "
        "user may make changes. With --access reads or report, other users with "
        "the required permission may make changes too.",
    ),
]
ClientCertificates = Annotated[
    Literal["none", "optional", "required"] | None,
    typer.Option(
        "--tls-client-certificates",
        help=(
            "Whether TLS clients present a certificate signed by --tls-ca: none "
            "(default), optional or required."
        ),
    ),
]
Access = Annotated[
    Literal["changes", "report", "reads"] | None,
    typer.Option(
        "--access",
        help=(
            "With --credentials, the requests that require a user. changes "
            "(default): only changes. reads: changes and reads. report: only "
            "changes, but unauthorized reads are logged."
        ),
    ),
]
Balancers = Annotated[
    str | None,
    typer.Option(
        "--balancers",
        metavar="HOST,…",
        help="Addresses of load balancers whose connections begin with a PROXY header.",
    ),
]


@nameserver_app.command("start")
def nameserver_start(
    listen: Listen = None,
    expiry_seconds: ExpirySeconds = 120.0,
    data: NameserverStartData = None,
    cluster: PlanFile = None,
    name: Name = None,
    log_file: LogFile = None,
    tls: Tls = None,
    certificate: Certificate = None,
    key: Key = None,
    ca: Ca = None,
    credentials: Credentials = None,
    client_certificates: ClientCertificates = None,
    access: Access = None,
    balancers: Balancers = None,
    connections_max: ConnectionsMax = None,
    json_output: JsonLogOption = False,
) -> None:
    """Run a nameserver until Ctrl-C."""
    from broker.config import parse_address

    arguments: list[str] = []
    if cluster is not None:
        from cli.cluster.plan_host import listen_address, select_entry, tls_options

        plan = read_plan(cluster.absolute())
        entry = select_entry(plan.nameservers, name, "--name")
        listen = listen or listen_address(entry)
        data = data or plan.data_directory / entry.id
        arguments += tls_options(plan)
    listen = listen or DEFAULT_LISTEN
    parse_address(listen, "--listen")
    arguments += ["--listen", listen, "--expiry-seconds", f"{expiry_seconds:g}"]
    if data is not None:
        arguments += ["--data", str(data)]
    for option, value in (
        ("--tls", tls),
        ("--tls-certificate", certificate),
        ("--tls-key", key),
        ("--tls-ca", ca),
        ("--credentials", credentials),
        ("--tls-client-certificates", client_certificates),
        ("--access", access),
        ("--balancers", balancers),
        ("--connections-max", connections_max),
    ):
        if value is not None:
            arguments += [option, str(value)]
    _exec_server("nameserver", arguments, log_file, json_log=json_output)


@broker_app.command("start")
def broker_start(
    config: Annotated[Path | None, file_option("--config", "The replica's broker.toml.")] = None,
    cluster: PlanFile = None,
    replica: Annotated[
        str | None,
        typer.Option("--replica", help="With --cluster: the replica to run. Default: this host's."),
    ] = None,
    data: Annotated[
        Path | None,
        directory_option(
            "--data",
            "With --cluster: the replica's data directory. Default: as in the cluster plan.",
        ),
    ] = None,
    log_file: LogFile = None,
    json_output: JsonLogOption = False,
) -> None:
    """Run one broker replica until Ctrl-C."""
    if (config is None) == (cluster is None):
        raise UsageError("name a broker.toml with --config, or a cluster plan with --cluster")
    if config is not None:
        if replica is not None or data is not None:
            raise UsageError(
                "--replica and --data require --cluster; with --config, set them in the file"
            )
        _exec_server("broker", ["--config", str(config)], log_file, json_log=json_output)
    from cli.cluster.plan_host import select_entry

    path = Path(str(cluster)).absolute()
    entry = select_entry(list(read_plan(path).replicas()), replica, "--replica")
    arguments = ["--cluster", str(path), "--replica", entry.id]
    if data is not None:
        arguments += ["--data", str(data)]
    _exec_server("broker", arguments, log_file, json_log=json_output)


def _exec_server(
    module: str, arguments: list[str], log_file: Path | None, *, json_log: bool
) -> NoReturn:
    sys.stdout.flush()
    sys.stderr.flush()
    command = [sys.executable, "-P", "-m", module, *arguments]
    try:
        if log_file is not None:
            log_file = log_file.absolute()
            make_folder(log_file.parent)
            with open_private(log_file, "ab") as log:
                for output in (1, 2):
                    os.dup2(log.fileno(), output)
        environment = server_environment(log_file)
        if json_log:
            environment[FORMAT_VARIABLE] = "json"
        if log_file is not None:
            environment[LOG_FILE_VARIABLE] = str(log_file)
        os.execve(sys.executable, command, environment)  # noqa: S606 - no shell
    except OSError as error:
        raise CommandError(f"cannot start {module}: {error}") from error
