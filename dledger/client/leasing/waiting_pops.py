"""Pops that wait in the broker, so that a new message goes straight to one of many receivers.

The protocol cannot cancel a pop. One that its caller abandons is therefore handed to the next
caller with the same arguments. If it gets messages before then, they are released.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from typing import Final, NamedTuple

from dledger.client.consumer.filters import Subscription
from dledger.client.leasing.pop_requests import PopSource
from dledger.client.leasing.receiver import Receiver
from dledger.client.tasks import TaskSet
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_RELEASE_S: Final = 1.0  # how long `close` waits for releases
_Pop = asyncio.Task[list[ReceivedMessage]]


class PopArguments(NamedTuple):
    """What a pop asks for."""

    source: PopSource
    subscription: Subscription
    count_max: int
    lease_s: float


class WaitingPops:
    """The waiting pops of one consumer. Calls may overlap."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._running: set[_Pop] = set()
        self._abandoned: dict[_Pop, PopArguments] = {}
        self._releases = TaskSet()

    async def close(self) -> None:
        """End the pops."""
        pops = list(self._running)
        for pop in pops:
            pop.cancel()
        await asyncio.gather(*pops, return_exceptions=True)
        await self._releases.drain(_RELEASE_S)

    def may_start(self, arguments: PopArguments) -> bool:
        """Return False while an abandoned pop with other arguments waits: they must not pile up."""
        return not self._abandoned or arguments in self._abandoned.values()

    async def pop(
        self,
        arguments: PopArguments,
        wait_s: float,
        timeout_s: float,
        interrupts: Collection[asyncio.Task[bool]],
    ) -> list[ReceivedMessage] | None:
        """Wait up to `wait_s` for messages, or return None once one of `interrupts` is done.

        Raises:
            DLedgerError: As for `Receiver.pop`.
        """
        pop = next((pop for pop, own in self._abandoned.items() if own == arguments), None)
        limit_s = None if pop is None else wait_s  # the broker ends a new pop in time
        if pop is None:
            source, subscription, count, lease_s = arguments
            leasing = self._receiver.lease(source, subscription, count, lease_s, timeout_s, wait_s)
            self._running.add(pop := start_task(leasing, f"pop {source}"))
            pop.add_done_callback(self._ended)
        self._abandoned.pop(pop, None)
        try:
            first = asyncio.FIRST_COMPLETED
            await asyncio.wait([pop, *interrupts], timeout=limit_s, return_when=first)
        except asyncio.CancelledError:
            self._abandon(pop, arguments)
            raise
        subscription = arguments.subscription
        if not pop.done() or self._receiver.subscriptions.get(subscription.topic) != subscription:
            self._abandon(pop, arguments)
            return None
        return [] if pop.cancelled() else self._receiver.accept(pop.result())

    def _abandon(self, pop: _Pop, arguments: PopArguments) -> None:
        self._abandoned[pop] = arguments
        if pop.done():
            self._ended(pop)

    def _ended(self, pop: _Pop) -> None:
        self._running.discard(pop)
        if self._abandoned.pop(pop, None) and not (pop.cancelled() or pop.exception()):
            for message in pop.result():
                self._releases.spawn(self._release(message), "release message")

    async def _release(self, message: ReceivedMessage) -> None:
        popper = self._receiver.popper
        try:
            if not await popper.release(message):
                await popper.change(message, 0)
        except DLedgerError as error:  # it is redelivered when its lease expires
            logger.debug("cannot release a message: id=%s error=%s", message.message_id, error)
