"""`dledger site list|switch`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from cli.commands.cluster import PlanOption, load
from cli.errors import CommandError, ExitCode
from cli.options import ExplicitYesOption, JsonOption
from cli.output import confirm, print_json, print_line, print_notice, print_table
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.sites import SwitchResult

app = typer.Typer(
    help="List the sites of a cluster, and switch between them.", no_args_is_help=True
)

_AFTER_FORCE = """\
Messages that only the former voters have are missing. Next:
  1. Check the cluster with `dledger doctor`, and give clients a nameserver that is running.
  2. Start the other replicas when you can. They export the missing messages to
     DATA/exported-TIME/TOPIC.jsonl, and rejoin as standbys.
  3. Send those that you need again with `dledger produce TOPIC --format json`.
See docs/operations/sites.md#when-the-old-site-returns"""


@app.command("switch")
def switch(
    sites: Annotated[
        list[str], typer.Argument(metavar="SITE", help="The sites whose replicas are to vote.")
    ],
    cluster: PlanOption = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Where these sites have no leader, continue without the former voters. "
            "This loses the messages that only they have.",
        ),
    ] = False,
    yes: ExplicitYesOption = False,
    timeout: Annotated[
        float, typer.Option("--timeout", min=0, help="Seconds to wait for the switch to end.")
    ] = 600.0,
    json_output: JsonOption = False,
) -> None:
    """Make the replicas of these sites the voters of all broker groups, and the others standbys.

    Without --force, the switch needs a leader and loses nothing. Run the command again to finish
    after an interruption or an error, and with the former sites to go back.
    """
    from cli.operations.site_switch import SiteSwitch

    operation = SiteSwitch(load(cluster)[1], sites)
    if force:
        for line in asyncio.run(operation.preview()):
            print_notice(line)
        question = f"Force the switch to {operation.target}? Acknowledged messages may be lost."
        if not yes and not confirm(question, needs_answer=True):
            raise typer.Abort
    outcomes = asyncio.run(operation.run(force=force, timeout_s=timeout, report=print_notice))
    errors = {name: each for name, each in outcomes.items() if isinstance(each, DLedgerError)}
    results = [each for each in outcomes.values() if not isinstance(each, DLedgerError)]
    if json_output:
        groups = [_as_json(result) for result in results]
        failed = {name: _reason(error) for name, error in errors.items()}
        print_json({"sites": operation.sites, "groups": groups, "failed": failed})
    elif results:
        _print_results(results)
    if any(result.is_forced for result in results):
        print_notice(_AFTER_FORCE)
    if errors:
        raise _failure(errors, has_changed=bool(results))
    if not json_output:
        print_line(f"all broker groups vote in {operation.target}")


def _as_json(result: SwitchResult) -> dict[str, object]:
    kept = result.kept
    return {
        "name": result.broker_name,
        "leader": result.leader,
        "voters": result.voters,
        "forced": result.is_forced,
        "kept": kept and {"replica": kept.replica_id, "index": kept.index, "time_ms": kept.time_ms},
    }


def _print_results(results: Sequence[SwitchResult]) -> None:
    columns = ["group", "leader", "voters"]
    rows = [[each.broker_name, each.leader, ", ".join(each.voters)] for each in results]
    if any(each.is_forced for each in results):
        columns.append("last entry kept")
        rows = [[*row, _kept_text(each)] for row, each in zip(rows, results, strict=True)]
    print_table(columns, rows)


def _kept_text(result: SwitchResult) -> str:
    kept = result.kept
    if kept is None:
        return "unknown" if result.is_forced else "all: no force was needed"
    when = "time unknown"
    if kept.time_ms is not None:
        when = datetime.fromtimestamp(kept.time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return f"{when} (entry {kept.index} of {kept.replica_id})"


def _reason(error: DLedgerError) -> str:
    return getattr(error, "remark", "") or str(error)


def _failure(errors: Mapping[str, DLedgerError], *, has_changed: bool) -> CommandError:
    for name, error in errors.items():
        print_notice(f"{name} failed: {_reason(error)}")
    return CommandError(
        f"{', '.join(errors)} did not complete the switch: remove the cause, and run the command "
        "again",
        ExitCode.UNKNOWN
        if has_changed or not all(error.definite for error in errors.values())
        else ExitCode.FAILED,
    )
