"""`dledger group add|forget|add-replica|remove-replica|transfer-leader`."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster import START_TIMEOUT_S, LocalCluster
from cli.cluster.extend import extend
from cli.cluster.local_files import load_layout
from cli.cluster.status import ask_cluster, discover
from cli.commands.cluster import PlanOption, load
from cli.commands.replica import CatchUp, rejoin
from cli.errors import UsageError
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    check_data,
    local_plan,
    nameserver_list,
    nameservers,
)
from cli.output import note, say, say_json
from cli.runner import ask
from dledger.config import expand_path
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.partial_cluster import PartialAdmin

LEAVE_S, LEAVE_PAUSE_S = 10.0, 0.5

app = typer.Typer(help="Change broker groups and their replicas.", no_args_is_help=True)

Group = Annotated[str, typer.Argument(metavar="GROUP", help="The broker group, e.g. broker-a.")]


@app.callback()
def _group() -> None:
    """Change broker groups and their replicas."""


@app.command("add")
def add(
    replicas: Annotated[
        int, typer.Option("--replicas", help="Replicas of the new group: 1, 3 or 5.")
    ] = 3,
    topics: Annotated[
        bool,
        typer.Option("--topics/--no-topics", help="Extend all topics and consumer groups to it."),
    ] = True,
    data: DataOption = DEFAULT_DATA,
    timeout: Annotated[
        float, typer.Option("--timeout", help="Seconds to wait for its leader.")
    ] = START_TIMEOUT_S,
    json_output: JsonOption = False,
) -> None:
    """Add a broker group to a running cluster of `dledger up`.

    Producers and consumers use it within 30 seconds. Keys of extended topics move to other queues,
    unless they are order topics: see `dledger topic order`.
    """
    cluster = LocalCluster(check_data(data))
    name = cluster.add_group(replicas)
    cluster.wait_serving(timeout)
    extended: list[str] = []
    if topics:
        extended = ask(cluster.nameserver, lambda admin: extend(admin, name), changes=True)
    if json_output:
        say_json({"group": name, "topics": extended})
    else:
        say(f"{name} serves; {len(extended)} topics extended to it")


@app.command("forget")
def forget(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Forget a broker group that was shut down for good.

    Until then, commands that concern the whole cluster fail because they do not reach it.
    """

    async def question(admin: PartialAdmin) -> None:
        await admin.forget(group)

    ask(nameserver, question, changes=True, needs=())
    if json_output:
        say_json({"group": group, "forgotten": True})
    else:
        say(f"{group} was forgotten")


@app.command("transfer-leader")
def transfer_leader(
    group: Group,
    replica: Annotated[
        str | None,
        typer.Argument(
            metavar="[REPLICA]", help="The new leader; default: any replica that is ready."
        ),
    ] = None,
    away_from: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="REPLICA",
            help="Only if this replica leads; wait up to 10 s for another one to be ready.",
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Hand the leadership of a broker group to another replica."""

    async def question(admin: AsyncAdmin) -> str:
        return await admin.transfer_leader(group, replica)

    def transfer() -> str:
        return ask(nameserver, question, needs=())

    leader = transfer() if away_from is None else _leave(group, away_from, nameserver, transfer)
    if json_output:
        say_json({"group": group, "leader": leader or None})
    else:
        say(f"{group}: led by {leader or 'another replica'}")


def _leave(
    group: str, replica: str, nameserver: str | None, transfer: Callable[[], str]
) -> str | None:
    """Hands the leadership over if a replica has it, as soon as another one is ready.

    Returns:
        Who leads; None if it is not known yet.

    Raises:
        DLedgerError: Nobody was ready in time.
    """
    deadline = time.monotonic() + LEAVE_S
    while True:
        places = discover(nameserver_list(nameserver))
        status = ask_cluster([], [place for place in places if place.group == group])
        leader = next((found.leader for found in status.groups), None)
        if leader != replica:
            return leader
        try:
            return transfer()
        except DLedgerError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(LEAVE_PAUSE_S)


@app.command("add-replica")
def add_replica(
    group: Group,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            parser=expand_path,
            help="Of a replica on this machine that is not one of `dledger up`: its broker.toml, "
            "in which \\[\\[replicas]] names it and the others.",
        ),
    ] = None,
    cluster: PlanOption = None,
    replica: Annotated[
        str | None,
        typer.Option("--replica", help="Of the plan; by default the only one of this host."),
    ] = None,
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    timeout: CatchUp = 600.0,
    json_output: JsonOption = False,
) -> None:
    """Add a replica to a broker group.

    In a cluster of `dledger up` it is planned and started too. On another host write it into the
    plan first; it is prepared and started. With --config the directory that the file names is
    prepared, and you start the process.
    """
    if config is not None:
        rejoin(config, nameserver, json_output=json_output, group=group)
        return
    if cluster is not None or load_layout(data) is None:
        from cli.cluster.plan_host import join_planned

        path, plan = load(cluster)
        name = join_planned(path, plan, replica, group=group, timeout_s=timeout, say=note)
    else:
        from cli.cluster.membership import LocalMembers

        name = LocalMembers(LocalCluster(check_data(data)), note).add(group, timeout)
    if json_output:
        say_json({"group": group, "replica": name})
    else:
        say(f"{group}: {name} was added")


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
    """Remove a replica from a broker group for good.

    A leader hands over first. The replica's process ends by itself if `dledger up` does not run it.
    """
    from cli.cluster.membership import GroupMembers, LocalMembers
    from dledger.client.sync.admin import Admin

    if local_plan(nameserver, data) is not None:
        cluster = LocalCluster(data)
        if cluster.group_of(replica) != group:
            raise UsageError(f"{replica} is not a replica of {group}")
        LocalMembers(cluster, note).remove(replica)
    else:
        with Admin(nameserver=nameservers(nameserver)) as admin:
            GroupMembers(admin, group, note).remove(replica)
    if json_output:
        say_json({"group": group, "removed": replica})
    else:
        say(f"{group}: {replica} was removed")
