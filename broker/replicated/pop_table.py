"""The table of popped messages that are in flight. `pop_commands` changes it.

A pop makes messages invisible for a time. A message that is not acknowledged in time is redelivered
to any member of the consumer group. Messages are never copied: the table records which queue
offsets are in flight.

* A *run* is the messages that one pop took from one queue: a start offset, a bitmap of the
  unacknowledged offsets, and the time at which they become visible again. A message moves to a
  new run when it is redelivered or its visibility changes.
* The *cursor* is the first offset of a queue that was never popped.
* The *floor* is a lower bound of the in-flight offsets. It is stored as the consumer offset, so
  progress is visible and a consumer group that switches to pulling misses nothing.
* A *retry* is a run of one message that waits after an attempt has ended: see `attempts`.

If a reset or a pulling member moves the consumer offset, popping restarts from that offset.

Rows in `pop`. A queue's key is topic id u32, group name preceded by its length (u8), queue id u32:

    "q", queue                                     -> msgpack QueueRow
    "r", queue, start u64, pop time u64            -> msgpack RunRow
    "v", queue, until u64, start u64, pop time u64 -> empty: index by visibility time
    "T", queue, until u64, start u64, pop time u64 -> error ID: the same index for retries
    "N", queue                                     -> msgpack: the number of retries
    "E", queue, error ID                           -> msgpack: their number and newest reason
    "X", queue, offset u64                         -> empty: cancelled before its first delivery
    "D", queue                                     -> empty: deleted, but its retries are left
    "h", holder, queue, start u64, pop time u64    -> empty: index by lease holder (`pop_leases`)
    "g", queue                                     -> the group consumes lite topics (`lite_table`)

A receipt handle identifies a run by its start and pop time. Successive runs of a message have
increasing pop times, so an old handle never matches a newer run. Only a renewal keeps the handle
valid: see `current_run`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import groupby
from operator import itemgetter
from struct import Struct
from typing import Annotated, Final

import msgspec

from broker.replicated.attempts import Phase, is_unproven
from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.keys import TOPIC_ID, group_prefix
from store.state.row_cache import AFTER_PREFIX

SPAN_MAX: Final = 1024  # queue offsets that one run may cover
STOCK: Final = bytes(16)  # the holder of the runs of a stock: see `pop_stocks`
RUNS_DROPPED_MAX: Final = 128  # by one command, where there may be any number of retries
_ROWS_MAX: Final = 1 << 30
_RUNS_PER_PAGE: Final = 16
_RUNS_SEARCHED_MAX: Final = 4 * SPAN_MAX  # more than can start within one span
_MOVED: Final = -2  # a floor that never equals a consumer offset
_QUEUE_ID: Final = Struct(">I")
_RUN: Final = Struct(">QQ")
_VISIBLE: Final = Struct(">QQQ")

U62 = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class QueueRow(msgspec.Struct, frozen=True, array_like=True):
    """A consumer group's pop progress in one queue.

    Attributes:
        cursor: The first offset that was never popped.
        floor: The consumer offset stored last. All messages below it are done.
        run_count: The number of runs (sets of messages popped together) in flight.
        newest_pop_ms: The highest pop time of any run so far.
        attempt_id: The attempt ID of the latest ordered pop, or empty.
    """

    cursor: int
    floor: int
    run_count: int = 0
    newest_pop_ms: int = 0
    attempt_id: str = ""


class RunRow(msgspec.Struct, frozen=True, array_like=True):
    """Messages that were popped together and are still in flight.

    Attributes:
        until_ms: The time at which they become visible again.
        deliveries: The delivery count of all messages that are not in `others`.
        bits: Bit n, counting from the lowest, is set if offset start + n is in flight.
        others: (delivery count, bitmap) pairs for messages with a higher delivery count.
        holder: The lease holder, or empty if the run is not leased.
        handle_ms: If a renewal has moved a message here, the pop time in its receipt handle.
        phase: A `Phase`. This and the later fields need `Level.GROUP_FILTERS`.
        histories: (history, bitmap) pairs for the messages with attempts that have ended.
        reason, error_id: Why a retry's last attempt has failed.
    """

    until_ms: int
    deliveries: int
    bits: bytes
    others: tuple[tuple[int, bytes], ...] = ()
    holder: bytes = b""
    handle_ms: int = 0
    phase: int = 0
    histories: tuple[tuple[bytes, bytes], ...] = ()
    reason: str = ""
    error_id: str = ""

    def history_of(self, bit: int) -> bytes:
        """Return how the earlier attempts of the message at start + `bit` have ended."""
        return next((each for each, bits in self.histories if unpack_bits(bits) >> bit & 1), b"")

    def deliveries_of(self, bit: int) -> int:
        """Return the delivery count of an in-flight message."""
        if not self.others:
            return self.deliveries
        return next(times for times, bits in self.delivery_counts() if bits >> bit & 1)

    def has_unproven_crashes(self, bit: int) -> bool:
        """Return whether a visible message has crashed, but perhaps because of another."""
        return is_unproven(self.history_of(bit), self.phase, self.deliveries_of(bit))

    def delivery_counts(self) -> list[tuple[int, int]]:
        """Return (delivery count, bitmap) pairs for the in-flight messages."""
        out = unpack_bits(self.bits)
        if not self.others:
            return [(self.deliveries, out)]
        found = []
        for deliveries, bits in self.others:
            found.append((deliveries, unpack_bits(bits) & out))
            out &= ~found[-1][1]
        return [(self.deliveries, out), *found]


class RunKey(msgspec.Struct, frozen=True, array_like=True):
    """The key, within a queue, of the messages that were popped together (a run)."""

    start: U62
    pop_ms: U62


class SweepRetries(msgspec.Struct, frozen=True, array_like=True):
    """Command that deletes some retries of deleted queues. Needs `Level.GROUP_FILTERS`."""


_encode = msgspec.msgpack.Encoder().encode
_decode_queue = msgspec.msgpack.Decoder(QueueRow).decode
_decode_run = msgspec.msgpack.Decoder(RunRow).decode
_decode_count = msgspec.msgpack.Decoder(tuple[int, str]).decode


def pack_bits(value: int) -> bytes:
    """Encode a bitmap in little-endian order, without trailing zero bytes."""
    return value.to_bytes((value.bit_length() + 7) // 8, "little")


def unpack_bits(bits: bytes) -> int:
    """Decode a bitmap into an integer."""
    return int.from_bytes(bits, "little")


def offsets_of(start: int, bits: int) -> list[int]:
    """Return the queue offsets in a bitmap, in ascending order."""
    found = []
    while bits:
        low = bits & -bits
        found.append(start + low.bit_length() - 1)
        bits ^= low
    return found


@lru_cache(maxsize=4096)
def queue_key(group: str, topic_id: int, queue_id: int) -> bytes:
    """Return the key of a consumer group's state in a queue."""
    return TOPIC_ID.pack(topic_id) + group_prefix(group.encode()) + _QUEUE_ID.pack(queue_id)


def lite_key(queue: bytes) -> bytes:
    """Return the key of the row that marks a queue's consumer group as consuming lite topics."""
    return b"g" + queue


# --- reading --------------------------------------------------------------------------------------


def queue_row(rows: RowReader | RowChanges, queue: bytes) -> QueueRow | None:
    """Return a consumer group's state in a queue, or None if it never popped from it."""
    raw = rows.get(POP, b"q" + queue)
    return None if raw is None else _decode_queue(raw)


def valid_cursor(row: QueueRow | None, offset: int) -> int:
    """Return the first offset never popped, or -1 if popping restarts at the consumer offset.

    `offset` is the stored consumer offset, or -1 if there is none.
    """
    return -1 if row is None or row.floor != offset else row.cursor


def run_row(rows: RowReader | RowChanges, queue: bytes, key: RunKey) -> RunRow | None:
    """Return the row of messages that were popped together, or None if none is in flight."""
    raw = rows.get(POP, _run_key(queue, key))
    return None if raw is None else _decode_run(raw)


def run_starting_at(
    rows: RowReader | RowChanges, queue: bytes, start: int
) -> tuple[RunKey, RunRow] | None:
    """Return the oldest run that starts at an offset, or None."""
    for key, raw in rows.scan(POP, b"r" + queue + start.to_bytes(8, "big"), limit=1):
        return RunKey(*_RUN.unpack(key[-_RUN.size :])), _decode_run(raw)
    return None


def current_run(rows: RowReader | RowChanges, queue: bytes, key: RunKey, offset: int) -> RunKey:
    """Return the run to which a renewal has moved a message of the run `key`, or else `key`."""
    for found, raw in rows.scan(POP, b"r" + queue + offset.to_bytes(8, "big")):
        if _decode_run(raw).handle_ms == key.pop_ms > 0:
            return RunKey(*_RUN.unpack(found[-_RUN.size :]))
    return key


def first_runs(rows: RowReader | RowChanges, queue: bytes, limit: int) -> list[RunKey]:
    """Return the keys of up to `limit` runs, in the order of their start offsets."""
    found = rows.scan(POP, b"r" + queue, limit=limit)
    return [RunKey(*_RUN.unpack(key[-_RUN.size :])) for key, _ in found]


def changed_runs(
    rows: RowChanges, is_wanted: Callable[[int], bool]
) -> Iterator[tuple[int, str, int]]:
    """Yield (topic ID, consumer group, start offset) of the changed runs in the wanted topics."""
    at, changed = 1 + TOPIC_ID.size, rows.changed_keys(POP, b"r")
    for queue, run_keys in groupby(changed, itemgetter(slice(-_RUN.size))):
        topic_id = TOPIC_ID.unpack_from(queue, 1)[0]
        if is_wanted(topic_id):
            group = queue[at + 1 : at + 1 + queue[at]].decode()
            for key in run_keys:
                yield topic_id, group, _RUN.unpack_from(key, len(queue))[0]


def runs_of_holder(
    rows: RowReader | RowChanges, holder: bytes, *, limit: int
) -> list[tuple[bytes, RunKey]]:
    """Return up to `limit` (queue, `RunKey`) pairs for the messages that a consumer has leased."""
    found = []
    for key, _ in rows.scan(POP, b"h" + holder, limit=limit):
        at = len(key) - _RUN.size
        found.append((key[1 + len(holder) : at], RunKey(*_RUN.unpack_from(key, at))))
    return found


def runs_of_queue(
    rows: RowReader, queue: bytes, limit: int | None = None
) -> list[tuple[int, RunRow]]:
    """Return (start offset, row) pairs for a queue's unacked pops, lowest offset first."""
    return [
        (_RUN.unpack_from(key, len(key) - _RUN.size)[0], _decode_run(raw))
        for key, raw in rows.scan(POP, b"r" + queue, limit=limit)
    ]


def run_pages(rows: RowReader, queue: bytes, size: int) -> Iterator[list[tuple[int, RunRow]]]:
    """Yield the result of `runs_of_queue` in pages. The rows may change between them."""
    after = b""
    while page := rows.scan(POP, b"r" + queue, start=after, limit=size):
        yield [(_RUN.unpack(key[-_RUN.size :])[0], _decode_run(raw)) for key, raw in page]
        after = page[-1][0] + b"\0"


def run_of_message(rows: RowReader | RowChanges, queue: bytes, offset: int) -> RunKey | None:
    """Return the key of the run in which a message is in flight, or None."""
    first = _run_key(queue, RunKey(max(0, offset - SPAN_MAX), 0))
    # Each relevant run has at least one message within a range of two spans.
    for key, raw in rows.scan(POP, b"r" + queue, start=first, limit=2 * SPAN_MAX):
        start, pop_ms = _RUN.unpack_from(key, len(key) - _RUN.size)
        if start > offset:
            break
        if unpack_bits(_decode_run(raw).bits) >> offset - start & 1:
            return RunKey(start, pop_ms)
    return None


def find_run(rows: RowReader | RowChanges, queue: bytes, offset: int) -> RunKey | None:
    """Act like `run_of_message`, but look first where a change of its lease puts a message."""
    changed = run_starting_at(rows, queue, offset)
    if changed is not None and unpack_bits(changed[1].bits) & 1:
        return changed[0]
    return run_of_message(rows, queue, offset)


def runs_by_time(rows: RowReader, queue: bytes, limit: int) -> list[tuple[int, RunKey]]:
    """Return (visibility time, `RunKey`) pairs for a queue's runs, earliest first."""
    found = leases_by_time(rows, queue, limit)
    retries = [each[:2] for each in retries_by_time(rows, queue, limit)]
    return sorted(found + retries, key=itemgetter(0))[:limit] if retries else found


def leases_by_time(
    rows: RowReader | RowChanges, queue: bytes, limit: int
) -> list[tuple[int, RunKey]]:
    """Act like `runs_by_time`, without the retries."""
    found = []
    for key, _ in rows.scan(POP, b"v" + queue, limit=limit):
        until_ms, start, pop_ms = _VISIBLE.unpack_from(key, len(key) - _VISIBLE.size)
        found.append((until_ms, RunKey(start, pop_ms)))
    return found


def retries_by_time(
    rows: RowReader, queue: bytes, limit: int, since: tuple[int, int] = (0, 0)
) -> list[tuple[int, RunKey, str]]:
    """Return the due time, key and error ID of retries, from a due time and an offset on."""
    found, first = [], b"T" + queue + _VISIBLE.pack(*since, 0)
    for key, error in rows.scan(POP, b"T" + queue, start=first, limit=limit):
        until_ms, start, pop_ms = _VISIBLE.unpack_from(key, len(key) - _VISIBLE.size)
        found.append((until_ms, RunKey(start, pop_ms), error.decode()))
    return found


def retry_count(rows: RowReader | RowChanges, queue: bytes) -> int:
    """Return the number of a queue's retries, due or not."""
    raw = rows.get(POP, b"N" + queue)
    return 0 if raw is None else _decode_count(raw)[0]


def retry_errors(rows: RowReader, queue: bytes, limit: int) -> list[tuple[str, int, str]]:
    """Return up to `limit` error IDs of a queue's retries, each with its count and a reason."""
    found = rows.scan(POP, b"E" + queue, limit=limit)
    return [(key[1 + len(queue) :].decode(), *_decode_count(raw)) for key, raw in found]


def cancelled_offsets(
    rows: RowReader | RowChanges, queue: bytes, start: int, stop: int
) -> list[int]:
    """Return the offsets in a range that were cancelled before their first delivery."""
    first, found = b"X" + queue + start.to_bytes(8, "big"), []
    for key, _ in rows.scan(POP, b"X" + queue, start=first, limit=max(1, stop - start)):
        if (offset := int.from_bytes(key[-8:], "big")) < stop:
            found.append(offset)
    return found


def lowest_in_flight(rows: RowChanges, queue: bytes, cursor: int) -> int:
    """Return a lower bound of the in-flight offsets, at most `cursor`.

    In-flight messages are stored in runs, one for each pop. Runs are ordered by start offset, so
    the third run's start bounds all later runs. The first two runs are examined bit by bit, which
    makes the floor exact for consumers that keep up.
    """
    for number, (key, raw) in enumerate(rows.scan(POP, b"r" + queue, limit=3)):
        low = _RUN.unpack_from(key, len(key) - _RUN.size)[0]
        if number < 2:
            bits = unpack_bits(_decode_run(raw).bits)
            low += (bits & -bits).bit_length() - 1
        cursor = min(cursor, low)
    return cursor


def has_runs(rows: RowReader | RowChanges, topic_id: int) -> bool:
    """Return whether any message of a topic is in flight."""
    return bool(rows.scan(POP, b"r" + TOPIC_ID.pack(topic_id), limit=1))


def first_in_flight(
    rows: RowReader | RowChanges, queue: bytes, offsets: range, since_ms: int
) -> int:
    """Return the first of some offsets whose lease lasts until `since_ms`, or else their end.

    Behind thousands of older leases, the result is only a lower bound.
    """
    first, after = offsets.stop, _run_key(queue, RunKey(max(0, offsets.start - SPAN_MAX), 0))
    for _ in range(_RUNS_SEARCHED_MAX // _RUNS_PER_PAGE):
        page = rows.scan(POP, b"r" + queue, start=after, limit=_RUNS_PER_PAGE)
        for key, raw in page:
            start = _RUN.unpack_from(key, len(key) - _RUN.size)[0]
            if start >= first:
                return first
            if (run := _decode_run(raw)).until_ms >= since_ms:
                held = offsets_of(start, unpack_bits(run.bits))
                first = min([first, *(offset for offset in held if offset in offsets)])
        if len(page) < _RUNS_PER_PAGE:
            return first
        after = page[-1][0] + b"\0"
    return min(first, max(int(start), offsets.start))


class DoneCheck:
    """Tells which messages of a queue were popped and are no longer in flight.

    That takes a scan of up to three spans of runs, so the acknowledgements of one command share
    it. While an instance is used, rows may only be cleared, and `mark_done` must be told.
    """

    def __init__(self, rows: RowReader | RowChanges, queue: bytes) -> None:
        self._rows = rows
        self._queue = queue
        self._in_flight: dict[int, int] = {}  # a bitmap for each `offset // SPAN_MAX`

    def are_done(self, start: int, bits: int) -> bool:
        """Return whether all given messages are done."""
        rows, offsets = self._rows, offsets_of(start, bits)
        if (row := queue_row(rows, self._queue)) is None:
            return False
        # Lite topics are delivered independently of each other, so also beyond the cursor.
        if offsets[-1] >= row.cursor and rows.get(POP, lite_key(self._queue)) is None:
            return False
        return offsets[-1] < row.floor or not any(
            self._bitmap(offset // SPAN_MAX, row.run_count) >> offset % SPAN_MAX & 1
            for offset in offsets
        )

    def mark_done(self, start: int, bits: int) -> None:
        """Record that messages were cleared from their run."""
        for offset in offsets_of(start, bits) if self._in_flight else ():
            if (span := offset // SPAN_MAX) in self._in_flight:
                self._in_flight[span] &= ~(1 << offset % SPAN_MAX)

    def _bitmap(self, span: int, run_count: int) -> int:
        if span not in self._in_flight:
            low, found = max(0, span - 1) * SPAN_MAX, 0
            first = _run_key(self._queue, RunKey(low, 0))
            # Each relevant run has at least one message within a range of three spans.
            limit = min(run_count, 3 * SPAN_MAX)
            for key, raw in self._rows.scan(POP, b"r" + self._queue, start=first, limit=limit):
                start, _ = _RUN.unpack_from(key, len(key) - _RUN.size)
                if start >= (span + 1) * SPAN_MAX:
                    break
                found |= unpack_bits(_decode_run(raw).bits) << start - low
            self._in_flight[span] = found >> span * SPAN_MAX - low
        return self._in_flight[span]


# --- changing -------------------------------------------------------------------------------------


def put_queue(rows: RowChanges, queue: bytes, row: QueueRow) -> None:
    """Store a consumer group's pop progress in a queue."""
    rows.put(POP, b"q" + queue, _encode(row))


def put_run(rows: RowChanges, queue: bytes, key: RunKey, run: RunRow) -> None:
    """Store a new row of messages that were popped together, and its index rows."""
    rows.put(POP, _run_key(queue, key), _encode_run(run))
    rows.put(POP, _visible_key(queue, key, run), run.error_id.encode())
    if run.phase == Phase.WAITING:
        _count_retry(rows, queue, run, 1)
    if run.holder:
        rows.put(POP, _lease_key(run.holder, queue, key), b"")


def clear(rows: RowChanges, queue: bytes, key: RunKey, bits: int) -> int:
    """Remove the messages in `bits` from the row of their pop, and delete the row if empty.

    Return the bitmap of the remaining messages, or -1 if the row does not exist.
    """
    run = run_row(rows, queue, key)
    return -1 if run is None else clear_row(rows, queue, key, run, bits)


def clear_row(rows: RowChanges, queue: bytes, key: RunKey, run: RunRow, bits: int) -> int:
    """Like `clear`, for a row that the caller has just read."""
    left = unpack_bits(run.bits) & ~bits
    if left:
        run = msgspec.structs.replace(run, bits=pack_bits(left))
        rows.put(POP, _run_key(queue, key), _encode_run(run))
    else:
        _delete_run(rows, queue, key, run)
    return left


def set_time(
    rows: RowChanges, queue: bytes, key: RunKey, until_ms: int, holder: bytes
) -> RunRow | None:
    """Set the visibility time and lease holder of messages that were popped together.

    Their receipt handles stay valid. The messages of a stock count as delivered from now on.

    Returns:
        The row before the change, or None if it does not exist.
    """
    run = run_row(rows, queue, key)
    if run is not None:
        _delete_run(rows, queue, key, run)
        deliveries = run.deliveries + (run.holder == STOCK)
        phase = run.phase if run.phase == Phase.ISOLATED else 0
        kept = run.bits, run.others, holder, run.handle_ms, phase, run.histories
        put_run(rows, queue, key, RunRow(until_ms, deliveries, *kept))
    return run


def put_cancelled(rows: RowChanges, queue: bytes, offset: int) -> bool:
    """Make pops skip a message that was never delivered; return False if they already do."""
    key = b"X" + queue + offset.to_bytes(8, "big")
    is_new = rows.get(POP, key) is None
    rows.put(POP, key, b"")
    return is_new


def drop_cancelled(rows: RowChanges, queue: bytes, offsets: Iterable[int]) -> None:
    """Forget cancelled messages that the cursor has passed."""
    for offset in offsets:
        rows.delete(POP, b"X" + queue + offset.to_bytes(8, "big"))


def drop_runs(rows: RowChanges, queues: bytes, limit: int = _ROWS_MAX) -> int:
    """Delete up to `limit` runs of the queues whose keys start with `queues`; return how many."""
    found = rows.scan(POP, b"r" + queues, limit=limit)
    for row, raw in found:
        at = len(row) - _RUN.size
        _delete_run(rows, row[1:at], RunKey(*_RUN.unpack_from(row, at)), _decode_run(raw))
    return len(found)


def restart_popping(rows: RowChanges, queue: bytes) -> None:
    """Make the next pop start at the consumer offset, even if that offset has not changed."""
    row = queue_row(rows, queue)
    if row is not None:
        put_queue(rows, queue, msgspec.structs.replace(row, floor=_MOVED))


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Delete the pop state of a deleted topic. Its retries are left to `SweepRetries`."""
    topic = TOPIC_ID.pack(topic_id)
    if not rows.scan(POP, b"N" + topic, limit=1):
        drop_runs(rows, topic)
    _drop_rows(rows, b"X" + topic)
    _drop_queues(rows, [key for key, _ in rows.scan(POP, b"q" + topic, limit=_ROWS_MAX)])


def drop_group(rows: RowChanges, group: str) -> None:
    """Act like `drop_topic` for a consumer group that is deleted with its offsets."""
    for prefix in group_prefixes(rows, b"q", group):
        _drop_rows(rows, b"X" + prefix[1:])
        _drop_queues(rows, [key for key, _ in rows.scan(POP, prefix, limit=_ROWS_MAX)])


def _drop_queues(rows: RowChanges, keys: list[bytes]) -> None:
    for key in keys:
        queue = key[1:]
        rows.delete(POP, key)
        rows.delete(POP, lite_key(queue))
        if not retry_count(rows, queue):
            drop_runs(rows, queue)
            continue
        rows.put(POP, b"D" + queue, b"")
        for _, run in leases_by_time(rows, queue, _ROWS_MAX):
            clear(rows, queue, run, -1)


def has_dropped_retries(rows: RowReader) -> bool:
    """Return whether `SweepRetries` has work."""
    return bool(rows.scan(POP, b"D", limit=1))


def apply_sweep(rows: RowChanges, _command: SweepRetries) -> None:
    """Delete some retries of deleted queues."""
    left = RUNS_DROPPED_MAX
    for key, _ in rows.scan(POP, b"D", limit=left):
        if queue_row(rows, key[1:]) is None:  # otherwise a new group's first pop has deleted them
            left -= drop_runs(rows, key[1:], left)
        if not left:
            return
        rows.delete(POP, key)


def group_prefixes(rows: RowChanges, kind: bytes, group: str) -> Iterator[bytes]:
    """Yield the prefix of a group's rows of one kind, for each topic with rows of that kind."""
    start = kind
    while found := rows.scan(POP, kind, start=start, limit=1):
        topic = found[0][0][: len(kind) + TOPIC_ID.size]
        yield topic + group_prefix(group.encode())
        start = topic + AFTER_PREFIX


def _drop_rows(rows: RowChanges, prefix: bytes) -> None:
    for key, _ in rows.scan(POP, prefix, limit=_ROWS_MAX):
        rows.delete(POP, key)


def _delete_run(rows: RowChanges, queue: bytes, key: RunKey, run: RunRow) -> None:
    rows.delete(POP, _run_key(queue, key))
    rows.delete(POP, _visible_key(queue, key, run))
    if run.phase == Phase.WAITING:
        _count_retry(rows, queue, run, -1)
    if run.holder:
        rows.delete(POP, _lease_key(run.holder, queue, key))


def _count_retry(rows: RowChanges, queue: bytes, run: RunRow, step: int) -> None:
    for key in [b"N" + queue, b"E" + queue + run.error_id.encode()][: 1 + bool(run.error_id)]:
        raw = rows.get(POP, key)
        count, reason = (0, "") if raw is None else _decode_count(raw)
        if count + step:
            rows.put(POP, key, _encode((count + step, run.reason if step > 0 else reason)))
        else:
            rows.delete(POP, key)


def _encode_run(run: RunRow) -> bytes:
    """Omit the fields that replicas of earlier versions do not write, unless they are used."""
    is_plain = not (run.handle_ms or run.phase or run.histories)
    return _encode(msgspec.structs.astuple(run)[:5] if is_plain else run)


def _run_key(queue: bytes, key: RunKey) -> bytes:
    return b"r" + queue + _RUN.pack(key.start, key.pop_ms)


def _visible_key(queue: bytes, key: RunKey, run: RunRow) -> bytes:
    index = b"T" if run.phase == Phase.WAITING else b"v"
    return index + queue + _VISIBLE.pack(run.until_ms, key.start, key.pop_ms)


def _lease_key(holder: bytes, queue: bytes, key: RunKey) -> bytes:
    return b"h" + holder + queue + _RUN.pack(key.start, key.pop_ms)
