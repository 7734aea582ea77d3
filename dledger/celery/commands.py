"""`celery -A app waiting`: Celery finds it by its entry point."""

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
    help="How many to show at most; default 100.",
)
@click.option(
    "-j",
    "--json",
    "as_json",
    cls=CeleryOption,
    is_flag=True,
    help_group="Waiting Options",
    help="Print JSON for programs.",
)
@click.pass_context
@handle_preload_options  # type: ignore[untyped-decorator]
def waiting(ctx: click.Context, count: int, as_json: bool, **_more: Any) -> None:
    """Show tasks with an ETA or a countdown that wait in the broker (dledger:// only)."""
    with ctx.obj.app.connection_for_read() as connection:
        transport = connection.transport
        if not isinstance(transport, Transport):
            raise click.UsageError("only a broker at dledger:// keeps tasks until they are due")
        connection.connect()
        work = waiting_tasks(transport.link, transport.names, count)
        tasks, is_whole = transport.link.run(work)
    if as_json:
        rows = [{**task._asdict(), "due": task.due.isoformat()} for task in tasks]
        click.echo(json.dumps({"tasks": rows, "is_whole": is_whole}))
        return
    for task in tasks:
        due = task.due.astimezone().isoformat(sep=" ", timespec="seconds")
        click.echo(f"{due}  {task.task_id}  {task.name}  ({task.queue})")
    click.echo(f"{len(tasks)} waiting" if is_whole else f"the first {len(tasks)}; there are more")
