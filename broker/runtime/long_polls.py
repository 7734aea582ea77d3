"""The table of long-poll requests that are waiting for messages ("parked"). No I/O.

A pull that finds nothing is parked on its queue until a message arrives or its deadline passes. The
table only returns the pulls that are due; the caller responds to them.

Deadlines are grouped in 50 ms buckets. So the cost of parking, waking and expiring a pull does not
depend on the number of parked pulls, and a woken pull leaves nothing behind. A plain heap would
keep its deadline for up to a minute.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dledger.errors import FlowControlError, invariant

BUCKET_MS = 50


class ParkedPull:
    """A long-polling pull or pop that is waiting for messages ("parked").

    Attributes:
        owner: The ID of the client's connection.
        topic_id, queue_id: The queue on which the request waits.
        offset: The first queue offset not scanned yet. Invariant: no message between the
            client's offset and `offset` passes the pull's filter.
        deadline_ms: The time at which the request expires.
        request: The caller's data for building the response.
    """

    __slots__ = ("bucket", "deadline_ms", "offset", "owner", "queue_id", "request", "topic_id")

    def __init__(
        self,
        *,
        owner: int,
        topic_id: int,
        queue_id: int,
        offset: int,
        deadline_ms: int,
        request: Any,
    ) -> None:
        self.owner = owner
        self.topic_id = topic_id
        self.queue_id = queue_id
        self.offset = offset
        self.deadline_ms = deadline_ms
        self.request = request
        self.bucket = -1  # -1: not parked

    def __repr__(self) -> str:
        where = f"topic_id={self.topic_id} queue_id={self.queue_id} offset={self.offset}"
        return f"<ParkedPull owner={self.owner} {where} deadline_ms={self.deadline_ms}>"


@dataclass(frozen=True, slots=True)
class LongPollStatistics:
    """The size of the table of long-polling requests."""

    parked_count: int
    queue_count: int
    owner_count: int


class LongPolls:
    """Long-polling pulls that wait for messages, indexed by queue, connection and deadline."""

    def __init__(self, *, parked_max: int, parked_per_owner_max: int) -> None:
        self._parked_max = parked_max
        self._parked_per_owner_max = parked_per_owner_max
        # The inner dicts are ordered sets: wake-up order must not depend on hash order.
        self._queues: dict[tuple[int, int], dict[ParkedPull, None]] = {}
        self._owners: dict[int, dict[ParkedPull, None]] = {}
        # Invariant: the heap contains each bucket once. An empty bucket stays until it reaches
        # the top, so there are at most (longest wait / BUCKET_MS) buckets.
        self._buckets: dict[int, dict[ParkedPull, None]] = {}
        self._bucket_heap: list[int] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def park(self, pull: ParkedPull) -> None:
        """Add a pull that waits until messages arrive, it expires or it is dropped.

        Raises:
            FlowControlError: Too many pulls are waiting. The pull was not added.
        """
        if self._count >= self._parked_max:
            raise FlowControlError(
                f"too many long-polling requests: parked_pulls_max = {self._parked_max} is reached"
            )
        owned = self._owners.get(pull.owner)
        if owned is not None and len(owned) >= self._parked_per_owner_max:
            limit = self._parked_per_owner_max
            raise FlowControlError(
                "too many long-polling requests on this connection: "
                f"parked_pulls_per_connection_max = {limit} is reached"
            )
        invariant(pull.bucket == -1, "a pull is parked twice", pull=pull)
        # Round up, so that a pull never expires before its deadline.
        pull.bucket = -(-pull.deadline_ms // BUCKET_MS)
        bucket = self._buckets.get(pull.bucket)
        if bucket is None:
            bucket = self._buckets[pull.bucket] = {}
            heapq.heappush(self._bucket_heap, pull.bucket)
        bucket[pull] = None
        self._queues.setdefault((pull.topic_id, pull.queue_id), {})[pull] = None
        self._owners.setdefault(pull.owner, {})[pull] = None
        self._count += 1

    def arrived(self, topic_id: int, queue_id: int, offset_max: int) -> list[ParkedPull]:
        """Remove and return the pulls for which a queue now has unscanned messages.

        `offset_max` is one past the offset of the queue's newest message.
        """
        waiting = self._queues.get((topic_id, queue_id))
        if waiting is None:
            return []
        woken = [pull for pull in waiting if pull.offset < offset_max]
        for pull in woken:
            self._remove(pull)
        return woken

    def has_waiting(self, topic_id: int, queue_id: int) -> bool:
        """Return whether any pull is waiting for messages in a queue."""
        return (topic_id, queue_id) in self._queues

    def waiting(self, topic_id: int, queue_id: int) -> list[ParkedPull]:
        """Return the pulls that are waiting for messages in a queue, without removing them."""
        return list(self._queues.get((topic_id, queue_id), ()))

    def expire(self, now_ms: int) -> list[ParkedPull]:
        """Remove and return the pulls whose deadline has passed."""
        expired: list[ParkedPull] = []
        heap = self._bucket_heap
        while heap and heap[0] * BUCKET_MS <= now_ms:
            pulls = list(self._buckets[heap[0]])
            expired.extend(pulls)
            for pull in pulls:
                self._remove(pull)
            del self._buckets[heapq.heappop(heap)]
        return expired

    def drop_owner(self, owner: int) -> list[ParkedPull]:
        """Remove and return the pulls of a connection."""
        return self._take(list(self._owners.get(owner, ())))

    def drop_request(self, owner: int, predicate: Callable[[Any], bool]) -> None:
        """Remove a connection's pulls whose `request` satisfies the predicate."""
        self._take([pull for pull in self._owners.get(owner, ()) if predicate(pull.request)])

    def drop_topic(self, topic_id: int) -> list[ParkedPull]:
        """Remove and return the pulls of a topic."""
        keys = [key for key in self._queues if key[0] == topic_id]
        return self._take([pull for key in keys for pull in self._queues[key]])

    def topic_ids(self) -> list[int]:
        """Return the IDs of the topics with waiting pulls, sorted."""
        return sorted({topic_id for topic_id, _ in self._queues})

    def drop_all(self) -> list[ParkedPull]:
        """Remove and return all pulls."""
        return self._take([pull for owned in self._owners.values() for pull in owned])

    def next_deadline_ms(self) -> int | None:
        """Return when to call `expire` next, or None if no pull is waiting."""
        heap = self._bucket_heap
        while heap and not self._buckets[heap[0]]:
            del self._buckets[heapq.heappop(heap)]
        return heap[0] * BUCKET_MS if heap else None

    def statistics(self) -> LongPollStatistics:
        """Return the size of the table."""
        return LongPollStatistics(self._count, len(self._queues), len(self._owners))

    def __repr__(self) -> str:
        return f"<LongPolls parked={self._count} queues={len(self._queues)}>"

    def _take(self, pulls: list[ParkedPull]) -> list[ParkedPull]:
        for pull in pulls:
            self._remove(pull)
        return pulls

    def _remove(self, pull: ParkedPull) -> None:
        _discard(self._queues, (pull.topic_id, pull.queue_id), pull)
        _discard(self._owners, pull.owner, pull)
        del self._buckets[pull.bucket][pull]
        pull.bucket = -1
        self._count -= 1


def _discard(table: dict[Any, dict[ParkedPull, None]], key: Any, pull: ParkedPull) -> None:
    members = table[key]
    del members[pull]
    if not members:
        del table[key]
