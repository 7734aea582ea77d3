"""Preservation of open half messages before retention deletes their log segments.

The messages are copied into the replicated state, where a later commit or rollback finds them.
Blocking retention instead would let one dead producer fill the disks of all replicas.
"""

from __future__ import annotations

from broker.context import BrokerContext
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.transaction_table import (
    HalfRow,
    KeepHalfMessages,
    kept_message,
    transactions_before,
)
from dledger.errors import OffsetOutOfRangeError

_SCAN_BATCH_SIZE = 200
_COMMAND_BYTES = 1 << 20


async def preserve_half_messages(context: BrokerContext, physical_offset: int) -> None:
    """Copy the open half messages below a physical offset into the state. Leader only.

    Raises:
        DLedgerError: Not all were copied, so the segments must not be deleted.
    """
    store = context.store
    if store.level < Level.SECOND_RELEASE:
        return
    start = 0
    while half_messages := transactions_before(
        store.rows, physical_offset, start=start, limit=_SCAN_BATCH_SIZE
    ):
        messages: list[tuple[int, bytes]] = []
        size_bytes = 0
        for half_offset, half in half_messages:
            stored = None if kept_message(store.rows, half_offset) else _read(context, half)
            if stored is not None:
                messages.append((half_offset, stored))
                size_bytes += len(stored)
            if size_bytes >= _COMMAND_BYTES:
                break
        if messages:
            await context.raft.submit(encode_entry(KeepHalfMessages(messages)))
        start = half_offset + 1


def _read(context: BrokerContext, half: HalfRow) -> bytes | None:
    try:
        return bytes(context.log.read(half.physical_offset, half.size_bytes))
    except OffsetOutOfRangeError:
        return None  # deleted by an earlier dledger version
