"""`dledger topic create|update|list|show|delete|extend|order`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from broker.messages.lite_rules import expiration_ms
from broker.messages.retention_policy import policy_of
from broker.system_topics import is_system_topic
from cli.commands.confirmation import confirm_losses, confirm_or_abort, show_loss
from cli.errors import CommandError, UsageError
from cli.operations import losses
from cli.operations.extend import extend_topics
from cli.operations.retention_change import losses_by_attributes
from cli.operations.retire import move_delayed
from cli.options import ExplicitYesOption, JsonOption, NameserverOption, YesOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from cli.topic_options import (
    describe_parent,
    describe_policy,
    other_values,
    parse_options,
    with_attribute_options,
)
from cli.unreachable import covered
from dledger.attributes import TOPIC_OPTIONS, Owner, changes_for, check_owner
from dledger.client.cluster.routes import parse_order
from dledger.errors import InvalidParameterError, RemoteProtocolError, TopicNotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.results import QueueBounds, TopicDescription
    from dledger.model import TopicConfig
    from dledger.remoting.bodies.routes import ClusterInfo

PERMISSIONS = {"rw": 6, "r": 4, "w": 2}
app = typer.Typer(help="Create, change, show and delete topics.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="TOPIC")]


@app.command("update", help="Change the given settings of an existing topic.")
@app.command("create")
@with_attribute_options
def create(
    context: typer.Context,
    name: Name,
    queues: Annotated[
        int | None,
        typer.Option(
            "--queues",
            min=1,
            max=1024,
            help=("Queues per broker group. Default for a new topic: 4."),
        ),
    ] = None,
    permission: Annotated[
        str | None,
        typer.Option(
            "--permission", help=("Allowed access: rw, r or w. Default for a new topic: rw.")
        ),
    ] = None,
    priorities: Annotated[
        int | None,
        typer.Option(
            "--priorities",
            min=2,
            max=1024,
            help="Number of priority levels, counted from 0. Each has its own queue.",
        ),
    ] = None,
    groups: Annotated[
        list[str] | None,
        typer.Option(
            "--broker-group",
            "--broker",
            metavar="NAME",
            help="Apply only to this broker group. Repeatable.",
        ),
    ] = None,
    lite: Annotated[
        bool,
        typer.Option(
            "--lite", help="Create a parent of lite topics. It has one queue, in one broker group."
        ),
    ] = False,
    force: Annotated[
        bool,
        typer.Option("--force", help="Create it even if a broker group that is down may have it."),
    ] = False,
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
    **typed: str | bool | None,
) -> None:
    """Create a topic, or change the given settings of an existing one.

    If the topic becomes read-only in some broker groups only, its delayed messages move from there
    to one of the others. A change that would at once delete or skip messages needs a confirmation
    at a terminal.
    """
    if permission is not None and permission not in PERMISSIONS:
        raise UsageError(f"--permission must be rw, r or w, not {permission}")
    if priorities is not None and queues is not None:
        raise UsageError("give --queues or --priorities, not both: each priority is a queue")
    with _as_usage_error():
        options = parse_options(typed)
    given = {
        f"--{TOPIC_OPTIONS[key].option}": TOPIC_OPTIONS[key].owner
        for key, value in options.items()
        if value
    }
    for option, value in (("--queues", queues), ("--priorities", priorities)):
        if value:
            given[option] = Owner.ORDINARY_TOPIC

    async def describe(admin: AsyncAdmin) -> losses.Loss:
        if context.info_name == "update":
            await admin.topic(name)
        is_parent = lite or await _is_parent(admin, name)
        with _as_usage_error():
            for option, owner in given.items():
                check_owner(option, owner, is_parent=is_parent)
        return await losses_by_attributes(admin, name, changes_for(options), groups)

    async def operation(admin: AsyncAdmin) -> dict[str, TopicConfig]:
        targets = groups
        if context.info_name == "update":
            existing = await admin.topic(name)
            targets = groups or list(existing)
        await admin.create_topic(
            name,
            queue_count=queues,
            permission=PERMISSIONS.get(permission or ""),
            broker_names=targets,
            lite=lite,
            force=force,
            priorities=priorities,
            **options,
        )
        configs = await admin.topic(name)
        if groups and permission == "r":
            await move_delayed(admin, name, configs, groups, print_notice)
        return configs

    if options or given:
        confirm_losses(nameserver, describe, yes=yes)
    found = run_admin(nameserver, operation, changes=True, needs=groups)
    if queues is not None and any(config.has_priorities for config in found.values()):
        print_notice(f"warning: each queue is a priority, so {name} now has {queues} priorities")
    if json_output:
        print_json({"topic": name, "groups": {group: _settings(c) for group, c in found.items()}})
    else:
        _print_summary(name, found, with_policy=bool(options.keys() - {"lite_expiration_s"}))


@contextmanager
def _as_usage_error() -> Iterator[None]:
    try:
        yield
    except InvalidParameterError as error:
        raise UsageError(str(error)) from error


def _print_summary(name: str, configs: Mapping[str, TopicConfig], *, with_policy: bool) -> None:
    counts = sorted({config.write_queue_count for config in configs.values()})
    if parent := next((config for config in configs.values() if config.is_lite), None):
        print_line(f"{name} in {', '.join(configs)}: {describe_parent(parent)}")
    else:
        print_line(f"{name}: {' or '.join(map(str, counts))} queues in {', '.join(configs)}")
    if with_policy:
        for text in sorted(set(map(describe_policy, configs.values()))):
            print_line(text)


Everything = Annotated[bool, typer.Option("--all", help="Include system topics.")]


@app.command("list")
def list_(
    everything: Everything = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """List topics."""

    async def operation(admin: AsyncAdmin) -> tuple[list[TopicDescription], ClusterInfo, set[str]]:
        described, parents = await admin.describe_topics(), set[str]()
        for group in {topic.broker_name for topic in described if topic.read_queue_count == 1}:
            configs = await admin.topology().topics(group)
            parents.update(name for name, config in configs.items() if config.is_lite)
        return described, await admin.cluster(), parents

    described, info, parents = run_admin(nameserver, operation)
    clusters = {name: data.cluster for name, data in info.brokers.items()}
    shown = [
        topic
        for topic in described
        if everything
        or not is_system_topic(
            topic.name,
            cluster_name=clusters.get(topic.broker_name, ""),
            broker_name=topic.broker_name,
        )
    ]
    if json_output:
        print_json(
            [
                {
                    "topic": topic.name,
                    "broker_name": topic.broker_name,
                    "read_queues": topic.read_queue_count,
                    "write_queues": topic.write_queue_count,
                    "permission": _permission(topic.permission),
                    **({"lite": True} if topic.name in parents else {}),
                }
                for topic in shown
            ]
        )
        return
    print_table(
        ["topic", "broker group", "read queues", "write queues", "permission"]
        + (["lite"] if parents else []),
        [
            [
                topic.name,
                topic.broker_name,
                topic.read_queue_count,
                topic.write_queue_count,
                _permission(topic.permission),
                *([topic.name in parents] if parents else []),
            ]
            for topic in shown
        ],
    )


@app.command("show")
def show(name: Name, nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """Show a topic's settings and the offset range of each queue."""
    defaults: dict[str, int] = {}

    async def operation(
        admin: AsyncAdmin,
    ) -> tuple[dict[str, TopicConfig], list[QueueBounds], list[str], list[str]]:
        settings, waiting = await admin.topic(name), await admin.retention().waiting_for(name)
        defaults.update(await admin.retention().default_ms(name))
        awaited = sorted(set[str]().union(*waiting.values()))
        return settings, await admin.bounds(name), await admin.topic_consumers(name), awaited

    settings, bounds, consumers, awaited = run_admin(nameserver, operation)
    if json_output:
        print_json(
            {
                "topic": name,
                "groups": {group: _settings(config) for group, config in settings.items()},
                "queues": [
                    {
                        "broker_name": entry.queue.broker_name,
                        "queue_id": entry.queue.queue_id,
                        "offset_min": entry.offset_min,
                        "offset_max": entry.offset_max,
                    }
                    for entry in bounds
                ],
                "consumer_groups": consumers,
                "waits_for": awaited,
            }
        )
        return
    for group, config in settings.items():
        print_line(
            f"{name} in {group}: {config.read_queue_count} read queues, "
            f"{config.write_queue_count} write queues, {_permission(config.permission)}"
        )
        print_line(f"  {describe_policy(config, defaults.get(group))}")
        if config.is_lite:
            print_line(f"  {describe_parent(config)}")
        if config.has_priorities:
            print_line(f"  priorities 0 to {config.write_queue_count - 1}, one for each queue")
    print_table(
        ["broker group", "queue", "first offset", "next offset", "messages"],
        [
            [
                entry.queue.broker_name,
                entry.queue.queue_id,
                entry.offset_min,
                entry.offset_max,
                entry.offset_max - entry.offset_min,
            ]
            for entry in bounds
        ],
    )
    print_line(f"consumer groups{covered()}: {', '.join(consumers) or 'none'}")
    if any(policy_of(config).keep_until_consumed for config in settings.values()):
        print_line(f"keeps messages for: {', '.join(awaited) or 'its first consumer group'}")


@app.command("delete")
def delete(
    name: Name,
    group: Annotated[
        str | None,
        typer.Option(
            "--broker-group",
            help="Delete it only in this broker group, which was forgotten and has returned.",
        ),
    ] = None,
    yes: YesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Delete a topic with all its messages."""
    where = "" if group is None else f" in {group}"
    show_loss(nameserver, lambda admin: losses.of_topic(admin, name, group))
    if not yes:
        confirm_or_abort(f"Delete {name} with all its messages{where}?", f"{name} was not deleted")

    async def operation(admin: AsyncAdmin) -> None:
        holders = await admin.topic(name)
        if group is None:
            await admin.delete_topic(name)
        elif group in holders and group in await admin.migration().fenced():
            waiting = (await admin.waiting().timers(name, count_max=1)).found.get(group)
            if waiting is None or waiting.timers or not waiting.is_whole:
                raise CommandError(
                    f"{name} may have delayed messages in {group}: recall them, or wait until they "
                    "are due and save them"
                )
            halves = (await admin.waiting().halves()).found.get(group)
            if halves is None or not halves.is_whole or name in {h.topic for h in halves.halves}:
                raise CommandError(
                    f"{name} may have open transactions in {group}: start their producers, wait "
                    "until they have ended, and save the messages"
                )
            await admin.topology().delete(group, name)
        else:
            raise UsageError(f"--broker-group must name a forgotten broker group that has {name}")

    run_admin(nameserver, operation, changes=True)
    if json_output:
        print_json({"topic": name, "deleted": True})
    else:
        print_line(f"{name} deleted{where}")


@app.command("extend")
def extend_(
    group: Annotated[str, typer.Option("--broker-group", "--broker", help="The new broker group.")],
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="TOPIC", help=("Topics to extend. Default: all but lite parents.")),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Create existing topics in a newly added broker group.

    A topic's shard keys then map to different queues, unless it is an order topic. A broker group
    without topics also gets the cluster's users and settings, as with `dledger broker-group add`.
    """
    created = run_admin(
        nameserver,
        lambda admin: extend_topics(admin, group, names or (), print_notice),
        changes=True,
    )
    if json_output:
        print_json({"group": group, "topics": created})
    else:
        print_line(f"{group}: {', '.join(created) or 'nothing was missing'}")


@app.command("order")
def order(
    name: Name,
    queues: Annotated[
        str | None,
        typer.Option(
            "--queues",
            metavar="BROKER_GROUP:N;...",
            help=(
                "Pin the topic to N queues in each named broker group, making it an order topic."
            ),
        ),
    ] = None,
    none: Annotated[
        bool, typer.Option("--none", help=("Unpin the queues, making the topic an ordinary topic."))
    ] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show or pin the queues that a topic's shard keys map to.

    With pinned queues, a key keeps its queue when broker groups are added or go down. While a
    broker group is down, messages whose keys map to its queues cannot be sent.
    """
    if none and queues is not None:
        raise UsageError("give --queues or --none, not both")
    try:
        wanted = {} if none else parse_order(queues or "")
    except RemoteProtocolError as error:
        raise UsageError(f"--queues: {error}") from error

    async def operation(admin: AsyncAdmin) -> dict[str, int]:
        topology = admin.topology()
        if name not in await admin.topics():
            print_notice(f"warning: no nameserver lists a topic {name}")
        if none or queues is not None:
            await topology.set_order(name, wanted)
        return await topology.order(name)

    found = run_admin(nameserver, operation, needs=())  # stored on the nameservers
    if json_output:
        print_json({"topic": name, "order": found})
    else:
        shown = ", ".join(f"{count} of {group}" for group, count in found.items())
        print_line(f"{name}: " + (f"keys go to {shown}" if found else "no order topic"))


async def _is_parent(admin: AsyncAdmin, name: str) -> bool:
    with suppress(TopicNotFoundError):
        return any(config.is_lite for config in (await admin.topic(name)).values())
    return False


def _settings(config: TopicConfig) -> dict[str, object]:
    settings = {
        "read_queues": config.read_queue_count,
        "write_queues": config.write_queue_count,
        "permission": _permission(config.permission),
        **msgspec.structs.asdict(policy_of(config)),
        **other_values(config),
    }
    if config.is_lite:
        settings |= {"lite": True, "lite_expiration_ms": expiration_ms(config.attributes) or None}
    return settings


def _permission(bits: int) -> str:
    return ("r" if bits & 4 else "") + ("w" if bits & 2 else "") or "none"
