"""`dledger broker-group add|forget|add-replica|remove-replica|transfer-leader`."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster import START_TIMEOUT_S, LocalCluster
from cli.cluster.extend import extend
from cli.cluster.local_files import load_layout
from cli.cluster.status import discover, query_cluster
from cli.commands.cluster import PlanOption, load
from cli.commands.replica import CatchUp, rejoin
from cli.errors import UsageError
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    check_data,
    nameserver_list,
    nameservers,
    selected_layout,
)
from cli.output import print_json, print_line, print_notice
from cli.runner import run_admin
from dledger.config import expand_path
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.partial_cluster import PartialAdmin

TRANSFER_TIMEOUT_S, TRANSFER_RETRY_S = 10.0, 0.5

app = typer.Typer(
    help="Manage broker groups and their replicas. Alias: `dledger group`.", no_args_is_help=True
)

Group = Annotated[
    str, typer.Argument(metavar="BROKER_GROUP", help="The broker group, e.g. broker-a.")
]


@app.callback()
def _group() -> None:
    """Manage broker groups and their replicas."""


@app.command("add")
def add(
    replicas: Annotated[
        int, typer.Option("--replicas", help="Replicas in the new broker group: 1, 3 or 5.")
    ] = 3,
    topics: Annotated[
        bool,
        typer.Option(
            "--topics/--no-topics",
            help=("Create all existing topics and consumer groups in the new broker group."),
        ),
    ] = True,
    data: DataOption = DEFAULT_DATA,
    timeout: Annotated[
        float, typer.Option("--timeout", help="Seconds to wait for the new broker group's leader.")
    ] = START_TIMEOUT_S,
    json_output: JsonOption = False,
) -> None:
    """Add a broker group to a running cluster started with `dledger up`.

    Producers and consumers start using it within 30 seconds. Shard keys of extended topics then map
    to different queues, except in order topics: see `dledger topic order`.
    """
    cluster = LocalCluster(check_data(data))
    name = cluster.add_group(replicas)
    cluster.wait_serving(timeout)
    extended: list[str] = []
    if topics:
        extended = run_admin(cluster.nameserver, lambda admin: extend(admin, name), changes=True)
    if json_output:
        print_json({"group": name, "topics": extended})
    else:
        print_line(f"{name} is ready; {len(extended)} existing topics were created in it")


@app.command("forget")
def forget(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Make the nameservers forget a broker group that was shut down permanently.

    Until it is forgotten, cluster-wide commands fail because they cannot reach it.
    """

    async def operation(admin: PartialAdmin) -> None:
        await admin.forget(group)

    run_admin(nameserver, operation, changes=True, needs=())
    if json_output:
        print_json({"group": group, "forgotten": True})
    else:
        print_line(f"{group} was forgotten")


@app.command("transfer-leader")
def transfer_leader(
    group: Group,
    replica: Annotated[
        str | None,
        typer.Argument(
            metavar="REPLICA", help="The new leader. Default: any replica that is ready."
        ),
    ] = None,
    away_from: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="REPLICA",
            help=(
                "Transfer only if this replica is the leader. Wait up to 10 s for a "
                "successor to be ready."
            ),
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Transfer the leadership of a broker group to another replica."""

    async def operation(admin: AsyncAdmin) -> str:
        return await admin.transfer_leader(group, replica)

    def transfer() -> str:
        return run_admin(nameserver, operation, needs=())

    leader = (
        transfer() if away_from is None else _transfer_away(group, away_from, nameserver, transfer)
    )
    if json_output:
        print_json({"group": group, "leader": leader or None})
    else:
        print_line(f"{group}: led by {leader or 'another replica'}")


def _transfer_away(
    group: str, replica: str, nameserver: str | None, transfer: Callable[[], str]
) -> str | None:
    """Transfer leadership away from `replica`, retrying until a successor is ready.

    Returns:
        The current leader, or None if it is not known yet.

    Raises:
        DLedgerError: No successor was ready in time.
    """
    deadline = time.monotonic() + TRANSFER_TIMEOUT_S
    while True:
        targets = discover(nameserver_list(nameserver))
        status = query_cluster([], [target for target in targets if target.group == group])
        leader = next((found.leader for found in status.groups), None)
        if leader != replica:
            return leader
        try:
            return transfer()
        except DLedgerError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(TRANSFER_RETRY_S)


@app.command("add-replica")
def add_replica(
    group: Group,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            parser=expand_path,
            help=(
                "The broker.toml of a new replica on this machine that `dledger up` does not run. "
                "Its \\[\\[replicas]] must list the new replica and the existing ones."
            ),
        ),
    ] = None,
    cluster: PlanOption = None,
    replica: Annotated[
        str | None,
        typer.Option(
            "--replica",
            help=(
                "The replica of the cluster plan to add. It can be omitted if the cluster plan "
                "puts exactly one replica on this host."
            ),
        ),
    ] = None,
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    timeout: CatchUp = 600.0,
    json_output: JsonOption = False,
) -> None:
    """Add a replica to a broker group.

    In a cluster started with `dledger up`, the replica is also configured and started. With a
    cluster plan, add the replica to the plan first and run this on its host, where it is prepared
    and started. With --config, only its data directory is prepared, and you start the process.
    """
    if config is not None:
        rejoin(config, nameserver, json_output=json_output, group=group)
        return
    if cluster is not None or load_layout(data) is None:
        from cli.cluster.plan_host import join_planned

        path, plan = load(cluster)
        name = join_planned(
            path, plan, replica, group=group, timeout_s=timeout, report=print_notice
        )
    else:
        from cli.cluster.membership import LocalMembers

        name = LocalMembers(LocalCluster(check_data(data)), print_notice).add(group, timeout)
    if json_output:
        print_json({"group": group, "replica": name})
    else:
        print_line(f"{group}: {name} was added")


@app.command("remove-replica")
def remove_replica(
    group: Group,
    replica: Annotated[
        str, typer.Argument(metavar="REPLICA", help="The replica to remove, e.g. broker-a-1.")
    ],
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Remove a replica from a broker group permanently.

    A leader transfers its leadership first. The replica's process is stopped if `dledger up` runs
    it, and otherwise exits by itself.
    """
    from cli.cluster.membership import GroupMembers, LocalMembers
    from dledger.client.sync.admin import Admin

    if selected_layout(nameserver, data) is not None:
        cluster = LocalCluster(data)
        if cluster.group_of(replica) != group:
            raise UsageError(f"{replica} is not a replica of {group}")
        LocalMembers(cluster, print_notice).remove(replica)
    else:
        with Admin(nameserver=nameservers(nameserver)) as admin:
            GroupMembers(admin, group, print_notice).remove(replica)
    if json_output:
        print_json({"group": group, "removed": replica})
    else:
        print_line(f"{group}: {replica} was removed")
