"""Batching of consumer offset commits into log entries.

Commits are small and frequent, so those that arrive within a few milliseconds share one
COMMIT_OFFSETS entry. The last offset for each queue wins. All callers are notified when the entry
is applied.

To preserve order, call `flush` before proposing any other command that changes consumer offsets,
and before redirecting a request to another leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from broker.append.write_gate import WriteGate
from broker.interfaces import RaftView
from broker.replicated import commands
from broker.service import Service
from dledger.errors import DLedgerError, FlowControlError
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

# A batch of this size is proposed at once. Well below the limit of one command.
BATCH_OFFSETS_MAX = 4096
WAITERS_MAX = 65_536

Committed = Callable[[DLedgerError | None], None]
_Queue = tuple[str, str, int]  # consumer group, topic, queue ID


class OffsetCommits(Service):
    """Batcher of consumer offset commits."""

    def __init__(self, raft: RaftView, gate: WriteGate, *, linger_ms: float) -> None:
        self._raft = raft
        self._gate = gate
        self._linger_s = linger_ms / 1000
        self._offsets: dict[_Queue, int] = {}
        self._proposed: dict[_Queue, dict[_Queue, int]] = {}  # the latest proposal for each queue
        self._waiters: list[Committed] = []
        self._waiting = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(
        self, group: str, topic: str, queue_id: int, offset: int, callback: Committed | None = None
    ) -> None:
        """Add a validated offset to the pending batch.

        `offset` is the next queue offset to consume. `callback` receives None when it is committed
        and applied, or else the error.

        Raises:
            NotLeaderError, DiskFullError, FlowControlError: Refused; nothing was added.
        """
        self._gate.check()
        if callback is not None:
            if self._waiting >= WAITERS_MAX:
                raise FlowControlError(f"{WAITERS_MAX} offset commits are in flight; retry later")
            self._waiting += 1
            self._waiters.append(callback)
        self._offsets[group, topic, queue_id] = offset
        if len(self._offsets) >= BATCH_OFFSETS_MAX:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._linger_s, self.flush)

    def in_flight(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return a consumer group's newest offset commit for a queue that is not applied yet.

        Return None if no commit for the queue is in flight.
        """
        queue = group, topic, queue_id
        return self._offsets.get(queue, self._proposed.get(queue, {}).get(queue))

    def latest(self, store: StateStore, group: str, topic: str, queue_id: int) -> int | None:
        """Return a consumer group's offset in a queue as it will be after the commits in flight."""
        ahead = self.in_flight(group, topic, queue_id)
        return store.consumer_offset(group, topic, queue_id) if ahead is None else ahead

    def discard_proposed(self, group: str, topic: str, queue_id: int) -> None:
        """Stop tracking a queue's in-flight offset commit, because an offset reset overrides it."""
        self._proposed.pop((group, topic, queue_id), None)

    def flush(self) -> None:
        """Propose the offset commits collected so far as one log entry."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._offsets:
            return
        offsets, self._offsets = self._offsets, {}
        waiters, self._waiters = self._waiters, []
        self._proposed.update(dict.fromkeys(offsets, offsets))

        def done(_result: object, error: DLedgerError | None) -> None:
            for queue in offsets:
                if self._proposed.get(queue) is offsets:
                    del self._proposed[queue]
            self._waiting -= len(waiters)
            if error is not None and not waiters:
                logger.debug(
                    "cannot commit consumer offsets: count=%d reason=%s", len(offsets), error
                )
            for callback in waiters:
                callback(error)

        items = [(*key, offset) for key, offset in offsets.items()]
        try:
            self._raft.propose(commands.encode_commit_offsets(items), done)
        except DLedgerError as error:
            done(None, error)

    def close(self) -> None:
        """Propose the offset commits collected so far and stop the flush timer."""
        self.flush()
