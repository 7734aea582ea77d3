"""Preservation of open half messages before retention deletes their log segments.

The messages are copied into the replicated state, where a later commit or rollback finds them.
Blocking retention instead would let one dead producer fill the disks of all replicas. A message
that cannot be copied does keep its segment. A copy in the state and its snapshots takes several
times the size of its message. So before they are old, messages are copied only if they are few, or
if that frees more than it takes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from broker.context import BrokerContext
from broker.replicated.commands import encode_entry
from broker.replicated.transaction_table import (
    COPY_AMPLIFICATION,
    HalfRow,
    KeepHalfMessages,
    kept_message,
    transactions_before,
)
from dledger.errors import DiskFullError, OffsetOutOfRangeError

_SCAN_BATCH_SIZE = 200
_COMMAND_BYTES = 1 << 20


async def owed_half_bytes(context: BrokerContext) -> int:
    """Return the space that the open transactions may still need, for copies and commits."""
    retained = context.store.retained_offset
    return sum(
        [
            half.size_bytes * (1 if half.physical_offset < retained else COPY_AMPLIFICATION)
            async for half in _open_halves(context)
        ]
    )


async def preservable_end(context: BrokerContext, kept_bytes: int) -> int:
    """Return the last physical offset before which it pays to copy the half messages early.

    Args:
        context: The leader.
        kept_bytes: The size of the messages that would be moved instead of freed.
    """
    start = end = max(context.store.retained_offset, context.log.offset_min)
    cost_bytes = total_bytes = 0  # of the copies before an offset: the new ones, and all

    def pays(offset: int) -> bool:
        is_small = total_bytes <= context.config.store.disk_free_min_bytes
        return is_small or cost_bytes <= max(0, offset - start - kept_bytes)

    async for half in _open_halves(context):
        if half.physical_offset >= start:
            end = half.physical_offset if pays(half.physical_offset) else end
            cost_bytes += COPY_AMPLIFICATION * half.size_bytes
        total_bytes += COPY_AMPLIFICATION * half.size_bytes
    return context.log.offset_end if pays(context.log.offset_end) else end


async def _open_halves(context: BrokerContext) -> AsyncIterator[HalfRow]:
    """Yield the open transactions' half messages, oldest first."""
    start = 0
    while half_messages := transactions_before(
        context.store.rows, context.log.offset_end, start=start, limit=_SCAN_BATCH_SIZE
    ):
        for _, half in half_messages:
            yield half
        start = half_messages[-1][0] + 1
        await asyncio.sleep(0)


async def preserve_half_messages(context: BrokerContext, physical_offset: int) -> int | None:
    """Copy the open half messages below a physical offset into the state. Leader only.

    Returns:
        None, or the physical offset of the first message that cannot be copied now.

    Raises:
        DLedgerError: Not all were copied, so the segments must not be deleted.
    """
    store, start = context.store, 0
    while half_messages := transactions_before(
        store.rows, physical_offset, start=start, limit=_SCAN_BATCH_SIZE
    ):
        messages: list[tuple[int, bytes]] = []
        size_bytes = first = 0
        for half_offset, half in half_messages:
            stored = None if kept_message(store.rows, half_offset) else _read(context, half)
            if stored is not None:
                messages.append((half_offset, stored))
                size_bytes, first = size_bytes + len(stored), first or half.physical_offset
            if size_bytes >= _COMMAND_BYTES:
                break
        if messages and not await _copy(context, messages, size_bytes):
            return first
        start = half_offset + 1
        await asyncio.sleep(0)
    return None


async def _copy(context: BrokerContext, messages: list[tuple[int, bytes]], size_bytes: int) -> bool:
    # The messages take space in the log and in the state.
    if 2 * size_bytes > context.gate.room_bytes:
        return False
    try:
        await context.raft.submit(encode_entry(KeepHalfMessages(messages)))
    except DiskFullError:
        return False
    return True


def _read(context: BrokerContext, half: HalfRow) -> bytes | None:
    try:
        return bytes(context.log.read(half.physical_offset, half.size_bytes))
    except OffsetOutOfRangeError:
        return None  # deleted by an earlier dledger version
