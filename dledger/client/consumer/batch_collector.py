"""Collection of messages into batches for `run_batches`."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from dledger.client.consumer.delivery_queue import Delivery, DeliveryQueue
from dledger.client.consumer.inbox_records import may_acknowledge
from dledger.errors import ConfigError
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import RecordState

COUNT_MAX = 100_000
_NO_BLOCKS = "`with message:` is not available in the batches of an ordered consumer: call nack()"


@dataclass(eq=False, slots=True)
class Batch:
    """The deliveries of one handler call; `message` is the list passed to the handler."""

    deliveries: list[Delivery]
    message: list[ReceivedMessage]

    def split(self) -> None:
        """Mark this batch's messages so that each is redelivered in a batch of its own."""
        for delivery in self.deliveries:
            window = delivery.window
            window.singles_end = max(window.singles_end, delivery.message.queue_offset + 1)


class BatchCollector:
    """The collector of one worker's batches.

    A batch is due when it is full, or `wait_s` after its first message was taken. The messages of a
    failed batch are redelivered one by one, and only the failure of a single message counts as a
    retry: a message that always fails must not take others to the dead-letter queue.

    Raises:
        ConfigError: `count_max` or `wait_s` is out of range.
    """

    def __init__(
        self,
        deliveries: DeliveryQueue,
        count_max: int,
        wait_s: float,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        check_limits(count_max, wait_s)
        self._deliveries = deliveries
        self._count_max = count_max
        self._wait_s = wait_s
        self._now_s = now_s
        self._taken: list[Delivery] = []
        self._due_s = 0.0

    # --- collecting ---------------------------------------------------------------------------

    def take_nowait(self) -> Batch | None:
        """Collect the available messages; return the batch if it is full or `wait_s` has passed."""
        deliveries, taken = self._deliveries, self._taken
        while len(taken) < self._count_max:
            delivery = deliveries.take_nowait()
            if delivery is None:
                break
            is_retry = delivery.is_retry
            if is_retry and taken:
                deliveries.requeue(delivery)
                return self._complete()
            if not taken:
                self._due_s = self._now_s() + self._wait_s
            taken.append(delivery)
            if is_retry:
                return self._complete()
        if taken and (len(taken) == self._count_max or self._now_s() >= self._due_s):
            return self._complete()
        return None

    async def take(self) -> Batch | None:
        """Return the next batch once it is full or `wait_s` has passed; `None` on stop.

        If the call is cancelled, the collected messages are requeued.
        """
        try:
            while (batch := self.take_nowait()) is None and not self._deliveries.is_stopping:
                await self._deliveries.wait_ready(self.left_s)
        finally:
            self.requeue_pending()
        return batch

    @property
    def left_s(self) -> float | None:
        """Seconds until the partly filled batch must be delivered, or `None` if it is empty."""
        return max(0.0, self._due_s - self._now_s()) if self._taken else None

    def requeue_pending(self) -> None:
        """Requeue the messages collected for a batch that has not been delivered yet."""
        taken, self._taken = self._taken, []
        for delivery in reversed(taken):
            self._deliveries.requeue(delivery)

    def _complete(self) -> Batch | None:
        if not self._deliveries.is_delivering:
            self.requeue_pending()
            return None
        taken, self._taken = self._taken, []
        ours = [delivery for delivery in taken if not delivery.window.dropped]
        if len(ours) < len(taken):  # some queues were revoked in the meantime
            for delivery in taken:
                if delivery.window.dropped:
                    self._deliveries.requeue(delivery)
        return Batch(ours, [delivery.message for delivery in ours]) if ours else None

    # --- outcomes, as in `DeliveryQueue` ------------------------------------------------------

    def finish(self, batch: Batch) -> None:
        """Acknowledge the messages, except those whose `nack` was called."""
        for delivery in batch.deliveries:
            self._deliveries.finish(delivery)

    def fail(self, batch: Batch, error: BaseException) -> None:
        """Handle a failed batch: fail its only message, or redeliver several one by one."""
        if len(batch.deliveries) == 1:
            self._deliveries.fail(batch.deliveries[0], error)
        else:
            batch.split()
            self.requeue(batch)

    def requeue(self, batch: Batch) -> None:
        """Requeue the messages for immediate redelivery."""
        for delivery in reversed(batch.deliveries):
            self._deliveries.requeue(delivery)


def check_limits(count_max: int, wait_s: float) -> None:
    """Raise `ConfigError` if a batch limit is out of range."""
    if not 1 <= count_max <= COUNT_MAX:
        raise ConfigError("count_max", count_max, f"must be from 1 to {COUNT_MAX}")
    if not 0 <= wait_s < 1 << 31:
        raise ConfigError("wait_s", wait_s, "must not be negative")


class OrderedBatchCollector:
    """The collector of one worker's batches in an ordered consumer.

    A batch contains the available messages of one queue. The collector does not wait for more,
    since that would delay the other queues. The messages of a failed batch are redelivered one by
    one. The first that fails on its own blocks its queue until it succeeds or is dead-lettered.
    """

    left_s: float | None = None

    def __init__(self, deliveries: DeliveryQueue, count_max: int, wait_s: float) -> None:
        check_limits(count_max, wait_s)
        self._deliveries = deliveries
        self._count_max = count_max

    def take_nowait(self) -> Batch | None:
        """Return a batch, or `None` if no message is available."""
        self._deliveries.settlements.refusal = _NO_BLOCKS
        first = self._deliveries.take_nowait()
        if first is None:
            return None
        found = [first]
        if not first.is_retry:
            found += self._deliveries.take_following(first, self._count_max - 1)
        return Batch(found, [delivery.message for delivery in found])

    async def take(self) -> Batch | None:
        """Wait for a message and return a batch; return `None` when the consumer stops."""
        while (batch := self.take_nowait()) is None and not self._deliveries.is_stopping:
            await self._deliveries.wait_ready()
        return batch

    def requeue_pending(self) -> None:
        """Do nothing: this collector never holds messages back to fill a batch."""

    def finish(self, batch: Batch) -> None:
        """Acknowledge the messages before the first that has failed; requeue the rest."""
        deliveries = batch.deliveries
        for number, delivery in enumerate(deliveries, 1):
            is_unsent = self._deliveries.unsent.awaits_outputs(delivery.message)
            is_uncommitted = delivery.has_record(RecordState.PENDING, RecordState.ABANDONED)
            has_failed = is_unsent or delivery.rejection is not None or is_uncommitted
            if has_failed or number == len(deliveries):
                self._deliveries.requeue_following(deliveries[number:])
                self._deliveries.finish(delivery)
                return
            if (state := delivery.message.delivery_state) and state.records:
                may_acknowledge(delivery.message, state)  # warns of a rollback
            self._deliveries.finish_before(delivery, deliveries[number])

    def fail(self, batch: Batch, error: BaseException) -> None:
        """Handle a failed batch: fail its only message, or redeliver several one by one."""
        if len(batch.deliveries) == 1:
            self._deliveries.fail(batch.deliveries[0], error)
        else:
            batch.split()
            self.requeue(batch)

    def requeue(self, batch: Batch) -> None:
        """Requeue the messages, in order, for immediate redelivery."""
        first, *following = batch.deliveries
        # A `nack` counts only if the handler returns.
        first.message = msgspec.structs.replace(first.message, rejection=None, delivery_state=None)
        self._deliveries.requeue_following(following)
        self._deliveries.requeue(first)
