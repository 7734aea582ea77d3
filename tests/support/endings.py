"""The ways for a consumer to end while its readers have messages in hand."""

from __future__ import annotations

import asyncio
import threading
import time
from unittest import mock

import pytest

from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.sync.push_consumer import PushConsumer
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import DEADLINE_S, wait_until

WAYS = ("idle", "at work", "cancelled", "exception", "killed", "interrupted")


class EndError(BaseException):
    """What takes a program out of all it does; no failure of a message."""


class End:
    """Has readers keep what they take from some moment on, until the consumer has ended.

    `idle`: nobody has anything in hand. `at work`: handlers return while it closes. `cancelled`,
    `exception`: so its readers are left, and with them its `with` block. `killed`: it does nothing
    any more. `interrupted`: who closes it is interrupted while handlers are waited for.
    """

    def __init__(self, way: str, after: int) -> None:
        """Begins when so many messages are processed."""
        self.way = way
        self._after = after
        self._breaks = False
        self.is_over = way == "idle"
        self.is_reached = False

    def _holds(self, done: int) -> bool:
        if self.is_over or done < self._after:
            return False
        if self._breaks:
            raise EndError
        self.is_reached = True
        return True

    async def hold(self, done: int) -> None:
        """Keeps a task at its message."""
        await asyncio.sleep(0)
        while self._holds(done):
            await asyncio.sleep(0.002)

    def hold_thread(self, done: int) -> None:
        """As `hold`."""
        while self._holds(done):
            time.sleep(0.002)

    async def come(
        self, cluster: FakeCluster, member: AsyncPushConsumer, tasks: list[asyncio.Task[None]]
    ) -> None:
        """Ends a member and those who read from it."""
        async with asyncio.timeout(DEADLINE_S):
            match self.way if self.is_reached else "idle":
                case "cancelled" | "exception" as way:
                    program = asyncio.create_task(_read_all(member, tasks))
                    await asyncio.sleep(0)
                    self._breaks = way == "exception"
                    if way == "cancelled":
                        program.cancel()
                    await asyncio.wait([program])
                    assert program.cancelled() or program.exception() is not None
                case "killed":
                    await _kill(member)
                    _cancel(tasks)
                    cluster.group.locks.clear()  # they expire
                case way:
                    closing = asyncio.create_task(member.close())
                    await asyncio.sleep(0)
                    if way == "interrupted":
                        closing.cancel()
                        await member._loop_ends()
                        _cancel(tasks)
                        cluster.group.locks.clear()  # of what is in hand: they expire
                    self.is_over = True
                    await asyncio.wait([closing])
            await asyncio.gather(*tasks, return_exceptions=True)
        self.is_over = True

    def come_to_threads(
        self, cluster: FakeCluster, member: PushConsumer, threads: list[threading.Thread]
    ) -> None:
        """As `come`; nobody cancels threads."""
        match self.way if self.is_reached else "idle":
            case "cancelled" | "exception":
                self._breaks = True
                member.__exit__(EndError, EndError(), None)
            case "killed":
                member._loop.run(_kill(member._inner))
                self._breaks = True
                cluster.group.locks.clear()
            case "interrupted":
                interrupt = mock.patch.object(
                    member._handling, "wait_idle", side_effect=KeyboardInterrupt
                )
                with interrupt, pytest.raises(KeyboardInterrupt):
                    member.close()
                self._breaks = True
                cluster.group.locks.clear()
            case _:
                closing = threading.Thread(target=member.close)
                closing.start()
                wait_until(lambda: member._deliveries.is_stopping)
                self.is_over = True
                closing.join(DEADLINE_S)
        member.close()
        wait_until(lambda: not any(thread.is_alive() for thread in threads))
        self.is_over = True


async def _read_all(member: AsyncPushConsumer, tasks: list[asyncio.Task[None]]) -> None:
    async with member:
        await asyncio.gather(*(task for task in tasks if not task.done()))


def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()


async def _kill(member: AsyncPushConsumer) -> None:
    """Has a member commit nothing, give nothing back, and vanish."""
    member.forked()  # else its `close` would do something
    member.stop()
    await asyncio.gather(*member.reader._tasks.cancel(), return_exceptions=True)
    await member.reader._queues.stop_reading()
    await member._session.close()
