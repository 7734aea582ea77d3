"""Ways to shut down a consumer while its readers have unacked messages."""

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
    """Exception that unwinds the whole program and is not treated as a message failure."""


class End:
    """Shutdown scenario that blocks readers on their messages until the consumer has stopped.

    * `idle`: no reader has an unacked message.
    * `at work`: handlers return while the consumer closes.
    * `cancelled`, `exception`: the readers and the `with` block exit for that reason.
    * `killed`: the consumer stops without any cleanup.
    * `interrupted`: `close` is interrupted while it waits for handlers.
    """

    def __init__(self, way: str, after: int) -> None:
        """Start blocking readers once `after` messages have been processed."""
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
        """Block the calling task on its current message."""
        await asyncio.sleep(0)
        while self._holds(done):
            await asyncio.sleep(0.002)

    def hold_thread(self, done: int) -> None:
        """Block the calling thread on its current message."""
        while self._holds(done):
            time.sleep(0.002)

    async def shut_down(
        self, cluster: FakeCluster, member: AsyncPushConsumer, tasks: list[asyncio.Task[None]]
    ) -> None:
        """Shut down an asyncio consumer and its reader tasks."""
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
                    cluster.group.locks.clear()  # simulate lock expiry
                case way:
                    closing = asyncio.create_task(member.close())
                    await asyncio.sleep(0)
                    if way == "interrupted":
                        closing.cancel()
                        await member._loop_ends()
                        _cancel(tasks)
                        cluster.group.locks.clear()  # the locks for unacked messages expire
                    self.is_over = True
                    await asyncio.wait([closing])
            await asyncio.gather(*tasks, return_exceptions=True)
        self.is_over = True

    def shut_down_threads(
        self, cluster: FakeCluster, member: PushConsumer, threads: list[threading.Thread]
    ) -> None:
        """Shut down a blocking consumer. Threads cannot be cancelled, so they raise instead."""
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
    """Stop a consumer without committing offsets or returning messages."""
    member.forked()  # makes `close` a no-op
    member.stop()
    await asyncio.gather(*member.reader._tasks.cancel(), return_exceptions=True)
    await member.reader._queues.stop_reading()
    await member._session.close()
