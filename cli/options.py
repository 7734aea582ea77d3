"""Options shared by several commands, and selection of the cluster they refer to."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster.layout import DEFAULT_PORT_BASE, HOST, PLAN_NAME, PLAN_PATHS, LocalLayout
from cli.cluster.local_files import load_layout
from cli.errors import UsageError
from cli.path_options import directory_option
from dledger.client.config import nameserver_addresses
from dledger.errors import ConfigError
from dledger.units import parse_time_ms

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan
    from broker.config import BrokerConfig

DEFAULT_DATA = Path("dledger-data")
NAMESERVER_VARIABLE = "DLEDGER_NAMESERVER"
TLS_VARIABLE, CREDENTIALS_VARIABLE = "DLEDGER_TLS", "DLEDGER_CREDENTIALS"


NameserverOption = Annotated[
    str | None,
    typer.Option(
        "--nameserver",
        metavar="HOST:PORT[;...]",
        help=(
            f"Nameserver addresses. Default: ${NAMESERVER_VARIABLE}, else those in "
            f"./{DEFAULT_DATA}, ./{PLAN_NAME} or {PLAN_PATHS[1]}, else "
            f"{HOST}:{DEFAULT_PORT_BASE}."
        ),
    ),
]
DataOption = Annotated[Path, directory_option("--data", "Data directory of a local cluster.")]
YesOption = Annotated[
    bool,
    typer.Option(
        "--yes", help=("Skip the confirmation. Implied if standard input is empty, as under cron.")
    ),
]
ExplicitYesOption = Annotated[
    bool, typer.Option("--yes", help="Skip the confirmation. Required if standard input is empty.")
]
JsonLogOption = Annotated[bool, typer.Option("--json", help="Log one JSON object per line.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]


def nameservers(option: str | None, data: Path = DEFAULT_DATA) -> str:
    """Return the nameserver addresses to use, as `host:port;host:port`.

    Args:
        option: The value of `--nameserver`, which has the highest precedence.
        data: The value of `--data`. A non-default directory overrides DLEDGER_NAMESERVER.

    Raises:
        UsageError: `data` is not the default directory and contains no cluster.
    """
    if option:
        return option
    if data != DEFAULT_DATA:
        named = load_layout(data)
        if named is None:
            raise UsageError(f"{data} holds no cluster; start one with `dledger up`")
        return named.nameserver_addresses
    variable = os.environ.get(NAMESERVER_VARIABLE, "").strip()
    if variable:
        return variable
    layout = load_layout(data)
    if layout is not None:
        return layout.nameserver_addresses
    path = find_plan()
    addresses = "" if path is None else use_plan_credentials(read_plan(path)).nameserver_addresses
    return addresses or f"{HOST}:{DEFAULT_PORT_BASE}"


def find_plan() -> Path | None:
    """Return the path of the cluster plan, or None if no standard location has one."""
    return next((path.absolute() for path in PLAN_PATHS if path.is_file()), None)


def read_plan(path: Path) -> ClusterPlan:
    """Load a cluster plan.

    Raises:
        ConfigError: The file is unreadable or invalid. The message includes its path.
    """
    from broker.cluster.plan import load_plan

    try:
        return load_plan(path)
    except ConfigError as error:
        if error.field == "config file":  # the message already has the path
            raise
        raise ConfigError(f"{path}: {error.field}", error.value, error.rule) from error


def use_plan_credentials(plan: ClusterPlan) -> ClusterPlan:
    """Make this process's clients use the cluster plan's CA and credentials; return the plan."""
    tls, access = plan.broker.get("tls", {}), plan.broker.get("access", {})
    _export_credentials(tls.get("ca"), access.get("credentials"), tls.get("mode"))
    return plan


def use_replica_credentials(settings: BrokerConfig) -> BrokerConfig:
    """Make this process's clients use a replica's CA and credentials. Return the settings."""
    _export_credentials(settings.tls.ca, settings.access.credentials, settings.tls.mode)
    return settings


def _export_credentials(ca: object, credentials: object, mode: str | None) -> None:
    """Export a cluster's CA and credentials files to this process's environment.

    A file is used only if it is readable, as it is for root on the cluster's hosts. Variables that
    are already set take precedence.
    """
    wanted = {
        f"{TLS_VARIABLE}_CA": (TLS_VARIABLE, ca),
        CREDENTIALS_VARIABLE: ("DLEDGER_ACCESS_KEY", credentials),
    }
    for variable, (other, file) in wanted.items():
        is_set = any(name.startswith((variable, other)) for name in os.environ)
        if file and not is_set and os.access(str(file), os.R_OK):
            os.environ[variable] = str(file)
            if other == TLS_VARIABLE and mode != "enforcing":
                os.environ[other] = "permissive"  # other hosts may have no certificate yet


def selected_plan(option: str | None, data: Path = DEFAULT_DATA) -> ClusterPlan | None:
    """Return the cluster plan, or None if `--nameserver` and `--data` select another cluster."""
    path = None if option else find_plan()
    if path is None:
        return None
    plan = read_plan(path)
    own = {entry.address for entry in plan.nameservers}
    return use_plan_credentials(plan) if own & set(nameserver_list(option, data)) else None


def site_plan(option: str | None, data: Path = DEFAULT_DATA) -> ClusterPlan | None:
    """Return the cluster plan if it is valid, has sites and describes the selected cluster."""
    try:
        plan = None if (path := find_plan()) is None else read_plan(path)
    except ConfigError:
        return None
    if plan is None or not any(each.site for each in plan.replicas()):
        return None
    own = {entry.address for entry in plan.nameservers}
    return plan if own & set(nameserver_list(option, data)) else None


def selected_layout(option: str | None, data: Path = DEFAULT_DATA) -> LocalLayout | None:
    """Return the layout of the local cluster in `data`, unless `option` selects another."""
    layout = None if option else load_layout(data)
    variable = os.environ.get(NAMESERVER_VARIABLE, "").strip()
    if layout is None or data != DEFAULT_DATA or not variable:
        return layout
    own = {entry.address for entry in layout.nameservers}
    return layout if own & set(nameserver_addresses(variable)) else None


def local_replica_groups(option: str | None, data: Path) -> dict[str, str]:
    """Return the broker group of each replica address in the `selected_layout`, if any."""
    layout = selected_layout(option, data)
    return {} if layout is None else {r.address: group.name for group, r in layout.replicas()}


def check_data(data: Path) -> Path:
    """Check that a command may change the cluster in `data`, and return `data`.

    Raises:
        UsageError: `data` is the default, but DLEDGER_NAMESERVER selects another cluster.
    """
    if load_layout(data) is not None and selected_layout(None, data) is None:
        raise UsageError(
            f"{NAMESERVER_VARIABLE} names another cluster than the one in {data.absolute()}: "
            "unset it, or give --data with this full path"
        )
    return data


def nameserver_list(option: str | None, data: Path = DEFAULT_DATA) -> tuple[str, ...]:
    """Return the nameserver addresses to use, one `host:port` each. See `nameservers`.

    Raises:
        ConfigError: An address is not host:port.
        UsageError: `data` is not the default directory and contains no cluster.
    """
    return nameserver_addresses(nameservers(option, data))


def parse_moment_ms(text: str, option: str) -> int:
    """Parse an option's ISO 8601 time, local unless it has a zone, into ms since the epoch."""
    try:
        return parse_time_ms(text)
    except ValueError as error:
        raise UsageError(f"{option} {error}") from None
