"""The age of log segments, measured by the broker group's replicated clock.

The leader replicates this *group clock* (`broker.replicated.group_clock`) periodically and after
each sealed segment, together with the offset up to which its log is complete. Any replica can thus
tell by when each of its own segments was complete, regardless of the timestamps in the messages.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from broker.context import BrokerContext
from broker.disk.stores import Stores
from broker.interfaces import LogView
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.group_clock import (
    TimeSeen,
    clock_ms,
    complete_by,
    complete_since,
    first_mark,
    newest_mark,
)
from broker.replicated.messages_command import stored_at_ms
from broker.replicated.state_machine import messages_of
from store.log.segment import SegmentRange

ENTRIES_SCANNED_MAX: Final = 32
_NEAR: Final = 10_000
# Elapsed time that is not replicated is lost if all replicas stop at once.
TIME_INTERVAL_MS: Final = 60_000
_SETBACK_MAX_MS: Final = 1000
EXACT_MARKS_MAX: Final = 5000  # periodic marks within the cluster's retention
MARKS_PER_RETENTION: Final = 20  # a topic's messages outlive its own retention by at most 5%


class DatedSegment(NamedTuple):
    """A sealed segment and the store time of its newest message, or None if unknown.

    The time is a reading of the broker group's replicated clock or, before that clock is in use,
    the message's timestamp.
    """

    facts: SegmentRange
    newest_ms: int | None


def before_marks(segments: Sequence[DatedSegment], begun_ms: int) -> list[DatedSegment]:
    """Date the segments written before the broker group's replicated clock started. No I/O.

    The newest segment is dated at the clock's start, and timestamps give only the relative age of
    the others. A timestamp below an earlier one came from a slow clock and is ignored.

    Args:
        segments: Segments dated by message timestamps, oldest first.
        begun_ms: The time at which the group clock started.
    """
    stamps = (-1 if segment.newest_ms is None else segment.newest_ms for segment in segments)
    highest = list(accumulate(stamps, max))
    return [
        DatedSegment(segment.facts, begun_ms - (highest[-1] - stamp) if stamp >= 0 else None)
        for segment, stamp in zip(segments, highest, strict=True)
    ]


def newest_stamp(log: LogView) -> int | None:
    """Return the timestamp of the newest message, or None if no recent entry has messages."""
    return _stamp_before(log, log.last_index, max(log.first_index, log.last_index - _NEAR + 1))


def _stamp_before(log: LogView, last: int, first: int) -> int | None:
    for index in range(last, first - 1, -1):
        for entry in log.read_entries(index, 1, 1):
            messages = messages_of(entry.body)
            if messages is not None:
                return stored_at_ms(messages)
    return None


class SegmentAges:
    """Calculator of the ages of the leader's sealed segments."""

    def __init__(self, context: BrokerContext, stores: Stores) -> None:
        self._context = context
        self._stores = stores
        # Cache by base offset, valid for one term: a leader's sealed segments never change.
        self._newest_ms: dict[int, int | None] = {}
        self._term = 0
        self._marked_count = 0  # see `replicate_time`
        self._dated_ms = 0  # the wall clock time of this replica's latest mark

    async def replicate_time(self, retentions: Sequence[int], message_count: int) -> None:
        """Replicate the broker group's clock and how far the log is complete, if that is due.

        Args:
            retentions: The cluster's retention, followed by the topics' own, in ms.
            message_count: The number of messages ever stored in topics with their own retention.
                These topics expire message by message, so their part of the log is dated often.
        """
        log, rows = self._stores.log, self._stores.store.rows
        now_ms, held_ms = self._context.group_clock.now_ms(), clock_ms(rows)
        complete = max((facts.end for facts in log.segments()), default=0)
        marked_ms = complete_since(rows, max(0, newest_mark(rows))) or 0
        is_exact = (
            len(retentions) > 1
            and message_count != self._marked_count
            and now_ms - marked_ms >= min(retentions[1:]) // MARKS_PER_RETENTION
        )
        # Any message may get a time to live, which must end although its segment is never sealed.
        is_stale = self._thins_marks and now_ms - marked_ms >= max(
            TIME_INTERVAL_MS, retentions[0] // EXACT_MARKS_MAX
        )
        if is_exact or is_stale:
            complete = log.offset_end
        due_ms = min(TIME_INTERVAL_MS, max(1000, min(retentions) // 50))
        is_due = held_ms is None or now_ms - held_ms >= due_ms or self._lacks_date()
        if is_due or complete > newest_mark(rows):
            with self._context.tasks.health.attempt("group-clock"):
                await self.mark(complete, retentions)
                if is_exact:
                    self._marked_count = message_count

    async def mark(self, complete: int, retentions: Sequence[int]) -> None:
        """Replicate the clock, and that the log is now complete up to a physical offset.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        store, now_ms = self._stores.store, self._context.group_clock.now_ms()
        if self._thins_marks:
            gone = complete_by(store.rows, now_ms - retentions[0]) - 1
        else:
            gone = min(store.retained_offset, complete_by(store.rows, now_ms - max(retentions)) - 1)
        wall_ms = self._context.clock.wall_ms() if store.level >= Level.DATA_IN_LOG else 0
        command = TimeSeen(now_ms, complete, max(0, gone), wall_ms)
        await self._context.raft.submit(encode_entry(command))
        self._dated_ms = wall_ms

    def _lacks_date(self) -> bool:
        """Return whether a restore to a point in time needs a new reading of the wall clock.

        Other entries do not replace it. Leases advance the group clock without a date, and the
        store times of messages stand still after the wall clock has gone back.
        """
        if self._stores.store.level < Level.DATA_IN_LOG:
            return False
        newest_ms = max(self._dated_ms, self._context.appender.store_timestamp_ms)
        wall_ms = self._context.clock.wall_ms()
        return not newest_ms - _SETBACK_MAX_MS <= wall_ms < self._dated_ms + TIME_INTERVAL_MS

    @property
    def _thins_marks(self) -> bool:
        return self._stores.store.level >= Level.DATA_IN_LOG

    def dated(self) -> list[DatedSegment]:
        """Return the sealed segments with the store time of each one's newest message."""
        rows = self._stores.store.rows
        first, begun_ms = first_mark(rows)
        dated, unmarked = [], []
        for facts in self._stores.log.segments():
            if facts.end <= first:
                unmarked.append(facts)
            else:
                dated.append(DatedSegment(facts, complete_since(rows, facts.end)))
        if unmarked:
            dated = before_marks(self._stamped(unmarked), begun_ms) + dated
        return dated

    def _stamped(self, segments: Sequence[SegmentRange]) -> list[DatedSegment]:
        """Return sealed segments with the timestamp of each one's last message."""
        term = self._context.raft.term
        if term != self._term:
            self._newest_ms.clear()
            self._term = term
        known = self._newest_ms
        self._newest_ms = {
            facts.base: known[facts.base] if facts.base in known else self._look_up(facts)
            for facts in segments
        }
        return [DatedSegment(facts, self._newest_ms[facts.base]) for facts in segments]

    def _look_up(self, facts: SegmentRange) -> int | None:
        first = max(facts.first_index, facts.last_index - ENTRIES_SCANNED_MAX + 1)
        return _stamp_before(self._stores.log, facts.last_index, first)
