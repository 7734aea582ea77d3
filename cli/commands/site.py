"""`dledger site list|switch|recover|export|trust-offsets`."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster.status import GroupStatus, ReplicaStatus
from cli.commands.cluster import PlanOption, load
from cli.commands.up import query_servers
from cli.errors import CommandError, ExitCode, UsageError
from cli.options import (
    ExplicitYesOption,
    JsonOption,
    NameserverOption,
    nameserver_list,
    parse_moment_ms,
    selected_plan,
)
from cli.output import confirm, print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from cli.operations.site_recovery import Tally
    from dledger.client.admin.sites import SwitchResult

app = typer.Typer(
    help="List the sites of a cluster, switch between them, and recover lost messages.",
    no_args_is_help=True,
)

_AFTER_FORCE = """\
Messages that only the former voters have are missing. Next:
  1. Check the cluster with `dledger doctor`, and give clients a nameserver that is running.
  2. Start the other replicas when you can. They export the missing messages to
     DATA/exported-TIME, and rejoin as standbys.
  3. Run `dledger site recover` to send those messages again.
See docs/operations/sites.md#when-the-old-site-returns"""


@app.command("list")
def list_(
    cluster: PlanOption = None, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Show the servers of each site, their current roles and the lag of the standbys.

    After a forced switch, it also shows the time of the last entry that was kept. Only the cluster
    plan has the sites of the nameservers.
    """
    plan = selected_plan(nameserver) if cluster is None else load(cluster)[1]
    own = plan.nameserver_addresses if plan else None
    status = query_servers(nameserver_list(nameserver or own), plan)
    replicas = [(group, each) for group in status.groups for each in group.replicas]
    if not any(each.site for _, each in replicas):
        raise UsageError("no replica has a site: see docs/operations/sites.md#plan-the-sites")
    alive = {each.address: each.alive for each in status.nameservers}
    nameservers = plan.nameservers if plan else []
    rows: list[list[object]] = []
    found = []
    for site in sorted({each.site for _, each in replicas} | {it.site for it in nameservers}):
        servers = [(it, alive.get(it.address)) for it in nameservers if it.site == site]
        members = [(it, group.name, _role(group, it)) for group, it in replicas if it.site == site]
        rows += [[site, it.id, "", "nameserver", is_up, ""] for it, is_up in servers]
        rows += [[site, it.id, name, role, it.alive, it.lag] for it, name, role in members]
        found.append(
            {
                "name": site,
                "nameservers": [{"address": it.address, "alive": is_up} for it, is_up in servers],
                "replicas": [
                    {"id": it.id, "group": name, "role": role, "alive": it.alive, **it.site_json()}
                    | ({"kept_ms": it.roles.kept_ms} if it.roles.kept_ms else {})
                    for it, name, role in members
                ],
            }
        )
    if json_output:
        print_json(found)
    else:
        print_table(["site", "server", "group", "role", "responds", "standby lag"], rows)
        for group in status.groups:
            if switched_ms := group.roles.switched_ms:
                print_line(
                    f"{group.name} was switched by force at {_moment(switched_ms)}; last entry "
                    f"kept: {_moment(group.roles.kept_ms)}"
                )


def _moment(time_ms: int | None) -> str:
    from broker.backup.files import moment_text

    return moment_text(time_ms) if time_ms else "time unknown"


def _role(group: GroupStatus, replica: ReplicaStatus) -> str:
    roles = group.roles
    if not roles.voters:
        return "unknown"  # the flag in the cluster plan is outdated after a switch
    if replica.id == group.leader:
        return "leader"
    if replica.id in roles.voters:
        return "leaving voter" if replica.id in roles.leaving else "voter"
    return "standby" if replica.is_standby else "learner"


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
    supersede: Annotated[
        str | None,
        typer.Option(
            "--supersede",
            metavar="TIME",
            help="With --force: also overrule an earlier forced switch that these sites have "
            "missed. Give the time that it printed.",
        ),
    ] = None,
    allow_early_deletion: Annotated[
        bool,
        typer.Option(
            "--allow-early-deletion",
            help="With --force: switch even if the disks are so short that the oldest messages "
            "will be deleted before their retention ends.",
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

    if allow_early_deletion and not force:
        raise UsageError("--allow-early-deletion requires --force")
    if supersede is not None and not force:
        raise UsageError("--supersede requires --force")
    since_ms = None if supersede is None else parse_moment_ms(supersede, "--supersede")
    if since_ms is not None and since_ms > time.time() * 1000:
        raise UsageError("the time of --supersede is in the future: check its time zone")
    operation = SiteSwitch(load(cluster)[1], sites)
    print_notice(operation.cluster)
    if force:
        for line in asyncio.run(operation.preview(supersede=since_ms is not None)):
            print_notice(line)
        question = f"Force the switch to {operation.target}? Acknowledged messages may be lost."
        if not yes and not confirm(question, needs_answer=True):
            raise typer.Abort
    outcomes = asyncio.run(
        operation.run(
            force=force,
            supersede_since_ms=since_ms,
            allow_early_deletion=allow_early_deletion,
            timeout_s=timeout,
            report=print_notice,
        )
    )
    errors = {name: each for name, each in outcomes.items() if isinstance(each, DLedgerError)}
    results = [each for each in outcomes.values() if not isinstance(each, DLedgerError)]
    if json_output:
        groups = [_as_json(result) for result in results]
        failed = {name: _reason(error) for name, error in errors.items()}
        print_json({"sites": operation.sites, "groups": groups, "failed": failed})
    elif results:
        _print_results(results)
    if any(result.is_forced or result.has_superseded for result in results):
        print_notice(_AFTER_FORCE)
    if errors:
        raise _failure(errors, has_changed=bool(results))
    if not json_output:
        already = "" if any(it.has_changed for it in results) else " already: nothing was changed"
        print_line(f"all broker groups vote in {operation.target}{already}")


@app.command("recover")
def recover(
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", help="Only the messages of this topic; may be repeated."),
    ] = None,
    discard: Annotated[
        bool, typer.Option("--discard", help="Give the messages up instead of sending them.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what was lost.")] = False,
    messages: Annotated[
        bool,
        typer.Option(
            "--messages",
            help="Only print each message as a JSON line, with the consumer groups that had it.",
        ),
    ] = False,
    allow_unchecked: Annotated[
        bool,
        typer.Option(
            "--allow-unchecked",
            help="Send even if a replica does not respond. This can repeat an earlier recovery.",
        ),
    ] = False,
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show what a forced switch has lost, and send the lost messages again.

    Run it once the old site has returned. Messages keep their ids, queues, due times and times to
    live. Retries and dead letters are only listed. It can be interrupted and repeated. Exit code 3:
    a send failed, or a replica did not respond.

    Missing topics are created. Celery's events and control commands are not sent. To resolve a
    recovered transaction, its producer needs Sub on the topic.
    """
    from cli.operations.site_recovery import Recovery
    from dledger.client.admin.client import AsyncAdmin

    addresses = nameserver_list(nameserver)
    found: dict[str, object] = {}

    async def run() -> Recovery:
        async with AsyncAdmin(nameserver=addresses) as admin:
            recovery = await Recovery.of(admin, topic or ())
            rows = await recovery.tally(lambda it: print_line(json.dumps(it)) if messages else None)
            found["topics"] = [vars(it) for it in rows]
            if not (json_output or messages):
                _print_losses(rows, recovery.changes)
            for replica in sorted(recovery.incomplete):
                print_notice(f"warning: the export of {replica} lacks damaged log entries")
            for replica, reason in recovery.unchecked.items():
                print_notice(f"warning: {replica} cannot be checked: {reason}")
            if dry_run or messages:
                return recovery
            count = sum(it.messages + it.transactions + it.retries * discard for it in rows)
            if not discard and any(it.retries for it in rows):
                print_notice("warning: retries are never sent: see --messages and --discard")
            question = f"Discard {count:,} messages?" if discard else f"Send {count:,} messages?"
            if count and not yes and not confirm(question, needs_answer=True):
                raise typer.Abort
            if discard:
                await recovery.discard()
            else:
                await recovery.send(addresses, print_notice, is_forced=allow_unchecked)
            found.update(sent=recovery.sent, duplicates=recovery.duplicates)
            found.update(discarded=count if discard else 0)
            if count and not json_output:
                sent = f"sent {recovery.sent:,}; already stored {recovery.duplicates:,}"
                print_line(f"discarded {count:,}" if discard else sent)
            return recovery

    recovery = asyncio.run(run())
    failed = recovery.failures
    if json_output and not messages:
        changes = {moment: [*texts] for moment, texts in recovery.changes.items()}
        found.update(changes=changes, unchecked=recovery.unchecked, failed=failed)
        print_json(found)
    for name, errors in failed.items():
        print_notice(f"{name}: {len(errors):,} sends failed; the first: {errors[0]}")
    if failed or recovery.unchecked:
        raise CommandError(
            "the recovery is incomplete: remove the cause, and run the command again",
            ExitCode.UNKNOWN,
        )


def _print_losses(tallies: Sequence[Tally], changes: Mapping[str, Iterable[str]]) -> None:
    for moment, texts in sorted(changes.items()):
        print_line(f"Changes that the switch of {moment} lost; repeat those that you still need:")
        for text in texts:
            print_line(f"  {text}")
    rows = []
    for it in tallies:
        consumed = [f"{group}: {count:,}" for group, count in sorted(it.consumed.items())]
        consumed += [f"unknown: {it.unknown:,}"] if it.unknown else []
        rows.append([it.topic, it.messages, it.transactions, it.retries, ", ".join(consumed)])
    if rows:
        columns = ["topic", "messages", "open transactions", "retries", "already consumed by"]
        print_table(columns, rows)
    else:
        print_line("no lost message is waiting")


@app.command("export")
def export(
    replica: Annotated[
        str, typer.Argument(metavar="REPLICA", help="A stopped replica on this host.")
    ],
    since: Annotated[
        str,
        typer.Option(
            "--since", metavar="TIME", help="The earliest time that the forced switch printed."
        ),
    ],
    cluster: PlanOption = None,
    json_output: JsonOption = False,
) -> None:
    """Export the messages that a stopped replica has stored after a forced switch.

    You need this only if its broker group was restored from data without that switch. Otherwise
    replicas export their lost messages by themselves. Damaged log entries are left out.
    """
    from cli.cluster.plan_host import select_entry
    from cli.operations.site_export import export_since_switch

    since_ms, plan = parse_moment_ms(since, "--since"), load(cluster)[1]
    entry = select_entry(list(plan.replicas()), replica, "REPLICA")
    config = plan.config(entry, data_directory=plan.locate_data(entry))
    done = asyncio.run(export_since_switch(config, since_ms))
    if json_output:
        print_json({"directory": str(done.directory), "messages": done.message_count})
    else:
        print_line(f"messages exported to {done.directory}: {done.message_count}")
    if done.damaged_count:
        raise CommandError(
            "the export lacks the messages of damaged log entries: export any other replicas too",
            ExitCode.UNKNOWN,
        )


@app.command("trust-offsets")
def trust_offsets(
    nameserver: NameserverOption = None,
    yes: ExplicitYesOption = False,
    json_output: JsonOption = False,
) -> None:
    """Do nothing: from feature level 5 on, offsets are never in doubt.

    Below that level, --yes confirms that all consumers have run again since a forced switch.
    """
    changed = []
    if yes:
        changed = run_admin(nameserver, lambda admin: admin.sites().trust_offsets(), changes=True)
    if json_output:
        print_json({"groups": changed})
    elif changed:
        print_line(f"offsets are trusted again in {', '.join(changed)}")
    else:
        print_line("no broker group doubts offsets" if yes else "nothing to do without --yes")


def _as_json(result: SwitchResult) -> dict[str, object]:
    kept = result.kept
    return {
        "name": result.broker_name,
        "leader": result.leader,
        "voters": result.voters,
        "forced": result.is_forced,
        "superseded": result.has_superseded,
        "changed": result.has_changed,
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
        return "unknown" if result.is_forced else "not forced by this command"
    return f"{_moment(kept.time_ms)} (entry {kept.index} of {kept.replica_id})"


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
