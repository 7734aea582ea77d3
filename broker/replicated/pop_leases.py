"""Popped messages that are out for as long as their consumer lives. Pure.

A consumer may leave it to the broker to keep its messages from others while it works on them. What
it then has is its *hold*: some runs, and a time until which it is believed to live. Its signs of
life move that one time, however much it holds, and leave every receipt handle as it is. When the
time is over, or the consumer is known to be gone, what it holds is visible to others.

It is all in these rows, so a new leader goes on where the one before has stopped. Only whoever has
given messages to a consumer knows that they have arrived: so a pop gives them out for a time, like
any other, and a moment later they are taken into the hold.

Rows in `pop`, beside those of `pop_rows`:

    "l", holder -> msgpack HoldRow
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from broker.replicated.pop_table import U62, RunKey, queue_key, run_row, runs_of_holder, set_time
from store.state.feature_tables import POP, RowReader
from store.state.keys import TOPIC_ID
from store.state.write_batch import WriteBatch

HOLDER_BYTES: Final = 16
RUNS_PER_COMMAND_MAX: Final = 4096
HOLDERS_PER_COMMAND_MAX: Final = 1024

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Holder = Annotated[bytes, msgspec.Meta(min_length=HOLDER_BYTES, max_length=HOLDER_BYTES)]


class HeldRun(msgspec.Struct, frozen=True, array_like=True):
    """A run by name."""

    group: _Name
    topic: _Name
    queue_id: Annotated[int, msgspec.Meta(ge=0, le=0x7FFF_FFFF)]
    key: RunKey


class Hold(msgspec.Struct, frozen=True, array_like=True):
    """A consumer that lives.

    Attributes:
        holder: See `holder_of`.
        seen_by: The replica that knows it.
        until_ms: Until when it is believed to live; never earlier than was said before.
        runs: What it has got, beside what it holds already.
    """

    holder: _Holder
    seen_by: str
    until_ms: U62
    runs: list[HeldRun] = []


class HoldRuns(msgspec.Struct, frozen=True, array_like=True):
    """Keeps messages for consumers. Result: how many runs were taken into each hold; a tuple.

    Attributes:
        longest_ms: For how long a run may be out at most, from now on.
        holds: The consumers.
        group_ms: The group clock; 0 before there is one, and then from its pop on.
    """

    longest_ms: U62
    holds: list[Hold]
    group_ms: U62 = 0


class EndedHold(msgspec.Struct, frozen=True, array_like=True):
    """A consumer that is gone; `until_ms` as its row said when that was found."""

    holder: _Holder
    until_ms: U62


class EndHolds(msgspec.Struct, frozen=True, array_like=True):
    """Makes visible what consumers had. Result: the topics' ids, ascending; a tuple.

    A hold that was prolonged meanwhile stays. One of more runs than an entry may move stays as
    well, for the next one to go on.

    Attributes:
        now_ms: From when on it is visible.
        holds: Of consumers that are gone.
        returned: Runs that did not arrive.
    """

    now_ms: U62
    holds: list[EndedHold]
    returned: list[HeldRun] = []


class HoldRow(msgspec.Struct, frozen=True, array_like=True):
    """Until when a consumer is believed to live, and which replica said so last."""

    until_ms: int
    seen_by: str


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(HoldRow).decode


def holder_of(client_id: str) -> bytes:
    """Returns the name under which a client holds messages: short, whatever its id is."""
    return hashlib.blake2b(client_id.encode(), digest_size=HOLDER_BYTES).digest()


# --- reading --------------------------------------------------------------------------------------


def hold_row(rows: RowReader, holder: bytes) -> HoldRow | None:
    """Returns a consumer's hold, None if it has none."""
    raw = rows.get(POP, b"l" + holder)
    return None if raw is None else _decode(raw)


def all_holds(rows: RowReader) -> list[tuple[bytes, HoldRow]]:
    """Returns every hold with its holder."""
    return [(key[1:], _decode(raw)) for key, raw in rows.scan(POP, b"l")]


# --- applying -------------------------------------------------------------------------------------


def apply_hold(batch: WriteBatch, command: HoldRuns) -> tuple[int, ...]:
    """Takes runs into holds and prolongs these."""
    return tuple(_hold(batch, hold, command) for hold in command.holds)


def _hold(batch: WriteBatch, hold: Hold, command: HoldRuns) -> int:
    rows = batch.rows
    taken = 0
    for run in hold.runs:
        queue = _queue_of(batch, run)
        held = None if queue is None else run_row(rows, queue, run.key)
        if queue is not None and held is not None:
            begin_ms = command.group_ms or run.key.pop_ms
            until_ms = max(held.until_ms, begin_ms + command.longest_ms)
            set_time(rows, queue, run.key, until_ms, hold.holder)
            taken += 1
    raw = rows.get(POP, b"l" + hold.holder)
    if raw is None and not taken:
        return 0  # it was done with everything sooner
    until_ms = hold.until_ms if raw is None else max(hold.until_ms, _decode(raw).until_ms)
    rows.put(POP, b"l" + hold.holder, _encode(HoldRow(until_ms, hold.seen_by)))
    return taken


def apply_end(batch: WriteBatch, command: EndHolds) -> tuple[int, ...]:
    """Ends holds, as far as one entry may."""
    rows = batch.rows
    topics: set[int] = set()
    for run in command.returned:
        queue = _queue_of(batch, run)
        if queue is not None and set_time(rows, queue, run.key, command.now_ms, b""):
            topics.add(TOPIC_ID.unpack_from(queue)[0])
    left = RUNS_PER_COMMAND_MAX
    for ended in command.holds:
        raw = rows.get(POP, b"l" + ended.holder)
        if raw is None or _decode(raw).until_ms != ended.until_ms:
            continue
        # One more than may be moved, to know whether these are all.
        runs = runs_of_holder(rows, ended.holder, limit=left + 1)
        for queue, key in runs[:left]:
            set_time(rows, queue, key, command.now_ms, b"")
            topics.add(TOPIC_ID.unpack_from(queue)[0])
        if len(runs) > left:
            break
        left -= len(runs)
        rows.delete(POP, b"l" + ended.holder)
    return tuple(sorted(topics))


def _queue_of(batch: WriteBatch, run: HeldRun) -> bytes | None:
    topic = batch.topic(run.topic)
    return None if topic is None else queue_key(run.group, topic.topic_id, run.queue_id)
