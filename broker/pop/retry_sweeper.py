"""The leader's removal of the retries of deleted topics and consumer groups."""

from __future__ import annotations

import asyncio
from typing import Final

from broker.context import BrokerContext
from broker.replicated.commands import encode_entry
from broker.replicated.pop_table import SweepRetries, has_dropped_retries

CHECK_S: Final = 1.0
PAUSE_S: Final = 0.02  # between entries; nothing waits for them


async def sweep_retries(context: BrokerContext) -> None:
    """Remove the rows that a deletion has left, a few in each log entry."""
    while True:
        await asyncio.sleep(CHECK_S)
        if context.raft.is_serving:
            with context.tasks.health.attempt("retry-sweep"):
                while has_dropped_retries(context.store.rows):
                    await context.raft.submit(encode_entry(SweepRetries()))
                    await asyncio.sleep(PAUSE_S)
