"""`dledger doctor`: health checks of a whole cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import CommandError, ExitCode
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    local_replica_groups,
    nameserver_list,
    site_plan,
)
from cli.output import print_json, print_line, print_notice, print_table
from dledger.findings import Finding, Kind, Level, Verdict, verdict

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan
    from cli.diagnosis.cluster_status import ClusterStatus

_SHOWN = {Level.GOOD: "ok", Level.WARNING: "look", Level.PROBLEM: "BAD"}
_UNKNOWN = "unknown: no problem was found, but not everything could be checked"

BeforeRestart = Annotated[
    bool,
    typer.Option(
        "--before-restart",
        help="Exit with 4 only if it is unsafe to stop a host, whatever other problems there are.",
    ),
]


def doctor(
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
    before_restart: BeforeRestart = False,
) -> None:
    """Check servers, sites, disks, limits, quotas, clocks, versions, settings, users and consumers.

    The most important finding comes first. Exit code 0: no problem was found; 4: a problem was
    found; 1: no nameserver responds, or your user may not inspect any replica and no finding
    concerns it. Without Get on the cluster, you see only your topics and consumer groups.

    With `--json`, `verdict` is `healthy`, `unknown` or `not healthy`. Each finding has a `kind`, a
    `level` (`good`, `warning` or `problem`) and a `text`. It may have a `topic`, `group`, `team`,
    `remedy`, `manual` page and `console` paths, and `unknown` if the check lacked data.
    """
    addresses = nameserver_list(nameserver, data)
    planned = local_replica_groups(nameserver, data)
    found = asyncio.run(_run_checks(addresses, planned, site_plan(nameserver, data)))
    if not found.has_routes and not found.refusals:
        raise CommandError(found.denial or f"no nameserver answers at {';'.join(addresses)}")
    if found.denial and not any(f.advice and f.kind != Kind.SENDS for f in found.reported):
        raise CommandError(found.denial)
    findings = found.findings()
    result = verdict(findings)
    if json_output:
        rows = [_as_json(finding) for finding in findings]
        print_json({"healthy": result is Verdict.HEALTHY, "verdict": result, "findings": rows})
    else:
        _print_findings(findings)
        summary = _UNKNOWN if result is Verdict.UNKNOWN else str(result)
        if result is Verdict.HEALTHY and (count := sum(bool(each.advice) for each in findings)):
            summary += (
                f", but {count} {'finding needs' if count == 1 else 'findings need'} attention"
            )
        print_line(summary)
    if before_restart:
        _check_restart(found, findings)
    elif result is Verdict.NOT_HEALTHY:
        raise typer.Exit(ExitCode.VIOLATION)


# --- private ------------------------------------------------------------------------------------


def _check_restart(status: ClusterStatus, findings: Sequence[Finding]) -> None:
    from cli.diagnosis.checks import majority_risks, prevents_restart

    obstacles = [each.text for each in findings if prevents_restart(each)]
    obstacles += majority_risks(status.replicas)
    if obstacles:
        print_notice(f"do not restart a host: {obstacles[0]}")
        raise typer.Exit(ExitCode.VIOLATION)
    print_notice("no finding prevents the restart of one host")


def _as_json(finding: Finding) -> dict[str, object]:
    advice = finding.advice
    details = {
        "topic": finding.topic,
        "group": finding.group,
        "team": finding.team,
        "unknown": finding.is_unknown,
        "remedy": advice and advice.remedy,
        "manual": advice and f"docs/{advice.page}",
        "console": list(finding.links.values()),
    }
    return {
        "check": finding.check,
        "kind": finding.kind,
        "level": finding.level.name.lower(),
        "text": finding.text,
        **{name: value for name, value in details.items() if value},
    }


def _print_findings(findings: Sequence[Finding]) -> None:
    rows = [["unknown" if f.is_unknown else _SHOWN[f.level], f.kind, f.text] for f in findings]
    print_table(["", "check", "finding"], rows)
    for kind, advice in {f.kind: f.advice for f in findings if f.advice}.items():
        print_line(f"{kind}: {advice.remedy}")
        print_line(f"  see docs/{advice.page}")


async def _run_checks(
    nameservers: Sequence[str], planned: Mapping[str, str], plan: ClusterPlan | None
) -> ClusterStatus:
    from cli.diagnosis.cluster_status import collect_status
    from dledger.client.credentials import client_credentials
    from dledger.remoting.client import RemotingClient
    from dledger.tls.config import client_tls

    remoting = RemotingClient(tls=client_tls(), credentials=client_credentials())
    try:
        return await collect_status(remoting, nameservers, planned, site_plan=plan)
    finally:
        await remoting.close()
