"""The `celery -A app waiting` command, registered through an entry point."""

from __future__ import annotations

import json
from typing import Any

import click
from celery.bin.base import CeleryCommand, CeleryOption, handle_preload_options

from dledger.celery.delayed_tasks import COUNT_MAX, waiting_tasks
from dledger.celery.transport import Transport


@click.command(cls=CeleryCommand)
@click.option(
    "-n",
    "--count",
    cls=CeleryOption,
    type=click.IntRange(1, COUNT_MAX),
    default=100,
    help_group="Waiting Options",
    help="Maximum number of tasks to show. Default: 100.",
)
@click.option(
    "-j",
    "--json",
    "as_json",
    cls=CeleryOption,
    is_flag=True,
    help_group="Waiting Options",
    help="Print the result as JSON.",
)
@click.pass_context
@handle_preload_options  # type: ignore[untyped-decorator]
def waiting(ctx: click.Context, count: int, as_json: bool, **_more: Any) -> None:
    """List the tasks that wait in the broker for their ETA or countdown (dledger:// only)."""
    with ctx.obj.app.connection_for_read() as connection:
        transport = connection.transport
        if not isinstance(transport, Transport):
            raise click.UsageError("this command requires a dledger:// broker URL")
        connection.connect()
        work = waiting_tasks(transport.cluster_client, transport.names, count)
        tasks, is_whole, missing = transport.cluster_client.run(work)
    if as_json:
        rows = [{**task._asdict(), "due": task.due.isoformat()} for task in tasks]
        click.echo(json.dumps({"tasks": rows, "is_whole": is_whole}))
        return
    for task in tasks:
        due = task.due.astimezone().isoformat(sep=" ", timespec="seconds")
        click.echo(f"{due}  {task.task_id}  {task.name}  ({task.queue})")
    if missing:
        raise click.ClickException(f"the list is incomplete: {missing}")
    click.echo(f"{len(tasks)} waiting" if is_whole else f"the first {len(tasks)}; there are more")
