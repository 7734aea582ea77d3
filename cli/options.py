"""Options that several commands share."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster.layout import DEFAULT_PORT_BASE, HOST, LocalLayout
from cli.cluster.local_files import load_layout
from cli.errors import UsageError
from dledger.client.config import nameserver_addresses
from dledger.config import expand_path
from dledger.errors import ConfigError

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan
    from broker.config import BrokerConfig

DEFAULT_DATA = Path("dledger-data")
NAMESERVER_VARIABLE = "DLEDGER_NAMESERVER"
TLS_VARIABLE, CREDENTIALS_VARIABLE = "DLEDGER_TLS", "DLEDGER_CREDENTIALS"
# The plan of a cluster on several hosts: in the folder where somebody works, then the host's own.
PLAN_NAME = "dledger.toml"
PLAN_PLACES = (Path(PLAN_NAME), Path("/etc/dledger") / PLAN_NAME)

NameserverOption = Annotated[
    str | None,
    typer.Option(
        "--nameserver",
        metavar="HOST:PORT[;...]",
        help=f"Nameservers; default: ${NAMESERVER_VARIABLE}, else those of ./{DEFAULT_DATA}, "
        f"./{PLAN_NAME} or {PLAN_PLACES[1]}, else {HOST}:{DEFAULT_PORT_BASE}.",
    ),
]
DataOption = Annotated[
    Path,
    typer.Option("--data", metavar="DIR", parser=expand_path, help="The cluster's data directory."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON for programs.")]


def nameservers(option: str | None, data: Path = DEFAULT_DATA) -> str:
    """Returns the nameservers to use, `host:port;host:port`.

    Args:
        option: As given; it goes before everything.
        data: The option as given. Another directory than the default goes before the variable.

    Raises:
        UsageError: Another directory than the default holds no cluster.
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
    addresses = "" if path is None else trusted(hosts_plan(path)).nameserver_addresses
    return addresses or f"{HOST}:{DEFAULT_PORT_BASE}"


def find_plan() -> Path | None:
    """Returns where the plan of a cluster on several hosts lies, if there is one."""
    return next((path.absolute() for path in PLAN_PLACES if path.is_file()), None)


def hosts_plan(path: Path) -> ClusterPlan:
    """Returns the plan in a file.

    Raises:
        ConfigError: It cannot be read, or something in it is wrong; the text names the file.
    """
    from broker.cluster.plan import load_plan

    try:
        return load_plan(path)
    except ConfigError as error:
        if error.field == "config file":  # its text names it
            raise
        raise ConfigError(f"{path}: {error.field}", error.value, error.rule) from error


def trusted(plan: ClusterPlan) -> ClusterPlan:
    """Lets this process in where a plan's cluster is closed to strangers, and returns the plan."""
    tls, access = plan.broker.get("tls", {}), plan.broker.get("access", {})
    _let_in(tls.get("ca"), access.get("credentials"), tls.get("mode"))
    return plan


def trusted_replica(settings: BrokerConfig) -> BrokerConfig:
    """Does the same by the settings of one replica, and returns them."""
    _let_in(settings.tls.ca, settings.access.credentials, settings.tls.mode)
    return settings


def _let_in(ca: object, credentials: object, mode: str | None) -> None:
    """Has clients of this process trust a cluster's authority, and be its own user.

    Whoever may read the file of that user, as root may on its hosts, is that user. What the
    environment says goes first.
    """
    wanted = {
        f"{TLS_VARIABLE}_CA": (TLS_VARIABLE, ca),
        CREDENTIALS_VARIABLE: ("DLEDGER_ACCESS_KEY", credentials),
    }
    for variable, (other, file) in wanted.items():
        is_said = any(name.startswith((variable, other)) for name in os.environ)
        if file and not is_said and os.access(str(file), os.R_OK):
            os.environ[variable] = str(file)
            if other == TLS_VARIABLE and mode != "enforcing":
                os.environ[other] = "permissive"  # other hosts may have no certificate yet


def named_plan(option: str | None, data: Path = DEFAULT_DATA) -> ClusterPlan | None:
    """Returns the plan that is found if its cluster is the one that is meant.

    Args:
        option, data: As `nameservers`.
    """
    path = None if option else find_plan()
    if path is None:
        return None
    plan = hosts_plan(path)
    own = {entry.address for entry in plan.nameservers}
    return trusted(plan) if own & set(nameserver_list(option, data)) else None


def local_plan(option: str | None, data: Path = DEFAULT_DATA) -> LocalLayout | None:
    """Returns the plan of a data directory if its cluster is the one that is meant.

    Args:
        option, data: As `nameservers`: whatever names another cluster goes before the default
            directory.
    """
    layout = None if option else load_layout(data)
    variable = os.environ.get(NAMESERVER_VARIABLE, "").strip()
    if layout is None or data != DEFAULT_DATA or not variable:
        return layout
    own = {place.address for place in layout.nameservers}
    return layout if own & set(nameserver_addresses(variable)) else None


def check_data(data: Path) -> Path:
    """Returns the directory of the cluster that a command changes.

    Raises:
        UsageError: It is the default, but the variable names another cluster.
    """
    if load_layout(data) is not None and local_plan(None, data) is None:
        raise UsageError(
            f"{NAMESERVER_VARIABLE} names another cluster than the one in {data.absolute()}: "
            "unset it, or give --data with this full path"
        )
    return data


def nameserver_list(option: str | None, data: Path = DEFAULT_DATA) -> tuple[str, ...]:
    """Returns the same one by one.

    Raises:
        ConfigError: One is not host:port.
        UsageError: Another directory than the default holds no cluster.
    """
    return nameserver_addresses(nameservers(option, data))
