"""Resizing and re-creation of a topic under load, such that no message may be lost.

Producers send inside `TopicChanges.sending`, which blocks while the topic is being re-created. The
topic is deleted only after the consumer group has consumed all its messages.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from dledger.client.admin.client import AsyncAdmin
from dledger.errors import DLedgerError
from dledger.model import MessageQueue

QUEUES_MAX = 9
_RETRY_S = 0.1
_CONSUMED_S = 12.0  # skip a deletion if the group takes longer than this to catch up


class TopicChanges:
    """Generator of random changes to one topic in one broker group.

    Attributes:
        queue_count: The current number of writable queues.
    """

    def __init__(
        self,
        admin: AsyncAdmin,
        rng: random.Random,
        *,
        topic: str,
        group: str,
        broker_name: str,
        queue_count: int,
    ) -> None:
        self.queue_count = queue_count
        self._admin = admin
        self._rng = rng
        self._topic = topic
        self._group = group
        self._broker_name = broker_name
        self._exists = asyncio.Event()
        self._exists.set()
        self._sending = 0

    async def commit_initial_offsets(self) -> None:
        """Commit offset 0 in every queue, so that the group must receive all messages."""
        for queue in await self._admin.queues(self._topic):
            await self._admin.set_committed(self._group, queue, 0)

    def queues(self) -> list[MessageQueue]:
        """Return the writable queues, which may not be in the routes yet."""
        return [
            MessageQueue(self._topic, self._broker_name, number)
            for number in range(self.queue_count)
        ]

    @asynccontextmanager
    async def sending(self) -> AsyncIterator[list[MessageQueue]]:
        """Prevent the topic's deletion during the block, and yield its queues."""
        while not self._exists.is_set():
            await self._exists.wait()
        self._sending += 1
        try:
            yield self.queues()
        finally:
            self._sending -= 1

    async def change(self) -> str:
        """Make a random change, retrying until it succeeds, and return its name."""
        if self._rng.random() < 0.5:
            queue_count = self._rng.randint(1, QUEUES_MAX)
            kind = "grow" if queue_count > self.queue_count else "shrink"
            await self.resize(queue_count)
            return kind
        return "create-again" if await self._create_again() else "leave"

    async def resize(self, queue_count: int) -> None:
        """Set the topic's queue count, creating the topic if necessary."""
        await _retry_until_success(
            lambda: self._admin.create_topic(self._topic, queue_count=queue_count)
        )
        self.queue_count = queue_count

    async def _create_again(self) -> bool:
        self._exists.clear()
        try:
            if not await self._is_consumed():
                return False
            await _retry_until_success(lambda: self._admin.delete_topic(self._topic))
            await self.resize(self._rng.randint(1, QUEUES_MAX))
            return True
        finally:
            self._exists.set()

    async def _is_consumed(self) -> bool:
        """Wait until the group has no lag; return False on timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _CONSUMED_S
        while loop.time() < deadline:
            try:
                if not self._sending and await self._lag() == 0:
                    return True
            except DLedgerError:
                pass  # retry
            await asyncio.sleep(_RETRY_S)
        return False

    async def _lag(self) -> int:
        lag = 0
        for held in await self._admin.bounds(self._topic):
            at = await self._admin.committed(self._group, held.queue)
            lag += held.offset_max - max(at or 0, held.offset_min)
        return lag


async def _retry_until_success(change: Callable[[], Awaitable[None]]) -> None:
    while True:
        try:
            return await change()
        except DLedgerError:
            await asyncio.sleep(_RETRY_S)
