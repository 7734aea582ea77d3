"""The recent outcomes of each consumer group's messages, and their errors. No I/O.

Only the leader's memory has them, so a new leader starts empty. They inform, and decide nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from typing import Final

from broker.consumers.client_registry import ClientRegistry
from broker.messages.shared_table import SharedTable, TeamOf, no_team
from dledger.clock import Clock
from dledger.jobs import error_id, printable, printable_traceback
from dledger.remoting.bodies.jobs import INTERVAL_MS, JobError, Outcomes
from dledger.remoting.server import Connection

GROUPS_MAX: Final = 2000
ERRORS_MAX: Final = 2000  # of all groups
GROUP_ERRORS_MAX: Final = 50
INTERVALS_MAX: Final = 90
_RECENT_INTERVALS: Final = 6
_RECENT_MS: Final = 3_600_000


@dataclass(slots=True)
class GroupOutcomes:
    """The outcomes of one consumer group.

    Attributes:
        total: All of them.
        intervals: The latest intervals in which there were any.
        errors: By topic and error ID, the most recent last.
        sent_back: Failed or skipped messages that their consumers have yet to acknowledge.
    """

    total: Outcomes = field(default_factory=Outcomes)
    intervals: deque[Outcomes] = field(default_factory=lambda: deque(maxlen=INTERVALS_MAX))
    errors: dict[tuple[str, str], JobError] = field(default_factory=dict)
    sent_back: int = 0

    def recent(self, now_ms: int) -> list[Outcomes]:
        """Return the last minute in which the group was active, unless that is long ago."""
        latest = [*self.intervals][-_RECENT_INTERVALS:]
        return [each for each in latest if each.at_ms > now_ms - _RECENT_MS]


class JobStatistics:
    """A bounded record of outcomes. Call on the event loop."""

    def __init__(self, clock: Clock, team_of: TeamOf = no_team) -> None:
        self._clock = clock
        self._groups = SharedTable(GROUPS_MAX, team_of, self._evicted)
        self._error_count = 0

    def __iter__(self) -> Iterator[tuple[str, GroupOutcomes]]:
        return iter([*self._groups.items()])

    def of(self, group: str) -> GroupOutcomes:
        """Return a consumer group's outcomes, which the caller must not change."""
        return self._groups.get(group) or GroupOutcomes()

    def finished(self, group: str, count: int, delivered_ms: int = 0) -> None:
        """Record acknowledged messages. `delivered_ms` is the time of their pop, if any."""
        known, interval = self._current(group)
        failed = min(count, known.sent_back)
        known.sent_back -= failed
        duration_ms = max(0, self._clock.wall_ms() - delivered_ms)
        for each in known.total, interval:
            each.succeeded += count - failed
            if delivered_ms:
                each.timed += count
                each.duration_ms += count * duration_ms

    def failed(self, group: str, topic: str, reason: str, traceback: str, worker: str) -> None:
        """Record a failed attempt."""
        known, interval = self._current(group)
        known.total.failed += 1
        interval.failed += 1
        reason = printable(reason)
        key = topic, error_id(reason)
        if (error := known.errors.pop(key, None)) is None:
            error = JobError(id=key[1], topic=topic)
            self._make_room(known)
        known.errors[key] = error
        error.reason, error.worker, error.last_ms = reason, worker, self._clock.wall_ms()
        error.failures += 1
        if traceback:
            error.traceback = printable_traceback(traceback)

    def sent_back(
        self, group: str, topic: str, reason: str, traceback: str, worker: str, *, is_dead: bool
    ) -> None:
        """Record a failed message that its consumer acknowledges, as after storing a copy."""
        self.failed(group, topic, reason, traceback, worker)
        known, interval = self._current(group)
        known.sent_back += 1
        known.total.dead += is_dead
        interval.dead += is_dead

    def skipped(self, group: str, count: int) -> None:
        """Record messages that a pull has skipped, and that the consumer's offset will pass."""
        self._current(group)[0].sent_back += count

    def died(self, group: str, topic: str, reason: str) -> None:
        """Record a dead letter that the broker has made."""
        self.sent_back(group, topic, reason, "", "", is_dead=True)
        self._groups[group].sent_back -= 1

    def forget(self, topics: Container[str], groups: Container[str]) -> None:
        """Drop the records of deleted topics and consumer groups."""
        for group, known in self:
            known.errors = {key: it for key, it in known.errors.items() if key[0] not in topics}
            if group in groups:
                self._groups.discard(group)
        self._error_count = sum(len(known.errors) for known in self._groups.values())

    def _current(self, group: str) -> tuple[GroupOutcomes, Outcomes]:
        now_ms = self._clock.wall_ms()
        known = self._groups.get(group) or GroupOutcomes()
        if not known.intervals or not 0 <= now_ms - known.intervals[-1].at_ms < INTERVAL_MS:
            known.intervals.append(Outcomes(at_ms=now_ms - now_ms % INTERVAL_MS))
            self._groups.put(group, group, known)
        return known, known.intervals[-1]

    def _evicted(self, _group: str, known: GroupOutcomes) -> None:
        self._error_count -= len(known.errors)

    def _make_room(self, known: GroupOutcomes) -> None:
        """Count a new error. At a limit, drop the oldest of the group that has the most."""
        if len(known.errors) < GROUP_ERRORS_MAX:
            if self._error_count < ERRORS_MAX:
                self._error_count += 1
                return
            known = max(self._groups.values(), key=lambda each: len(each.errors))
        del known.errors[next(iter(known.errors))]


def worker_name(clients: ClientRegistry, group: str, connection: Connection) -> str:
    """Return a consumer's client ID, or else its address."""
    name = clients.client_id_of(group, connection.id)
    return name or f"{connection.peer_host}:{connection.peer_port}"
