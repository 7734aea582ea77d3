"""The leader's check that its log has all retained messages, before it deletes any.

A start notices lost segments only if the log's start was recorded (`store.log.durable_mark`), which
older releases do not do. Retention would take the messages of such segments for deleted.
"""

from __future__ import annotations

from broker.context import BrokerContext
from broker.disk.disk_budget import DiskBudget
from dledger.errors import DiskFailureError, StoreError
from store.log.commit_log import CommitLog


async def confirm_log_start(context: BrokerContext, log: CommitLog, budget: DiskBudget) -> None:
    """Return if no voter retains anything before the start of this leader's log.

    All of them lack the same messages if an older release has restored them to a point in time.

    Raises:
        DiskFailureError: A voter has such messages. The next start fetches them.
        StoreError: A voter does not respond.
    """
    start, retained = log.offset_min, context.store.retained_offset
    if start <= retained:
        return
    await budget.poll_peers()
    reports = {name: each for name, each in budget.measure().peers.items() if each is not None}
    lack = f"this replica lacks the log from physical offset {retained} to {start}"
    if any(report.retained_offset < start for report in reports.values()):
        log.record_start(retained)
        raise DiskFailureError(f"{lack}; restart it to fetch that from its peers")
    unknown = set(context.raft.configuration.voters) - {context.config.replica_id, *reports}
    if unknown:
        raise StoreError(f"{lack}, and retention waits until {min(unknown)} confirms that")
