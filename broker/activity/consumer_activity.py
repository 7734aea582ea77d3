"""Recent consumer activity on this replica, for diagnosing unconsumed messages. No I/O.

It records which consumer popped which messages, when each committed offset last changed and why a
consumer group was last refused. The data is neither replicated nor stored, so a new leader starts
empty. The tables are bounded and shared fairly among teams.
"""

from __future__ import annotations

from collections.abc import Container, Hashable
from typing import Final, NamedTuple

from broker.messages.shared_table import SharedTable, TeamOf, no_team
from broker.replicated.pop_table import RunKey

POPS_MAX: Final = 20_000
MOVES_MAX: Final = 100_000
REFUSALS_MAX: Final = 10_000


class GroupQueue(NamedTuple):
    """A queue of a topic, as consumed by one consumer group."""

    group: str
    topic: str
    queue_id: int


class Pop(NamedTuple):
    """The messages of a run that one consumer received."""

    run: RunKey
    bits: int
    client_id: str

    def holds(self, offset: int) -> bool:
        """Return whether the message at a queue offset was among them."""
        return offset >= self.run.start and bool(self.bits >> offset - self.run.start & 1)


class Refusal(NamedTuple):
    """A refused request of a consumer. `topic` is empty if the refusal concerns all topics."""

    at_ms: int
    topic: str
    text: str


class Period(NamedTuple):
    """The open period of an offset history, as this replica proposed it in `term`.

    Attributes:
        manner: The values that distinguish it from other periods.
        changes: The number of periods begun since `counted_ms`.
    """

    term: int
    manner: Hashable
    changes: int
    counted_ms: int


class Activity:
    """Bounded record of pops, offset changes and refusals. Call on the event loop.

    Cost: one dict update per non-empty pop.
    """

    def __init__(
        self, team_of: TeamOf = no_team, *, pops_max: int = POPS_MAX, moves_max: int = MOVES_MAX
    ) -> None:
        self._pops_max, self._pop_count = pops_max, 0
        # The bits of each client.
        self._pops = SharedTable[tuple[GroupQueue, RunKey], dict[str, int]](team_of=team_of)
        self._moves = SharedTable[GroupQueue, tuple[int, int]](moves_max, team_of)
        self._refusals = SharedTable[str, Refusal](REFUSALS_MAX, team_of)
        self._periods = SharedTable[GroupQueue, Period](moves_max, team_of)

    def popped(self, queue: GroupQueue, run: RunKey, bits: int, client_id: str) -> None:
        """Record which consumer received messages of a run."""
        if (receivers := self._pops.get((queue, run))) is None:
            self._pops.put(queue.group, (queue, run), receivers := {})
        self._pop_count += client_id not in receivers
        receivers[client_id] = receivers.get(client_id, 0) | bits
        while self._pop_count > self._pops_max:
            self._pop_count -= len(self._pops.evict())

    def pops_in(self, queue: GroupQueue, run: RunKey) -> list[Pop]:
        """Return the known pops of a run. There are none if a lease renewal has created it."""
        return [Pop(run, bits, name) for name, bits in self._pops.get((queue, run), {}).items()]

    def pops_of(self, group: str) -> dict[GroupQueue, list[Pop]]:
        """Return a consumer group's pops by queue, newest first. Cost: a scan of all pops."""
        found: dict[GroupQueue, list[Pop]] = {}
        for queue, run in reversed(self._pops):
            if queue.group == group:
                found.setdefault(queue, []).extend(self.pops_in(queue, run))
        return found

    def committed(self, queue: GroupQueue, offset: int, now_ms: int) -> int:
        """Record a committed offset and the time of its change. Return how far it has moved."""
        known = self._moves.get(queue)
        if known is None or known[0] != offset:
            # The first offset seen is not a change, because the previous one is unknown.
            self._moves.put(queue.group, queue, (offset, 0 if known is None else now_ms))
        return 0 if known is None else offset - known[0]

    def has_consumed(self, group: str, topic: str) -> bool:
        """Return whether a consumer group has popped or committed in a topic. Cost: a scan."""
        queues = (*self._moves, *(queue for queue, _ in self._pops))
        return any(queue[:2] == (group, topic) for queue in queues)

    def moved_ms(self, queue: GroupQueue) -> int:
        """Return when a consumer group's offset in a queue last changed, or 0 if not seen."""
        return self._moves.get(queue, (0, 0))[1]

    def refused(self, group: str, refusal: Refusal) -> None:
        """Record that a consumer of a group was refused."""
        self._refusals.put(group, group, refusal)

    def refusal(self, group: str) -> Refusal | None:
        """Return the latest refusal of a consumer group, if any."""
        return self._refusals.get(group)

    def refusals_since(self, since_ms: int) -> dict[str, Refusal]:
        """Return the latest refusal of each consumer group that has had one since a time."""
        return {group: each for group, each in self._refusals.items() if each.at_ms >= since_ms}

    def period(self, queue: GroupQueue) -> Period | None:
        """Return the period that this replica last proposed for a queue, if it is known."""
        return self._periods.get(queue)

    def period_began(self, queue: GroupQueue, period: Period) -> None:
        """Record a proposed period."""
        self._periods.put(queue.group, queue, period)

    def period_ended(self, queue: GroupQueue) -> None:
        """Forget a queue's period, so that its next offset change begins a new one."""
        self._periods.discard(queue)

    def forget(self, topics: Container[str], groups: Container[str]) -> None:
        """Drop the records of deleted topics and consumer groups."""
        self._pops.discard_if(lambda pop: pop[0].topic in topics or pop[0].group in groups)
        self._pop_count = sum(map(len, self._pops.values()))
        for table in (self._moves, self._periods):
            table.discard_if(lambda queue: queue.topic in topics or queue.group in groups)
        self._refusals.discard_if(groups.__contains__)
