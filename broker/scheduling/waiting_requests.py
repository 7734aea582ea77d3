"""The table of requests that wait for messages. No I/O; `broker.pull.long_polls` drives it.

Deadlines are grouped in 50 ms buckets. So the cost of adding, removing and expiring a request does
not depend on the number of waiting requests, and a removed request leaves nothing behind. A plain
heap would keep its deadline for up to a minute.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, Final

from broker.messages.fair_share import exceeds_share
from dledger.errors import FlowControlError, invariant
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

BUCKET_MS: Final = 50
ALL_OFFSETS: Final = 1 << 62


class WaitingRequest:
    """Base class of the requests that can wait for messages.

    Attributes:
        group: The consumer group.
        topic: The topic that is read.
        deadline_ms: The monotonic time until which the request may wait.
        access_version: The number of changes to the access rules before it was authorized.
        scope, source: What the request waits for, such as a topic ID and a queue ID.
        scanned_to: Only messages from this offset on wake the request.
        signature: If a request finds nothing, so would all with an equal signature other than None.
        bucket: The deadline's bucket while the request is in a table, else None.
        unserved: While it is woken and awaits its turn: by signature, the requests that have found
            nothing since.
    """

    __slots__ = (
        "access_version",
        "bucket",
        "command",
        "connection",
        "deadline_ms",
        "group",
        "scanned_to",
        "scope",
        "signature",
        "source",
        "topic",
        "unserved",
    )

    def __init__(
        self, connection: Connection, command: Command, group: str, topic: TopicConfig
    ) -> None:
        self.connection = connection
        self.command = command
        self.group = group
        self.topic = topic
        self.access_version = 0
        self.deadline_ms = 0
        self.scope: Hashable = None
        self.source: Hashable = None
        self.scanned_to = 0
        self.signature: Hashable = None
        self.bucket: int | None = None
        self.unserved: dict[Hashable, Any] | None = None


class WaitingTable[Request: WaitingRequest]:
    """Waiting requests, indexed by source, connection and deadline."""

    def __init__(self, *, count_max: int, per_connection_max: int) -> None:
        self._count_max = count_max
        self._per_connection_max = per_connection_max
        # The innermost dicts are ordered sets: the order of waking must not depend on hashes.
        self._scopes: dict[Hashable, dict[Hashable, OrderedDict[Request, None]]] = {}
        self._connections: dict[int, dict[Request, None]] = {}
        # Invariant: the heap contains each bucket once. An empty bucket stays until it reaches
        # the top, so there are at most (longest wait / BUCKET_MS) buckets.
        self._buckets: dict[int, dict[Request, None]] = {}
        self._bucket_heap: list[int] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Request]:
        """Iterate over the requests that wait now. The table may be changed meanwhile."""
        return iter([request for owned in self._connections.values() for request in owned])

    def add(self, request: Request) -> None:
        """Add a request behind the others of its source.

        Raises:
            FlowControlError: Too many requests are waiting. The request was not added.
        """
        if self._count >= self._count_max:
            raise FlowControlError(
                f"too many long-polling requests: parked_pulls_max = {self._count_max} is reached"
            )
        held = len(self._connections.get(request.connection.id, ()))
        if held >= self._per_connection_max:
            raise FlowControlError(
                "too many long-polling requests on this connection: "
                f"parked_pulls_per_connection_max = {self._per_connection_max} is reached"
            )
        if exceeds_share(held, 1, self._count, self._count_max):
            raise FlowControlError(
                "too many long-polling requests on this connection: the fair share of "
                f"parked_pulls_max = {self._count_max} is reached"
            )
        invariant(request.bucket is None, "a request waits twice")
        # Round up, so that a request never expires before its deadline.
        number = request.bucket = -(-request.deadline_ms // BUCKET_MS)
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = {}
            heapq.heappush(self._bucket_heap, number)
        bucket[request] = None
        sources = self._scopes.setdefault(request.scope, {})
        line = sources.get(request.source)
        if line is None:
            line = sources[request.source] = OrderedDict()
        line[request] = None
        self._connections.setdefault(request.connection.id, {})[request] = None
        self._count += 1

    def remove(self, request: Request) -> bool:
        """Remove a request, and return whether it was waiting."""
        if request.bucket is None:
            return False
        sources, owned = self._scopes[request.scope], self._connections[request.connection.id]
        line = sources[request.source]
        del line[request], owned[request], self._buckets[request.bucket][request]
        if not line:
            del sources[request.source]
            if not sources:
                del self._scopes[request.scope]
        if not owned:
            del self._connections[request.connection.id]
        request.bucket = None
        self._count -= 1
        return True

    def move_to_front(self, requests: Sequence[Request]) -> None:
        """Put those of the requests that are waiting before all others of their sources."""
        for request in reversed(requests):
            if request.bucket is not None:
                self._scopes[request.scope][request.source].move_to_end(request, last=False)

    def has_waiting(self, scope: Hashable, source: Hashable) -> bool:
        """Return whether any request waits for a source."""
        return source in self._scopes.get(scope, ())

    def sources(self, scope: Hashable) -> list[Hashable]:
        """Return the sources of a scope for which requests wait."""
        return list(self._scopes.get(scope, ()))

    def waiting(self, scope: Hashable, source: Hashable, end: int = ALL_OFFSETS) -> list[Request]:
        """Return a source's requests that have not scanned up to offset `end`, oldest first."""
        line = self._scopes.get(scope, {}).get(source, ())
        return [request for request in line if request.scanned_to < end]

    def of_connection(self, connection_id: int) -> list[Request]:
        """Return the requests of a connection."""
        return list(self._connections.get(connection_id, ()))

    def expire(self, now_ms: int) -> list[Request]:
        """Remove and return the requests whose deadline has passed."""
        expired: list[Request] = []
        heap = self._bucket_heap
        while heap and heap[0] * BUCKET_MS <= now_ms:
            expired += filter(self.remove, list(self._buckets[heap[0]]))
            del self._buckets[heapq.heappop(heap)]
        return expired

    def next_deadline_ms(self) -> int | None:
        """Return when to call `expire` next, or None if no request is waiting."""
        heap = self._bucket_heap
        while heap and not self._buckets[heap[0]]:
            del self._buckets[heapq.heappop(heap)]
        return heap[0] * BUCKET_MS if heap else None
