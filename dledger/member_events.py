"""Joins and leaves of a consumer group's members, and the restart loops that they show. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from itertools import takewhile
from typing import Final

from msgspec import Struct

LOOP_RUNS_MIN: Final = 3
RUN_MAX_MS: Final = 300_000  # a longer membership is no part of a loop
PAUSE_MAX_MS: Final = 360_000  # Kubernetes waits up to 5 minutes before a restart
STABLE_MIN_MS: Final = 10_000


class Change(StrEnum):
    """A join, or the way in which a member left."""

    JOINED = "joined"
    CLOSED = "closed"  # it unregistered
    DISCONNECTED = "disconnected"  # its connection ended first, as after a crash
    EXPIRED = "expired"  # its heartbeats stopped, though its connection stayed open


class MemberEvent(Struct, frozen=True, rename="camel"):
    """A client's join or leave.

    Attributes:
        at_ms: The time of the event, in ms since the epoch.
        change: `joined`; `closed` if the client unregistered; `disconnected` if its connection
            ended first, as after a crash; or `expired` if its heartbeats stopped.
        client_id, address: The client.
        joined_ms: When this membership began.
    """

    at_ms: int
    change: str
    client_id: str
    address: str
    joined_ms: int

    @property
    def stayed_ms(self) -> int | None:
        """How long the client was a member, or None for a join."""
        return None if self.change == Change.JOINED else max(0, self.at_ms - self.joined_ms)


class MemberHistory(Struct, frozen=True, rename="camel"):
    """The recent joins and leaves of a consumer group, as one replica saw them.

    Attributes:
        since_ms: The time after which no event is missing.
        events: Oldest first.
    """

    since_ms: int
    events: list[MemberEvent] = []


def fullest(histories: Iterable[MemberHistory | None]) -> MemberHistory | None:
    """Return the history with the most events. Members join all broker groups of their topics."""
    known = [each for each in histories if each is not None]
    return max(known, key=lambda each: (len(each.events), -each.since_ms), default=None)


def short_runs(history: MemberHistory, now_ms: int) -> list[MemberEvent]:
    """Return the leaves of the latest short memberships that followed each other, newest first.

    Overlapping memberships count once, so the failure of a host with many members is no series.
    """
    runs: list[MemberEvent] = []
    next_ms = now_ms
    for event in reversed(history.events):
        if event.stayed_ms is None or event.at_ms > next_ms:
            continue
        if event.stayed_ms > RUN_MAX_MS or next_ms - event.at_ms > PAUSE_MAX_MS:
            break
        runs.append(event)
        next_ms = event.joined_ms
    return runs


def crash_loop(history: MemberHistory, now_ms: int) -> list[MemberEvent]:
    """Return the crashes of an ongoing crash loop, newest first, or nothing.

    A loop ends when a member closes, or stays twice as long as any of those that crashed.
    """
    runs = short_runs(history, now_ms)
    crashes = list(takewhile(lambda event: event.change != Change.CLOSED, runs))
    if len(crashes) < LOOP_RUNS_MIN:
        return []
    stable_ms = max(STABLE_MIN_MS, *(2 * (event.stayed_ms or 0) for event in crashes))
    last = history.events[-1]
    return [] if last.change == Change.JOINED and now_ms - last.at_ms > stable_ms else crashes
