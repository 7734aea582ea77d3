"""Messages that are processed when the program says so, from wherever it likes."""

from __future__ import annotations

import asyncio
import datetime
from typing import Any

from dledger.client.consumer.delivery_queue import Deliveries, Delivery
from dledger.message import ReceivedMessage

_Key = tuple[str, int, int, int, bool]


class AcknowledgedDeliveries(Deliveries):
    """Hands out messages and waits for `ack` or `nack` of each.

    Where one would count as processed by itself (its handler returns, the next one is asked for) it
    is only let go of, and stays open. All other ends are as ever: a failure, a thread that ends.
    """

    def __init__(self, **arguments: Any) -> None:
        """Has nothing to hand out yet. Arguments as `Deliveries`."""
        super().__init__(**arguments)
        self._open: dict[_Key, Delivery] = {}
        self._let_go: dict[_Key, None] = {}
        self._changed = asyncio.Event()
        self._hurries = False

    @property
    def unacknowledged(self) -> int:
        """How many messages the program has let go of, and will still say what became of them."""
        return len(self._let_go)

    def forget_open(self) -> None:
        """Takes no more acknowledgements: nobody would commit them."""
        self._open.clear()
        self._let_go.clear()

    async def wait_acknowledged(self) -> None:
        """Waits until that is none, or `hurry` is called."""
        while self._let_go and not self._hurries:
            self._changed.clear()
            if self._let_go:
                await self._changed.wait()

    def hurry(self) -> None:
        """Ends that waiting: nobody is left to say anything. Loop only."""
        self._hurries = True
        self._changed.set()

    def take_nowait(self) -> Delivery | None:
        """Takes the next message, if one is there."""
        delivery = super().take_nowait()
        if delivery is not None:
            # Another delivery of it can only be one from a queue that has been lost meanwhile.
            self._open[_key(delivery.message, delivery.ended is not None)] = delivery
        return delivery

    def acknowledge(self, message: ReceivedMessage) -> bool:
        """Ends every delivery of a message: it is processed. Whether there was one."""
        found = [self._forget(_key(message, out_of_turn)) for out_of_turn in (False, True)]
        for delivery in found:
            if delivery is not None:
                super().finish(delivery)
        return any(found)

    def reject(
        self,
        message: ReceivedMessage,
        delay: float | datetime.timedelta | None,
        *,
        reason: str,
        dead_letter: bool,
    ) -> bool:
        """Ends a delivery: the message could not be processed. Whether there was one."""
        noted = ReceivedMessage(message.topic, b"")
        noted.nack(delay, reason=reason, dead_letter=dead_letter)  # which checks the delay
        delivery = self._forget(_key(message, False)) or self._forget(_key(message, True))
        if delivery is None:
            return False
        delivery.message.rejection = noted.rejection
        super().finish(delivery)
        return True

    # --- ends by themselves -------------------------------------------------------------------

    def finish(self, delivery: Delivery) -> None:
        """Lets go of a message, unless its `nack` was called."""
        key = _key(delivery.message, delivery.ended is not None)
        if delivery.message.rejection is not None:
            self._forget_this(delivery)
            super().finish(delivery)
        elif self._open.get(key) is delivery:
            self._let_go[key] = None
            if key not in self._open:  # acknowledged in this very moment
                self._forget(key)

    def fail(self, delivery: Delivery, error: BaseException) -> None:
        """Ends a delivery: processing failed, and the message comes again later."""
        self._forget_this(delivery)
        super().fail(delivery, error)

    def fail_silently(self, delivery: Delivery) -> None:
        """Ends a delivery: an exception, of which no more is known, left the message behind."""
        self._forget_this(delivery)
        super().fail_silently(delivery)

    def abandon(self, delivery: Delivery) -> None:
        """Leave the message open: the application will call `ack` or `nack`."""
        self.finish(delivery)

    def give_back(self, delivery: Delivery) -> None:
        """Ends a delivery: its owner has gone, and the message comes again at once."""
        self._forget_this(delivery)
        super().give_back(delivery)

    # --- inside -------------------------------------------------------------------------------

    def _forget(self, key: _Key) -> Delivery | None:
        delivery = self._open.pop(key, None)
        self._let_go.pop(key, None)
        if self.is_stopping and not self._let_go:
            self._call_soon(self._changed.set)
        return delivery

    def _forget_this(self, delivery: Delivery) -> None:
        key = _key(delivery.message, delivery.ended is not None)
        if self._open.get(key) is delivery:
            self._forget(key)


def _key(message: ReceivedMessage, out_of_turn: bool) -> _Key:
    """Returns what names a stored message, also in a copy that has been elsewhere."""
    place = message.broker_name, message.physical_offset, message.queue_id, message.queue_offset
    return (*place, out_of_turn)
