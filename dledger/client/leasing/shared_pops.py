"""Pops that serve several concurrent receives of one consumer.

A request costs far more than one message in it, so the receives that begin in one event loop
iteration share a pop. It asks only for what they want, and never waits in the broker. The messages
of a cancelled receive go to the others, or are released.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeAlias

from dledger.client.leasing.pop_requests import Popper, PopSource
from dledger.client.tasks import TaskSet
from dledger.message import ReceivedMessage

# Leases available messages. Takes the arguments of `SharedPops.pop`.
LeaseMessages: TypeAlias = Callable[
    [int, float, PopSource | None, float], Awaitable[list[ReceivedMessage]]
]


class _Receive(NamedTuple):
    count_max: int
    deadline: float
    result: asyncio.Future[list[ReceivedMessage] | None]


class SharedPops:
    """The shared pops of one consumer, each for up to `count_max` messages."""

    def __init__(self, popper: Popper, lease: LeaseMessages, count_max: int) -> None:
        self._popper = popper
        self._lease = lease
        self._count_max = count_max
        self._joining: dict[tuple[float, PopSource | None], list[_Receive]] = {}
        self._is_closed = False
        self._tasks = TaskSet()

    def stop(self) -> None:
        """Start no more pops, and release the messages of those in flight."""
        self._is_closed = True

    async def close(self, timeout_s: float) -> None:
        """After `stop`, wait up to `timeout_s` for the pops and releases."""
        await self._tasks.drain(timeout_s)
        await asyncio.gather(*self._tasks.cancel(), return_exceptions=True)

    async def pop(
        self, count: int, lease_s: float, first: PopSource | None, deadline: float
    ) -> list[ReceivedMessage] | None:
        """Lease up to `count` available messages. See `Poller.pop` for arguments and errors.

        Returns:
            The messages, or `None` without a request if no other receive can share one.
        """
        if count >= self._count_max:
            return None
        loop = asyncio.get_running_loop()
        joining = self._joining.setdefault((lease_s, first), [])
        if not joining:
            loop.call_soon(self._start, lease_s, first)
        result: asyncio.Future[list[ReceivedMessage] | None] = loop.create_future()
        joining.append(_Receive(count, deadline, result))
        try:
            return await result
        except asyncio.CancelledError:
            if not result.cancelled() and not result.exception() and (found := result.result()):
                self._tasks.spawn(self._popper.release_unused(found), "release messages")
            raise

    def _start(self, lease_s: float, first: PopSource | None) -> None:
        for batch in _batches(_pending(self._joining.pop((lease_s, first))), self._count_max):
            if len(batch) == 1 or self._is_closed:
                for receive in batch:
                    receive.result.set_result(None)
            else:
                self._tasks.spawn(self._serve(batch, lease_s, first), "shared pop")

    async def _serve(self, batch: list[_Receive], lease_s: float, first: PopSource | None) -> None:
        """Pop until all have messages or none is left: a short response does not prove that."""
        try:
            while (batch := _pending(batch)) and not self._is_closed:
                count = sum([receive.count_max for receive in batch])
                deadline = min([receive.deadline for receive in batch])
                if not (found := await self._lease(count, lease_s, first, deadline)):
                    break
                if unused := self._distribute(found, batch):
                    await self._popper.release_unused(unused)
        except Exception as error:
            for receive in _pending(batch):
                receive.result.set_exception(error)
        finally:
            for receive in _pending(batch):
                receive.result.set_result([])

    def _distribute(
        self, found: list[ReceivedMessage], batch: list[_Receive]
    ) -> list[ReceivedMessage]:
        """Serve the receives in order, as the broker would. Return the remaining messages."""
        for receive in _pending(batch):
            if found and not self._is_closed:
                receive.result.set_result(found[: receive.count_max])
                found = found[receive.count_max :]
        return found


def _pending(receives: list[_Receive]) -> list[_Receive]:
    return [receive for receive in receives if not receive.result.done()]


def _batches(receives: list[_Receive], count_max: int) -> list[list[_Receive]]:
    batches: list[list[_Receive]] = []
    room = 0
    for receive in receives:
        if receive.count_max > room:
            batches.append([])
            room = count_max
        batches[-1].append(receive)
        room -= receive.count_max
    return batches
