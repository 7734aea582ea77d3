"""`dledger outbox list|retry|drop`. They use the application's database, not the cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import CommandError, ExitCode, UsageError
from cli.options import ExplicitYesOption, JsonOption
from cli.output import confirm, print_json, print_line, print_notice, print_table
from dledger.errors import InvalidParameterError, NotFoundError

if TYPE_CHECKING:
    from dledger.outbox.sql_store import SqlStore

app = typer.Typer(help="List, retry and drop the stuck rows of an outbox.", no_args_is_help=True)

URL_VARIABLE = "DLEDGER_OUTBOX_URL"
_TABLE = "dledger_outbox"

Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Ids of stuck rows.")]
Database = Annotated[
    str,
    typer.Option(
        "--database",
        metavar="URL",
        envvar=URL_VARIABLE,
        show_envvar=False,
        help=f"SQLAlchemy URL of the database. Default: ${URL_VARIABLE}.",
    ),
]
Table = Annotated[str, typer.Option("--table", metavar="[SCHEMA.]NAME", help="The outbox table.")]
Topic = Annotated[str | None, typer.Option("--topic", help="Select the stuck rows of this topic.")]
All = Annotated[bool, typer.Option("--all", help="Select all stuck rows.")]


@app.command("list")
def list_(
    database: Database,
    ids: Ids = None,
    topic: Topic = None,
    count: Annotated[int, typer.Option("--count", min=1, help="Show at most this many.")] = 100,
    table: Table = _TABLE,
    json_output: JsonOption = False,
) -> None:
    """List the rows whose last attempt failed, oldest first, and count all waiting rows."""
    from dledger.outbox import stuck_rows

    with _store(database, table) as store:
        rows = store.stuck(topic=topic, ids=stuck_rows.parse_ids(ids or ()), limit=count + 1)
        summary = stuck_rows.backlog_notice(store)
    if json_output:
        print_json(stuck_rows.to_json(rows[:count]))
    else:
        print_table(["id", "topic", "key", "attempts", "error"], rows[:count])
    if len(rows) > count:
        print_notice(f"more than {count:,} rows are stuck: raise --count to see them")
    print_notice(summary)


@app.command()
def retry(
    database: Database,
    ids: Ids = None,
    topic: Topic = None,
    is_all: All = False,
    table: Table = _TABLE,
    json_output: JsonOption = False,
) -> None:
    """Have a relay try stuck rows now, instead of at their next retry."""
    with _store(database, table) as store:
        selected = _select(store, ids, topic, is_all)
    with _store(database, table, ExitCode.UNKNOWN) as store:
        count = store.retry(selected)
    _report("retried", count, len(selected), json_output)


@app.command()
def drop(
    database: Database,
    ids: Ids = None,
    topic: Topic = None,
    is_all: All = False,
    table: Table = _TABLE,
    yes: ExplicitYesOption = False,
    json_output: JsonOption = False,
) -> None:
    """Delete stuck rows, so that the later rows of their keys are sent."""
    from dledger.outbox import stuck_rows

    with _store(database, table) as store:
        selected = _select(store, ids, topic, is_all)
    from dledger.outbox.database_url import without_secrets  # `_store` has found SQLAlchemy

    print_notice(stuck_rows.drop_notice(without_secrets(database), len(selected)))
    prompt = stuck_rows.drop_prompt(len(selected))
    if selected and not yes and not confirm(prompt, needs_answer=True):
        print_notice("no row was dropped")
        raise typer.Abort
    with _store(database, table, ExitCode.UNKNOWN) as store:
        count = store.drop(selected)
    _report("dropped", count, len(selected), json_output)


# --- private ------------------------------------------------------------------------------------


@contextmanager
def _store(url: str, table: str, failure: ExitCode = ExitCode.FAILED) -> Iterator[SqlStore]:
    """Open the table. An error of the database ends the command with the code `failure`."""
    try:
        from dledger.outbox.database_url import DatabaseError, open_store
    except ImportError as error:
        raise CommandError(
            "this command needs SQLAlchemy: pip install 'dledger-mq[sqlalchemy]'"
        ) from error
    try:
        with open_store(url, table) as store:
            yield store
    except InvalidParameterError as error:
        raise UsageError(str(error)) from None
    except NotFoundError as error:
        raise CommandError(str(error)) from None
    except DatabaseError as error:
        raise CommandError(str(error), failure) from None


def _select(store: SqlStore, words: list[str] | None, topic: str | None, is_all: bool) -> list[int]:
    from dledger.outbox import stuck_rows

    ids = stuck_rows.parse_ids(words or ())
    stuck_rows.check_selection(ids, topic, is_all=is_all)
    return stuck_rows.select(store, ids, topic)


def _report(verb: str, count: int, selected: int, json_output: bool) -> None:
    from dledger.outbox import stuck_rows

    if json_output:
        print_json({verb: count})
    else:
        print_line(f"{verb} {count:,} rows")
    if count < selected:
        print_notice(stuck_rows.rest_notice(selected - count))
