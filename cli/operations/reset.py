"""The effects of an offset reset and the command that undoes it, for the CLI and the console."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from broker.messages.retention_policy import policy_of
from cli.diagnosis.causes import plural
from cli.operations.losses import Offsets, ask
from cli.shell_quoting import command_line
from dledger.errors import GroupNotFoundError
from dledger.model import ConsumeFrom, MessageQueue

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

type Target = ConsumeFrom | int | Offsets  # a number is a time in ms since the epoch


class Move(NamedTuple):
    """The reset of one queue. `at` is None if the group has no offset there."""

    broker_name: str
    queue_id: int
    at: int | None
    to: int


class UnknownGroup(NamedTuple):
    """The warning for a consumer group that does not exist, and whether its reset is provisional.

    A typo must not make a topic keep messages or refuse sends for a group that nobody runs.
    """

    warning: str = ""
    is_provisional: bool = False


async def check_group(admin: AsyncAdmin, group: str, topic: str = "") -> UnknownGroup:
    """Look up a consumer group that is about to get offsets in a topic, or by a clone."""
    with suppress(GroupNotFoundError):
        await admin.inspector().group(group)
        return UnknownGroup()
    if group == topic or await admin.consumer_progress(group):  # a task queue precedes its group
        return UnknownGroup()
    is_sure = None not in (await ask(admin, admin.waiting().backlog(group))).values()
    near = difflib.get_close_matches(group, [each.name for each in await admin.groups()], n=1)
    text = f"Consumer group {group} does not exist{'' if is_sure else ' in those that respond'}."
    text += "".join(f" Did you mean {name}?" for name in near)
    policies = map(policy_of, (await admin.topic(topic)).values() if topic and is_sure else ())
    if any(each.keep_until_consumed or each.has_backlog_limit for each in policies):
        return UnknownGroup(
            f"{text} It will start at these offsets, but until then {topic} keeps no messages for "
            "it, unless you reset it with --create.",
            is_provisional=True,
        )
    removal = command_line("consumer delete", group=group)
    return UnknownGroup(f"{text} It is created, and topics wait for it. To remove it: {removal}")


async def plan_reset(
    admin: AsyncAdmin,
    group: str,
    topic: str,
    target: Target,
    includes: Callable[[MessageQueue], bool] = bool,
) -> tuple[list[Move], list[str]]:
    """Return the moves of a reset in the included queues, and sentences about its effects."""
    backlogs = await ask(admin, admin.waiting().backlog(group))
    moves = []
    skipped = repeated = 0
    bound = ""  # "up to " if a count may be too high
    for bounds in await admin.bounds(topic):
        _, name, queue_id = queue = bounds.queue
        if not includes(queue):
            continue
        if isinstance(target, Mapping):
            to = target[queue]
        elif isinstance(target, ConsumeFrom):
            to = bounds.offset_min if target is ConsumeFrom.EARLIEST else bounds.offset_max
        else:
            to = await admin.offset_at(queue, target)
        committed = await admin.committed(group, queue)
        at = max(committed or 0, bounds.offset_min)
        progress = backlog.queue(topic, queue_id) if (backlog := backlogs.get(name)) else None
        acked = 0 if progress is None else progress.acked  # by pops, above the offset
        moves.append(Move(name, queue_id, None if committed is None else at, to))
        passed = 0 if progress is None else progress.acked_before(to)
        if passed is None or backlog is None:
            passed, bound = 0, "up to "
        skipped += max(0, to - at - passed)
        repeated += max(0, at - to) + acked - passed
    return moves, [
        f"{group} skips {bound}{plural(skipped, 'unconsumed message')} of {topic}."
        if skipped
        else f"No message of {topic} is skipped.",
        f"It gets {bound}{plural(repeated, 'message')} again, and any that it processes meanwhile."
        if repeated
        else "Only messages whose offset is not committed yet can be delivered again.",
    ]


def describe_undo(group: str, topic: str, moves: Iterable[Move], nameserver: str = "") -> list[str]:
    """Return lines that end with the command which restores the offsets before some moves."""
    before = {f"{move.broker_name}:{move.queue_id}": move.at for move in moves}
    to = ",".join(f"{queue}={at}" for queue, at in before.items() if at is not None)
    new = plural([*before.values()].count(None), "queue")
    lines = [f"{group} had no offset to return to in {new}."] * (None in before.values())
    command = command_line("consumer reset", group=group, topic=topic, to=to, nameserver=nameserver)
    return [*lines, "To undo it:", command] if to else lines
