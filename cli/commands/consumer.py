"""`dledger consumer list|progress|reset|clone|filter|release|delete`."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from cli.commands.confirmation import confirm_or_abort, print_loss, show_loss
from cli.diagnosis.causes import plural
from cli.errors import CommandError, UsageError
from cli.operations import losses
from cli.operations.reset import Target, check_group, current_offset, describe_undo, plan_reset
from cli.options import ExplicitYesOption, JsonOption, NameserverOption, YesOption
from cli.output import duration, print_json, print_line, print_notice, print_table
from cli.runner import require_group, run_admin, warn_of_omissions
from cli.unreachable import covered
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.errors import DLedgerError, InvalidParameterError, PermissionDeniedError
from dledger.model import ConsumeFrom, MessageQueue
from dledger.units import parse_time_ms

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.results import QueueProgress

_QUEUE_OFFSET: Final = re.compile(r"\s*([^\s:]+):(\d{1,9})=(\d{1,18})\s*", re.ASCII)

app = typer.Typer(help="Inspect consumer groups and manage their offsets.", no_args_is_help=True)


@app.command("list")
def list_(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """List consumer groups and how many members are online."""

    async def operation(admin: AsyncAdmin) -> list[tuple[str, int]]:
        from dledger.client.tasks import run_concurrently

        # Each response waits for all replicas, also for a distant or silent standby.
        names = [group.name for group in await admin.groups()]
        calls = [partial(admin.consumer_connections, name) for name in names]
        found: list[tuple[str, int]] = []
        for name, online in zip(names, await run_concurrently(calls), strict=True):
            if isinstance(online, DLedgerError):
                raise online
            found.append((name, len(online.connections) if online else 0))
        return found

    groups = run_admin(nameserver, operation)
    if json_output:
        print_json([{"group": name, "members": members} for name, members in groups])
    else:
        print_table(["group", "members online"], groups)


@app.command("progress")
def progress(
    group: Annotated[str, typer.Option("--group", help="Consumer group.")],
    topic: Annotated[str, typer.Option("--topic", help="Show only this topic.")] = "",
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show a consumer group's committed offset, newest offset and lag for each queue.

    The lag excludes messages that retention has deleted.
    """

    async def operation(admin: AsyncAdmin) -> list[QueueProgress] | None:
        found = await admin.consumer_progress(group, topic)
        online = await admin.consumer_connections(group)
        if online is not None and online.message_model == "BROADCASTING":
            return None
        if not found:
            await require_group(admin, group)
            if topic and topic not in await admin.topics():
                print_notice(f"warning: no nameserver lists a topic {topic}")
        await warn_of_omissions(admin, group)
        return found

    known = run_admin(nameserver, operation)
    if known is None and not json_output:
        print_line(f"the lag of {group} is unknown: each broadcasting consumer has its own offsets")
        return
    entries = known or []
    lag = sum(entry.lag for entry in entries)
    now_ms = time.time() * 1000
    ages_s = [
        max(0.0, now_ms - entry.waiting_since_ms) / 1000 if entry.waiting_since_ms else None
        for entry in entries
    ]
    oldest_s = max((age_s for age_s in ages_s if age_s is not None), default=None)
    if json_output:
        print_json(
            {
                "group": group,
                "broadcasting": known is None,
                "lag": lag,
                "oldest_unconsumed_s": oldest_s,
                "queues": [
                    {
                        "topic": entry.queue.topic,
                        "broker_name": entry.queue.broker_name,
                        "queue_id": entry.queue.queue_id,
                        "consumer_offset": entry.consumer_offset,
                        "broker_offset": entry.broker_offset,
                        "lag": entry.lag,
                        "oldest_unconsumed_s": age_s,
                    }
                    for entry, age_s in zip(entries, ages_s, strict=True)
                ],
            }
        )
        return
    print_table(
        ["topic", "broker group", "queue", "consumed", "newest", "lag", "oldest waits"],
        [
            [
                entry.queue.topic,
                entry.queue.broker_name,
                entry.queue.queue_id,
                entry.consumer_offset,
                entry.broker_offset,
                entry.lag,
                duration(age_s),
            ]
            for entry, age_s in zip(entries, ages_s, strict=True)
        ],
    )
    since = "" if oldest_s is None else f"; the oldest has waited for {duration(oldest_s)}"
    print_line(f"lag of {group}{covered()}: {lag:,}{since}")


To = Annotated[
    str,
    typer.Option(
        "--to",
        metavar="earliest|latest|TIME|OFFSET",
        help=(
            "The new position. TIME is like 2026-01-31T12:00 (local unless it has a "
            "zone), or milliseconds since the epoch with the suffix 'ms'. OFFSET is a "
            "number and needs --queue, or a list such as broker-a:0=17,broker-a:1=5."
        ),
    ),
]
BrokerGroup = Annotated[
    str | None,
    typer.Option("--broker-group", help=("Reset only this broker group's queues.")),
]
Create = Annotated[
    bool,
    typer.Option(
        "--create",
        help=(
            "Confirm a new consumer group. A topic that is kept until consumed, or has a "
            "backlog limit, requires that."
        ),
    ),
]


@app.command("reset")
def reset(
    group: Annotated[str, typer.Option("--group", help="Consumer group.")],
    topic: Annotated[str, typer.Option("--topic", help="Topic whose offsets are reset.")],
    to: To,
    queue: Annotated[
        int | None, typer.Option("--queue", help="Reset only the queue with this ID.")
    ] = None,
    broker_group: BrokerGroup = None,
    create: Create = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Move a consumer group to another offset or time, even while its members are running.

    It prints the command that undoes the reset.
    """
    if "=" in to and (queue is not None or broker_group is not None):
        raise UsageError("a list of offsets names its queues: omit --queue and --broker-group")
    parsed = (
        _parse_offsets(topic, to) if "=" in to else parse_target(to, has_queue=queue is not None)
    )

    async def operation(admin: AsyncAdmin) -> dict[MessageQueue, int]:
        queues = await admin.queues(topic)
        chosen = [
            each
            for each in queues
            if queue in (None, each.queue_id) and broker_group in (None, each.broker_name)
        ]
        if queue is not None and len(chosen) != 1:
            text = f"{len(chosen)} queues of {topic} have id {queue}; see --broker-group"
            raise InvalidParameterError(text)
        if broker_group is not None and not chosen:
            raise InvalidParameterError(f"{topic} has no queues in broker group {broker_group}")
        target = {chosen[0]: parsed.value} if isinstance(parsed, Offset) else parsed
        if isinstance(target, dict):
            chosen = sorted(target)
            for _, name, queue_id in sorted(target.keys() - queues):
                raise InvalidParameterError(f"{topic} has no available queue {name}:{queue_id}")
        await print_loss(admin)
        if not create:
            await _check_group(admin, group, [topic])
        if isinstance(parsed, dict):
            target = await _skip_deleted(admin, topic, parsed)
        await _print_effects(admin, group, topic, target, chosen.__contains__, nameserver)
        if isinstance(target, dict):
            from dledger.client.cluster.fan_out import fan_out

            named = {f"{each.broker_name}:{each.queue_id}": (each, target[each]) for each in chosen}
            reached = await fan_out(named, lambda name: admin.move_offset(group, *named[name]))
            return {named[name][0]: reached[name] for name in named}
        offsets: dict[MessageQueue, int] = {}
        for one in [None] if queue is None and broker_group is None else chosen:
            offsets |= await admin.reset_offsets(group, topic, target, queue=one)
        return offsets

    needs = None if broker_group is None else [broker_group]
    moved = run_admin(nameserver, operation, changes=True, needs=needs)
    if json_output:
        print_json(
            {
                "group": group,
                "queues": [
                    {
                        "topic": each.topic,
                        "broker_name": each.broker_name,
                        "queue_id": each.queue_id,
                        "consumer_offset": offset,
                    }
                    for each, offset in moved.items()
                ],
            }
        )
    else:
        rows = [[each.topic, each.broker_name, each.queue_id, at] for each, at in moved.items()]
        print_table(["topic", "broker group", "queue", "goes on at"], rows)


@app.command("clone")
def clone(
    source: Annotated[
        str, typer.Option("--from-group", help=("Consumer group to copy the offsets from."))
    ],
    target: Annotated[
        str, typer.Option("--to-group", help=("Consumer group to copy the offsets to."))
    ],
    topic: Annotated[str, typer.Option("--topic", help="Copy only this topic's offsets.")] = "",
    create: Create = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Copy the offsets of one consumer group to another. Pending retries are not copied."""

    async def operation(admin: AsyncAdmin) -> None:
        offsets = {
            it.queue: it.consumer_offset for it in await admin.consumer_progress(source, topic)
        }
        if not offsets:
            await require_group(admin, source)
            raise CommandError(
                f"consumer group {source} has no offsets {f'of {topic} ' if topic else ''}to copy"
            )
        await print_loss(admin)
        topics = sorted({queue.topic for queue in offsets})
        if not create:
            # The source's own topics do not begin to wait for the target, unless they are named.
            own = () if topic else (RETRY_PREFIX + source, DEAD_LETTER_PREFIX + source)
            await _check_group(admin, target, [name for name in topics if name not in own])
        if omitted := await losses.of_clone(admin, source):
            print_notice(f"warning: {omitted}")
        for name in topics:
            await _print_effects(admin, target, name, offsets, offsets.__contains__, nameserver)
        await admin.clone_offsets(source, target, topic)

    run_admin(nameserver, operation, changes=True)
    if json_output:
        print_json({"group": target, "from_group": source, "topic": topic or None})
    else:
        print_line(f"copied the offsets of consumer group {source} to {target}")


@app.command("delete")
def delete(
    group: Annotated[str, typer.Option("--group", help="Consumer group.")],
    yes: YesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Delete a consumer group, its offsets and its pending retries. Its dead letters are kept."""
    show_loss(nameserver, lambda admin: losses.of_group(admin, group))
    if not yes:
        question = f"Delete {group} with all its offsets and pending retries?"
        confirm_or_abort(question, f"{group} was not deleted")

    async def operation(admin: AsyncAdmin) -> int:
        online = await admin.consumer_connections(group)
        await admin.delete_group(group)
        return len(online.connections) if online else 0

    members = run_admin(nameserver, operation, changes=True)
    if json_output:
        print_json({"group": group, "deleted": True, "members_online": members})
        return
    print_line(f"{group} deleted")
    if members:
        print_notice(
            f"the consumer group's members are online ({members}) and will create it "
            "again; stop them, then delete it again"
        )


@app.command("filter")
def filter_(
    group: Annotated[str, typer.Option("--group", help="Consumer group.")],
    topic: Annotated[str, typer.Option("--topic", help="The topic that it consumes.")],
    expression: Annotated[
        str | None, typer.Argument(metavar="FILTER", help="The new filter: * or tags joined by ||.")
    ] = None,
    sql: Annotated[bool, typer.Option("--sql", help="The filter is an SQL condition.")] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show or replace a consumer group's filter. The group skips the messages that it rejects."""
    from dledger.client.consumer.filters import Sql

    if sql and expression is None:
        raise UsageError("--sql needs a condition")

    async def operation(admin: AsyncAdmin) -> list[str | Sql]:
        await require_group(admin, group)
        if expression is not None:
            await print_loss(admin, f"From now on, {group} skips what the filter rejects.")
            await admin.set_group_filter(group, topic, Sql(expression) if sql else expression)
        return await admin.group_filter(group, topic)

    filters = run_admin(nameserver, operation, changes=expression is not None)
    tags = [each for each in filters if isinstance(each, str)]
    conditions = [each.expression for each in filters if isinstance(each, Sql)]
    if json_output:
        print_json({"group": group, "topic": topic, "tags": tags, "sql": conditions})
    else:
        for line in tags + conditions or [f"{group} has no filter for {topic} yet"]:
            print_line(line)


@app.command("release")
def release(
    group: Annotated[str, typer.Option("--group", help="Consumer group.")],
    topic: Annotated[str, typer.Option("--topic", help="The topic that it no longer consumes.")],
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Stop keeping a topic's messages for a consumer group, until it uses the topic again."""
    show_loss(nameserver, lambda admin: losses.of_release(admin, topic, group))
    if not yes:
        question = f"Let retention delete what {group} has not consumed of {topic}?"
        confirm_or_abort(question, f"{topic} was not released", needs_answer=True)
    was_waiting = run_admin(
        nameserver, lambda admin: admin.retention().release(topic, group), changes=True
    )
    if group == topic:
        print_notice(f"a task queue {topic} now keeps its tasks only once a worker has started")
    if json_output:
        print_json({"group": group, "topic": topic, "released": was_waiting})
    elif was_waiting:
        print_line(f"{topic} no longer waits for {group}")
    else:
        print_line(f"{topic} was not waiting for {group}")


async def _check_group(admin: AsyncAdmin, group: str, topics: Iterable[str]) -> None:
    """Warn of a consumer group that does not exist. Raises like `check_group`."""
    try:
        warnings = await check_group(admin, group, topics)
    except PermissionDeniedError:  # a reset needs no permission to see the group
        warnings = [f"You may not see whether {group} exists. If it does not, it is created."]
    for warning in warnings:
        print_notice(f"warning: {warning}")


async def _skip_deleted(
    admin: AsyncAdmin, topic: str, offsets: dict[MessageQueue, int]
) -> dict[MessageQueue, int]:
    """Raise offsets to the oldest stored messages, so that a late undo restores what is left."""
    bounds = {each.queue: each for each in await admin.bounds(topic)}
    offsets = {it: await current_offset(admin, bounds[it], at) for it, at in offsets.items()}
    stored = {queue: max(at, bounds[queue].offset_min) for queue, at in offsets.items()}
    if deleted := sum(stored.values()) - sum(offsets.values()):
        print_notice(
            f"warning: retention has deleted {plural(deleted, 'message')} from these offsets on, "
            "so the group continues at the oldest that is left"
        )
    return stored


async def _print_effects(
    admin: AsyncAdmin,
    group: str,
    topic: str,
    target: Target,
    includes: Callable[[MessageQueue], bool],
    nameserver: str | None,
) -> None:
    """Print what a reset does and how to undo it. That comes first, as it may fail halfway."""
    try:
        moves, lines = await plan_reset(admin, group, topic, target, includes)
        lines += describe_undo(group, topic, moves, nameserver or "")
    except DLedgerError as error:
        lines = [f"What {group} skips in {topic}, and how to undo that, is unknown: {error}"]
    for line in lines:
        print_notice(line)


def _parse_offsets(topic: str, text: str) -> dict[MessageQueue, int]:
    found = [_QUEUE_OFFSET.fullmatch(part) for part in text.split(",")]
    if not all(found):
        raise UsageError(f"--to {text[:80]} is invalid: list BROKER_GROUP:QUEUE=OFFSET with commas")
    return {MessageQueue(topic, it[1], int(it[2])): int(it[3]) for it in found if it}


class Offset(NamedTuple):
    """A queue offset, as opposed to a timestamp."""

    value: int


def parse_target(text: str, *, has_queue: bool) -> ConsumeFrom | int | Offset:
    """Parse `--to` into earliest or latest, a time in ms since the epoch, or an offset.

    Raises:
        typer.BadParameter: The text is invalid, or is an offset without `--queue`.
    """
    positions = {"earliest": ConsumeFrom.EARLIEST, "latest": ConsumeFrom.LATEST}
    if text in positions:
        return positions[text]
    number = text.removesuffix("ms")
    if number.isascii() and number.isdigit() and len(number) < 19:
        if number != text:
            return int(number)
        if not has_queue:
            raise typer.BadParameter(
                "an offset needs --queue, because offsets differ from queue to queue",
                param_hint="--to",
            )
        return Offset(int(number))
    try:
        return max(0, parse_time_ms(text))
    except ValueError as error:
        raise typer.BadParameter(
            f"must be earliest, latest, a time or an offset; a time {error}", param_hint="--to"
        ) from None
