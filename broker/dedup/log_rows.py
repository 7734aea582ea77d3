"""Reading of the deduplication ids that the log holds. See `broker.replicated.id_ranges`."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Final, NamedTuple

from broker.context import BrokerContext
from broker.interfaces import LogView
from broker.replicated import id_ranges
from broker.replicated.attached_commands import decode_attached
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.dedup_table import (
    ATTACHED_IDS,
    DIGEST_BYTES,
    IdRow,
    attached_row,
    split_digests,
)
from broker.replicated.state_machine import Entry
from store.state.feature_tables import RowReader

ENTRIES_PER_READ: Final = 256
BYTES_PER_READ: Final = 512 * 1024
READS_PER_CALL: Final = 256
SEARCHES_MAX: Final = 16


class LoggedRow(NamedTuple):
    """A row, and whether it was moved or imported rather than attached to its messages."""

    row: IdRow
    is_copy: bool


def rows_of(entry: Entry, state: RowReader) -> Iterator[LoggedRow]:
    """Yield the rows that took effect when an entry was applied."""
    type_ = entry.body[0]
    if type_ == CommandType.MESSAGES_WITH_COMMANDS:
        for attached in decode_attached(entry.body)[0]:
            if attached.kind == ATTACHED_IDS:
                row, carrier = attached_row(attached), attached.topic_id
                if row.topic_id == carrier or not id_ranges.is_void(state, entry.index, carrier):
                    yield LoggedRow(row, is_copy=False)
    elif type_ == CommandType.COMPLETE_INPUT:
        for attached in decode_entry(entry.body).decoded():
            if attached.kind == ATTACHED_IDS:
                yield LoggedRow(attached_row(attached), is_copy=False)
    elif type_ in (CommandType.PUT_DEDUP_IDS, CommandType.MOVE_DEDUP_IDS):
        for row in decode_entry(entry.body).rows:
            yield LoggedRow(row, is_copy=True)


class EntryRows:
    """The rows of one entry. For a few lookups, searching is cheaper than building a table."""

    def __init__(self, rows: Sequence[LoggedRow]) -> None:
        self.pointers = [each.row for each in rows if each.row.is_pointer]
        self._rows = [each for each in rows if not each.row.is_pointer]
        self._lookup_count = 0
        digests = [each.row.digests for each in self._rows]
        self._digests = b"".join(digests)
        self._ends = list(accumulate(map(len, digests)))

    @property
    def id_count(self) -> int:
        """The number of ids in the rows."""
        return len(self._digests) // DIGEST_BYTES

    @cached_property
    def _by_digest(self) -> dict[bytes, LoggedRow]:
        rows = sorted(self._rows, key=lambda each: each.row.expires_ms)
        return {digest: each for each in rows for digest in split_digests(each.row.digests)}

    def get(self, digest: bytes) -> LoggedRow | None:
        """Return the row with a digest. Of two, the one that expires later counts."""
        self._lookup_count += 1
        if self._lookup_count > SEARCHES_MAX:
            return self._by_digest.get(digest)
        found, at = None, -1
        while (at := self._digests.find(digest, at + 1)) >= 0:
            each = self._rows[bisect_right(self._ends, at)]
            is_later = found is None or each.row.expires_ms >= found.row.expires_ms
            if at % DIGEST_BYTES == 0 and is_later:
                found = each
        return found


def keys_in(row: IdRow, keys: set[bytes]) -> set[bytes]:
    """Return those of some digests that a row has."""
    if len(keys) > SEARCHES_MAX:
        return keys.intersection(split_digests(row.digests))
    return {key for key in keys if key in row.digests}


def rows_at(context: BrokerContext, index: int) -> EntryRows:
    """Return the rows of an applied entry."""
    entries = context.log.read_entries(index, 1, 1)
    return EntryRows([each for entry in entries for each in rows_of(entry, context.store.rows)])


def is_live(context: BrokerContext, row: IdRow, index: int = 0) -> bool:
    """Return whether a row is within its window, has a topic, and is not void. Leader only.

    `index` is the row's log entry, or 0 for a state row.
    """
    return (
        row.expires_ms > context.group_clock.now_ms()
        and context.store.topic_by_id(row.topic_id) is not None
        and not (row.unique_keys and context.fence.voids_sends_at(index))
    )


def read_some(log: LogView, first: int, last: int) -> Sequence[Entry]:
    """Return as many entries of [first, last] as one iteration of the event loop may process."""
    return log.read_entries(first, min(ENTRIES_PER_READ, last + 1 - first), BYTES_PER_READ)


async def read_live_rows(
    context: BrokerContext, first: int, last: int, size_bytes: int
) -> tuple[list[IdRow], int]:
    """Return live rows of the entries from `first` to at most `last`, and the next entry to read.

    Reading stops after the entry with which the rows reach `size_bytes`, or after a bounded part of
    the log.

    Raises:
        RepairPendingError: The log is damaged.
    """
    rows: list[IdRow] = []
    for _ in range(READS_PER_CALL):
        if (first := max(first, context.log.first_index)) > last:
            break
        for entry in read_some(context.log, first, last):
            logged = rows_of(entry, context.store.rows)
            live = [row for row, _ in logged if is_live(context, row, entry.index)]
            rows += live
            first, size_bytes = entry.index + 1, size_bytes - sum(row.size_bytes for row in live)
            if size_bytes <= 0:
                return rows, first
        await asyncio.sleep(0)
    return rows, min(first, last + 1)


def index_at(log: LogView, physical_offset: int) -> int:
    """Return the index of the entry that contains an offset, or that will start there."""
    if physical_offset >= log.offset_end:
        return log.last_index + 1
    found = log.locate(physical_offset)
    return log.first_index if found is None else found[0]


def id_bytes_before(context: BrokerContext, end: int) -> int:
    """Estimate the size of the ids before an entry's offset. It is 0 only if there are none."""
    ranges = id_ranges.ranges(context.store.rows)
    return id_ranges.bytes_before(ranges, index_at(context.log, end)) if ranges else 0
