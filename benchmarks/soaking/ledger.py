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
        self._fates = bytearray()
        self._came = {group: bytearray() for group in groups}
        self._missing = dict.fromkeys(groups, 0)

    def new_message(self) -> int:
        """Allocate the number of a message that is about to be sent."""
        self._fates.append(UNKNOWN)
        for came in self._came.values():
            came.append(0)
        return len(self._fates) - 1

    def acknowledge(self, number: int) -> None:
        """Record that a message is stored and must be delivered."""
        self._fates[number] = OWED
        self.acknowledged += 1
        for group, came in self._came.items():
            self._missing[group] += not came[number]

    def forbid(self, number: int) -> None:
        """Record that a message must not be delivered."""
        self._fates[number] = FORBIDDEN
        for group, came in self._came.items():
            if came[number]:
                self.complain(f"{group} got message {number}, which was never to be seen")

    def deliver(self, group: str, number: int) -> bool:
        """Record a delivery and return whether it was the first to this group."""
        came = self._came[group]
        if not 0 <= number < len(came):
            self.complain(f"{group} got message {number}, which nobody has sent")
            return False
        if came[number]:
            self.repeated += 1
            return False
        came[number] = 1
        if self._fates[number] == OWED:
            self._missing[group] -= 1
        elif self._fates[number] == FORBIDDEN:
            self.complain(f"{group} got message {number}, which was never to be seen")
        return True

    def complain(self, text: str) -> None:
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
                came = self._came[group]
                lost = (n for n, fate in enumerate(self._fates) if fate == OWED and not came[n])
                shown = ", ".join(str(next(lost)) for _ in range(min(count, _SHOWN_MAX)))
                found.append(f"{self.name}: {group} never got {count} messages: {shown}, …")
        return found

    def figures(self) -> dict[str, Any]:
        """Return the counts for the report."""
        return {
            "sent": len(self._fates),
            "acknowledged": self.acknowledged,
            "repeated": self.repeated,
            "missing": dict(self._missing),
        }
