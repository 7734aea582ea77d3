"""`dledger consumer why|history` and `dledger message retry|skip|give-up`, for stuck consumers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from cli.commands.confirmation import print_loss
from cli.diagnosis.causes import Reason, moment
from cli.diagnosis.group_report import GroupReport, QueueRow, explain_group
from cli.errors import CommandError
from cli.options import JsonOption, NameserverOption
from cli.output import duration, print_json, print_line, print_notice, print_table
from cli.runner import check_retry, require_group, run_admin
from cli.unreachable import record_unreachable
from dledger.escaping import escape_line
from dledger.findings import Advice
from dledger.member_events import MemberHistory

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.message_actions import Interventions
    from dledger.message import ReceivedMessage

Group = Annotated[str, typer.Option("--group", help="Consumer group.")]
Id = Annotated[str, typer.Argument(metavar="ID", help="The message's offset ID or unique key.")]
Topic = Annotated[
    str | None, typer.Option("--topic", help=("The message's topic; required with a unique key."))
]


def why(group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """Explain why a consumer group is not progressing, for each queue with a backlog.

    It also counts expired messages, since the last restart or change of leader.
    """

    async def operation(admin: AsyncAdmin) -> GroupReport:
        found = await explain_group(admin, group)
        record_unreachable(found.missing)
        if found.status.config is None and not (found.lagging or found.missing):
            await require_group(admin, group)  # a task queue precedes its group
        return found

    report = run_admin(nameserver, operation)
    rows = [_row_to_json(report, row) for row in sorted(report.lagging, key=_by_broker_group)]
    losses = [loss.reason.to_text(moment) for loss in report.losses]
    notes = [note.to_text(moment) for note in report.notes]
    if not all(each.is_whole for each in report.status.retries.found.values()):
        print_notice(f"only the first {len(report.retries):,} scheduled retries are listed")
    if json_output:
        waiting = [
            {"unique_key": t.unique_key, "failures": t.reconsume_times, "due_ms": t.deliver_ms}
            for t, _ in report.retries
        ]
        print_json(
            {
                "group": group,
                "lag": report.lag,
                "queues": rows,
                "retries": waiting,
                "not_consumed": losses,
                "notes": notes,
            }
        )
        return
    for timer, reason in report.retries:
        print_line(escape_line(f"{timer.keys or timer.unique_key} {reason.to_text(moment)}"))
    for text in (*losses, *notes):
        print_line(escape_line(text))
    if rows:
        _print_queues(rows)
    elif report.lag is None:
        print_line(f"the lag of {group} is unknown")
    else:
        print_line(f"consumer group {group} has no backlog")
    print_remedies(report.advice)


def history(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Show the recent joins and leaves of a consumer group's members.

    A member is 'closed' if it unregistered, 'disconnected' if it crashed or lost its connection,
    and 'expired' if its heartbeats stopped.
    """

    async def operation(admin: AsyncAdmin) -> MemberHistory | None:
        await require_group(admin, group)
        return await admin.member_history(group)

    found = run_admin(nameserver, operation)
    if found is None:
        raise CommandError("these brokers record no joins and leaves: upgrade them")
    if json_output:
        events = [msgspec.structs.asdict(event) for event in found.events]
        print_json({"group": group, "since_ms": found.since_ms, "events": events})
        return
    rows = [
        [
            moment(e.at_ms),
            e.client_id,
            e.address,
            e.change,
            duration(e.stayed_ms and e.stayed_ms / 1000),
        ]
        for e in found.events
    ]
    print_table(["time", "client", "address", "change", "member for"], rows)
    print_line(f"joins and leaves before {moment(found.since_ms)} are unknown")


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


def print_remedies(advice: Iterable[Advice | None]) -> None:
    """Print each distinct remedy with its page of the manual."""
    for each in dict.fromkeys(filter(None, advice)):
        print_line(f"remedy: {each.remedy}")
        print_line(f"  see docs/{each.page}")


def advice_to_json(reason: Reason) -> dict[str, str | None]:
    """Return the fields that link an explanation to the kinds of findings."""
    page, remedy = reason.advice or (None, None)
    return {"kind": reason.kind or None, "remedy": remedy, "manual": page and f"docs/{page}"}


def _by_broker_group(row: QueueRow) -> tuple[str, str, int]:
    return row.broker_name, row.queue.topic, row.queue.queue_id


def _row_to_json(report: GroupReport, row: QueueRow) -> dict[str, Any]:
    queue, now_ms = row.queue, report.status.backlogs.found[row.broker_name].now_ms
    return {
        "topic": queue.topic,
        "broker_name": row.broker_name,
        "queue_id": queue.queue_id,
        "offset": max(queue.offset, queue.offset_min),
        "behind": queue.lag,
        "oldest_unconsumed_s": (now_ms - queue.next_ms) / 1000 if queue.next_ms else 0.0,
        "state": row.why.state.value,
        "cause": row.why.to_text(moment),
        **advice_to_json(row.why),
    }


def _print_queues(rows: Iterable[dict[str, Any]]) -> None:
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


def _do(
    nameserver: str | None,
    message_id: str,
    topic: str | None,
    action: Callable[[Interventions, ReceivedMessage], Awaitable[None]],
) -> None:
    async def operation(admin: AsyncAdmin) -> None:
        message = await admin.message(message_id, topic)
        await print_loss(admin)
        await action(admin.interventions(), message)

    run_admin(nameserver, operation, changes=True, needs=())


def _done(text: str, group: str, message_id: str, json_output: bool) -> None:
    if json_output:
        print_json({"group": group, "message_id": message_id, "done": True})
    else:
        print_line(text)
