"""`dledger doctor`: health checks of a whole cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import typer

from cli.errors import CommandError, ExitCode
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    local_replica_groups,
    nameserver_list,
)
from cli.output import print_json, print_line, print_table
from dledger.findings import Finding, Level, worst

if TYPE_CHECKING:
    from cli.diagnosis.cluster_status import ClusterStatus

_SHOWN = {Level.GOOD: "ok", Level.WARNING: "look", Level.PROBLEM: "BAD"}


def doctor(
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Check nameservers, leaders, replicas, disks, clocks, versions, settings, users and consumers.

    Exit code 0: healthy; 4: a problem was found; 1: no nameserver responds, or your user may not
    inspect any replica.
    """
    addresses = nameserver_list(nameserver, data)
    planned = local_replica_groups(nameserver, data)
    found = asyncio.run(_run_checks(addresses, planned))
    if not found.has_routes:
        raise CommandError(found.denial or f"no nameserver answers at {';'.join(addresses)}")
    if found.denial:
        raise CommandError(found.denial)
    findings = found.findings()
    if json_output:
        print_json(
            {
                "healthy": worst(findings) < Level.PROBLEM,
                "findings": [
                    {"check": f.check, "level": f.level.name.lower(), "text": f.text}
                    for f in findings
                ],
            }
        )
    else:
        rows = [[_SHOWN[f.level], f.check, f.text] for f in findings]
        print_table(["", "check", "finding"], rows)
        print_line(_verdict(findings))
    if worst(findings) is Level.PROBLEM:
        raise typer.Exit(ExitCode.VIOLATION)


# --- private ------------------------------------------------------------------------------------


def _verdict(findings: Sequence[Finding]) -> str:
    if worst(findings) is Level.PROBLEM:
        return "not healthy"
    if any(finding.check == "rights" for finding in findings):
        return "unknown: no problem was found, but your user may not check every server"
    return "healthy"


async def _run_checks(nameservers: Sequence[str], planned: Mapping[str, str]) -> ClusterStatus:
    from cli.diagnosis.cluster_status import check_agreement, collect_status
    from dledger.client.credentials import client_credentials
    from dledger.remoting.client import RemotingClient
    from dledger.tls.config import client_tls

    remoting = RemotingClient(tls=client_tls(), credentials=client_credentials())
    try:
        status = await collect_status(remoting, nameservers, planned)
        return replace(status, agreement=await check_agreement(remoting, status))
    finally:
        await remoting.close()
