"""The bases that keep the queue offsets of a broker group's generations apart. No I/O.

A forced switch or a restore loses the end of the log, and the store assigns the queue offsets of
the lost messages again. Clients must never see one offset for two messages, so each generation has
a *base*, which `broker.reading.numbering` adds to all offsets. The first generation's base is 0.

A base exceeds the former one by the longest queue, by `GAP` for the lost messages, and by the
microseconds between the two generations. No queue grows by a message per microsecond, so the time
also separates generations that know nothing of each other. Offsets stay below 2**53, up to which
JavaScript's numbers are exact.

Rows in `offset_epochs`, each a u64. Requires `Level.GROUP_FILTERS`:

    "", topic id 0, queue id 4         -> the wall clock time of the latest generation
    "", topic id 0, queue id 14 + 2n   -> the base of generation n, from 1
    "", topic id 0, queue id 15 + 2n   -> the group clock at its beginning
    "#n" ("" for 0), topic id, queue id -> the queue's *kept end*, where generation n ended
"""

from __future__ import annotations

from itertools import count, takewhile
from typing import Final

from broker.replicated import group_clock
from broker.replicated.offset_resets import Key, put_epoch_row, read_epoch_row
from store.state.feature_tables import RowChanges, RowReader
from store.state.write_batch import WriteBatch

GAP: Final = 1_000_000
_BEGAN_MS: Final[Key] = ("", 0, 4)

type _Rows = RowReader | RowChanges


def bases(rows: _Rows) -> list[int]:
    """Return the base of each generation, oldest first."""
    return [0, *takewhile(bool, (read_epoch_row(rows, ("", 0, 14 + 2 * n)) for n in count(1)))]


def began_group_ms(rows: _Rows, generation: int) -> int:
    """Return the group clock at the beginning of a generation after the first."""
    return read_epoch_row(rows, ("", 0, 15 + 2 * generation))


def kept_end(rows: _Rows, generation: int, topic_id: int, queue_id: int) -> int:
    """Return the first offset in the store that a former generation may have used otherwise."""
    return read_epoch_row(rows, _end_key(generation, topic_id, queue_id))


def put_kept_end(rows: RowChanges, generation: int, queue: tuple[int, int], end: int) -> None:
    """Record where a generation has ended in a queue, given by topic ID and queue ID."""
    put_epoch_row(rows, _end_key(generation, *queue), end)


def add_generation(batch: WriteBatch, at_ms: int) -> None:
    """Store the base of a generation that begins at a wall clock time. See also `put_kept_end`."""
    rows, known = batch.rows, bases(batch.rows)
    longest = max((end for _, end in batch.queue_ends()), default=0)
    elapsed_ms = max(0, at_ms - read_epoch_row(rows, _BEGAN_MS))
    put_epoch_row(rows, _BEGAN_MS, read_epoch_row(rows, _BEGAN_MS) + elapsed_ms)
    put_epoch_row(rows, ("", 0, 14 + 2 * len(known)), known[-1] + longest + GAP + 1000 * elapsed_ms)
    put_epoch_row(rows, ("", 0, 15 + 2 * len(known)), group_clock.clock_ms(rows) or at_ms)


def _end_key(generation: int, topic_id: int, queue_id: int) -> Key:
    return f"#{generation}" if generation else "", topic_id, queue_id
