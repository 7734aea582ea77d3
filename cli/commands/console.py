"""`dledger console`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Final

import typer

from cli.errors import CommandError, UsageError
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    local_replica_groups,
    nameserver_list,
    site_plan,
)
from cli.output import print_json, print_line
from cli.path_options import file_option
from dledger.net.addresses import is_loopback, join_address, split_address

DEFAULT_LISTEN: Final = "127.0.0.1:9870"
MISSING: Final = (
    "the console needs additional packages: pip install 'dledger-mq[console]', or "
    "pip install '.[console]' in a clone"
)


def console(
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="Address to listen on.")
    ] = DEFAULT_LISTEN,
    tls: Annotated[
        Path | None,
        file_option(
            "--tls",
            "PEM file with the console's certificate and key. Required unless "
            "listening on loopback.",
        ),
    ] = None,
    names: Annotated[
        list[str] | None,
        typer.Option(
            "--name",
            metavar="HOST",
            help="Host name that browsers use, besides localhost, the address of --listen and the "
            "certificate's names without wildcards. Others are refused. Repeatable.",
        ),
    ] = None,
    prefix: Annotated[
        str,
        typer.Option(
            "--path-prefix", metavar="PATH", help="Path under which a reverse proxy serves it."
        ),
    ] = "",
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Serve the web console, which shows cluster problems and why messages are not consumed.

    People log in as users of the cluster and have those users' permissions. If the cluster requires
    no users, anyone on this machine can use the console.
    """
    host_port = split_address(listen)
    if host_port is None:
        raise UsageError(f"--listen must be HOST:PORT, not {listen}")
    prefix = prefix.removesuffix("/")
    if not re.fullmatch(r"(/\w[\w.~-]*)*", prefix, re.ASCII):
        raise UsageError(f"--path-prefix must be a path such as /ops/dledger, not {prefix}")
    if not is_loopback(host_port[0]) and tls is None:
        raise UsageError(
            f"{host_port[0]} is reachable from other machines, so HTTPS is required: "
            "give a certificate with --tls"
        )
    addresses = nameserver_list(nameserver, data)
    planned = local_replica_groups(nameserver, data)
    hosts = {"localhost", "127.0.0.1", "::1", host_port[0], *(names or ()), *_certified(tls)}
    scheme = "http" if tls is None else "https"
    try:
        from cli.web.cluster_poller import Cluster
        from cli.web.server import ConsoleServer
    except ModuleNotFoundError as error:
        raise CommandError(MISSING) from error
    server = ConsoleServer(
        Cluster(nameservers=addresses, planned=planned, site_plan=site_plan(nameserver, data)),
        host_port=host_port,
        hosts=hosts,
        certificate=tls,
        needs_users=not is_loopback(host_port[0]),
        prefix=prefix,
    )
    address = f"{scheme}://{join_address(host_port[0], server.port)}{prefix}/"
    shown = {"address": address}
    server.run(lambda: print_json(shown) if json_output else print_line(f"console     {address}"))


def _certified(path: Path | None) -> tuple[str, ...]:
    """Return the host names in a certificate."""
    if path is None:
        return ()
    from dledger.tls.pem import read_certificates

    return read_certificates(path)[0].hosts
