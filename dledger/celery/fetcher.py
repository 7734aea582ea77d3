"""Receives what a worker has asked for, and no more: one feeder for each queue consumed.

A queue is waited at without taking anything; only when it has messages are as many taken as the
worker may still have. Queues of one channel share that number, so they take in turn.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from dledger.celery.cluster_client import Link
from dledger.celery.naming import Binding, expression_of
from dledger.client.config import SessionConfig, SimpleConsumerConfig
from dledger.client.consumer.lease_renewal import Ending, Held, Holds
from dledger.client.consumer.pop_requests import is_lasting
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.retry import backoff_s
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage

logger = logging.getLogger(__name__)

WAIT_S: Final = 20.0
TAKEN_MAX: Final = 256  # at once
_PAUSE_MAX_S: Final = 2.0
_COMPLAINT_FAILURES: Final = 5


class Credit(Protocol):
    """How many messages a worker may still have, over all queues of a channel."""

    def left(self) -> int:
        """Returns that number."""
        ...


class Turns:
    """Lets the queues of a channel take messages in turn, and wakes them when there is room."""

    def __init__(self, credit: Credit) -> None:
        self.credit = credit
        self.taking = asyncio.Lock()
        self.is_waiting = False
        self._room = asyncio.Event()

    def changed(self) -> None:
        """Has those look again who wait for room."""
        self.is_waiting = False
        self._room.set()

    async def wait_room(self) -> None:
        """Waits until the worker may have another message."""
        while self.credit.left() <= 0:
            self._room.clear()
            self.is_waiting = True  # first: whoever makes room now sees it
            if self.credit.left() <= 0:
                await self._room.wait()


class GroupReader:
    """Reads a queue that workers share."""

    def __init__(self, link: Link, group: str, bindings: Mapping[str, list[Binding]]) -> None:
        """Starts nothing.

        Args:
            link: The way to the cluster.
            group: The queue's group.
            bindings: By topic, what the group gets there; none: all.
        """
        self._bindings = bindings
        subscriptions = {topic: expression_of(found) for topic, found in bindings.items()}
        session = SessionConfig(heartbeat_s=10.0)
        self.consumer = AsyncSimpleConsumer(
            group,
            subscriptions=subscriptions,
            config=SimpleConsumerConfig(poll_s=WAIT_S, receive_max=TAKEN_MAX, session=session),
            **link.identity,
        )

    async def start(self) -> None:
        """Joins the group."""
        await self.consumer.start()

    async def close(self) -> None:
        """Leaves the group."""
        await self.consumer.close()

    async def take(self, count: int, lease_s: float) -> list[ReceivedMessage]:
        """Returns at most so many messages, none if there are none now."""
        return await self.consumer.receive(min(count, TAKEN_MAX), invisible_s=lease_s, wait_s=0)


class Feeder:
    """Feeds a channel from one queue. Loop only."""

    def __init__(
        self,
        reader: GroupReader,
        turns: Turns,
        holds: Holds,
        *,
        lease_s: float,
        deliver: Callable[[list[Held]], None],
        failed: Callable[[DLedgerError], None],
    ) -> None:
        """Starts nothing.

        Args:
            reader: The queue.
            turns: Shared by the queues of the channel.
            holds: Keeps what is received.
            lease_s: For how long at a time.
            deliver: Gets messages.
            failed: Is told of what will not pass by itself; then the feeder ends.
        """
        self._reader = reader
        self._turns = turns
        self._holds = holds
        self._lease_s = lease_s
        self._deliver = deliver
        self._failed = failed
        self._task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Joins the group."""
        await self._reader.start()

    def begin(self) -> None:
        """Begins to feed."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="celery-feeder")

    async def stop(self) -> None:
        """Takes nothing more. What is out can still be acknowledged."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def close(self) -> None:
        """Leaves the group."""
        await self.stop()
        await self._reader.close()

    async def _run(self) -> None:
        failures = 0
        while True:
            try:
                if not await self._feed():
                    await self._reader.consumer.wait_messages(WAIT_S)
                if failures >= _COMPLAINT_FAILURES:
                    logger.warning("the broker answers again: %r", self._reader.consumer)
                failures = 0
            except Exception as error:
                if not isinstance(error, DLedgerError):  # a fault of ours must not end the worker
                    logger.exception("tasks not received, trying again")
                elif is_lasting(error):
                    self._failed(error)
                    return
                failures += 1
                if failures == _COMPLAINT_FAILURES:
                    logger.warning("the broker does not answer, tasks have to wait: %s", error)
                await asyncio.sleep(backoff_s(failures, 0.05, _PAUSE_MAX_S))

    async def _feed(self) -> bool:
        """Takes what there is room for; returns whether that was something."""
        turns = self._turns
        await turns.wait_room()
        async with turns.taking:
            room = turns.credit.left()
            if room <= 0:
                return True  # another queue was quicker: wait for room again
            taking = asyncio.ensure_future(self._reader.take(room, self._lease_s))
            try:
                messages = await asyncio.shield(taking)
            except asyncio.CancelledError:
                # They may be out already: then others shall have them at once.
                with contextlib.suppress(DLedgerError):
                    for message in await taking:
                        held = self._holds.add(self._reader.consumer, message)
                        if held is not None:
                            self._holds.end(held, Ending.AGAIN)
                raise
            added = [self._holds.add(self._reader.consumer, message) for message in messages]
            self._deliver([held for held in added if held is not None])
        return bool(messages)
