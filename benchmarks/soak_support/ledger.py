"""Tracking of expected deliveries, with one byte per message and consumer group.

An acknowledged message is *owed* to every consumer group of its stream. A message that was
definitely rejected or rolled back must never be delivered. A message with an unknown outcome may or
may not be delivered.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

UNKNOWN: Final = 0
OWED: Final = 1
FORBIDDEN: Final = 2
_SHOWN_MAX: Final = 5


class Stream:
    """The messages of one topic, numbered in send order.

    Attributes:
        name: The topic.
        groups: The consumer groups that read the topic.
        acknowledged: Number of acknowledged messages.
        repeated: Number of duplicate deliveries.
    """

    def __init__(self, name: str, groups: Sequence[str]) -> None:
        self.name = name
        self.groups = tuple(groups)
        self.acknowledged = 0
        self.repeated = 0
        self.problems: list[str] = []
        self._outcomes = bytearray()
        self._delivered = {group: bytearray() for group in groups}
        self._missing = dict.fromkeys(groups, 0)

    def new_message(self) -> int:
        """Allocate the number of a message that is about to be sent."""
        self._outcomes.append(UNKNOWN)
        for delivered in self._delivered.values():
            delivered.append(0)
        return len(self._outcomes) - 1

    def acknowledge(self, number: int) -> None:
        """Record that a message is stored and must be delivered."""
        self._outcomes[number] = OWED
        self.acknowledged += 1
        for group, delivered in self._delivered.items():
            self._missing[group] += not delivered[number]

    def forbid(self, number: int) -> None:
        """Record that a message must not be delivered."""
        self._outcomes[number] = FORBIDDEN
        for group, delivered in self._delivered.items():
            if delivered[number]:
                self.record_problem(f"{group} got message {number}, which was never to be seen")

    def deliver(self, group: str, number: int) -> bool:
        """Record a delivery and return whether it was the first to this group."""
        delivered = self._delivered[group]
        if not 0 <= number < len(delivered):
            self.record_problem(f"{group} got message {number}, which nobody has sent")
            return False
        if delivered[number]:
            self.repeated += 1
            return False
        delivered[number] = 1
        if self._outcomes[number] == OWED:
            self._missing[group] -= 1
        elif self._outcomes[number] == FORBIDDEN:
            self.record_problem(f"{group} got message {number}, which was never to be seen")
        return True

    def record_problem(self, text: str) -> None:
        """Record a problem. Only the first few are reported in full."""
        self.problems.append(f"{self.name}: {text}")

    @property
    def missing(self) -> int:
        """The number of outstanding deliveries over all consumer groups."""
        return sum(self._missing.values())

    def verdict(self) -> list[str]:
        """Return the problems, counting outstanding deliveries as lost."""
        found = self.problems[:_SHOWN_MAX]
        if len(self.problems) > _SHOWN_MAX:
            found.append(f"{self.name}: {len(self.problems) - _SHOWN_MAX} more of this kind")
        for group, count in self._missing.items():
            if count:
                delivered = self._delivered[group]
                lost = (
                    n for n, fate in enumerate(self._outcomes) if fate == OWED and not delivered[n]
                )
                shown = ", ".join(str(next(lost)) for _ in range(min(count, _SHOWN_MAX)))
                found.append(f"{self.name}: {group} never got {count} messages: {shown}, …")
        return found

    def figures(self) -> dict[str, Any]:
        """Return the counts for the report."""
        return {
            "sent": len(self._outcomes),
            "acknowledged": self.acknowledged,
            "repeated": self.repeated,
            "missing": dict(self._missing),
        }
