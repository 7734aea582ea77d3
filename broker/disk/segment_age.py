"""How old the files of the log are, by the group clock. See `broker.replicated.group_clock`.

The leader has the group note up to where its log is complete whenever another segment is, and how
much time has passed. So every replica can tell of each of its own segments since when it is
complete at the latest, whatever clocks have stamped its messages.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from broker.context import FATAL_ERRORS, BrokerContext
from broker.disk.stores import Stores
from broker.interfaces import LogView
from broker.replicated.commands import encode_entry
from broker.replicated.group_clock import (
    TimeSeen,
    clock_ms,
    complete_since,
    first_mark,
    newest_mark,
)
from broker.replicated.messages_command import stored_at_ms
from broker.replicated.state_machine import messages_of
from dledger.errors import DLedgerError
from store.log.segment import SegmentFacts

logger = logging.getLogger(__name__)

ENTRIES_LOOKED_AT: Final = 32
_NEAR: Final = 10_000
# What is not noted is lost when all replicas end at once.
NOTE_TIME_MS: Final = 60_000


class DatedSegment(NamedTuple):
    """A sealed segment and when its newest message was stored, None if it holds none.

    By the group clock; before there is one, by the stamp of the message.
    """

    facts: SegmentFacts
    newest_ms: int | None


def before_marks(segments: Sequence[DatedSegment], begun_ms: int) -> list[DatedSegment]:
    """Returns segments from before the group clock, dated by it. Pure.

    Stamps only say how much older than the newest one each is; the newest counts as stored when the
    clock began. A stamp lower than an earlier one is of a clock that was behind.

    Args:
        segments: With the stamps of their messages, the oldest first.
        begun_ms: When the clock began.
    """
    stamps = (-1 if segment.newest_ms is None else segment.newest_ms for segment in segments)
    highest = list(accumulate(stamps, max))
    return [
        DatedSegment(segment.facts, begun_ms - (highest[-1] - stamp) if stamp >= 0 else None)
        for segment, stamp in zip(segments, highest, strict=True)
    ]


def newest_stamp(log: LogView) -> int | None:
    """Returns when the newest message was stored, as its stamp says; None if none is near."""
    return _stamp_before(log, log.last_index, max(log.first_index, log.last_index - _NEAR + 1))


def _stamp_before(log: LogView, last: int, first: int) -> int | None:
    for index in range(last, first - 1, -1):
        for entry in log.read_entries(index, 1, 1):
            messages = messages_of(entry.body)
            if messages is not None:
                return stored_at_ms(messages)
    return None


class SegmentAges:
    """Dates the sealed segments of a leader."""

    def __init__(self, context: BrokerContext, stores: Stores) -> None:
        self._context = context
        self._stores = stores
        # By base offset. While a replica leads, its sealed segments never change: so for one term.
        self._newest_ms: dict[int, int | None] = {}
        self._term = 0

    async def note_time(self, retention_ms: int) -> None:
        """Has the group note how much time has passed, and which segments are complete."""
        store, now_ms = self._stores.store, self._context.group_clock.now_ms()
        complete = max((facts.end for facts in self._stores.log.segments()), default=0)
        due_ms = min(NOTE_TIME_MS, max(1000, retention_ms // 50))
        held_ms = clock_ms(store.rows)
        if held_ms is None or now_ms - held_ms >= due_ms or complete > newest_mark(store.rows):
            command = TimeSeen(now_ms, complete, store.retained_offset)
            try:
                await self._context.raft.submit(encode_entry(command))
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                logger.info("the group's clock was not stored, trying again later: %s", error)

    def dated(self) -> list[DatedSegment]:
        """Returns the sealed segments and when the newest message of each was stored."""
        if not self._context.group_clock.runs:
            return self._stamped()
        rows = self._stores.store.rows
        first, begun_ms = first_mark(rows)
        dated, unmarked = [], []
        for facts in self._stores.log.segments():
            if facts.end <= first:
                unmarked.append(facts)
            else:
                dated.append(DatedSegment(facts, complete_since(rows, facts.end)))
        if unmarked:
            dated = before_marks(self._stamped()[: len(unmarked)], begun_ms) + dated
        return dated

    def _stamped(self) -> list[DatedSegment]:
        """Returns the sealed segments with the stamp of the last message of each."""
        term = self._context.raft.term
        if term != self._term:
            self._newest_ms.clear()
            self._term = term
        known, segments = self._newest_ms, self._stores.log.segments()
        self._newest_ms = {
            facts.base: known[facts.base] if facts.base in known else self._look_up(facts)
            for facts in segments
        }
        return [DatedSegment(facts, self._newest_ms[facts.base]) for facts in segments]

    def _look_up(self, facts: SegmentFacts) -> int | None:
        first = max(facts.first_index, facts.last_index - ENTRIES_LOOKED_AT + 1)
        return _stamp_before(self._stores.log, facts.last_index, first)
