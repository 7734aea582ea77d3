"""Requests that come again, of producers that number their messages. Serving leader only.

What is stored stands in the table of lanes; what is not applied yet, among the requests under way.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

from broker.replicated.messages_command import SendIdentity
from broker.sending.send_requests import AppendCallback, AppendRequest, RequestsUnderWay, call_back
from dledger.errors import (
    CommitTimeoutError,
    DLedgerError,
    OffsetOutOfRangeError,
    StaleSequenceError,
)
from dledger.model import QueueUnit
from store.state.producer_lanes import LaneBatch, Repeated

# How long a repetition waits whose first attempt nobody waits for any more: without a pause its
# producer would ask again at once.
RECHECK_S: Final = 0.5


class SendTable(Protocol):
    """What the store knows of producers."""

    def find_send(
        self, producer_id: int, topic_id: int, queue_id: int, sequence: int, count: int
    ) -> LaneBatch | Repeated:
        """Returns where a producer's request is stored already, or what it is otherwise."""
        ...

    def read_units(self, topic_id: int, queue_id: int, start: int, count: int) -> list[QueueUnit]:
        """Returns ConsumeQueue units."""
        ...


class NumberedSends:
    """Recognises requests by their producer's numbers."""

    def __init__(self, store: SendTable, under_way: RequestsUnderWay) -> None:
        self._store = store
        self._under_way = under_way

    def repeats(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> bool:
        """Answers a repeated request, now or later; False if the request is new.

        Raises:
            StaleSequenceError: It comes behind later ones, and nobody remembers whether it is
                stored.
        """
        producer_id, sequence = identity
        stored = self._store.find_send(producer_id, topic_id, queue_id, sequence, count)
        loop = asyncio.get_running_loop()
        if isinstance(stored, LaneBatch):
            loop.call_soon(self._answer_stored, topic_id, queue_id, stored, callback)
            return True
        first = self._under_way.find((producer_id, topic_id, queue_id), sequence, count)
        if isinstance(first, AppendRequest):
            if first.is_overdue:  # its time is over, but not its proposal's
                loop.call_later(
                    RECHECK_S, self._recheck, topic_id, queue_id, identity, count, callback
                )
            else:
                first.callbacks.append(callback)
            return True
        if Repeated.TOO_OLD in (stored, first):
            raise StaleSequenceError(
                f"producer {producer_id:016x} has later messages than {sequence} in the queue"
            )
        return False

    def knows(self, topic_id: int, queue_id: int, identity: SendIdentity) -> bool:
        """Returns whether a producer's single message, or a later one, has come before."""
        producer_id, sequence = identity
        stored = self._store.find_send(producer_id, topic_id, queue_id, sequence, 1)
        first = self._under_way.find((producer_id, topic_id, queue_id), sequence, 1)
        return stored is not Repeated.NO or first is not Repeated.NO

    def _recheck(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> None:
        stored = self._store.find_send(
            identity.producer_id, topic_id, queue_id, identity.sequence, count
        )
        if isinstance(stored, LaneBatch):
            self._answer_stored(topic_id, queue_id, stored, callback)
        else:
            call_back(callback, -1, [], still_under_way())

    def _answer_stored(
        self, topic_id: int, queue_id: int, stored: LaneBatch, callback: AppendCallback
    ) -> None:
        first, count = stored.queue_offset, stored.message_count
        try:
            units = self._store.read_units(topic_id, queue_id, first, count)
            offsets = [unit.physical_offset for unit in units]
        except OffsetOutOfRangeError:
            offsets = [stored.physical_offset]
        except DLedgerError as error:
            call_back(callback, -1, [], error)
            return
        call_back(callback, first, offsets, None)


def still_under_way() -> CommitTimeoutError:
    """Returns the error of a repetition whose first attempt has no outcome yet."""
    return CommitTimeoutError("an earlier attempt is still in progress; its outcome is unknown")
