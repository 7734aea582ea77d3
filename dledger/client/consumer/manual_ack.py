"""Manual acknowledgement for a push consumer with `manual_ack=True`."""

from __future__ import annotations

import asyncio
import datetime
from typing import Any

from dledger.client.consumer.delivery_queue import Delivery, DeliveryQueue
from dledger.client.consumer.process_queue import is_stored_at
from dledger.message import ReceivedMessage, Rejection
from dledger.message.delivery_state import RecordState

_Key = tuple[str, int, int, int, bool]


class ManualAckQueue(DeliveryQueue):
    """A delivery queue in which only an explicit `ack` acknowledges a message.

    When a handler returns or the next message is requested, the delivery stays open until `ack`,
    `nack` or the end of its `with` block. Failures and exiting threads cause a redelivery as usual.
    So does a failed `ack_and_send`, unless the application soon repeats it or calls `nack`.
    """

    is_manual = True

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._open: dict[_Key, Delivery] = {}
        self._awaiting_ack: dict[_Key, None] = {}
        self._changed = asyncio.Event()
        self._is_drain_aborted = False

    @property
    def unacknowledged(self) -> int:
        """The number of messages that have left their handler or loop and await `ack` or `nack`."""
        return len(self._awaiting_ack)

    def forget_open(self) -> None:
        """Ignore later calls of `ack` and `nack`, since their offsets cannot be committed."""
        self._open.clear()
        self._awaiting_ack.clear()

    async def wait_acknowledged(self) -> None:
        """Wait until `unacknowledged` is 0 or `abort_drain` is called."""
        while self._awaiting_ack and not self._is_drain_aborted:
            self._changed.clear()
            if self._awaiting_ack:
                await self._changed.wait()

    def abort_drain(self) -> None:
        """Make `wait_acknowledged` return. Call on the event loop."""
        self._is_drain_aborted = True
        self._changed.set()

    def take_nowait(self) -> Delivery | None:
        """Return the next delivery, or `None` if there is none."""
        delivery = super().take_nowait()
        if delivery is not None:
            key = _key(delivery.message, delivery.ended is not None)
            # An existing entry can only be from a queue that has since been revoked.
            if (replaced := self._open.get(key)) is not None:
                self._in_progress.discard(replaced)
                self._pending.pop(replaced.number, None)
            self._open[key] = delivery
        return delivery

    def acknowledge(self, message: ReceivedMessage) -> bool:
        """Acknowledge the unacknowledged deliveries of a message; return whether that counts."""
        if message.delivery_state is not None and message.delivery_state.awaits_outputs:
            return False
        is_acknowledged = False
        for delivery in self._forget_all(message):
            super().complete(delivery)
            has_failed = delivery.message.is_nacked or delivery.has_record(RecordState.ABANDONED)
            is_acknowledged |= self.counts(delivery) and not has_failed
        return is_acknowledged

    def outputs_stored(self, message: ReceivedMessage) -> None:
        """Acknowledge the unacknowledged deliveries of a message."""
        for delivery in self._forget_all(message):
            super().complete(delivery)

    def outputs_failed(self, message: ReceivedMessage) -> None:
        """Redeliver a message soon, if it has left its handler or loop."""
        for key in self._open_keys(message):
            if (delivery := self._open.get(key)) is not None:
                self._expire_soon(delivery)

    def reject(
        self,
        message: ReceivedMessage,
        delay: float | datetime.timedelta | None,
        *,
        reason: object,
        dead_letter: bool,
    ) -> bool:
        """Reject an unacknowledged delivery of a message; return whether that counts."""
        message.rejection = Rejection.of(delay, reason, dead_letter)
        if message.delivery_state is not None:
            message.delivery_state.rejection = message.rejection
        delivery = next(filter(None, map(self._forget, self._open_keys(message))), None)
        if delivery is None:
            return False
        delivery.message.rejection = message.rejection  # `message` may be rebuilt
        if delivery.window.released and delivery.ended is None:
            self._offer_now(delivery)  # the new owner has it, so a retry would be a second copy
            return False
        super().complete(delivery)
        return True

    def complete(self, delivery: Delivery) -> None:
        """Acknowledge the message of a block, or reject it if its `nack` was called."""
        self._forget_this(delivery)
        super().complete(delivery)

    # --- implicit outcomes --------------------------------------------------------------------

    def finish(self, delivery: Delivery) -> None:
        """Keep the message unacknowledged until `ack`, or reject it if its `nack` was called."""
        key = _key(delivery.message, delivery.ended is not None)
        state = delivery.message.delivery_state
        is_claimed = state is not None and self.settlements.claim(delivery.message, state, False)
        if is_claimed or delivery.rejection is not None:
            self.complete(delivery)
        elif self._open.get(key) is delivery:
            self._awaiting_ack[key] = None
            if key not in self._open:  # another thread has just acknowledged it
                self._forget(key)
            elif self.unsent.awaits_outputs(delivery.message):
                self.call_soon(self._expire_soon, delivery)

    def fail(self, delivery: Delivery, error: BaseException) -> None:
        """Fail a delivery, so that the message is redelivered later."""
        self._forget_this(delivery)
        super().fail(delivery, error)

    def fail_silently(self, delivery: Delivery) -> None:
        """Fail a delivery whose `for` loop ended with an exception that the client cannot see."""
        self._forget_this(delivery)
        super().fail_silently(delivery)

    def abandon(self, delivery: Delivery) -> None:
        """Keep the message unacknowledged: the application will call `ack` or `nack`."""
        self.finish(delivery)

    def requeue(self, delivery: Delivery) -> None:
        """Redeliver a message immediately."""
        self._forget_this(delivery)
        super().requeue(delivery)

    # --- internals ----------------------------------------------------------------------------

    def _expire_soon(self, delivery: Delivery) -> None:
        if _key(delivery.message, delivery.ended is not None) in self._awaiting_ack:
            self._call_later(self._local.first_s, self._expire, delivery)

    def _expire(self, delivery: Delivery) -> None:
        """Redeliver a message whose `ack_and_send` has failed, since `ack` would not end it."""
        key = _key(delivery.message, delivery.ended is not None)
        is_waiting = key in self._awaiting_ack and self._open.get(key) is delivery
        state = self.unsent.state_of(delivery.message)
        has_failed = state is not None and state.awaits_outputs and not state.is_sending
        if is_waiting and has_failed and self._forget(key) is not None:
            super().complete(delivery)

    def _forget_all(self, message: ReceivedMessage) -> list[Delivery]:
        found = map(self._forget, self._open_keys(message))
        return [delivery for delivery in found if delivery is not None]

    def _open_keys(self, message: ReceivedMessage) -> list[_Key]:
        """Return the keys of a message's open deliveries, and not those of a successor."""
        return [
            key
            for key in (_key(message, False), _key(message, True))
            if (delivery := self._open.get(key)) is not None
            and is_stored_at(message, delivery.message.store_timestamp_ms)
        ]

    def _forget(self, key: _Key) -> Delivery | None:
        delivery = self._open.pop(key, None)
        self._awaiting_ack.pop(key, None)
        if self.is_stopping and not self._awaiting_ack:
            self.call_soon(self._changed.set)
        return delivery

    def _forget_this(self, delivery: Delivery) -> None:
        key = _key(delivery.message, delivery.ended is not None)
        if self._open.get(key) is delivery:
            self._forget(key)


def _key(message: ReceivedMessage, is_direct: bool) -> _Key:
    """Return a key that identifies a stored message, even in a copy of the object."""
    position = message.broker_name, message.physical_offset, message.queue_id, message.queue_offset
    return (*position, is_direct)
