"""The diagnostic tools, run as their commands do. The ledger judges what they claim."""

from __future__ import annotations

from random import Random
from typing import Final

from cli.diagnosis.causes import Reason, moment
from cli.diagnosis.cluster_status import collect_status
from cli.diagnosis.group_report import explain_group
from cli.diagnosis.outcomes import outcome_of
from dledger.client.admin.client import AsyncAdmin
from dledger.errors import DLedgerError
from dledger.findings import Kind, Level
from dledger.model import MessageQueue
from dledger.remoting.client import RemotingClient
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import (
    UNEXPLAINED,
    Diagnosis,
    Explanation,
    LagReport,
)
from jepsen_tests.sim.application.ledger.outcomes import debts
from jepsen_tests.sim.application.payloads import id_of

_EXPLAINED_MAX: Final = 8


async def explain_messages(cluster: SimulatedCluster, admin: AsyncAdmin, random: Random) -> None:
    """Record what `message explain` says about some messages."""
    journal = cluster.journal
    stored = [
        (group, copy)
        for group, sent in debts(journal)
        for copy in journal.originals(sent)
        if copy.removal is None
    ]
    for group, copy in random.sample(stored, min(len(stored), _EXPLAINED_MAX)):
        broker_name, topic, queue_id, offset = copy.position
        begin_s = journal.now()
        try:
            queue = MessageQueue(topic, broker_name, queue_id)
            offset += cluster.censuses[broker_name].base
            if (message := await admin.waiting().message_at(queue, offset)) is None:
                continue
            why = (await outcome_of(admin, message, group.name)).why
            message_id, cause, text = id_of(message.body), why.cause.value, _text(why)
        except DLedgerError as error:
            message_id, cause, text = copy.id, UNEXPLAINED, str(error)
        journal.explanations.append(
            Explanation(
                group=group.name,
                id=message_id,
                cause=cause,
                text=text,
                begin_s=begin_s,
                end_s=journal.now(),
            )
        )


async def backlog_causes(cluster: SimulatedCluster, admin: AsyncAdmin, group: str) -> list[str]:
    """Record and return what `consumer why` says about each queue in which a group lags."""
    journal, begin_s = cluster.journal, cluster.journal.now()
    report = await explain_group(admin, group)
    found = [(row.broker_name, row.queue, row.why) for row in report.lagging]
    journal.lag_reports.append(
        LagReport(
            group=group,
            topics={queue.topic for _, queue, _ in found},
            causes={reason.cause.value for _, _, reason in found},
            begin_s=begin_s,
            end_s=journal.now(),
        )
    )
    return [
        f"{group} lags by {queue.lag} in {queue.topic}/{name}/{queue.queue_id}: {_text(reason)}"
        for name, queue, reason in found
    ]


async def run_doctor(cluster: SimulatedCluster) -> Diagnosis:
    """Record and return the problems that `doctor` reports."""
    journal, remoting = cluster.journal, RemotingClient()
    begin_s = journal.now()
    try:
        status = await collect_status(remoting, [NAMESERVER_ADDRESS], {}, cluster.clock)
    finally:
        await remoting.close()
    findings = [*status.findings()]
    problems = [(each.check, each.text) for each in findings if each.level is Level.PROBLEM]
    is_lost = any(each.kind == Kind.LOST_MESSAGES for each in findings)
    journal.diagnoses.append(Diagnosis(begin_s=begin_s, problems=problems, reports_loss=is_lost))
    return journal.diagnoses[-1]


def _text(reason: Reason) -> str:
    return reason.to_text(moment)
