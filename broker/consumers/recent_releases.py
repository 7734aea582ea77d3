"""The commands by which topics have recently stopped waiting for consumer groups. No I/O.

Such a command goes to every broker group. One that gets it first may copy the consumer group back
from another's report, so the next reports state the command. An omission alone proves nothing: the
broker group may have been restored. If a statement is lost, the topic keeps waiting.
"""

from __future__ import annotations

from collections import deque
from typing import Final

COUNT_MAX: Final = 1000
AGE_MAX_S: Final = 600.0


class RecentReleases:
    """The latest releases and deletions of consumer groups that this replica has proposed."""

    def __init__(self) -> None:
        self._entries: deque[tuple[str, str, float]] = deque(maxlen=COUNT_MAX)

    def record(self, topic: str, group: str, now_s: float) -> None:
        """Remember a command. For a deletion, `topic` is `ALL_TOPICS`."""
        self._entries.append((topic, group, now_s))

    def pairs(self, now_s: float) -> frozenset[tuple[str, str]]:
        """Return `TopicReport.released`."""
        return frozenset(each[:2] for each in self._entries if now_s - each[2] < AGE_MAX_S)
