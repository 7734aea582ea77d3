"""`dledger job list|retry|snooze|cancel` and `dledger consumer pause|resume|retries`."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
import typer

from cli.commands.confirmation import confirm_or_abort, print_loss
from cli.diagnosis.causes import moment, plural
from cli.errors import UsageError
from cli.operations.jobs import (
    DONE,
    SCHEDULED,
    JobListing,
    Verb,
    change_jobs,
    endings_text,
    list_jobs,
    parse_snooze_s,
)
from cli.operations.losses import Count
from cli.options import ExplicitYesOption, JsonOption, NameserverOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import require_group, run_admin, warn_of_omissions
from cli.unreachable import covered
from dledger.errors import InvalidParameterError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

app = typer.Typer(help="List, retry, snooze and cancel jobs.", no_args_is_help=True)

Group = Annotated[str, typer.Option("--group", help="Consumer group.")]
Id = Annotated[
    str | None, typer.Argument(metavar="ID", help="One job's offset message ID or unique key.")
]
Error = Annotated[
    str, typer.Option("--error", metavar="ID", help="The waiting jobs with this error.")
]
All = Annotated[bool, typer.Option("--all", help="All waiting jobs.")]
Topic = Annotated[
    str, typer.Option("--topic", help="Only jobs of this topic; required with a unique key.")
]


@app.command("list")
def list_(
    group: Group,
    state: Annotated[
        Literal["waiting", "running"],
        typer.Option("--state", metavar="waiting|running", help="The jobs to list."),
    ] = "waiting",
    error: Annotated[
        str,
        typer.Option(
            "--error", metavar="ID", help="Show this error's traceback, and only its waiting jobs."
        ),
    ] = "",
    count: Annotated[int, typer.Option("--count", min=1, max=200, help="Jobs per page.")] = 20,
    after: Annotated[
        str, typer.Option("--after", metavar="CURSOR", help="Continue after an earlier page.")
    ] = "",
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show a consumer group's numbers of jobs, its errors, and a page of its jobs."""
    if error and state == "running":
        raise UsageError("--error selects waiting jobs: leave out --state running")

    async def operation(admin: AsyncAdmin) -> JobListing:
        listing = await list_jobs(admin, group, state, error_id=error, after=after, count=count)
        await warn_of_omissions(admin, group)
        return listing

    found = run_admin(nameserver, operation)
    errors = [each for each in found.errors.values() if error in ("", each.id)]
    if json_output:
        print_json(
            {
                "group": group,
                **found.counts,
                "scheduled": found.scheduled,
                "paused": found.is_paused,
                "retry_max": found.retry_max,
                "errors": [asdict(each) for each in errors],
                "jobs": [msgspec.structs.asdict(job) for job in found.jobs],
                "next": found.next or None,
            }
        )
        return
    counts = ", ".join(f"{number:,} {name}" for name, number in found.counts.items())
    print_line(f"{group}{' (paused)' * found.is_paused}{covered()}: {counts}")
    if found.is_partly_paused:
        print_line(
            f"some broker groups still deliver: run `dledger consumer pause --group {group}`"
        )
    if errors:
        print_table(
            ["error", "waiting", "failures", "last worker", "reason"],
            [[each.id, each.waiting, each.failures, each.worker, each.reason] for each in errors],
        )
        hint = "no traceback is known" if error else "--error ID shows an error's traceback"
        print_line((error and errors[0].traceback.rstrip()) or hint)
    _print_jobs(found, is_running=state == "running")


def _print_jobs(found: JobListing, *, is_running: bool) -> None:
    if found.jobs:
        last = ["since", "worker"] if is_running else ["retry at", "error"]
        rows = [
            [
                job.message_id,
                job.topic,
                " ".join(job.keys),
                job.attempts,
                endings_text(job.endings),
                moment(job.since_ms if is_running else job.until_ms),
                job.worker if is_running else job.error_id,
            ]
            for job in found.jobs
        ]
        print_table(["id", "topic", "keys", "attempts", "ended", *last], rows)
    if found.next:
        print_notice(f"there are more jobs: continue with --after '{found.next}'")
    if found.scheduled and not is_running:
        print_notice("`dledger consumer why` lists the scheduled retries of push consumers")


@app.command("retry")
def retry(
    group: Group,
    message_id: Id = None,
    error: Error = "",
    everything: All = False,
    topic: Topic = "",
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Retry waiting jobs now. For dead letters, use `dledger dlq replay`."""
    _change("retry", group, (message_id, error, everything), topic, nameserver, json_output)


@app.command("snooze")
def snooze(
    group: Group,
    delay: Annotated[
        str, typer.Option("--for", metavar="DURATION", help="Such as 10min; at most 3 days.")
    ],
    message_id: Id = None,
    error: Error = "",
    everything: All = False,
    topic: Topic = "",
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Make the retry of waiting jobs due after a time from now. This uses up no retry."""
    try:
        delay_s = parse_snooze_s(delay)
    except InvalidParameterError as invalid:
        raise UsageError(str(invalid)) from None
    which = message_id, error, everything
    _change("snooze", group, which, topic, nameserver, json_output, delay_s=delay_s)


@app.command("cancel")
def cancel(
    group: Group,
    message_id: Id = None,
    error: Error = "",
    everything: All = False,
    topic: Topic = "",
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Finish jobs without a further attempt or a dead letter. Running handlers go on.

    With an ID, the job may also be ready or running. Cancelling many jobs needs a confirmation.
    """
    which = message_id, error, everything
    _change("cancel", group, which, topic, nameserver, json_output, asks=not yes)


def _change(
    verb: Verb,
    group: str,
    which: tuple[str | None, str, bool],
    topic: str,
    nameserver: str | None,
    json_output: bool,
    *,
    delay_s: float = 0.0,
    asks: bool = False,
) -> None:
    if sum(map(bool, which)) != 1:
        raise UsageError("name the jobs with exactly one of ID, --error and --all")
    message_id, error = which[0] or "", which[1]

    async def describe(admin: AsyncAdmin) -> int:
        found = None if message_id else await list_jobs(admin, group)
        if found and found.scheduled:
            print_notice(SCHEDULED)
        if found and topic and topic not in await admin.topics():
            print_notice(f"warning: no nameserver lists a topic {topic}")
        jobs = Count(found.changeable(error), frozenset(found.missing)) if found else Count(1)
        if verb == "cancel":
            await print_loss(admin, f"Jobs that are dropped: {'up to ' * bool(topic)}{jobs}.")
        return jobs.known

    waiting = run_admin(nameserver, describe, needs=() if message_id else None)
    if asks and not message_id:
        question = (
            f"Cancel {'up to ' * bool(topic)}{plural(waiting, 'waiting job')} of {group} for good?"
        )
        confirm_or_abort(question, "no job was cancelled", needs_answer=True)
    count = run_admin(
        nameserver,
        lambda admin: change_jobs(
            admin, verb, group, message_id=message_id, error_id=error, topic=topic, delay_s=delay_s
        ),
        changes=True,
        needs=() if message_id else None,
    )
    text = f"{DONE[verb]} {plural(count, 'job')} of {group}"
    _done(text, json_output, group=group, **{DONE[verb]: count})


def pause(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Deliver nothing to a consumer group until it is resumed. Consumers finish what they have."""
    run_admin(nameserver, lambda admin: admin.jobs().pause(group), changes=True)
    _done(f"{group} is paused", json_output, group=group, paused=True)


def resume(
    group: Group, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Deliver messages to a paused consumer group again."""
    run_admin(nameserver, lambda admin: admin.jobs().resume(group), changes=True)
    _done(f"{group} is resumed", json_output, group=group, paused=False)


def retries(
    group: Group,
    limit: Annotated[
        int | None,
        typer.Option("--max", min=-1, help="Retries before a dead letter; -1 for no limit."),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show or set a consumer group's retry limit. Its other settings stay."""

    async def operation(admin: AsyncAdmin) -> int:
        if limit is None:
            return (await require_group(admin, group)).retry_max
        await admin.jobs().set_retry_max(group, limit)
        return limit

    found = run_admin(nameserver, operation, changes=limit is not None)
    text = f"retry limit of {group}: {'none' if found < 0 else found}"
    _done(text, json_output, group=group, retry_max=found)


def _done(text: str, json_output: bool, **fields: object) -> None:
    if json_output:
        print_json(fields)
    else:
        print_line(text)
