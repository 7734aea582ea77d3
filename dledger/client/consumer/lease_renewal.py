"""Lease renewal and background acknowledgement for Celery and Taskiq workers.

A message is leased for a short time, and the lease is renewed for as long as the process runs.
Tasks can therefore take any length of time, while those of a dead worker are soon redelivered. Each
renewal changes the receipt handle, so the operations on one message are serialized.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Final, Protocol, TypeAlias

from dledger.client.consumer.pop_requests import is_lasting
from dledger.client.tasks import TaskSet
from dledger.errors import DLedgerError, ReceiptHandleError
from dledger.message import ReceivedMessage

logger = logging.getLogger(__name__)

PATIENCE_S: Final = 0.1
_MANY: Final = 8
_RENEWALS: Final = 3  # per lease duration
_PATIENCE_S: Final = 60.0
_PAUSE_S: Final = 0.5
_LATE_MAX: Final = 4096


class Receiver(Protocol):
    """The consumer that received a message, such as an `AsyncSimpleConsumer`."""

    @property
    def group(self) -> str:
        """The consumer group. Other groups may receive the same message."""
        ...

    async def ack(self, message: ReceivedMessage) -> None:
        """Acknowledge a message."""
        ...

    async def ack_all(
        self, messages: Sequence[ReceivedMessage], *, patience_s: float
    ) -> list[DLedgerError | None]:
        """Acknowledge several messages; return the error, or `None`, for each."""
        ...

    async def reject(self, message: ReceivedMessage, reason: str = "") -> None:
        """Move a message to the dead-letter queue."""
        ...

    async def change_invisible_duration(self, message: ReceivedMessage, seconds: float) -> None:
        """Set the remaining duration of a message's lease."""
        ...


class Ending(Enum):
    """The way in which a lease ends."""

    DONE = "acknowledged"
    AGAIN = "requeued"
    DEAD = "dead-lettered"


# Identifies a message across redeliveries: consumer group, broker group, physical offset, id.
Place: TypeAlias = tuple[str, str, int, str]


class Held:
    """The lease on one message."""

    __slots__ = ("due_s", "ended", "ending", "key", "lock", "message", "receiver")

    def __init__(self, receiver: Receiver, message: ReceivedMessage, due_s: float) -> None:
        self.receiver = receiver
        self.message = message
        self.key = place_of(receiver.group, message)
        self.due_s = due_s  # time of the next renewal
        self.ending: Ending | None = None
        self.ended = asyncio.Event()  # set once the broker is notified, or that has failed
        self.lock = asyncio.Lock()

    @property
    def is_ending(self) -> bool:
        """Whether a disposition has been chosen."""
        return self.ending is not None


def place_of(group: str, message: ReceivedMessage) -> Place:
    """Return the key that identifies a message across redeliveries to `group`."""
    return group, message.broker_name, message.physical_offset, message.message_id


class Holds:
    """The leases of one consumer. Use on the event loop only.

    If a leader fails during a renewal, the outcome is unknown and the new receipt handle may be
    lost. The message is then redelivered although its task is running or has finished. If this
    consumer receives it, the duplicate is detected and the task does not run twice.

    Args:
        lease_s: The lease duration, which bounds the redelivery delay after this process dies.
    """

    def __init__(self, lease_s: float) -> None:
        self._lease_s = lease_s
        self._held: dict[Place, Held] = {}
        self._late: dict[Place, None] = {}  # processed, but the ack came too late
        self._endings = TaskSet()
        self._renewing: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._held)

    def add(self, receiver: Receiver, message: ReceivedMessage) -> Held | None:
        """Start renewing the lease on a message that was just received.

        Returns:
            The lease, or `None` if the message's task is already running or has finished.
        """
        loop = asyncio.get_running_loop()
        held = Held(receiver, message, loop.time() + self._lease_s / _RENEWALS)
        known = self._held.get(held.key)
        if known is not None and known.ending in (None, Ending.DONE):
            known.message, known.due_s = message, held.due_s
            return None
        self._held[held.key] = held
        if self._renewing is None:
            self._renewing = loop.create_task(self._renew_all(), name="lease renewal")
        if held.key in self._late:
            self.end(held, Ending.DONE)
            return None
        return held

    def end(self, held: Held, ending: Ending) -> None:
        """End a lease and notify the broker in the background. Only the first call counts."""
        if held.ending is None:
            held.ending = ending
            self._endings.spawn(self._end(held, ending), f"message {ending.value}")

    def end_processed(self, found: Iterable[Held]) -> None:
        """Acknowledge several messages in the background, with one call per receiver.

        An asyncio task per message would dominate the cost of short Celery tasks. For a large batch
        the broker may linger to combine it with others, since a fast worker does not wait for the
        result.
        """
        together: dict[Receiver, list[Held]] = {}
        for held in found:
            if held.lock.locked():  # a renewal is in flight
                self.end(held, Ending.DONE)
            elif held.ending is None:
                held.ending = Ending.DONE
                together.setdefault(held.receiver, []).append(held)
        for receiver, batch in together.items():
            self._endings.spawn(self._end_together(receiver, batch), "messages acknowledged")

    async def acknowledge(self, held: Held, ending: Ending = Ending.DONE) -> None:
        """End a lease as `end` does, and wait until the broker has been notified."""
        self.end(held, ending)
        await held.ended.wait()

    def forget(self, held: Held) -> None:
        """Stop renewing a lease, so that the message is redelivered when it expires."""
        if held.ending is None:
            held.ending = Ending.AGAIN
            self._drop(held)

    def _drop(self, held: Held) -> None:
        if self._held.get(held.key) is held:
            del self._held[held.key]
        held.ended.set()

    async def settle(self) -> None:
        """Wait until the broker has been notified of every lease ended so far."""
        while any(held.ending is not None for held in self._held.values()):
            await self._endings.drain(_PAUSE_S)

    async def close(self, timeout_s: float) -> None:
        """Requeue all leased messages and wait up to `timeout_s` for the pending requests."""
        for held in list(self._held.values()):
            self.end(held, Ending.AGAIN)
        await self._endings.drain(timeout_s)
        self._endings.cancel()
        if self._renewing is not None:
            self._renewing.cancel()
            self._renewing = None

    async def _end(self, held: Held, ending: Ending) -> None:
        try:
            async with held.lock:
                await self._tell(held, ending)
            self._late.pop(held.key, None)
        except ReceiptHandleError:
            if ending is Ending.DONE:
                self._late[held.key] = None
                if len(self._late) > _LATE_MAX:
                    del self._late[next(iter(self._late))]
                text = (
                    "acknowledged too late, another worker may run the task again: topic=%s id=%s"
                )
                logger.warning(text, held.message.topic, held.message.message_id)
        except DLedgerError as error:
            text = "message not %s, its task will run again: topic=%s id=%s error=%s"
            logger.warning(text, ending.value, held.message.topic, held.message.message_id, error)
        finally:
            self._drop(held)

    async def _end_together(self, receiver: Receiver, batch: list[Held]) -> None:
        left = set(batch)
        try:
            patience_s = PATIENCE_S if len(batch) >= _MANY else 0.0
            messages = [held.message for held in batch]
            errors = await receiver.ack_all(messages, patience_s=patience_s)
            for held, error in zip(batch, errors, strict=True):
                if error is not None:  # retry it individually
                    left.discard(held)
                    self._endings.spawn(self._end(held, Ending.DONE), "message acknowledged")
                else:
                    self._late.pop(held.key, None)
        finally:
            for held in left:
                self._drop(held)

    async def _tell(self, held: Held, ending: Ending) -> None:
        """Send a message's disposition to the broker, retrying after transient errors."""
        loop = asyncio.get_running_loop()
        give_up = loop.time() + _PATIENCE_S
        while True:
            message = held.message
            try:
                if ending is Ending.DONE:
                    await held.receiver.ack(message)
                elif ending is Ending.DEAD:
                    await held.receiver.reject(message, "rejected by a worker")
                else:
                    await held.receiver.change_invisible_duration(message, 0)
                return
            except ReceiptHandleError:
                if message is held.message:
                    raise
                continue  # a redelivery brought a new handle
            except DLedgerError as error:
                if is_lasting(error) or loop.time() >= give_up:
                    raise
            await asyncio.sleep(_PAUSE_S)

    async def _renew_all(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(self._lease_s / _RENEWALS / 4)
            now_s = loop.time()
            due = [
                held for held in self._held.values() if held.due_s <= now_s and held.ending is None
            ]
            for held in due:
                held.due_s = now_s + self._lease_s / _RENEWALS
                self._endings.spawn(self._renew(held), "renew lease")

    async def _renew(self, held: Held) -> None:
        if held.lock.locked():
            return  # a renewal or the final request is in flight
        async with held.lock:
            message = held.message
            if held.ending is not None:
                return
            try:
                await held.receiver.change_invisible_duration(message, self._lease_s)
            except ReceiptHandleError:
                if message is not held.message:
                    return  # a redelivery brought a new handle
                text = "lease lost, another worker may also run the task: topic=%s id=%s"
                logger.warning(text, message.topic, message.message_id)
                held.due_s = math.inf
            except DLedgerError as error:
                logger.debug("lease renewal failed id=%s error=%s", message.message_id, error)
                held.due_s = 0.0  # retry at the next check
