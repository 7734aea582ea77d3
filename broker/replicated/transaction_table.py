"""The table of open transactions and recent transaction outcomes. No I/O.

One log entry stores a half message in RMQ_SYS_TRANS_HALF_TOPIC, which consumers cannot read, and
opens its transaction. Another entry stores the real message and ends the transaction, so a commit
takes effect once however often it is requested. The outcome is kept for an hour, to distinguish a
duplicate END_TRANSACTION from a conflicting one.

Rows in `transactions`:

    "h", queue offset u64 of the half message -> msgpack HalfRow
    "d", due time u64 in ms, queue offset u64 -> empty: index by the time of the next check
    "e", queue offset u64 -> msgpack EndRow
    "m", queue offset u64 -> a copy of the half message, once retention may delete it

All times are on the broker group's replicated clock (see `group_clock`). Before feature level 2,
they were the leader's wall clock times.

Source: RocketMQ `TransactionalMessageServiceImpl`, `EndTransactionProcessor`. Unlike in RocketMQ,
transactions are tracked in rows rather than op messages, a check does not store the half message
again, and a check that reaches no producer is not counted.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Annotated, Final

import msgspec

from broker.replicated.attached_commands import AttachedCommand, DecodedAttachedCommand
from store.state.feature_tables import TRANSACTIONS, RowChanges, RowReader

HALF_TOPIC: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
GIVEN_UP_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
ENDS_KEPT_MS: Final = 3_600_000
# A copied half message is in the log, the state, its snapshot, and the next snapshot's reserve.
COPY_AMPLIFICATION: Final = 4
_ENDS_PRUNED_MAX: Final = 8

_OFFSET: Final = Struct(">cQ")
_DUE: Final = Struct(">cQQ")
_OPEN: Final = Struct(">I")
_END: Final = Struct(">BQ")

_U62 = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class AttachedKind(IntEnum):
    """The transaction state changes that can share a log entry with a message."""

    OPEN_HALF = 1
    END_HALF = 2


class Outcome(IntEnum):
    """The outcome of a transaction."""

    COMMITTED = 1
    ROLLED_BACK = 2
    GIVEN_UP = 3


class HalfRow(msgspec.Struct, frozen=True, array_like=True):
    """An open transaction.

    Attributes:
        physical_offset, size_bytes: The location of the half message.
        group: The producer group that receives checks and may end the transaction.
        stored_ms: The time at which the half message was stored.
        due_ms: The time of the next check.
        checks: The number of checks sent so far.
    """

    physical_offset: int
    size_bytes: int
    group: str
    stored_ms: int
    due_ms: int
    checks: int = 0


class EndRow(msgspec.Struct, frozen=True, array_like=True):
    """An ended transaction."""

    outcome: int
    ended_ms: int
    physical_offset: int


class EndTransactions(msgspec.Struct, frozen=True, array_like=True):
    """Command that ends transactions without a message. Result: whether each was open."""

    now_ms: _U62
    ends: list[tuple[_U62, int]]


class ChecksSent(msgspec.Struct, frozen=True, array_like=True):
    """Command that records that producers were asked for the outcome of open transactions.

    It counts these checks and schedules the next ones. Result: None.
    """

    due_ms: _U62
    halves: list[tuple[_U62, bool]]


class KeepHalfMessages(msgspec.Struct, frozen=True, array_like=True):
    """Command that copies open half messages into the table before retention deletes them.

    Requires `Level.USERS`. Result: None.
    """

    messages: list[tuple[_U62, bytes]]


_encode = msgspec.msgpack.Encoder().encode
_decode_half = msgspec.msgpack.Decoder(HalfRow).decode
_decode_end = msgspec.msgpack.Decoder(EndRow).decode


def attached_open(group: str, immunity_ms: int) -> AttachedCommand:
    """Return a command that opens a transaction in the log entry of its half message.

    Args:
        group: The producer group.
        immunity_ms: The time from storing the half message to the first check.
    """
    return AttachedCommand(
        AttachedKind.OPEN_HALF, _OPEN.pack(min(immunity_ms, 0xFFFF_FFFF)) + group.encode()
    )


def attached_end(half_offset: int, outcome: Outcome) -> AttachedCommand:
    """Return a command that ends a transaction in the log entry that stores its final message."""
    return AttachedCommand(AttachedKind.END_HALF, _END.pack(outcome, half_offset))


def attached_end_offset(attached: DecodedAttachedCommand) -> int | None:
    """Return the half offset of an `attached_end`; None for other commands."""
    return _END.unpack(attached.payload)[1] if attached.kind == AttachedKind.END_HALF else None


def apply_attached(rows: RowChanges, attached: DecodedAttachedCommand) -> None:
    """Open or end a transaction, atomically with the message stored by the same log entry."""
    if attached.kind == AttachedKind.OPEN_HALF:
        (immunity_ms,) = _OPEN.unpack_from(attached.payload)
        half = HalfRow(
            physical_offset=attached.physical_offset,
            size_bytes=attached.size_bytes,
            group=attached.payload[_OPEN.size :].decode(),
            stored_ms=attached.time_ms,
            due_ms=attached.time_ms + immunity_ms,
        )
        _put_half(rows, attached.queue_offset, half)
    elif attached.kind == AttachedKind.END_HALF:
        outcome, half_offset = _END.unpack(attached.payload)
        _end(rows, half_offset, outcome, attached.time_ms)


def apply_end(rows: RowChanges, command: EndTransactions) -> list[bool]:
    """End the given transactions, and return whether each was open."""
    return [
        _end(rows, half_offset, outcome, command.now_ms) for half_offset, outcome in command.ends
    ]


def apply_checks(rows: RowChanges, command: ChecksSent) -> None:
    """Reschedule the checks of the given transactions, skipping any that have ended."""
    for half_offset, counts in command.halves:
        raw = rows.get(TRANSACTIONS, _OFFSET.pack(b"h", half_offset))
        if raw is None:
            continue
        half = _decode_half(raw)
        rows.delete(TRANSACTIONS, _DUE.pack(b"d", half.due_ms, half_offset))
        checks = half.checks + counts
        later = msgspec.structs.replace(half, due_ms=command.due_ms, checks=checks)
        _put_half(rows, half_offset, later)


def apply_keep(rows: RowChanges, command: KeepHalfMessages) -> None:
    """Store copies of half messages, skipping transactions that have ended."""
    for half_offset, stored in command.messages:
        if open_half(rows, half_offset) is not None:
            rows.put(TRANSACTIONS, _OFFSET.pack(b"m", half_offset), stored)


def kept_message(rows: RowReader, half_offset: int) -> bytes | None:
    """Return the copy of an open transaction's half message saved from retention, or None."""
    return rows.get(TRANSACTIONS, _OFFSET.pack(b"m", half_offset))


def transactions_before(
    rows: RowReader, physical_offset: int, *, start: int = 0, limit: int
) -> list[tuple[int, HalfRow]]:
    """Return open transactions whose half messages precede a physical offset, in order.

    The scan begins at the queue offset `start` and returns at most `limit` transactions.
    """
    found = []
    for key, raw in rows.scan(TRANSACTIONS, b"h", start=_OFFSET.pack(b"h", start), limit=limit):
        half = _decode_half(raw)
        if half.physical_offset >= physical_offset:
            break  # physical offsets increase with queue offsets
        found.append((_OFFSET.unpack(key)[1], half))
    return found


def open_half(rows: RowReader | RowChanges, half_offset: int) -> HalfRow | None:
    """Return the open transaction at a half message's queue offset, or None."""
    if half_offset < 0:
        return None
    raw = rows.get(TRANSACTIONS, _OFFSET.pack(b"h", half_offset))
    return None if raw is None else _decode_half(raw)


def ended_half(rows: RowReader, half_offset: int) -> EndRow | None:
    """Return a transaction's outcome, or None if it has not ended or the record expired."""
    if half_offset < 0:
        return None
    raw = rows.get(TRANSACTIONS, _OFFSET.pack(b"e", half_offset))
    return None if raw is None else _decode_end(raw)


def due_transactions(rows: RowReader, now_ms: int, limit: int) -> list[tuple[int, HalfRow]]:
    """Return the open transactions that are due for a check, most overdue first.

    Cost: proportional to `limit`, not to the number of open transactions.
    """
    found: list[tuple[int, HalfRow]] = []
    for key, _ in rows.scan(TRANSACTIONS, b"d", limit=limit):
        _, due_ms, half_offset = _DUE.unpack(key)
        if due_ms > now_ms:
            break
        half = open_half(rows, half_offset)
        if half is not None:
            found.append((half_offset, half))
    return found


def changed_halves(rows: RowChanges) -> list[int]:
    """Return the queue offsets of the transactions that a write batch opens, checks or ends."""
    return [_OFFSET.unpack(key)[1] for key in rows.changed_keys(TRANSACTIONS, b"h")]


def _put_half(rows: RowChanges, half_offset: int, half: HalfRow) -> None:
    rows.put(TRANSACTIONS, _OFFSET.pack(b"h", half_offset), _encode(half))
    rows.put(TRANSACTIONS, _DUE.pack(b"d", half.due_ms, half_offset), b"")


def _end(rows: RowChanges, half_offset: int, outcome: int, now_ms: int) -> bool:
    half = open_half(rows, half_offset)
    if half is None:
        return False
    rows.delete(TRANSACTIONS, _OFFSET.pack(b"h", half_offset))
    rows.delete(TRANSACTIONS, _OFFSET.pack(b"m", half_offset))
    rows.delete(TRANSACTIONS, _DUE.pack(b"d", half.due_ms, half_offset))
    row = EndRow(outcome, now_ms, half.physical_offset)
    rows.put(TRANSACTIONS, _OFFSET.pack(b"e", half_offset), _encode(row))
    # Each insert prunes several rows, so the table is bounded by one hour's transactions.
    for key, raw in rows.scan(TRANSACTIONS, b"e", limit=_ENDS_PRUNED_MAX):
        if now_ms - _decode_end(raw).ended_ms >= ENDS_KEPT_MS:
            rows.delete(TRANSACTIONS, key)
    return True
