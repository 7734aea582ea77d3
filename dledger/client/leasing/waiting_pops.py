"""Pops that wait in the broker, so that a new message goes straight to one of many receivers.

A pop that its caller abandons is withdrawn. If it gets messages before then, they are released.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Collection, Coroutine
from typing import Any, Final

from dledger.client.leasing.pop_requests import Popper, PopSource, Wait
from dledger.client.retry import backoff_s
from dledger.client.tasks import TaskSet
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

WITHDRAWALS_MAX: Final = 16
_THROTTLE_S: Final = 1.0  # a withdrawal from a leader that is down takes longer

_Pop = asyncio.Task[list[ReceivedMessage]]


class WaitingPops:
    """The waiting pops of one consumer. Calls may overlap."""

    def __init__(self, popper: Popper) -> None:
        self._popper = popper
        self._ids = itertools.count(1)
        self._awaited: dict[_Pop, tuple[PopSource, str]] = {}
        self._withdrawals = TaskSet()
        self._unsupported: set[_Pop] = set()  # abandoned in a broker that cannot withdraw them

    async def close(self, timeout_s: float) -> None:
        """Withdraw the pops, and release the messages that they get within `timeout_s`."""
        self.withdraw_all()
        for pop in self._unsupported:
            pop.cancel()
        await self._withdrawals.drain(timeout_s)
        await asyncio.gather(*self._withdrawals.cancel(), return_exceptions=True)

    def withdraw_all(self) -> None:
        """Withdraw the pops in the background. Their calls return None."""
        for pop in list(self._awaited):
            self._abandon(pop)

    async def throttle(self) -> None:
        """Let many pending withdrawals end, so that impatient callers do not flood the broker."""
        if self._withdrawals.count - len(self._unsupported) >= WITHDRAWALS_MAX:
            await self._withdrawals.drain(_THROTTLE_S)

    async def pop(
        self,
        source: PopSource,
        request: Callable[[Wait], Coroutine[Any, Any, list[ReceivedMessage]]],
        wait_s: float,
        interrupts: Collection[asyncio.Future[Any]] = (),
    ) -> list[ReceivedMessage] | None:
        """Wait up to `wait_s` for messages, or return None once one of `interrupts` is done.

        Raises:
            DLedgerError: As for `request`.
        """
        wait = Wait(wait_s, str(next(self._ids)))
        pop = start_task(request(wait), f"pop {source}")
        self._awaited[pop] = source, wait.pop_id
        try:
            await asyncio.wait([pop, *interrupts], return_when=asyncio.FIRST_COMPLETED)
            if pop.done() and pop in self._awaited:
                del self._awaited[pop]
                return pop.result()
        except asyncio.CancelledError:
            self._abandon(pop)
            raise
        self._abandon(pop)
        return None

    def _abandon(self, pop: _Pop) -> None:
        if target := self._awaited.pop(pop, None):
            self._withdrawals.spawn(self._withdraw(pop, *target), "withdraw pop")

    async def _withdraw(self, pop: _Pop, source: PopSource, pop_id: str) -> None:
        """Repeat the withdrawal until the pop ends: it may not have begun to wait yet."""
        attempts = 0
        try:
            while not pop.done():
                try:
                    if not await self._popper.withdraw(source, pop_id):
                        self._unsupported.add(pop)
                        await asyncio.wait([pop])
                except DLedgerError as error:
                    logger.debug("cannot withdraw a pop: source=%s error=%s", source, error)
                await asyncio.wait([pop], timeout=backoff_s(attempts := attempts + 1))
        finally:
            self._unsupported.discard(pop)
            pop.cancel()
        if not pop.cancelled() and pop.exception() is None:
            await self._popper.release_unused(pop.result())
