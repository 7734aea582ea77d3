"""Messages that are handed to one call of a handler together.

Batches of an ordered consumer: messages of one queue each, in its order.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from dledger.client.consumer.delivery_queue import Deliveries, Delivery
from dledger.errors import ConfigError
from dledger.message import ReceivedMessage

COUNT_MAX = 100_000


@dataclass(eq=False, slots=True)
class Batch:
    """Some deliveries with one owner, and `message`: what its handler is called with."""

    deliveries: list[Delivery]
    message: list[ReceivedMessage]

    def split(self) -> None:
        """Marks the messages to be delivered one by one from now on."""
        for delivery in self.deliveries:
            window = delivery.window
            window.singles_end = max(window.singles_end, delivery.message.queue_offset + 1)


class Batches:
    """Gathers the batches of one worker, and ends their deliveries.

    A batch is due when it is full, or some time after its first message was taken. The messages of
    a failed batch are redelivered one by one, and only a failure of a single message counts as a
    retry: a message that always fails must not take others to the dead-letter queue.
    """

    def __init__(
        self,
        deliveries: Deliveries,
        count_max: int,
        wait_s: float,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """Has gathered nothing.

        Raises:
            ConfigError: A limit makes no sense.
        """
        check_limits(count_max, wait_s)
        self._deliveries = deliveries
        self._count_max = count_max
        self._wait_s = wait_s
        self._now_s = now_s
        self._taken: list[Delivery] = []
        self._due_s = 0.0

    # --- gathering ----------------------------------------------------------------------------

    def take_nowait(self) -> Batch | None:
        """Takes what is there; returns a batch if one is due."""
        deliveries, taken = self._deliveries, self._taken
        while len(taken) < self._count_max:
            delivery = deliveries.take_nowait()
            if delivery is None:
                break
            is_retry = delivery.is_retry
            if is_retry and taken:
                deliveries.give_back(delivery)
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
        """Takes a batch, waiting until one is due; `None` when stopping.

        Concurrency: safe to cancel: what was gathered is given back.
        """
        try:
            while (batch := self.take_nowait()) is None and not self._deliveries.is_stopping:
                await self._deliveries.wait_ready(self.left_s)
        finally:
            self.give_up()
        return batch

    @property
    def left_s(self) -> float | None:
        """How long to wait for more messages; None: until there is one."""
        return max(0.0, self._due_s - self._now_s()) if self._taken else None

    def give_up(self) -> None:
        """Gives back what was gathered for a batch that will not be."""
        taken, self._taken = self._taken, []
        for delivery in reversed(taken):
            self._deliveries.give_back(delivery)

    def _complete(self) -> Batch | None:
        if not self._deliveries.is_delivering:
            self.give_up()
            return None
        taken, self._taken = self._taken, []
        ours = [delivery for delivery in taken if not delivery.window.dropped]
        if len(ours) < len(taken):  # other members have the rest by now
            for delivery in taken:
                if delivery.window.dropped:
                    self._deliveries.give_back(delivery)
        return Batch(ours, [delivery.message for delivery in ours]) if ours else None

    # --- ends, as of `Deliveries` -------------------------------------------------------------

    def finish(self, batch: Batch) -> None:
        """Ends the deliveries: processed, but for those whose `nack` was called."""
        for delivery in batch.deliveries:
            self._deliveries.finish(delivery)

    def fail(self, batch: Batch, error: BaseException) -> None:
        """Fails a single message; splits a larger batch and redelivers its messages at once."""
        if len(batch.deliveries) == 1:
            self._deliveries.fail(batch.deliveries[0], error)
        else:
            batch.split()
            self.give_back(batch)

    def give_back(self, batch: Batch) -> None:
        """Ends the deliveries: their owner has gone, and they come again at once."""
        for delivery in reversed(batch.deliveries):
            self._deliveries.give_back(delivery)


def check_limits(count_max: int, wait_s: float) -> None:
    """Raises `ConfigError` if a limit of batches makes no sense."""
    if not 1 <= count_max <= COUNT_MAX:
        raise ConfigError("count_max", count_max, f"must be in 1..{COUNT_MAX}")
    if not 0 <= wait_s < 1 << 31:
        raise ConfigError("wait_s", wait_s, "must not be negative")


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
