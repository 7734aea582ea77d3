"""What applied entries have changed, for those who wait for it. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple


class MessagesApplied(NamedTuple):
    """Result of a MESSAGES command.

    `missing_topic_ids` are the topics that had been deleted before: their messages were not
    stored. Empty in the normal case.
    """

    missing_topic_ids: tuple[int, ...] = ()


@dataclass(slots=True)
class AppliedEffects:
    """What one call of `apply` has changed, for those who wait for it.

    Attributes:
        queues: (topic id, queue id) of every queue that got messages, and its new maximum offset.
        topics: Names of topics created, changed or deleted.
        groups: Names of groups created, changed or deleted.
        offsets_stored: How many consumer offsets were stored.
        runs: Of the newest entry: topic id, queue id and new maximum of each queue it wrote.
        places: Of the newest entry: number and units of each queue it wrote.
        checkpoint: Log index and digest of the newest checkpoint passed, if one was.
        timers_due_ms: When the first of the timers that were added is due, None if none was.
        resets: (topic id, queue id) of queues in which a group was moved.
        clock_ms: What the group clock says, None before there is one.
        group_ms: What it was set to, None if it was not.
        settings: Whether settings or users of the group were changed.
    """

    queues: dict[tuple[int, int], int] = field(default_factory=dict)
    topics: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    offsets_stored: int = 0
    checkpoint: tuple[int, bytes] | None = None
    runs: list[tuple[int, int, int | None]] = field(default_factory=list)
    places: list[bytes] = field(default_factory=list)
    timers_due_ms: int | None = None
    resets: list[tuple[int, int]] = field(default_factory=list)
    settings: bool = False
    clock_ms: int | None = None
    group_ms: int | None = None

    def clock_moved(self, now_ms: int) -> None:
        """Notes what the group clock was set to."""
        self.clock_ms = self.group_ms = now_ms
