"""Tracking of one queue's messages that are pulled but not yet committed. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol

import msgspec

from dledger.client.consumer.call_order import CallOrder
from dledger.errors import invariant
from dledger.model import MessageQueue


class Stored(Protocol):
    """The fields of a stored message that `ProcessQueue` needs."""

    queue_offset: int
    physical_offset: int
    size_bytes: int
    store_timestamp_ms: int


def is_stored_at(message: Stored, time_ms: int) -> bool:
    """Return whether a message was stored at a time, or is a rebuilt one that states none.

    That tells it from another at the same position, which a re-created topic can have.
    """
    return message.store_timestamp_ms in (time_ms, 0)


# Bounds the finished messages that can accumulate behind one that keeps failing.
SPAN_FACTOR = 4
UNKNOWN = -1


class _Place(msgspec.Struct, gc=False):
    physical_offset: int
    size_bytes: int
    store_timestamp_ms: int


class LocalFailure(NamedTuple):
    """The latest failure of a message that is redelivered locally at `retry_s`, in loop time."""

    times: int
    reason: str
    retry_s: float


class ProcessQueue:
    """The pulled offsets of one queue and their processing state; also called its window.

    Messages may finish in any order. The offset to commit is the lowest unprocessed one, so a crash
    skips nothing, although processed messages above that offset are redelivered. `is_full` applies
    the limits `messages_max` and `bytes_max`.
    """

    def __init__(
        self, queue: MessageQueue, start: int, *, messages_max: int, bytes_max: int
    ) -> None:
        self.queue = queue
        self._start = start
        self.next_offset = start  # where the next pull starts
        self.committed_offset = UNKNOWN  # the offset that the broker is known to have
        self.offset_epoch: int | None = None  # of `start`; a later reset fences this window
        self.finished_ms = 0  # wall time at which a message last finished
        self.dropped = False  # revoked: no message may be delivered
        self.moved = False  # the offset was reset: nothing may be committed either
        self.released = False  # revoked, and what finishes from now on is not committed
        self.calls: CallOrder | None = None  # of an ordered queue, from its first `ack_and_send` on
        self.singles_end = 0  # messages below this offset are no longer batched
        self.skipped_end = 0  # messages below this offset were skipped by an operator
        self.failures: dict[int, LocalFailure] = {}  # by offset; may include finished messages
        self.pull_error = ""  # of the last pull
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._order: deque[int] = deque()  # pulled offsets, ascending, from `commit_offset`
        self._unfinished: dict[int, _Place] = {}  # by offset
        self._bytes = 0

    def __repr__(self) -> str:
        state = "dropped" if self.dropped else "full" if self.is_full else "open"
        return (
            f"<ProcessQueue {self.queue.topic}/{self.queue.broker_name}/{self.queue.queue_id} "
            f"next={self.next_offset} commit={self.commit_offset} "
            f"unfinished={len(self._unfinished)} {state}>"
        )

    @property
    def is_full(self) -> bool:
        """Whether pulling should pause until more messages finish."""
        return (
            len(self._unfinished) >= self._messages_max
            or self._bytes >= self._bytes_max
            or len(self._order) >= SPAN_FACTOR * self._messages_max
        )

    @property
    def unfinished_count(self) -> int:
        """The number of messages that are pulled and not finished."""
        return len(self._unfinished)

    @property
    def unfinished(self) -> Collection[int]:
        """The offsets of the messages that are pulled and not finished, ascending."""
        return self._unfinished.keys()

    @property
    def commit_offset(self) -> int:
        """The lowest unprocessed offset, at which a new owner must start."""
        return self._order[0] if self._order else self.next_offset

    def is_unfinished(self, message: Stored) -> bool:
        """Return whether a message was pulled from this queue and is not finished.

        The offset alone does not identify a message, because its topic may have been re-created.
        """
        found = self._unfinished.get(message.queue_offset)
        return (
            found is not None
            and found.physical_offset == message.physical_offset
            and is_stored_at(message, found.store_timestamp_ms)
        )

    def has_finished(self, queue_offset: int) -> bool:
        """Return whether a message was pulled into this window and has been processed."""
        is_pulled = max(self._start, self.skipped_end) <= queue_offset < self.next_offset
        return is_pulled and queue_offset not in self._unfinished

    def commit_offset_after(self, queue_offset: int) -> int:
        """Return the value that `commit_offset` would have if a message were finished."""
        unfinished = (
            each for each in self._order if each != queue_offset and each in self._unfinished
        )
        return next(unfinished, self.next_offset)

    def raise_prefetch_limit(self, messages_max: int) -> None:
        """Raise the message limit to at least `messages_max`. Thread-safe."""
        self._messages_max = max(self._messages_max, messages_max)

    def add[M: Stored](self, messages: Sequence[M], next_offset: int) -> list[M]:
        """Add the result of a pull.

        Args:
            messages: The messages in queue order. Those below the current `next_offset` are
                ignored, since the broker may return a whole batch that was partly pulled before.
            next_offset: The start of the next pull. A value below the current one is ignored.

        Returns:
            The new messages, which the caller must deliver.
        """
        position = self.next_offset
        fresh = [message for message in messages if message.queue_offset >= position]
        added = {
            one.queue_offset: _Place(one.physical_offset, one.size_bytes, one.store_timestamp_ms)
            for one in fresh
        }
        self._order.extend(added)
        self._unfinished.update(added)
        self._bytes += sum([message.size_bytes for message in fresh])
        if fresh:
            position = fresh[-1].queue_offset + 1
        self.next_offset = max(position, next_offset)
        invariant(
            len(self._order) >= len(self._unfinished), "window lost an offset", queue=self.queue
        )
        return fresh

    def skip_to(self, offset: int) -> None:
        """Give up the messages below `offset`, and keep the state of all later ones."""
        self.skipped_end = offset
        self.next_offset = max(self.next_offset, offset)
        while self._order and self._order[0] < offset:
            self.finish(self._order[0])

    def failed(self, queue_offset: int, failure: LocalFailure) -> None:
        """Record a failure, and forget those of finished messages once they accumulate."""
        self.failures[queue_offset] = failure
        if len(self.failures) > 2 * len(self._unfinished):
            self.failures = {
                at: each for at, each in self.failures.items() if at in self._unfinished
            }

    def finish(self, *queue_offsets: int) -> bool:
        """Mark messages as processed; return whether any was unfinished."""
        order, unfinished = self._order, self._unfinished
        count = len(unfinished)
        for offset in queue_offsets:
            if (found := unfinished.pop(offset, None)) is not None:
                self._bytes -= found.size_bytes
        while order and order[0] not in unfinished:
            order.popleft()
        return len(unfinished) < count
