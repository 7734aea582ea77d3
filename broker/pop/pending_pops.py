"""The selections from one queue that are not applied yet. No I/O.

A later selection continues where these end, so concurrent pops get different messages without
waiting for each other. Replicas check each selection when they apply it. If they refuse one, they
also refuse those that depend on it.
"""

from __future__ import annotations

from broker.replicated.pop_commands import Part
from broker.replicated.pop_table import RunKey, unpack_bits


class PendingPops:
    """The combined effect of a consumer group's unapplied selections in a queue.

    Attributes:
        count: The number of selections.
        cursor: The first offset that none of them has reached.
        restarts: Whether one of them starts popping anew, which drops the stored leases.
        claimed: The messages that they redeliver or drop, as a bitmap for each run.
        is_held: The last one is not proposed yet, so no other may follow it.
        is_contended: A pop has passed over the queue because of them.
    """

    __slots__ = ("claimed", "count", "cursor", "is_contended", "is_held", "restarts")

    def __init__(self) -> None:
        self.count = self.cursor = 0
        self.restarts = self.is_held = self.is_contended = False
        self.claimed: dict[RunKey, int] = {}

    def add(self, part: Part) -> None:
        """Record the next selection."""
        self.count += 1
        self.cursor = part.stop
        self.restarts |= part.seen_cursor < 0
        for pick in (*part.taken, *part.dropped):
            self.claimed[pick.key] = self.claimed.get(pick.key, 0) | unpack_bits(pick.bits)

    def remove(self, part: Part) -> None:
        """Record that a selection is applied."""
        self.count -= 1
        self.restarts &= part.seen_cursor >= 0
        for pick in (*part.taken, *part.dropped):
            if left := self.claimed.pop(pick.key, 0) & ~unpack_bits(pick.bits):
                self.claimed[pick.key] = left
