"""The recent joins and leaves of consumer group members, as one replica saw them. No I/O.

The history is neither replicated nor stored. Remoting clients send heartbeats to all replicas, so
a new leader has usually seen the same events.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from broker.messages.shared_table import SharedTable, TeamOf, no_team
from dledger.member_events import Change, MemberEvent, MemberHistory

EVENTS_PER_GROUP_MAX: Final = 200
EVENTS_MAX: Final = 50_000


@dataclass(slots=True)
class _Group:
    since_ms: int
    events: deque[MemberEvent] = field(default_factory=deque)


class MemberHistories:
    """The bounded histories of all consumer groups, shared fairly among teams."""

    def __init__(self, wall_ms: Callable[[], int], team_of: TeamOf = no_team) -> None:
        self._wall_ms = wall_ms
        self._since_ms = wall_ms()  # a group without an entry has had no event since then
        self._groups = SharedTable[str, _Group](team_of=team_of)
        self._count = 0

    def record(
        self, group: str, change: Change, client_id: str, address: str, joined_ms: int = 0
    ) -> int:
        """Record an event, and return its time."""
        now_ms = self._wall_ms()
        entry = self._groups.get(group) or _Group(self._since_ms)
        self._groups.put(group, group, entry)
        entry.events.append(MemberEvent(now_ms, change, client_id, address, joined_ms or now_ms))
        self._count += 1
        if len(entry.events) > EVENTS_PER_GROUP_MAX:
            entry.since_ms = entry.events.popleft().at_ms
            self._count -= 1
        if self._count > EVENTS_MAX:
            evicted = self._groups.evict()
            self._count -= len(evicted.events)
            self._since_ms = max(self._since_ms, evicted.events[-1].at_ms)
        return now_ms

    def of(self, group: str) -> MemberHistory:
        """Return a consumer group's history."""
        entry = self._groups.get(group) or _Group(self._since_ms)
        return MemberHistory(entry.since_ms, list(entry.events))

    def forget(self, groups: Iterable[str]) -> None:
        """Drop the histories of deleted consumer groups."""
        for group in groups:
            self._count -= len(self.of(group).events)
            self._groups.discard(group)
