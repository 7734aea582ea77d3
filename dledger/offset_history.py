"""The history of a consumer group's offset in one queue. No I/O.

A committed offset does not say how it got past a message. The history does, with two sorts of
events:

* A *period* (`CONSUMED`, `UNTRACKED`) lasts from its `start` until the next period or reset.
* Every other event covers the offsets from `start` up to, but excluding, `end`.

Events are added only when the way in which the offset moves changes, not with each commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dledger.model import QueueOffset

EVENTS_MAX: Final = 32  # per consumer group and queue
_SEQUEL_MS: Final = 10_000
# The remark of a PULL_OFFSET_MOVED response if the consumer may keep its later messages.
SKIP_REMARK: Final = "OFFSET_SKIPPED"
RESET_REMARK: Final = "OFFSET_RESET"  # that after any other reset, or after a forced switch


class EventKind(StrEnum):
    """The ways in which an offset moves."""

    STARTED = "started"  # the group's first offset
    CONSUMED = "consumed"  # members acknowledge messages, or the broker's filter rejects them
    UNTRACKED = "untracked"  # commits that prove nothing about messages; `detail` says why
    RESET = "reset"
    SKIPPED = "skipped"  # an operator skipped one message
    DISCARDED = "discarded"  # an operator cancelled or purged jobs; `detail` says which
    DELETED = "deleted"  # retention deleted unconsumed messages
    TRIMMED = "trimmed"  # retries or dead letters were deleted; the newest was stored at `at_ms`


class OffsetEvent(Struct, frozen=True, array_like=True):
    """An event in the history.

    Attributes:
        kind: An `EventKind`. Readers must treat a kind that they do not know as `UNTRACKED`.
        at_ms: The leader's wall clock time.
        start, end: The offset before and after the event. A period has no `end`.
        delivered: Messages below this offset may have been delivered before the event.
        detail: The filter expression of a `CONSUMED` period, or the cause of an `UNTRACKED` one.
        is_sql: Whether the filter expression is SQL, rather than tags.
        ttl_ms: The topic's time to live during a `CONSUMED` period, or 0.
        acked: How many of the messages that a `RESET` passed were popped and acknowledged already.
            For `DISCARDED`, how many messages in the range were not discarded.
    """

    kind: str
    at_ms: int
    start: QueueOffset = 0
    end: QueueOffset = 0
    delivered: QueueOffset = 0
    detail: str = ""
    is_sql: bool = False
    ttl_ms: int = 0
    acked: int = 0

    @property
    def is_period(self) -> bool:
        """Whether the event describes the offset's further movement."""
        return self.kind not in _RANGES

    @property
    def ends_period(self) -> bool:
        """Whether the event ends the period before it."""
        return self.is_period or self.kind in (EventKind.STARTED, EventKind.RESET)


_RANGES: Final = frozenset(EventKind) - {EventKind.CONSUMED, EventKind.UNTRACKED}


def appended(history: Sequence[OffsetEvent], event: OffsetEvent) -> list[OffsetEvent]:
    """Return a history with one more event, and without the oldest one beyond `EVENTS_MAX`."""
    events = list(history)
    current = next((each for each in reversed(events) if each.ends_period), None)
    if event.is_period and current is not None and _manner(current) == _manner(event):
        return events  # a new leader does not know the open period
    last = events[-1] if events else None
    if last is not None and last.kind == event.kind:
        is_continued = event.kind == EventKind.DELETED and last.end == event.start
        if is_continued or event.kind == EventKind.TRIMMED:
            event = replace(event, start=events.pop().start)
        elif event.kind == EventKind.DISCARDED and _is_sequel(event, last):
            event = replace(event, start=events.pop().start, acked=last.acked + event.acked)
    events.append(event)
    if len(events) > EVENTS_MAX:
        oldest, second = events[:2]
        if oldest.is_period and not second.ends_period:
            # The period may still be open. Keep it, but not for the offsets that `second` covers.
            events[:2] = [replace(oldest, start=max(oldest.start, second.end))]
        else:
            del events[0]
    return events


def _is_sequel(event: OffsetEvent, last: OffsetEvent) -> bool:
    is_soon = event.at_ms - last.at_ms < _SEQUEL_MS
    return is_soon and (last.end, last.detail) == (event.start, event.detail)


def _manner(event: OffsetEvent) -> tuple[object, ...]:
    return event.kind, event.detail, event.is_sql, event.ttl_ms


def passages(history: Sequence[OffsetEvent], offset: int) -> list[OffsetEvent]:
    """Return the events by which the group got past a message, oldest first.

    The group must be past the message now. There are several events if it was reset to an earlier
    offset, and none if the history does not reach back far enough.
    """
    found: list[OffsetEvent] = []
    period: OffsetEvent | None = None  # the open period, if it began at or before the message
    is_discarded = False  # without a reset, a later period passes the job and does not deliver it
    for event in history:
        if event.kind == EventKind.RESET and event.end <= offset:
            is_discarded = False
        if event.ends_period and not is_discarded:
            if period is not None and offset < event.start:
                found.append(period)
            period = event if event.is_period and event.start <= offset else None
        if not event.is_period and event.start <= offset < event.end:
            found.append(event)
            period = None
            is_discarded |= event.kind == EventKind.DISCARDED
    return found if period is None else [*found, period]
