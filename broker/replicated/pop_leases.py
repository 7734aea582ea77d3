"""Leases, which keep popped messages invisible while their consumer is alive. No I/O.

A consumer can ask the broker to keep its messages invisible while it processes them. Its *lease*
consists of a set of runs (the messages that one pop took from one queue) and one expiry time. A
heartbeat extends that time, however many messages are leased, and all receipt handles stay valid.
When the lease expires, or the consumer is known to be gone, its messages become visible again.

Leases are replicated, so they survive leader changes. Only the replica that delivered the messages
knows that they arrived. A pop therefore uses an ordinary lease, and its runs are added
to the lease shortly afterwards.

Rows in `pop`, in addition to those of `pop_table`:

    "l", holder -> msgpack LeaseRow
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from broker.replicated.pop_table import (
    U62,
    RunKey,
    RunRow,
    queue_key,
    run_row,
    runs_of_holder,
    set_time,
)
from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.keys import TOPIC_ID
from store.state.state_store import StateStore
from store.state.write_batch import WriteBatch

HOLDER_BYTES: Final = 16
RUNS_PER_COMMAND_MAX: Final = 4096
HOLDERS_PER_COMMAND_MAX: Final = 1024
_ROWS_MAX: Final = 1 << 30

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Holder = Annotated[bytes, msgspec.Meta(min_length=HOLDER_BYTES, max_length=HOLDER_BYTES)]


class LeasedRun(msgspec.Struct, frozen=True, array_like=True):
    """The key of the messages that one pop took from one queue, for use in a lease."""

    group: _Name
    topic: _Name
    queue_id: Annotated[int, msgspec.Meta(ge=0, le=0x7FFF_FFFF)]
    key: RunKey


class Lease(msgspec.Struct, frozen=True, array_like=True):
    """The creation or renewal of one consumer's lease.

    Attributes:
        holder: The consumer; see `holder_of`.
        seen_by: The replica that the consumer is connected to.
        until_ms: The expiry time. An earlier time than the stored one is ignored.
        runs: The popped messages to add to the lease, by pop and queue.
    """

    holder: _Holder
    seen_by: str
    until_ms: U62
    runs: list[LeasedRun] = []


class RenewLeases(msgspec.Struct, frozen=True, array_like=True):
    """Command that creates or renews leases, which keep popped messages invisible.

    A *run* is the messages that one pop took from one queue. Result: a tuple of the runs added to
    each lease.

    Attributes:
        longest_ms: How long an added run may stay invisible, counted from `group_ms`.
        leases: The leases.
        group_ms: The broker group's replicated clock. If 0, `longest_ms` is counted from each run's
            pop time.
    """

    longest_ms: U62
    leases: list[Lease]
    group_ms: U62 = 0


class EndedLease(msgspec.Struct, frozen=True, array_like=True):
    """A lease to end, with the expiry time that it had when the leader decided to end it."""

    holder: _Holder
    until_ms: U62


class EndLeases(msgspec.Struct, frozen=True, array_like=True):
    """Command that ends pop consumers' leases, so their unacked messages are redelivered.

    A lease that was renewed after the command was proposed does not end. Messages are released in
    runs: a run is the messages that one pop took from one queue. One command releases a limited
    number of runs; a later command releases the rest. Applying the command returns the sorted IDs
    of the affected topics.

    Attributes:
        now_ms: The time at which the messages become visible.
        leases: The leases of consumers that are gone.
        returned: Runs that never reached their consumer.
    """

    now_ms: U62
    leases: list[EndedLease]
    returned: list[LeasedRun] = []


class LeaseRow(msgspec.Struct, frozen=True, array_like=True):
    """The expiry time of a lease, and the replica that renewed it last."""

    until_ms: int
    seen_by: str


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LeaseRow).decode


def holder_of(client_id: str) -> bytes:
    """Return the fixed-length key that identifies a client as a lease holder."""
    return hashlib.blake2b(client_id.encode(), digest_size=HOLDER_BYTES).digest()


# --- reading --------------------------------------------------------------------------------------


def lease_row(rows: RowReader, holder: bytes) -> LeaseRow | None:
    """Return a consumer's lease, or None."""
    raw = rows.get(POP, b"l" + holder)
    return None if raw is None else _decode(raw)


def leased_row(store: StateStore, run: LeasedRun) -> RunRow | None:
    """Return the row of a run, or None if none of its messages is unacknowledged."""
    topic = store.topic(run.topic)
    if topic is None:
        return None
    return run_row(store.rows, queue_key(run.group, topic.topic_id, run.queue_id), run.key)


def all_leases(rows: RowReader) -> list[tuple[bytes, LeaseRow]]:
    """Return all leases as (holder, row) pairs."""
    return [(key[1:], _decode(raw)) for key, raw in rows.scan(POP, b"l")]


# --- applying -------------------------------------------------------------------------------------


def apply_renew(batch: WriteBatch, command: RenewLeases) -> tuple[int, ...]:
    """Add popped messages to their consumers' leases, and extend the leases' expiry times."""
    return tuple(_renew(batch, lease, command) for lease in command.leases)


def _renew(batch: WriteBatch, lease: Lease, command: RenewLeases) -> int:
    rows = batch.rows
    taken = 0
    for run in lease.runs:
        queue = _queue_of(batch, run)
        held = None if queue is None else run_row(rows, queue, run.key)
        if queue is not None and held is not None:
            begin_ms = command.group_ms or run.key.pop_ms
            until_ms = max(held.until_ms, begin_ms + command.longest_ms)
            set_time(rows, queue, run.key, until_ms, lease.holder)
            taken += 1
    raw = rows.get(POP, b"l" + lease.holder)
    if raw is None and not taken:
        return 0  # all its messages are already acknowledged
    until_ms = lease.until_ms if raw is None else max(lease.until_ms, _decode(raw).until_ms)
    rows.put(POP, b"l" + lease.holder, _encode(LeaseRow(until_ms, lease.seen_by)))
    return taken


def apply_end(batch: WriteBatch, command: EndLeases) -> tuple[int, ...]:
    """End leases and make their messages visible, up to a fixed amount of work per command."""
    rows = batch.rows
    topics: set[int] = set()
    for run in command.returned:
        queue = _queue_of(batch, run)
        if queue is not None and set_time(rows, queue, run.key, command.now_ms, b""):
            topics.add(TOPIC_ID.unpack_from(queue)[0])
    left = RUNS_PER_COMMAND_MAX
    for ended in command.leases:
        raw = rows.get(POP, b"l" + ended.holder)
        if raw is None or _decode(raw).until_ms != ended.until_ms:
            continue
        # Read one extra run to find out whether any will remain.
        runs = runs_of_holder(rows, ended.holder, limit=left + 1)
        for queue, key in runs[:left]:
            set_time(rows, queue, key, command.now_ms, b"")
            topics.add(TOPIC_ID.unpack_from(queue)[0])
        if len(runs) > left:
            break
        left -= len(runs)
        rows.delete(POP, b"l" + ended.holder)
    return tuple(sorted(topics))


def stop_renewals(rows: RowChanges) -> None:
    """Make all leased messages visible when their lease expires, even if their consumer lives."""
    for key, raw in rows.scan(POP, b"l", limit=_ROWS_MAX):
        for queue, run_key in runs_of_holder(rows, key[1:], limit=_ROWS_MAX):
            if (run := run_row(rows, queue, run_key)) is not None:
                set_time(rows, queue, run_key, min(run.until_ms, _decode(raw).until_ms), b"")
        rows.delete(POP, key)


def _queue_of(batch: WriteBatch, run: LeasedRun) -> bytes | None:
    topic = batch.topic(run.topic)
    return None if topic is None else queue_key(run.group, topic.topic_id, run.queue_id)
