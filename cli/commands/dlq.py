"""`dledger dlq list|show|replay|delete`."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from cli.commands.confirmation import confirm_or_abort, print_loss
from cli.errors import UsageError
from cli.operations.losses import Count
from cli.operations.replay import ReplayJob, ReplayResult, dead_letter_queues, replay_letters
from cli.options import JsonOption, NameserverOption, YesOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import check_retry_topic, run_admin, unseen_consumers_notice
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.escaping import escape_line
from dledger.message.json_format import message_to_json

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.dead_letters import DeadLetter, DeadLetterQueue
    from dledger.client.admin.partial_cluster import PartialAdmin

app = typer.Typer(help="Show, replay and delete dead letters.", no_args_is_help=True)

GroupArgument = Annotated[str, typer.Argument(metavar="CONSUMER_GROUP", help="Consumer group.")]


@app.command("list")
def list_(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """List the consumer groups with dead letters, and how many were not replayed."""

    async def operation(admin: AsyncAdmin) -> list[DeadLetterQueue]:
        letters = admin.dead_letters()
        groups = {
            topic.name.removeprefix(DEAD_LETTER_PREFIX)
            for topic in await admin.describe_topics()
            if topic.name.startswith(DEAD_LETTER_PREFIX)
        }
        return [queue for group in sorted(groups) for queue in await letters.queues(group)]

    queues = run_admin(nameserver, operation)
    if json_output:
        print_json([_queue_to_json(queue) for queue in queues])
        return
    print_table(
        ["group", "broker group", "queue", "dead letters", "not replayed"],
        [[q.group, q.queue.broker_name, q.queue.queue_id, q.count, q.waiting] for q in queues],
    )


@app.command("show")
def show(
    group: GroupArgument,
    count: Annotated[
        int, typer.Option("--count", min=1, help=("Maximum number of dead letters to show."))
    ] = 100,
    waiting: Annotated[
        bool, typer.Option("--waiting", help="Show only dead letters that were not replayed.")
    ] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show a consumer group's dead letters, oldest first, with origin and reason."""

    async def operation(admin: AsyncAdmin) -> list[DeadLetter]:
        dead = admin.dead_letters()
        found: list[DeadLetter] = []
        for queue in await dead_letter_queues(admin, group):
            async for letter in dead.read(queue, (queue.replayed or 0) if waiting else 0):
                found.append(letter)
                if len(found) > count:
                    return found
        return found

    letters = run_admin(nameserver, operation)
    if len(letters) > count:
        letters.pop()
        print_notice(f"there are more than {count} dead letters: raise --count to see more")
    if json_output:
        print_json([_letter_to_json(letter) for letter in letters])
        return
    print_table(
        [
            "offset",
            "id",
            "original topic",
            "tries",
            "failed first",
            "failed last",
            "reason",
            "error",
        ],
        [
            [
                letter.message.queue_offset,
                letter.message.message_id,
                letter.original_topic,
                letter.message.reconsume_times,
                _time(letter.failed_at_ms[0] if letter.failed_at_ms else None),
                _time(letter.failed_at_ms[-1] if letter.failed_at_ms else None),
                letter.reason,
                letter.error_id,
            ]
            for letter in letters
        ],
    )


@app.command("replay")
def replay(
    group: GroupArgument,
    to: Annotated[
        str,
        typer.Option(
            "--to",
            metavar="group|topic",
            help=(
                "group: redeliver to this consumer group only. topic: send to the "
                "original topic, for all its consumer groups."
            ),
        ),
    ] = "group",
    rate: Annotated[float, typer.Option("--rate", min=0.01, help="Messages per second.")] = 100.0,
    count: Annotated[
        int | None,
        typer.Option("--count", min=1, help=("Maximum number of dead letters to replay.")),
    ] = None,
    message_id: Annotated[
        str | None, typer.Option("--id", help=("Replay only the message with this ID."))
    ] = None,
    error: Annotated[
        str,
        typer.Option(
            "--error",
            metavar="ID",
            help="Replay only those with this error. Earlier others move to the queue's end.",
        ),
    ] = "",
    everything: Annotated[
        bool, typer.Option("--all", help="Include messages that were already replayed.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the messages without sending them.")
    ] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Replay dead letters, oldest first.

    Replayed dead letters remain visible until retention deletes them. After an interruption or a
    failover, up to 20 may be sent twice. A dead letter that the broker refuses waits for the next
    replay, and the exit code is 1.
    """
    if to not in ("group", "topic"):
        raise UsageError(f"--to must be group or topic, not {to}")
    if everything and error:
        raise UsageError("--error cannot be combined with --all, which would repeat moved letters")
    job = ReplayJob(group, to, rate, count, message_id, everything, dry_run, error)

    async def operation(admin: AsyncAdmin) -> ReplayResult:
        remedy = "replay with --to topic"
        is_unsure = job.target == "group" and not await check_retry_topic(admin, group, remedy)
        result = await replay_letters(admin, job)
        if is_unsure and result.replayed:
            may_be_lite = any(each.message.lite_topic for each in result.replayed)
            notice = unseen_consumers_notice(group, may_be_lite=may_be_lite)
            print_notice(f"{notice} For them, {remedy} --all.")
        return result

    result = run_admin(nameserver, operation, changes=not dry_run)
    letters = result.replayed
    if json_output:
        print_json(
            {
                "group": group,
                "dry_run": dry_run,
                "replayed": [_letter_to_json(letter) for letter in letters],
                "refused": [
                    {**_letter_to_json(letter), "error": error} for letter, error in result.refused
                ],
            }
        )
        result.check()
        return
    for letter, why in result.refused:
        print_notice(escape_line(f"{letter.message.message_id} was refused: {why}"))
    if dry_run:
        for letter in letters:
            target = f"group {group}" if to == "group" else f"topic {letter.original_topic}"
            what = escape_line(f"{letter.message.message_id} of {letter.original_topic}")
            print_line(f"would send {what} to {target}")
    print_line(
        f"{'would replay' if dry_run else 'replayed'} {len(letters):,} dead letters of {group}"
    )
    result.check()


@app.command("delete")
def delete(
    group: GroupArgument,
    count: Annotated[
        int | None, typer.Option("--count", min=1, help="Delete only this many, oldest first.")
    ] = None,
    replayed: Annotated[
        bool, typer.Option("--replayed", help="Delete only dead letters that were replayed.")
    ] = False,
    yes: YesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Delete a consumer group's dead letters. Those that arrive meanwhile stay."""
    counts: dict[DeadLetterQueue, int] = {}

    async def select(admin: PartialAdmin) -> None:
        await admin.retention().check_unprotected(DEAD_LETTER_PREFIX + group, "purge")
        for queue in await dead_letter_queues(admin, group):
            wanted = queue.count - queue.waiting if replayed else queue.count
            counts[queue] = wanted if count is None else min(wanted, count - sum(counts.values()))
        lost = sum(max(0, number - it.count + it.waiting) for it, number in counts.items())
        unreplayed = Count(lost, frozenset(admin.unavailable))
        await print_loss(admin, f"Dead letters that are deleted without a replay: {unreplayed}.")

    run_admin(nameserver, select)
    total = sum(counts.values())
    if total and not yes:
        confirm_or_abort(f"Delete {total:,} dead letters of {group}?", "no dead letter was deleted")

    async def operation(admin: AsyncAdmin) -> None:
        for queue, number in counts.items():
            if number:
                await admin.dead_letters().delete(queue, queue.offset_min + number)

    run_admin(nameserver, operation, changes=True)
    if json_output:
        print_json({"group": group, "deleted": total})
    else:
        print_line(f"deleted {total:,} dead letters of {group}")


def _queue_to_json(queue: DeadLetterQueue) -> dict[str, object]:
    return {
        "group": queue.group,
        "broker_name": queue.queue.broker_name,
        "queue_id": queue.queue.queue_id,
        "offset_min": queue.offset_min,
        "offset_max": queue.offset_max,
        "replayed": queue.replayed,
        "count": queue.count,
        "not_replayed": queue.waiting,
    }


def _letter_to_json(letter: DeadLetter) -> dict[str, object]:
    return {
        "original_topic": letter.original_topic,
        "original_message_id": letter.original_message_id,
        "reason": letter.reason,
        "error_id": letter.error_id,
        "failed_at_ms": list(letter.failed_at_ms),
        **message_to_json(letter.message),
    }


def _time(timestamp_ms: int | None) -> str | None:
    if timestamp_ms is None:
        return None
    moment = datetime.datetime.fromtimestamp(timestamp_ms / 1000, datetime.UTC).astimezone()
    return moment.isoformat(sep=" ", timespec="seconds")
