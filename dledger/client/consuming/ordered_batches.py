"""Batches of an ordered consumer: messages of one queue each, in its order."""

from __future__ import annotations

from dledger.client.consuming.batches import Batch, check_limits
from dledger.client.consuming.deliveries import Deliveries


class OrderedBatches:
    """Takes the batches of one worker, and ends their deliveries so that the order is kept.

    A batch has what is there of one queue; nothing is waited for, as other queues wait meanwhile.
    If it fails, its messages come again one by one: so the first that fails alone is the one that
    holds up the queue, and in the end is a dead letter.
    """

    left_s: float | None = None

    def __init__(self, deliveries: Deliveries, count_max: int, wait_s: float) -> None:
        """Has taken nothing. Errors as `Batches`."""
        check_limits(count_max, wait_s)
        self._deliveries = deliveries
        self._count_max = count_max

    def take_nowait(self) -> Batch | None:
        """Takes a batch, if a message is there."""
        first = self._deliveries.take_nowait()
        if first is None:
            return None
        found = [first]
        if not first.is_retry:
            found += self._deliveries.take_behind(first, self._count_max - 1)
        return Batch(found, [delivery.message for delivery in found])

    async def take(self) -> Batch | None:
        """Takes a batch, waiting for a message; `None` when stopping."""
        while (batch := self.take_nowait()) is None and not self._deliveries.is_stopping:
            await self._deliveries.wait_ready()
        return batch

    def give_up(self) -> None:
        """Does nothing: nothing is gathered."""

    def finish(self, batch: Batch) -> None:
        """Ends the deliveries: processed, up to the first one whose `nack` was called."""
        deliveries = batch.deliveries
        for number, delivery in enumerate(deliveries, 1):
            if delivery.message.rejection is not None or number == len(deliveries):
                self._deliveries.put_behind(deliveries[number:])
                self._deliveries.finish(delivery)
                return
            self._deliveries.finish_before(delivery, deliveries[number])

    def fail(self, batch: Batch, error: BaseException) -> None:
        """Fails a single message; splits a larger batch and redelivers its messages at once."""
        if len(batch.deliveries) == 1:
            self._deliveries.fail(batch.deliveries[0], error)
        else:
            batch.split()
            self.give_back(batch)

    def give_back(self, batch: Batch) -> None:
        """Ends the deliveries: their owner has gone, and they come again at once."""
        for delivery in batch.deliveries:
            delivery.message.rejection = None  # it was to be told when the handler returns
        self._deliveries.put_behind(batch.deliveries[1:])
        self._deliveries.give_back(batch.deliveries[0])
