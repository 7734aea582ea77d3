"""The subcommands of `dledger broker-group`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from cli.cluster import START_TIMEOUT_S, LocalCluster
from cli.cluster.layout import find_group
from cli.cluster.local_files import load_layout
from cli.cluster.status import discover, query_cluster
from cli.commands.cluster import PlanOption
from cli.commands.confirmation import confirm_or_abort, print_loss
from cli.commands.replica import CatchUp, join_planned, rejoin
from cli.errors import CommandError, UsageError
from cli.operations.extend import copy_users, join
from cli.operations.retire import GRACE_S, Moved, Retirement
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    ExplicitYesOption,
    JsonOption,
    NameserverOption,
    check_data,
    nameserver_list,
    nameservers,
    selected_layout,
)
from cli.output import print_json, print_line, print_notice, print_table
from cli.path_options import file_option
from cli.runner import run_admin
from cli.shell_quoting import command_line
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.partial_cluster import PartialAdmin
    from dledger.remoting.bodies.dedup import BlockedOutputs

TRANSFER_TIMEOUT_S, TRANSFER_RETRY_S = 10.0, 0.5
REGISTRATION_POLL_S = 0.2

app = typer.Typer(
    help="Manage broker groups and their replicas. Alias: `dledger group`.", no_args_is_help=True
)

Group = Annotated[
    str, typer.Argument(metavar="BROKER_GROUP", help="The broker group, e.g. broker-a.")
]


@app.command("add")
def add(
    group: Annotated[
        str | None,
        typer.Argument(
            metavar="BROKER_GROUP",
            help=(
                "A broker group that is already running. Default: start a new one in the cluster "
                "of `dledger up`."
            ),
        ),
    ] = None,
    replicas: Annotated[
        int | None,
        typer.Option("--replicas", help="Replicas in the new broker group: 1, 3 (default) or 5."),
    ] = None,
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
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Add a broker group, with the cluster's users, settings, topics and consumer groups.

    Producers and consumers start using it within 30 seconds. Shard keys of extended topics then map
    to different queues, except in order topics: see `dledger topic order`.

    Run it again to finish after an interruption. With the name of a broker group, it also creates
    what is missing there and cancels an unfinished `retire`.
    """
    if group is None and nameserver is not None:
        raise UsageError("with --nameserver, start the new broker group yourself and name it")
    if group is not None and replicas is not None:
        raise UsageError("give --replicas only without a name: a running broker group has its own")
    if group is None:
        cluster = LocalCluster(check_data(data))
        name, addresses = _start_group(cluster, replicas, timeout), cluster.nameserver
    else:
        name, addresses = group, nameservers(nameserver, data)
        if not asyncio.run(_wait_for_leader(addresses, name, timeout)):
            raise CommandError(
                f"no leader of {name} has registered within {timeout:g} s: check the name, and "
                "that its replicas run and list this cluster's nameservers"
            )
        asyncio.run(_copy_users(addresses, name))

    async def operation(admin: PartialAdmin) -> tuple[list[str], bool]:
        created = await join(admin, name, print_notice, topics=topics)
        return created, not await admin.find_unavailable()

    extended, is_complete = run_admin(addresses, operation, changes=True)
    if is_complete and (local := _local_cluster(name, nameserver, data)):
        local.mark_joined(name)
    if json_output:
        print_json({"group": name, "topics": extended})
    else:
        print_line(f"{name} is ready; {len(extended)} existing topics were created in it")


def _start_group(cluster: LocalCluster, replicas: int | None, timeout_s: float) -> str:
    """Start a new local broker group, or the one whose addition was interrupted, with its users."""
    cluster.check_not_running_elsewhere()
    name = cluster.layout.joining
    if name is None:
        name = cluster.add_group(3 if replicas is None else replicas)
    else:
        print_notice(f"{name}: continuing the unfinished addition of this broker group")
        cluster.start()
    # The broker group may not admit this user before it has the users, so ask the nameservers.
    if not asyncio.run(_wait_for_leader(cluster.nameserver, name, timeout_s)):
        cluster.wait_serving(0)  # raises the cause
    asyncio.run(_copy_users(cluster.nameserver, name))
    cluster.wait_serving(timeout_s)
    return name


async def _wait_for_leader(addresses: str, name: str, timeout_s: float) -> bool:
    """Return whether a broker group's leader registers in time."""
    from dledger.client.admin.client import AsyncAdmin

    print_notice(f"{name}: waiting for its leader")
    deadline = time.monotonic() + timeout_s
    async with AsyncAdmin(nameserver=addresses) as admin:
        while (found := (await admin.cluster()).brokers.get(name)) is None or (
            0 not in found.addresses
        ):
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(REGISTRATION_POLL_S)
    return True


async def _copy_users(addresses: str, name: str) -> None:
    from dledger.client.admin.client import AsyncAdmin

    async with AsyncAdmin(nameserver=addresses) as admin:
        await copy_users(admin, name, print_notice)


@app.command("retire")
def retire(
    group: Group,
    to: Annotated[
        str | None,
        typer.Option(
            "--to",
            metavar="BROKER_GROUP",
            help="The broker group that receives what is moved. Default: the first other one.",
        ),
    ] = None,
    grace: Annotated[
        float,
        typer.Option(
            "--grace",
            min=0.0,
            help="Seconds for producers to refresh their routes and go elsewhere.",
        ),
    ] = GRACE_S,
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout", min=0.0, help="Seconds to wait for consumers and open transactions."
        ),
    ] = 600.0,
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Take a broker group out of a running cluster without losing a message.

    Producers switch to the other broker groups. Delayed messages, retries, dead letters and
    messages that no consumer group reads are moved. The command then waits until consumers have
    read the rest and open transactions have ended. Messages that were consumed are not moved.

    In a cluster started with `dledger up`, the replicas are then stopped. Elsewhere, stop them
    yourself and run `forget`. Exit code 3: not finished; run it again.
    """
    from dledger.client.admin.partial_cluster import PartialAdmin

    addresses = nameservers(nameserver, data)
    local = _local_cluster(group, nameserver, data)
    replicas = [] if local is None else [r.id for r in find_group(local.layout, group).replicas]
    if local is not None and not all(
        map(local.pid, replicas)
    ):  # an earlier run may have ended here
        for replica in replicas:
            local.start_one(replica)
        local.wait_serving()

    async def drain() -> Moved:
        async with PartialAdmin(nameserver=addresses) as admin:
            await print_loss(admin, f"Consumed messages in {group} are not moved.")
            retirement = Retirement(admin, group, print_notice, successor=to)
            return await retirement.run(grace_s=grace, timeout_s=timeout)

    moved = asyncio.run(drain())
    if local is not None:
        for replica in replicas:
            local.stop_one(replica)
        run_admin(addresses, lambda admin: admin.forget(group), changes=True, needs=())
        local.drop_group(group)
    if json_output:
        print_json({"group": group, "moved": asdict(moved), "stopped": local is not None})
        return
    print_line(
        f"{group} is retired; moved {moved.delayed:,} delayed messages and retries, and "
        f"{moved.unread:,} dead letters and unread messages"
    )
    if local is None:
        print_line(f"stop its replicas, then run: {command_line('broker-group forget', group)}")
    else:
        print_line(f"you can delete {', '.join(replicas)} in {local.directory}")


def _local_cluster(group: str, nameserver: str | None, data: Path) -> LocalCluster | None:
    """Return the selected cluster of `dledger up` if it runs the broker group."""
    layout = selected_layout(nameserver, data)
    is_local = layout is not None and any(each.name == group for each in layout.groups)
    return LocalCluster(data) if is_local else None


@app.command("forget")
def forget(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Make the nameservers forget a broker group that was shut down permanently.

    Until it is forgotten, cluster-wide commands fail because they cannot reach it. Run `retire`
    before you stop it, or the messages that wait in it are lost. If it is started again, it gets no
    sends until you run `add`.
    """
    from cli.operations.tombstones import ensure_tombstones

    async def operation(admin: PartialAdmin) -> str:
        """Forget the broker group, and return the reason why it may still have messages."""
        reason = "" if group in await admin.migration().retired() else f"{group} was not retired"
        if group in await admin.migration().fenced():
            reason = f"{group} may not have been retired since its return"
        await print_loss(admin, *[f"Messages that are left in {group}: unknown."] * bool(reason))
        await admin.forget(group)
        await ensure_tombstones(nameserver_list(nameserver), group)
        order_topics = await admin.migration().order_topics()
        for topic in sorted(topic for topic, counts in order_topics.items() if group in counts):
            print_notice(
                f"warning: keys of {topic} are still pinned to {group}; pin them to other queues "
                f"with `{command_line('topic order', topic)} --queues`"
            )
        return reason

    if reason := run_admin(nameserver, operation, changes=True, needs=()):
        print_notice(
            f"warning: {reason}, so its delayed messages, retries, dead letters and "
            "open transactions are only on its disks; to get them, start it and run: "
            + command_line("broker-group retire", group)
        )
    if json_output:
        print_json({"group": group, "forgotten": True})
    else:
        print_line(f"{group} was forgotten")


@app.command("blocked-outputs")
def blocked_outputs(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """List the outputs of ack-and-send that a broker group fails to forward, with the reason.

    Each line stands for the outputs of one input. They hold up all later outputs for their topic
    and broker group. Remove the cause, or give them up with `drop-outputs`.
    """
    found = run_admin(nameserver, lambda admin: admin.migration().blocked_outputs(group), needs=())
    if json_output:
        print_json(msgspec.to_builtins(found))
    elif found:
        print_table(
            ["number", "topic", "broker group", "consumer group", "outputs", "reason"],
            [
                (b.number, b.topic, b.broker_name, b.group, len(b.unique_keys), b.reason)
                for b in found
            ],
        )
    else:
        print_line(f"{group} has no blocked outputs")


@app.command("drop-outputs")
def drop_outputs(
    group: Group,
    number: Annotated[int, typer.Argument(help="A number from `blocked-outputs`.")],
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Delete blocked outputs of ack-and-send for good. Their input stays acknowledged."""

    async def look_up(admin: PartialAdmin) -> list[BlockedOutputs]:
        await print_loss(admin)
        return await admin.migration().blocked_outputs(group)

    found = run_admin(nameserver, look_up, needs=())
    blocked = next((each for each in found if each.number == number), None)
    if blocked is None:
        listing = command_line("broker-group blocked-outputs", group)
        raise CommandError(f"{group} has no blocked outputs with number {number}: see `{listing}`")
    what = f"{len(blocked.unique_keys)} outputs of {blocked.group} for topic {blocked.topic}"
    if not yes:
        confirm_or_abort(f"Delete {what}?", "no output was deleted", needs_answer=True)
    is_dropped = run_admin(
        nameserver,
        lambda admin: admin.migration().drop_blocked_outputs(
            group, number, blocked.unique_keys[-1]
        ),
        changes=True,
        needs=(),
    )
    if not is_dropped:
        listing = command_line("broker-group blocked-outputs", group)
        raise CommandError(
            f"the outputs with number {number} are no longer blocked, and may have been stored: "
            f"see `{listing}`"
        )
    if json_output:
        print_json(msgspec.to_builtins(blocked))
    else:
        print_line(f"dropped {what}")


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
        file_option(
            "--config",
            "The broker.toml of a new replica on this machine that `dledger up` does not run. "
            "Its \\[\\[replicas]] must list the new replica and the existing ones.",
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

    A replica with a site takes the current role of that site: voter or standby.
    """
    if config is not None:
        rejoin(config, nameserver, json_output=json_output, group=group)
        return
    if cluster is not None or load_layout(data) is None:
        name = join_planned(cluster, replica, timeout, group)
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

    run_admin(nameservers(nameserver, data), print_loss, needs=())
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
