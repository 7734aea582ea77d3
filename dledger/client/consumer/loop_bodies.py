"""The `for` loops of a leasing consumer, which stays connected while a loop's body runs.

Otherwise the lease would expire under the body. `close` cannot wait for it either: the caller may
be that body, or the loop may be in a generator that nobody resumes. The last loop therefore closes
the consumer.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final

from dledger.client.consumer.auto_ack import MessageIterator, Unacked
from dledger.client.consumer.delivery_source import Delivered
from dledger.client.consumer.lease_outcomes import LeasedDelivery
from dledger.client.consumer.leased_deliveries import LeasedDeliveries
from dledger.client.consumer.loop_exit import LoopExit
from dledger.errors import LocalProtocolError

DEFERRAL_S: Final = 300.0  # how long `close` is deferred, unless `drain_timeout_s` is set
_SHARED: Final = (
    "several threads or tasks use one iterator, so each would acknowledge the other's message: "
    "call messages() in each of them, or use receive()"
)


class LoopBodies:
    """The running bodies of one consumer's loops. Thread-safe.

    Attributes:
        is_in_with_block: The end of that block closes the consumer, and acknowledges after `break`.
    """

    def __init__(self) -> None:
        self.running: set[int] = set()  # IDs, because a reference would keep an iterator alive
        self.is_in_with_block = False
        self._is_close_deferred = False

    @property
    def is_close_due(self) -> bool:
        """Whether the bodies for which `close` was deferred have ended."""
        return self._is_close_deferred and not self.running

    def abandon(self) -> None:
        """Stop waiting for the bodies that are running."""
        self.running.clear()

    def defer_close(self) -> bool:
        """Return whether a body is running, in which case a loop will close the consumer."""
        if self.running:
            self._is_close_deferred = True
        return bool(self.running)  # one that has just ended may have missed the flag


class TrackedIterator(MessageIterator, ABC):
    """An iterator that records its loop's body in `_bodies`. A call of `next` has no body."""

    _bodies: LoopBodies
    _deliveries: LeasedDeliveries

    def _set_current(self, unacked: Unacked, delivery: Delivered) -> None:
        if self._current is not None:
            unacked.release(delivery)
            raise LocalProtocolError(_SHARED)
        super()._set_current(unacked, delivery)
        if self._site:
            self._bodies.running.add(id(self))

    def _ack_current(self) -> None:
        owner = None if self._site or self._current is None else self._unacked
        if owner and not owner.owner_exited and owner is not self._caller():
            raise LocalProtocolError(_SHARED)
        try:
            super()._ack_current()
        finally:  # even after Ctrl-C
            self._bodies.running.discard(id(self))

    def _end(self, reason: LoopExit) -> None:
        if isinstance(self._current, LeasedDelivery) and reason is not LoopExit.ERROR:
            self._deliveries.left_loop(self._current, is_break=reason is LoopExit.BREAK)
        super()._end(reason)
        if id(self) in self._bodies.running:
            self._bodies.running.discard(id(self))
            if self._bodies.is_close_due and not self._bodies.is_in_with_block:
                self._close()

    @abstractmethod
    def _caller(self) -> Unacked:
        """Return the unacknowledged messages of the calling thread or task."""

    @abstractmethod
    def _close(self) -> None:
        """Close the consumer from the iterator's finalizer, after `break` or an exception."""
