"""Repairs by a superseded replica that waits for the new site's leader.

The new site may have no leader, or one that cannot apply entries, just because of a damaged record
that only the old site has intact.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from broker.repair.exchange import Exchange
from broker.repair.former_log import FormerLog
from broker.sites.lost_messages import first_lost_index
from dledger.raft.membership import Superseded, without_supersession
from dledger.raft.repair_only_node import RepairOnlyNode, SupersededNode
from store.log.commit_log import CommitLog

_SERVE_S: Final = 3.0  # longer than a peer waits before it repeats a request
_PERIODS_MAX: Final = 40


async def serve_repairs(
    log: CommitLog,
    superseded: Superseded,
    make_node: Callable[[bytes, type[RepairOnlyNode]], RepairOnlyNode],
) -> None:
    """Offer the kept entries to the new generation for a few seconds, and then disconnect.

    A leader admits no replica again while it is connected to it. The connections stay for longer
    while a peer asks for records that this replica has: on a slow link, one can take that long.
    """
    assert log.members is not None
    node = make_node(without_supersession(log.members), SupersededNode)
    node.on_origin(superseded.successor)

    def former_log() -> FormerLog:
        latest = superseded._replace(successor=node.identity.origin or superseded.successor)
        kept_index = first_lost_index(log, latest.switches) - 1
        return FormerLog(log.raw_records(), kept_index, latest.successor)

    exchange = Exchange(node, lambda: None, lambda _damage, _has_record: (0, 0), former_log)
    try:
        with contextlib.suppress(OSError):  # the start after rejoining reports a port in use
            await node.start()
        for _ in range(_PERIODS_MAX):
            count = exchange.offer_count
            await asyncio.sleep(_SERVE_S)
            if exchange.offer_count == count:
                break
    finally:
        await node.stop()
