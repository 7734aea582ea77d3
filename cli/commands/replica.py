"""`dledger replica rebuild|wait`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster import LocalCluster, probe
from cli.cluster.layout import Layout
from cli.cluster.local_files import load_layout
from cli.cluster.status import (
    REGISTRATION_S,
    ReplicaTarget,
    replica_targets,
    wait_ready,
    wait_registered,
)
from cli.commands.cluster import PlanOption, load
from cli.errors import CommandError, UsageError
from cli.operations.losses import cluster_line
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    check_data,
    nameservers,
    use_replica_credentials,
)
from cli.output import print_json, print_line, print_notice
from cli.path_options import file_option

if TYPE_CHECKING:
    from broker.config import BrokerConfig

app = typer.Typer(help="Rebuild a replica, or wait until it is up to date.", no_args_is_help=True)

CatchUp = Annotated[
    float, typer.Option("--timeout", help="Seconds to wait for the replica to catch up.")
]


@app.command("rebuild")
def rebuild(
    replica: Annotated[
        str | None,
        typer.Argument(
            metavar="REPLICA",
            help=(
                "The replica, e.g. broker-a-1. With a cluster plan, it can be omitted if "
                "the plan puts exactly one replica on this host."
            ),
        ),
    ] = None,
    config: Annotated[
        Path | None,
        file_option("--config", "The broker.toml of the replica to rebuild, instead of REPLICA."),
    ] = None,
    cluster: PlanOption = None,
    data: DataOption = DEFAULT_DATA,
    prepare: Annotated[
        bool,
        typer.Option(
            "--prepare",
            help=(
                "Only prepare the data directory. For a cluster plan whose processes are "
                "started externally, as by Kubernetes."
            ),
        ),
    ] = False,
    nameserver: NameserverOption = None,
    timeout: CatchUp = 600.0,
    json_output: JsonOption = False,
) -> None:
    """Rebuild a replica with damaged or lost data from the other replicas.

    The replica is removed from its broker group and its data is moved aside. It rejoins as a new
    member, copies everything from the leader, and then votes again unless its site is on standby.
    The other replicas must form a majority without it. Its process is stopped and started for you
    under `dledger up`, systemd or `dledger cluster start`. With --config or --prepare, stop and
    start it yourself.
    """
    if prepare:
        if config is not None:
            raise UsageError(
                "omit --prepare: with --config, the command only prepares the data directory"
            )
        _prepare(cluster, replica, nameserver, json_output=json_output)
        return
    if config is not None and replica is None and cluster is None:
        rejoin(config, nameserver, json_output=json_output)
        return
    if config is not None:
        raise UsageError("name a replica, or a file with --config")
    if cluster is not None or load_layout(data) is None:
        replica = join_planned(cluster, replica, timeout)
    elif replica is None:
        raise UsageError("name a replica of `dledger up`, or a file with --config")
    else:
        from cli.cluster.membership import LocalMembers

        local = LocalCluster(check_data(data))
        print_notice(cluster_line(local.layout.cluster_name, local.nameserver))
        LocalMembers(local, print_notice).rebuild(replica, timeout)
    if json_output:
        print_json({"replica": replica, "rebuilt": True})
    else:
        print_line(f"{replica} was rebuilt")


@app.command("wait")
def wait(
    replica: Annotated[
        str | None,
        typer.Argument(
            metavar="REPLICA", help=("The replica to wait for. Default: all on this host.")
        ),
    ] = None,
    cluster: PlanOption = None,
    data: DataOption = DEFAULT_DATA,
    timeout: Annotated[float, typer.Option("--timeout", help="Seconds to wait.")] = 600.0,
    json_output: JsonOption = False,
) -> None:
    """Wait until this host's replicas are up to date, before you restart the next host.

    A replica is up to date when it is a voter or a standby, and has applied everything committed
    before this command started. The command then gives a restarted nameserver a few seconds to
    learn the routes, also on a host that has no replica.
    """
    layout, local = _local_replicas(cluster, data)
    targets = [each for each in local if replica in (None, each.id)]
    if not targets and replica is not None:
        raise UsageError(f"no replica {replica} is on this host")
    wait_ready(targets, timeout, print_notice)
    addresses = [each.address for each in layout.nameservers]
    groups = [each.name for each in layout.groups]
    if not wait_registered(addresses, min(timeout, REGISTRATION_S), groups):
        print_notice("a nameserver does not know all replicas: see `dledger doctor`")
    names = [entry.id for entry in targets]
    if json_output:
        print_json({"ready": names})
    else:
        print_line(f"ready: {', '.join(names) or 'this host has no replica'}")


def _local_replicas(cluster: Path | None, data: Path) -> tuple[Layout, list[ReplicaTarget]]:
    """Return the layout and this host's replicas, from a local cluster or a cluster plan."""
    layout = None if cluster is not None else load_layout(data)
    if layout is not None:
        return layout, replica_targets(layout)
    from cli.cluster.plan_host import PlannedHost, hosts_here

    path, plan = load(cluster)
    host = PlannedHost(plan, path, hosts_here(plan, None))
    targets = replica_targets(host.layout)
    return host.layout, [each for each in targets if each.id in host.replica_ids]


def join_planned(
    cluster: Path | None, replica: str | None, timeout_s: float, group: str | None = None
) -> str:
    """Start a replica of a cluster plan as a new Raft member, and return its ID once it is ready.

    Args:
        cluster: The value of `--cluster`.
        replica: The replica's ID. Default: the only replica on this host.
        timeout_s: The maximum time to catch up.
        group: If given, the broker group that the replica must belong to.
    """
    from cli.cluster.membership import HostMembers
    from cli.cluster.plan_host import PlannedHost, select_entry

    path, plan = load(cluster)
    entries = [each for each in plan.replicas() if group in (None, each.broker_name)]
    if not entries:
        raise UsageError(f"{path} has no broker group {group}")
    entry = select_entry(entries, replica, "REPLICA")
    host = PlannedHost(plan, path, [entry.host])
    print_notice(cluster_line(plan.cluster_name, host.nameserver))
    HostMembers(host, print_notice).rebuild(entry.id, timeout_s)
    return entry.id


def rejoin(
    config: Path, nameserver: str | None, *, json_output: bool, group: str | None = None
) -> None:
    """Prepare a replica that has its own `broker.toml` to join its broker group.

    Args:
        config: The replica's `broker.toml`.
        nameserver: The value of `--nameserver`. Default: the nameservers in the file.
        json_output: Whether to print the result as JSON.
        group: If given, the broker group that the file must name.

    Raises:
        UsageError: The file names another broker group, or its data directory is ambiguous.
        ConfigError: The file is invalid.
        CommandError: The replica is running.
    """
    from broker.config import load_broker_config

    settings = load_broker_config(config)
    if group not in (None, settings.broker_name):
        raise UsageError(f"{config} belongs to broker group {settings.broker_name}, not to {group}")
    start = f"start it: dledger broker start --config {config}"
    _join_again(settings, str(config), start, nameserver, json_output=json_output)


def _prepare(
    cluster: Path | None, replica: str | None, nameserver: str | None, *, json_output: bool
) -> None:
    """Prepare a replica of a cluster plan to join its broker group."""
    from cli.cluster.plan_host import select_entry

    path, plan = load(cluster)
    entry = select_entry(list(plan.replicas()), replica, "REPLICA")
    start = "it can start now"
    settings = plan.config(entry, data_directory=plan.locate_data(entry))
    _join_again(settings, str(path), start, nameserver, json_output=json_output)


def _join_again(
    settings: BrokerConfig, source: str, start: str, nameserver: str | None, *, json_output: bool
) -> None:
    from cli.cluster.membership import GroupMembers
    from dledger.client.sync.admin import Admin

    settings = use_replica_credentials(settings)
    entry = settings.replica
    directory = settings.data_directory
    table = probe.broker_runtime(entry.address) or {}
    if table.get("replicaId") == entry.id:
        raise CommandError(f"{entry.id} runs (pid {table.get('pid')}); stop it first")
    addresses = nameserver or ";".join(settings.nameservers) or nameservers(None)
    print_notice(cluster_line(settings.cluster_name, addresses))
    with Admin(nameserver=addresses) as admin:
        members = GroupMembers(admin, settings.broker_name, print_notice)
        is_member = members.configuration().member(entry.id) is not None
        if is_member and not directory.is_absolute() and not directory.exists():
            raise UsageError(
                f"{source} names the data directory {directory}, which is not in {Path.cwd()}; "
                f"run this where {entry.id} is started"
            )
        member = members.join(
            entry.id, entry.address, entry.raft_address, directory, settings.replicas
        )
    if json_output:
        print_json({"replica": entry.id, "incarnation": member.incarnation})
    else:
        print_line(f"{entry.id} is prepared; {start}")
