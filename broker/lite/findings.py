"""What the sweeper remembers of a parent topic between two passes. No I/O.

With the backlogs of the unchanged lite topics in memory, a pass visits only the changed ones. Lite
topics without a backlog take no memory. Findings can be discarded at any time: the next pass then
visits all lite topics.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

ENTRIES_MAX: Final = 100_000  # backlogs and changed names of all parents; at most about 25 MB


@dataclass(slots=True)
class Usage:
    """The number of entries in the findings of all parents."""

    entries: int = 0


class Findings:
    """The backlogs in one parent's lite topics, and the names that have changed since their visit.

    Attributes:
        basis: Everything that the backlogs depend on, other than the rows of single lite topics.
        high: The parent's end offset when the latest pass began.
        is_due: Whether another pass is needed even if `basis` and `high` are current.
        is_complete: Whether every backlog is either recorded or marked as changed.
    """

    def __init__(self, usage: Usage) -> None:
        self.basis: object = None
        self.high = 0
        self.is_due = True
        self.is_complete = False
        self._usage = usage
        self._entries = 0
        self._changed: set[str] = set()
        # By consumer group and lite topic: the first undelivered offset, and the message count.
        self._offsets: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self._counts: defaultdict[str, dict[str, int]] = defaultdict(dict)

    def mark_changed(self, name: str) -> None:
        """Have the next pass visit a lite topic."""
        self.is_due = True
        if name not in self._changed and self._reserve():
            self._changed.add(name)

    def invalidate(self) -> None:
        """Have the next pass visit all lite topics."""
        self.is_due = True
        self._discard()

    def restart(self) -> None:
        """Forget everything, at the start of a pass that visits all lite topics."""
        self._discard()
        self.is_complete = True

    def take_changed(self) -> list[str]:
        """Return the changed lite topics in order, and forget their backlogs. Visit them next."""
        names, released = sorted(self._changed), len(self._changed)
        for group, offsets in self._offsets.items():
            for name in offsets.keys() & self._changed:
                del offsets[name], self._counts[group][name]
                released += 1
        self._changed = set()
        self._count(-released)
        return names

    def record(self, group: str, name: str, offset: int, count: int) -> None:
        """Remember a consumer group's backlog in a lite topic: its first offset and its size."""
        if self._reserve():
            self._offsets[group][name], self._counts[group][name] = offset, count

    def backlog(self, group: str) -> tuple[int, int]:
        """Return the lowest offset of a group's recorded backlogs, or `high`, and their size."""
        lowest = min(self._offsets[group].values(), default=self.high)
        return min(lowest, self.high), sum(self._counts[group].values())

    def _reserve(self) -> bool:
        """Make room for one entry, or give up the findings if there is none."""
        if self._usage.entries >= ENTRIES_MAX:
            self._discard()
        if self.is_complete:
            self._count(1)
        return self.is_complete

    def _discard(self) -> None:
        self.is_complete = False
        self._changed.clear()
        self._offsets.clear()
        self._counts.clear()
        self._count(-self._entries)

    def _count(self, entries: int) -> None:
        self._entries += entries
        self._usage.entries += entries
