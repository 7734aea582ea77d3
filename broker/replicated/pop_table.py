"""What consumers hold by POP: which messages, until when. The table; `popped` says what changes it.

A pop gives a consumer messages of a queue for a while; what it does not acknowledge in time comes
again, to any member of the group. No message is copied for that: it stays where it is in its queue,
and the table says which queue offsets are out. What one pop took of one queue is a *run*: a start,
a bitmap of the offsets after it that are not acknowledged yet, and the time at which they become
visible again. A message that is given out again, or whose time is changed, moves to a new run.

All messages of a queue below its *cursor* were given out. The *floor* is at most the lowest offset
that is still out; it is the group's consumer offset, so that progress can be seen, and a group that
goes over to pulling goes on from there and misses nothing. Where somebody else has moved the
consumer offset (a reset, or members that pulled meanwhile), popping begins anew from it.

Rows in `pop`. A queue's key is topic id u32, group name preceded by its length (u8), queue id u32:

    "q", queue                                     -> msgpack QueueRow
    "r", queue, start u64, pop time u64            -> msgpack RunRow
    "v", queue, until u64, start u64, pop time u64 -> empty: runs by when they are visible again
    "h", holder, queue, start u64, pop time u64    -> empty: runs by who keeps them (`pop_holds`)

Start and pop time name a run in receipt handles. A message's runs have growing pop times, so no
handle is ever taken for a later one's.
"""

from __future__ import annotations

from struct import Struct
from typing import Annotated, Final

import msgspec

from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.keys import TOPIC_ID, group_prefix

SPAN_MAX: Final = 1024  # queue offsets that one run may cover
_ROWS_MAX: Final = 1 << 30
_MOVED: Final = -2  # a floor that no consumer offset equals
_QUEUE_ID: Final = Struct(">I")
_RUN: Final = Struct(">QQ")
_VISIBLE: Final = Struct(">QQQ")

U62 = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class QueueRow(msgspec.Struct, frozen=True, array_like=True):
    """How far a group has come in a queue.

    Attributes:
        cursor: First offset that was never given out.
        floor: Everything below is done; the consumer offset that was stored last.
        run_count: Runs that are out.
        newest_pop_ms: The highest pop time of any run so far.
        attempt_id: Of the newest pop in order, empty if it named none.
    """

    cursor: int
    floor: int
    run_count: int = 0
    newest_pop_ms: int = 0
    attempt_id: str = ""


class RunRow(msgspec.Struct, frozen=True, array_like=True):
    """Messages that were given out together.

    Attributes:
        until_ms: When they are visible again.
        deliveries: How often they were given out, but for `others`.
        bits: Bit n, the lowest first, is set if start + n is out.
        others: Messages that were given out more often: how often, and which.
        holder: Who keeps them for as long as he lives; empty: nobody does.
    """

    until_ms: int
    deliveries: int
    bits: bytes
    others: tuple[tuple[int, bytes], ...] = ()
    holder: bytes = b""

    def tallies(self) -> list[tuple[int, int]]:
        """Returns how often the messages that are out were given out: times, bitmap."""
        out = unpack_bits(self.bits)
        if not self.others:
            return [(self.deliveries, out)]
        found = []
        for deliveries, bits in self.others:
            found.append((deliveries, unpack_bits(bits) & out))
            out &= ~found[-1][1]
        return [(self.deliveries, out), *found]


class RunKey(msgspec.Struct, frozen=True, array_like=True):
    """The name of a run in a queue."""

    start: U62
    pop_ms: U62


_encode = msgspec.msgpack.Encoder().encode
_decode_queue = msgspec.msgpack.Decoder(QueueRow).decode
_decode_run = msgspec.msgpack.Decoder(RunRow).decode


def pack_bits(value: int) -> bytes:
    """Returns a bitmap, its lowest bit first; no trailing zero bytes."""
    return value.to_bytes((value.bit_length() + 7) // 8, "little")


def unpack_bits(bits: bytes) -> int:
    """Returns a bitmap as a number."""
    return int.from_bytes(bits, "little")


def offsets_of(start: int, bits: int) -> list[int]:
    """Returns the queue offsets of a bitmap, ascending."""
    found = []
    while bits:
        low = bits & -bits
        found.append(start + low.bit_length() - 1)
        bits ^= low
    return found


def queue_key(group: str, topic_id: int, queue_id: int) -> bytes:
    """Returns the key of a group's state in a queue."""
    return TOPIC_ID.pack(topic_id) + group_prefix(group.encode()) + _QUEUE_ID.pack(queue_id)


# --- reading --------------------------------------------------------------------------------------


def queue_row(rows: RowReader | RowChanges, queue: bytes) -> QueueRow | None:
    """Returns a group's state in a queue, None if it never popped there."""
    raw = rows.get(POP, b"q" + queue)
    return None if raw is None else _decode_queue(raw)


def valid_cursor(row: QueueRow | None, offset: int) -> int:
    """Returns the cursor, -1 if popping has to begin anew.

    Args:
        row: The group's state in the queue.
        offset: The consumer offset as stored, -1 for none.
    """
    return -1 if row is None or row.floor != offset else row.cursor


def run_row(rows: RowReader | RowChanges, queue: bytes, key: RunKey) -> RunRow | None:
    """Returns a run, None if nothing of it is out."""
    raw = rows.get(POP, _run_key(queue, key))
    return None if raw is None else _decode_run(raw)


def runs_of_holder(
    rows: RowReader | RowChanges, holder: bytes, *, limit: int
) -> list[tuple[bytes, RunKey]]:
    """Returns (queue, run) of what somebody keeps, at most so many."""
    found = []
    for key, _ in rows.scan(POP, b"h" + holder, limit=limit):
        at = len(key) - _RUN.size
        found.append((key[1 + len(holder) : at], RunKey(*_RUN.unpack_from(key, at))))
    return found


def queue_rows(rows: RowReader) -> dict[bytes, QueueRow]:
    """Returns the state of every queue from which any group has popped, by its key."""
    return {key[1:]: _decode_queue(raw) for key, raw in rows.scan(POP, b"q")}


def runs_by_time(rows: RowReader, queue: bytes, limit: int) -> list[tuple[int, RunKey]]:
    """Returns (visible again at, run) of the runs of a queue, the first to be visible first."""
    found = []
    for key, _ in rows.scan(POP, b"v" + queue, limit=limit):
        until_ms, start, pop_ms = _VISIBLE.unpack_from(key, len(key) - _VISIBLE.size)
        found.append((until_ms, RunKey(start, pop_ms)))
    return found


def lowest_out(rows: RowChanges, queue: bytes, cursor: int) -> int:
    """Returns an offset below which nothing is out, at most the cursor.

    Runs come in the order of their starts: none after the third has a lower offset out than the
    third's start. Two are looked at closely, so that the floor follows consumers that keep up.
    """
    for number, (key, raw) in enumerate(rows.scan(POP, b"r" + queue, limit=3)):
        low = _RUN.unpack_from(key, len(key) - _RUN.size)[0]
        if number < 2:
            bits = unpack_bits(_decode_run(raw).bits)
            low += (bits & -bits).bit_length() - 1
        cursor = min(cursor, low)
    return cursor


def are_done(rows: RowReader | RowChanges, queue: bytes, start: int, bits: int) -> bool:
    """Whether messages were given out and nobody holds them any more."""
    row = queue_row(rows, queue)
    offsets = offsets_of(start, bits)
    if row is None or offsets[-1] >= row.cursor:
        return False
    if offsets[-1] < row.floor:
        return True
    first = _run_key(queue, RunKey(max(0, offsets[0] - SPAN_MAX), 0))
    # Each holds a message of at most three spans.
    limit = min(row.run_count, 3 * SPAN_MAX)
    for key, raw in rows.scan(POP, b"r" + queue, start=first, limit=limit):
        run_start, _ = _RUN.unpack_from(key, len(key) - _RUN.size)
        if run_start > offsets[-1]:
            break
        out = unpack_bits(_decode_run(raw).bits)
        if any(o >= run_start and out >> (o - run_start) & 1 for o in offsets):
            return False
    return True


# --- changing -------------------------------------------------------------------------------------


def put_queue(rows: RowChanges, queue: bytes, row: QueueRow) -> None:
    """Stores how far a group has come."""
    rows.put(POP, b"q" + queue, _encode(row))


def put_run(rows: RowChanges, queue: bytes, key: RunKey, run: RunRow) -> None:
    """Stores a run that is new."""
    rows.put(POP, _run_key(queue, key), _encode(run))
    rows.put(POP, _visible_key(queue, key, run.until_ms), b"")
    if run.holder:
        rows.put(POP, _held_key(run.holder, queue, key), b"")


def clear(rows: RowChanges, queue: bytes, key: RunKey, bits: int) -> int:
    """Takes messages out of a run; returns the bitmap of those left, and ends an empty run."""
    run = run_row(rows, queue, key)
    if run is None:
        return -1
    left = unpack_bits(run.bits) & ~bits
    if left:
        run = msgspec.structs.replace(run, bits=pack_bits(left))
        rows.put(POP, _run_key(queue, key), _encode(run))
    else:
        _delete_run(rows, queue, key, run)
    return left


def set_time(
    rows: RowChanges, queue: bytes, key: RunKey, until_ms: int, holder: bytes
) -> RunRow | None:
    """Sets when a run is visible again, and who keeps it; its handles stay valid.

    Returns:
        The run as it was, None if nothing of it is out.
    """
    run = run_row(rows, queue, key)
    if run is not None:
        _delete_run(rows, queue, key, run)
        put_run(rows, queue, key, msgspec.structs.replace(run, until_ms=until_ms, holder=holder))
    return run


def drop_runs(rows: RowChanges, queues: bytes) -> None:
    """Forgets what is out of a queue, or of all whose keys begin like this."""
    for row, raw in rows.scan(POP, b"r" + queues, limit=_ROWS_MAX):
        at = len(row) - _RUN.size
        _delete_run(rows, row[1:at], RunKey(*_RUN.unpack_from(row, at)), _decode_run(raw))


def begin_anew(rows: RowChanges, queue: bytes) -> None:
    """Has popping begin anew from the consumer offset, also if that is where the floor was."""
    row = queue_row(rows, queue)
    if row is not None:
        put_queue(rows, queue, msgspec.structs.replace(row, floor=_MOVED))


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Forgets what is out of a topic that is deleted."""
    drop_runs(rows, TOPIC_ID.pack(topic_id))
    for key, _ in rows.scan(POP, b"q" + TOPIC_ID.pack(topic_id), limit=_ROWS_MAX):
        rows.delete(POP, key)


def drop_group(rows: RowChanges, group: str) -> None:
    """Forgets what is out for a group that is deleted with its offsets.

    Cost: a look at every queue from which any group has popped.
    """
    name = group_prefix(group.encode())
    at = 1 + TOPIC_ID.size
    for key, _ in rows.scan(POP, b"q", limit=_ROWS_MAX):
        if key[at:].startswith(name) and len(key) == at + len(name) + _QUEUE_ID.size:
            rows.delete(POP, key)
            drop_runs(rows, key[1:])


def _delete_run(rows: RowChanges, queue: bytes, key: RunKey, run: RunRow) -> None:
    rows.delete(POP, _run_key(queue, key))
    rows.delete(POP, _visible_key(queue, key, run.until_ms))
    if run.holder:
        rows.delete(POP, _held_key(run.holder, queue, key))


def _run_key(queue: bytes, key: RunKey) -> bytes:
    return b"r" + queue + _RUN.pack(key.start, key.pop_ms)


def _visible_key(queue: bytes, key: RunKey, until_ms: int) -> bytes:
    return b"v" + queue + _VISIBLE.pack(until_ms, key.start, key.pop_ms)


def _held_key(holder: bytes, queue: bytes, key: RunKey) -> bytes:
    return b"h" + holder + queue + _RUN.pack(key.start, key.pop_ms)
