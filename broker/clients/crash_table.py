"""The leader's record of crashed push consumers. No I/O.

A consumer counts as crashed if it disappears without unregistering. That is recorded for:

* Its *queues*. Repeated crashes at one committed offset make the next owner isolate its deliveries
  (`dledger.client.consumer.isolation`). They count against no message. A queue that it has lost
  in a rebalance is included until its offset moves, because the handler may still be running.
* Its *isolated delivery*, if it has one. This counts against the message, until the consumer turns
  out to be alive or any consumer finishes the message.

Forgetting a record only delays a dead letter, so the table is not replicated, and it drops its
oldest records when it is full.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.messages.shared_table import SharedTable, TeamOf, no_team
from dledger.remoting.bodies.crashes import CRASHES_MAX, CrashCount, CrashReport

CRASHES_BEFORE_ISOLATION: Final = 2
QUEUES_MAX: Final = 65_536
ISOLATED_QUEUES_MAX: Final = 1024


class QueueKey(NamedTuple):
    """A consumer group's queue."""

    group: str
    topic: str
    topic_id: int
    queue_id: int


@dataclass(slots=True)
class _Ownership:
    """The owners of a queue, and the successive crashes at the committed `offset`.

    Attributes:
        claims_ms: When each living connection claimed the queue at `claimed_offset`.
        connection_id: The current owner.
    """

    claims_ms: dict[int, int] = field(default_factory=dict)
    claimed_offset: int = -1
    connection_id: int | None = None
    offset: int = -1
    crashes: int = 0
    lifetime_ms: int = 0


@dataclass(slots=True)
class _Attempt:
    """An isolated delivery."""

    offset: int
    connection_id: int
    crashed_ms: int | None = None


class CrashTable:
    """The owners of queues, their isolated deliveries and their crashes."""

    def __init__(self, team_of: TeamOf = no_team) -> None:
        self._queues = SharedTable(QUEUES_MAX, team_of, self._disown)
        self._owned: dict[int, set[QueueKey]] = {}  # by connection
        # By run id.
        self._attempts = SharedTable[QueueKey, dict[str, _Attempt]](ISOLATED_QUEUES_MAX, team_of)
        self._running: dict[int, tuple[QueueKey, str]] = {}  # by connection

    def owner(self, queue: QueueKey) -> int | None:
        """Return the connection of a queue's owner, if it has one."""
        row = self._queues.get(queue)
        return None if row is None else row.connection_id

    def owned_by(self, connection_id: int) -> list[QueueKey]:
        """Return the queues for which the crash of a connection may count."""
        return list(self._owned.get(connection_id, ()))

    def claim(
        self, queue: QueueKey, connection_id: int, backlog: range, now_ms: int
    ) -> CrashReport | None:
        """Record a queue's new owner. Return a report if it must isolate its deliveries."""
        row = self._queues.get(queue) or _Ownership()
        if row.claimed_offset != backlog.start:
            self._disown(queue, row)
        self._queues.put(queue.group, queue, row)
        row.connection_id, row.claimed_offset = connection_id, backlog.start
        row.claims_ms[connection_id] = now_ms
        self._owned.setdefault(connection_id, set()).add(queue)
        attempts = self._attempts.get(queue, {})
        self._remove(queue, [name for name, each in attempts.items() if each.offset not in backlog])
        crashes = row.crashes if row.offset == backlog.start else 0
        if crashes < CRASHES_BEFORE_ISOLATION and not attempts:
            return None
        suspects = sorted({each.offset for each in attempts.values()})
        return CrashReport(
            end_offset=backlog.stop, lifetime_ms=row.lifetime_ms, suspects=suspects, crashes=crashes
        )

    def crashed(self, connection_id: int, backlogs: dict[QueueKey, range], now_ms: int) -> None:
        """Record a consumer's crash, given the uncommitted offsets of each of its queues."""
        for queue in self._owned.pop(connection_id, ()):
            row, backlog = self._queues[queue], backlogs[queue]
            if row.connection_id == connection_id or row.claimed_offset == backlog.start:
                earlier = row.crashes if row.offset == backlog.start else 0
                row.offset, row.crashes = backlog.start, earlier + 1 if backlog else 0
                row.lifetime_ms = now_ms - row.claims_ms[connection_id]
            self._release(queue, connection_id)
        if (attempt := self._attempt_of(connection_id)) is not None:
            attempt.crashed_ms = now_ms
        self._running.pop(connection_id, None)

    def left(self, connection_id: int) -> None:
        """Record that a consumer has closed."""
        for queue in self._owned.pop(connection_id, ()):
            self._release(queue, connection_id)
        if self._attempt_of(connection_id) is not None:
            queue, run_id = self._running[connection_id]
            self._remove(queue, [run_id])
        self._running.pop(connection_id, None)

    def running(self, queue: QueueKey, offset: int, run_id: str, connection_id: int) -> None:
        """Record an isolated delivery. It replaces a crash of the same, living consumer."""
        self._attempts.put(queue.group, queue, attempts := self._attempts.get(queue, {}))
        attempts[run_id] = _Attempt(offset, connection_id)
        self._running[connection_id] = queue, run_id
        if len(attempts) > CRASHES_MAX:
            del attempts[next(iter(attempts))]

    def survived(self, queue: QueueKey, offset: int) -> None:
        """Forget all deliveries and crashes of a message."""
        attempts = self._attempts.get(queue, {})
        self._remove(queue, [name for name, each in attempts.items() if each.offset == offset])

    def failed(self, queue: QueueKey, offset: int, run_id: str) -> None:
        """End one delivery. The crashes stay, because the retry may be what kills a process."""
        attempt = self._attempts.get(queue, {}).get(run_id)
        if attempt is not None and attempt.offset == offset:
            self._remove(queue, [run_id])

    def count(self, queue: QueueKey, offset: int, now_ms: int) -> CrashCount:
        """Return the crashes during isolated deliveries of a message."""
        ages_ms = [
            now_ms - each.crashed_ms
            for each in self._attempts.get(queue, {}).values()
            if each.offset == offset and each.crashed_ms is not None
        ]
        return CrashCount(crashes=len(ages_ms), age_ms=min(ages_ms, default=0))

    def _attempt_of(self, connection_id: int) -> _Attempt | None:
        if connection_id not in self._running:
            return None
        queue, run_id = self._running[connection_id]
        attempt = self._attempts.get(queue, {}).get(run_id)
        return attempt if attempt and attempt.connection_id == connection_id else None

    def _remove(self, queue: QueueKey, run_ids: list[str]) -> None:
        for run_id in run_ids:
            del self._attempts[queue][run_id]
        if not self._attempts.get(queue):
            self._attempts.discard(queue)

    def _disown(self, queue: QueueKey, row: _Ownership) -> None:
        for connection_id in row.claims_ms:
            self._owned[connection_id].discard(queue)
        row.claims_ms.clear()

    def _release(self, queue: QueueKey, connection_id: int) -> None:
        row = self._queues[queue]
        del row.claims_ms[connection_id]
        if row.connection_id == connection_id:
            row.connection_id = None
        if not (row.crashes or row.claims_ms):
            self._queues.discard(queue)
