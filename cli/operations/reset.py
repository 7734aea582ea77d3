"""The effects of an offset reset and the command that undoes it, for the CLI and the console."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from broker.messages.retention_policy import policy_of
from broker.system_topics import is_tool_group
from cli.diagnosis.causes import plural
from cli.operations.losses import Offsets, ask
from cli.shell_quoting import command_line
from dledger.codes import RETRY_PREFIX
from dledger.errors import GroupNotFoundError, InvalidParameterError
from dledger.model import ConsumeFrom, MessageQueue
from dledger.offset_history import EventKind

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.results import QueueBounds
    from dledger.remoting.bodies.backlogs import QueueBacklog

type Target = ConsumeFrom | int | Offsets  # a number is a time in ms since the epoch


class Move(NamedTuple):
    """The reset of one queue.

    Attributes:
        at: The offset before it, or None if the group has none.
        acked, attempted: The popped messages above `at` that are done, or leased or waiting for a
            retry. The reset discards that state.
        expired: The skipped messages that are stored only because they were not consumed.
        is_known: Whether the broker group has reported the group's progress.
    """

    broker_name: str
    queue_id: int
    at: int | None
    to: int
    acked: int = 0
    attempted: int = 0
    expired: int = 0
    is_known: bool = True


async def check_group(admin: AsyncAdmin, group: str, topics: Iterable[str]) -> list[str]:
    """Return the warning, if any, for a consumer group that is about to get offsets in some topics.

    A group is new if it does not exist, or has only offsets from resets that no consumer has
    followed. Only the operator knows whether its name is a typo.

    Raises:
        InvalidParameterError: A topic would begin to keep messages or refuse sends for a new group.
    """
    # A task queue precedes its group.
    others = [topic for topic in topics if topic not in (group, RETRY_PREFIX + group)]
    if not others or is_tool_group(group):
        return []
    backlogs = await ask(admin, admin.waiting().backlog(group))
    reports = [*filter(None, backlogs.values())]
    queues = [queue for report in reports for queue in report.queues if queue.offset >= 0]
    if any(report.members for report in reports) or not all(map(_is_only_reset, queues)):
        return []
    if not queues and await _exists(admin, group):
        return []
    for topic in sorted({queue.topic for queue in queues}):
        if await _waits_for(admin, group, topic):  # an operator has confirmed the group
            return []
    text = f"Consumer group {group} {'has never consumed' if queues else 'does not exist'}"
    text += " in the broker groups that respond." if None in backlogs.values() else "."
    names = [each.name for each in await admin.groups() if each.name != group]
    text += "".join(f" Did you mean {it}?" for it in difflib.get_close_matches(group, names, n=1))
    for topic in others:
        if await _waits_for(admin, group, topic) is False:
            raise InvalidParameterError(
                f"nothing was done: {topic} would keep its messages for a new group. {text} If you "
                "mean a new group, run the command with --create"
            )
    removal = command_line("consumer delete", group=group)
    return [] if queues else [f"{text} It is created. To remove it: {removal}"]


def _is_only_reset(queue: QueueBacklog) -> bool:
    return queue.is_moving and all(event.kind == EventKind.RESET for event in queue.history)


async def _exists(admin: AsyncAdmin, group: str) -> bool:
    try:
        await admin.inspector().group(group)
    except GroupNotFoundError:
        return False
    return True


async def _waits_for(admin: AsyncAdmin, group: str, topic: str) -> bool | None:
    """Return whether a kept or limited topic waits for a consumer group; None for another topic."""
    policies = map(policy_of, (await admin.topic(topic)).values())
    if not any(each.keep_until_consumed or each.has_backlog_limit for each in policies):
        return None
    return any(group in each for each in (await admin.retention().waiting_for(topic)).values())


async def current_offset(admin: AsyncAdmin, bounds: QueueBounds, offset: int) -> int:
    """Return the current offset for one that may predate a forced switch or a restore."""
    is_current = bounds.offset_min <= offset <= bounds.offset_max
    return offset if is_current else await admin.waiting().translate(bounds.queue, offset)


async def plan_reset(
    admin: AsyncAdmin,
    group: str,
    topic: str,
    target: Target,
    includes: Callable[[MessageQueue], bool] = bool,
) -> tuple[list[Move], list[str]]:
    """Return the moves of a reset in the included queues, and sentences about its effects."""
    backlogs = await ask(admin, admin.waiting().backlog(group))
    kept_ms = await _retention_if_kept(admin, topic)
    moves = []
    skipped = repeated = 0
    bound = ""  # "up to " if a count may be too high
    for bounds in await admin.bounds(topic):
        _, name, queue_id = queue = bounds.queue
        if not includes(queue):
            continue
        if isinstance(target, Mapping):
            to = await current_offset(admin, bounds, target[queue])
        elif isinstance(target, ConsumeFrom):
            to = bounds.offset_min if target is ConsumeFrom.EARLIEST else bounds.offset_max
        else:
            to = await admin.offset_at(queue, target)
        committed = await admin.committed(group, queue)
        at = max(committed or 0, bounds.offset_min)
        progress = backlog.queue(topic, queue_id) if (backlog := backlogs.get(name)) else None
        acked = 0 if progress is None else progress.acked  # by pops, above the offset
        attempted = progress.in_flight + progress.retries if progress and progress.is_popped else 0
        expired = 0
        if committed is not None and at < to and name in kept_ms:
            cutoff_ms = max(0, backlog.now_ms - kept_ms[name]) if backlog else None
            young = to if cutoff_ms is None else await admin.offset_at(queue, cutoff_ms)
            expired = max(0, min(to, young) - at)
        before = None if committed is None else at
        moves.append(
            Move(name, queue_id, before, to, acked, attempted, expired, backlog is not None)
        )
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


async def _retention_if_kept(admin: AsyncAdmin, topic: str) -> dict[str, int]:
    """Return the retention in ms, or 0 if unknown, by broker group that keeps until consumed."""
    policies = {name: policy_of(config) for name, config in (await admin.topic(topic)).items()}
    kept = {name: it.retention_ms for name, it in policies.items() if it.keep_until_consumed}
    defaults = {} if all(kept.values()) else await admin.retention().default_ms(topic)
    return {name: own_ms or defaults.get(name, 0) for name, own_ms in kept.items()}


def undo_limits(moves: Sequence[Move]) -> list[str]:
    """Return a sentence about what an undo of some moves cannot restore, unless it is exact."""
    limits = (
        (
            sum(it.expired for it in moves),
            "skipped message",
            "{} that retention may delete at once",
        ),
        (sum(it.acked for it in moves), "message", "the acks of {}, which it delivers again"),
        (sum(it.attempted for it in moves), "message", "the attempts and waiting time of {}"),
        (sum(not it.is_known for it in moves), "queue", "an unknown number of acks in {}"),
        (sum(it.at is None for it in moves), "queue", "{} in which the group had no offset"),
    )
    lost = [text.format(plural(number, noun)) for number, noun, text in limits if number]
    return [f"An undo cannot restore {'; '.join(lost)}."] if lost else []


def describe_undo(group: str, topic: str, moves: Sequence[Move], nameserver: str = "") -> list[str]:
    """Return lines that end with the command which restores the offsets before some moves."""
    to = ",".join(f"{it.broker_name}:{it.queue_id}={it.at}" for it in moves if it.at is not None)
    lines = undo_limits(moves)
    command = command_line("consumer reset", group=group, topic=topic, to=to, nameserver=nameserver)
    return [*lines, "To undo it:", command] if to else lines
