"""`dledger consumer why` and `dledger message retry|skip|give-up`, for stuck consumers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cli.diagnosis.reasons import Reasons, moment
from cli.options import JsonOption, NameserverOption
from cli.output import duration, print_json, print_line, print_notice, print_table
from cli.runner import check_retry, require_group, run_admin
from dledger.escaping import escape_line

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import GroupStanding
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.message_actions import Interventions
    from dledger.message import ReceivedMessage

Group = Annotated[str, typer.Option("--group", help="Consumer group.")]
Id = Annotated[str, typer.Argument(metavar="ID", help="The message's offset ID or unique key.")]
Topic = Annotated[
    str | None, typer.Option("--topic", help=("The message's topic; required with a unique key."))
]


def why(group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """Explain why a consumer group is not progressing, for each queue with a backlog."""

    async def operation(admin: AsyncAdmin) -> GroupStanding:
        found = await admin.waiting().standing(group)
        if found.config is None:
            await require_group(admin, group)
        return found

    standing = run_admin(nameserver, operation)
    reasons = Reasons(standing)
    rows: list[dict[str, Any]] = []
    for broker_name, queue in reasons.lagging_queues():
        backlog = standing.backlogs.found[broker_name]
        at = max(queue.offset, queue.offset_min)
        cause = reasons.of_queue(broker_name, queue)
        age_ms = backlog.now_ms - queue.next_ms if queue.next_ms else 0
        rows.append(
            {
                "topic": queue.topic,
                "broker_name": broker_name,
                "queue_id": queue.queue_id,
                "offset": at,
                "behind": queue.lag,
                "oldest_unconsumed_s": age_ms / 1000,
                "state": cause.state.value,
                "cause": cause.to_text(moment),
            }
        )
    timers = [timer for each in standing.retries.found.values() for timer in each.timers]
    losses = [loss.reason.to_text(moment) for loss in reasons.losses()]
    if not all(each.is_whole for each in standing.retries.found.values()):
        print_notice(f"only the first {len(timers):,} scheduled retries are listed")
    if not all(each.is_whole for each in standing.backlogs.found.values()):
        print_notice("the group has too many queues; only the first are listed")
    if json_output:
        waiting = [
            {"unique_key": t.unique_key, "failures": t.reconsume_times, "due_ms": t.deliver_ms}
            for t in timers
        ]
        print_json({"group": group, "queues": rows, "retries": waiting, "not_consumed": losses})
        return
    for timer in timers:
        when = reasons.of_retry(timer).to_text(moment)
        print_line(escape_line(f"{timer.keys or timer.unique_key} {when}"))
    for text in losses:
        print_line(escape_line(text))
    if reasons.is_broadcasting:
        print_line(f"the lag of {group} is unknown: each broadcasting consumer has its own offsets")
        return
    if not rows:
        print_line(f"consumer group {group} has no backlog")
        return
    print_table(
        ["topic", "queue", "oldest message", "lag", "state", "cause"],
        [
            [
                row["topic"],
                f"{row['broker_name']} {row['queue_id']}",
                duration(row["oldest_unconsumed_s"]),
                row["behind"],
                row["state"],
                row["cause"],
            ]
            for row in rows
        ],
    )


def retry(
    message_id: Id,
    group: Group,
    topic: Topic = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Redeliver a message to a consumer group now."""

    async def operation(admin: AsyncAdmin) -> None:
        await check_retry(admin, group)
        await admin.interventions().retry(group, await admin.message(message_id, topic))

    run_admin(nameserver, operation, changes=True, needs=())
    _done(f"{group} gets it again", group, message_id, json_output)


def skip(
    message_id: Id,
    group: Group,
    topic: Topic = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Make a consumer group skip a message. It must be the next one in its queue, or leased."""
    _do(nameserver, message_id, topic, lambda i, message: i.skip(group, message))
    _done(f"{group} continues after it", group, message_id, json_output)


def give_up(
    message_id: Id,
    group: Group,
    topic: Topic = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Dead-letter a message for a consumer group. It must be the next one in its queue."""
    _do(nameserver, message_id, topic, lambda i, message: i.give_up(group, message))
    _done(f"it is among the dead letters of {group}", group, message_id, json_output)


def _do(
    nameserver: str | None,
    message_id: str,
    topic: str | None,
    action: Callable[[Interventions, ReceivedMessage], Awaitable[None]],
) -> None:
    async def operation(admin: AsyncAdmin) -> None:
        await action(admin.interventions(), await admin.message(message_id, topic))

    run_admin(nameserver, operation, changes=True, needs=())


def _done(text: str, group: str, message_id: str, json_output: bool) -> None:
    if json_output:
        print_json({"group": group, "message_id": message_id, "done": True})
    else:
        print_line(text)
