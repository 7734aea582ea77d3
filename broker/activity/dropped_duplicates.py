"""The duplicates that this replica has dropped as leader, for diagnostics. No I/O.

They are not replicated, because a duplicate writes nothing to the log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from broker.activity.statistics import KEYS_MAX
from broker.messages.shared_table import SharedTable, TeamOf, no_team
from dledger.remoting.bodies.duplicates import DroppedDuplicate

PER_TOPIC_MAX: Final = 1000  # so that one topic cannot displace the duplicates of the others
TOTAL_MAX: Final = 20_000  # typically 10 MB


class DroppedDuplicates:
    """The number of duplicates of each topic, and the latest of them."""

    def __init__(self, team_of: TeamOf = no_team) -> None:
        self.counts = SharedTable[str, int](KEYS_MAX, team_of)
        self._recent = SharedTable[str, deque[DroppedDuplicate]](team_of=team_of)
        self._total = 0

    def add(self, topic: str, dropped: Sequence[DroppedDuplicate]) -> None:
        """Record the duplicates of one send."""
        if not dropped:
            return
        self.counts.offer(topic, topic, self.counts.get(topic, 0) + len(dropped))
        own = self._recent.get(topic) or deque(maxlen=PER_TOPIC_MAX)
        self._recent.put(topic, topic, own)
        self._total += min(len(dropped), PER_TOPIC_MAX - len(own))
        own.extend(dropped)
        while self._total > TOTAL_MAX:
            self._total -= len(self._recent.evict())

    def find(self, topic: str, text: str = "") -> list[DroppedDuplicate]:
        """Return a topic's duplicates, newest first: all, or those with an id or key."""
        return [
            each
            for each in reversed(self._recent.get(topic, ()))
            if text in ("", each.dedup_id, each.message_id) or text in each.keys
        ]

    def forget(self, topics: Iterable[str]) -> None:
        """Drop what is known of deleted topics."""
        for topic in topics:
            self.counts.discard(topic)
            self._total -= len(self._recent.get(topic, ()))
            self._recent.discard(topic)
