"""Messages that a worker has: kept from others while it lives, and settled without waiting for it.

A message is out for a short time only, which is prolonged again and again while this process runs:
so tasks may take as long as they like, and those of a dead worker come again soon. Its receipt
handle changes with each prolongation; what concerns one message therefore happens one at a time.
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
_RENEWALS: Final = 3  # in the time for which a message is out
_PATIENCE_S: Final = 60.0
_PAUSE_S: Final = 0.5
_LATE_MAX: Final = 4096


class Receiver(Protocol):
    """What gave a message; `AsyncSimpleConsumer` is one."""

    @property
    def group(self) -> str:
        """The consumer group that got it: another one may get the same message."""
        ...

    async def ack(self, message: ReceivedMessage) -> None:
        """Says that it is processed."""
        ...

    async def ack_all(
        self, messages: Sequence[ReceivedMessage], *, patience_s: float
    ) -> list[DLedgerError | None]:
        """Says that of several; returns for each what `ack` would raise, or None."""
        ...

    async def reject(self, message: ReceivedMessage, reason: str = "") -> None:
        """Makes it a dead letter."""
        ...

    async def change_invisible_duration(self, message: ReceivedMessage, seconds: float) -> None:
        """Sets for how long it is out."""
        ...


class Ending(Enum):
    """What becomes of a message."""

    DONE = "acknowledged"
    AGAIN = "given back"
    DEAD = "made a dead letter"


# What a message is known by when it comes again: consumer group, broker group, physical offset, id.
Place: TypeAlias = tuple[str, str, int, str]


class Held:
    """One message that is out."""

    __slots__ = ("due_s", "ended", "ending", "lock", "message", "place", "receiver")

    def __init__(self, receiver: Receiver, message: ReceivedMessage, due_s: float) -> None:
        self.receiver = receiver
        self.message = message
        self.place = place_of(receiver.group, message)
        self.due_s = due_s  # when it is to be prolonged
        self.ending: Ending | None = None
        self.ended = asyncio.Event()  # the broker knows, or will not
        self.lock = asyncio.Lock()

    @property
    def is_ending(self) -> bool:
        """Whether it was let go of."""
        return self.ending is not None


def place_of(group: str, message: ReceivedMessage) -> Place:
    """Returns what does not change when a message comes to a group again."""
    return group, message.broker_name, message.physical_offset, message.message_id


class Holds:
    """What one consumer holds. Loop only.

    When a leader dies at the wrong moment, it is not known whether a message was prolonged, and its
    handle may be lost. Then it comes again while its task still runs, or has ended: if it comes
    here, it is recognised, and the task does not run twice.
    """

    def __init__(self, lease_s: float) -> None:
        """Holds nothing; `lease_s`: how long messages stay out after this process has died."""
        self._lease_s = lease_s
        self._held: dict[Place, Held] = {}
        self._late: dict[Place, None] = {}  # done, but the broker does not know it
        self._endings = TaskSet()
        self._renewing: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._held)

    def add(self, receiver: Receiver, message: ReceivedMessage) -> Held | None:
        """Holds a message that was just received for the length of the lease.

        Returns:
            What names it from now on; None if its task runs already, or has ended.
        """
        loop = asyncio.get_running_loop()
        held = Held(receiver, message, loop.time() + self._lease_s / _RENEWALS)
        known = self._held.get(held.place)
        if known is not None and known.ending in (None, Ending.DONE):
            known.message, known.due_s = message, held.due_s
            return None
        self._held[held.place] = held
        if self._renewing is None:
            self._renewing = loop.create_task(self._renew_all(), name="messages held")
        if held.place in self._late:
            self.end(held, Ending.DONE)
            return None
        return held

    def end(self, held: Held, ending: Ending) -> None:
        """Lets go of a message; the broker hears of it soon. Twice does nothing."""
        if held.ending is None:
            held.ending = ending
            self._endings.spawn(self._end(held, ending), f"message {ending.value}")

    def end_processed(self, found: Iterable[Held]) -> None:
        """Lets go of messages that are processed, as `end` does; the brokers hear of all at once.

        A task for each would cost more than all the rest of what a quick task needs here. Of many
        at once the brokers may gather more, since nobody waits for so quick a worker.
        """
        together: dict[Receiver, list[Held]] = {}
        for held in found:
            if held.lock.locked():  # it is being prolonged
                self.end(held, Ending.DONE)
            elif held.ending is None:
                held.ending = Ending.DONE
                together.setdefault(held.receiver, []).append(held)
        for receiver, batch in together.items():
            self._endings.spawn(self._end_together(receiver, batch), "messages acknowledged")

    async def acknowledge(self, held: Held, ending: Ending = Ending.DONE) -> None:
        """Settles a message as `end` does, and waits until the broker knows."""
        self.end(held, ending)
        await held.ended.wait()

    def forget(self, held: Held) -> None:
        """Prolongs a message no more, so that it comes again after its lease."""
        if held.ending is None:
            held.ending = Ending.AGAIN
            self._drop(held)

    def _drop(self, held: Held) -> None:
        if self._held.get(held.place) is held:
            del self._held[held.place]
        held.ended.set()

    async def settle(self) -> None:
        """Waits until the broker knows what was let go of so far."""
        while any(held.ending is not None for held in self._held.values()):
            await self._endings.drain(_PAUSE_S)

    async def close(self, timeout_s: float) -> None:
        """Gives back what is held, and waits until the broker knows of every ending."""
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
            self._late.pop(held.place, None)
        except ReceiptHandleError:
            if ending is Ending.DONE:
                self._late[held.place] = None
                if len(self._late) > _LATE_MAX:
                    del self._late[next(iter(self._late))]
                text = (
                    "acknowledged too late, another worker may run the task again: topic=%s id=%s"
                )
                logger.warning(text, held.message.topic, held.message.message_id)
        except DLedgerError as error:
            text = "not %s, the task runs again: topic=%s id=%s error=%s"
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
                if error is not None:  # it is told alone, until the broker knows
                    left.discard(held)
                    self._endings.spawn(self._end(held, Ending.DONE), "message acknowledged")
                else:
                    self._late.pop(held.place, None)
        finally:
            for held in left:
                self._drop(held)

    async def _tell(self, held: Held, ending: Ending) -> None:
        """Tells the broker what becomes of a message, until it knows."""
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
                continue  # it has come again meanwhile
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
                self._endings.spawn(self._renew(held), "message kept")

    async def _renew(self, held: Held) -> None:
        if held.lock.locked():
            return  # the last time is still under way, or it ends
        async with held.lock:
            message = held.message
            if held.ending is not None:
                return
            try:
                await held.receiver.change_invisible_duration(message, self._lease_s)
            except ReceiptHandleError:
                if message is not held.message:
                    return  # it has come again meanwhile
                text = "no longer held, another worker may run the task, too: topic=%s id=%s"
                logger.warning(text, message.topic, message.message_id)
                held.due_s = math.inf
            except DLedgerError as error:
                logger.debug("not prolonged id=%s error=%s", message.message_id, error)
                held.due_s = 0.0  # at the next look
