"""The fetch loop of a shared queue, limited by the channel's prefetch credit.

A fetcher long-polls without leasing anything. When messages are available, it leases as many as the
credit allows. The queues of a channel share the credit and fetch one at a time.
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
TAKEN_MAX: Final = 256  # messages per fetch
_PAUSE_MAX_S: Final = 2.0
_COMPLAINT_FAILURES: Final = 5


class Credit(Protocol):
    """The prefetch credit that all queues of a channel share."""

    def left(self) -> int:
        """Return the number of messages that may be fetched now."""
        ...


class Turns:
    """Serializes the fetches of a channel's queues and wakes them when there is credit."""

    def __init__(self, credit: Credit) -> None:
        self.credit = credit
        self.taking = asyncio.Lock()
        self.is_waiting = False
        self._room = asyncio.Event()

    def changed(self) -> None:
        """Wake the fetchers that wait for credit."""
        self.is_waiting = False
        self._room.set()

    async def wait_room(self) -> None:
        """Wait until there is credit for another message."""
        while self.credit.left() <= 0:
            self._room.clear()
            self.is_waiting = True  # set before the check, to avoid a lost wake-up
            if self.credit.left() <= 0:
                await self._room.wait()


class GroupReader:
    """The simple consumer of one shared queue.

    Args:
        group: The queue's consumer group.
        bindings: The queue's bindings by topic. An empty list selects the whole topic.
    """

    def __init__(self, link: Link, group: str, bindings: Mapping[str, list[Binding]]) -> None:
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
        """Join the consumer group."""
        await self.consumer.start()

    async def close(self) -> None:
        """Leave the consumer group."""
        await self.consumer.close()

    async def take(self, count: int, lease_s: float) -> list[ReceivedMessage]:
        """Lease up to `count` messages without waiting."""
        return await self.consumer.receive(min(count, TAKEN_MAX), invisible_s=lease_s, wait_s=0)


class Feeder:
    """The task that fetches the messages of one queue. Use on the event loop only.

    Args:
        scheduler: Shared by the queues of the channel.
        leases: Renews the leases of the fetched messages.
        deliver: Called with the leases of each fetch.
        failed: Called with a permanent error, after which the fetcher stops.
    """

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
        self._reader = reader
        self._turns = turns
        self._holds = holds
        self._lease_s = lease_s
        self._deliver = deliver
        self._failed = failed
        self._task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Join the consumer group."""
        await self._reader.start()

    def begin(self) -> None:
        """Start fetching."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="celery-feeder")

    async def stop(self) -> None:
        """Stop fetching. Leased messages can still be acknowledged."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def close(self) -> None:
        """Stop fetching and leave the consumer group."""
        await self.stop()
        await self._reader.close()

    async def _run(self) -> None:
        failures = 0
        while True:
            try:
                if not await self._feed():
                    await self._reader.consumer.wait_messages(WAIT_S)
                if failures >= _COMPLAINT_FAILURES:
                    logger.warning("the broker is responding again: %r", self._reader.consumer)
                failures = 0
            except Exception as error:
                if not isinstance(error, DLedgerError):  # a bug here must not stop the worker
                    logger.exception("cannot fetch tasks, retrying")
                elif is_lasting(error):
                    self._failed(error)
                    return
                failures += 1
                if failures == _COMPLAINT_FAILURES:
                    logger.warning("the broker is not responding, tasks are delayed: %s", error)
                await asyncio.sleep(backoff_s(failures, 0.05, _PAUSE_MAX_S))

    async def _feed(self) -> bool:
        """Fetch as many messages as the credit allows; return `False` if the queue was empty."""
        turns = self._turns
        await turns.wait_room()
        async with turns.taking:
            room = turns.credit.left()
            if room <= 0:
                return True  # another queue used the credit: wait again
            taking = asyncio.ensure_future(self._reader.take(room, self._lease_s))
            try:
                messages = await asyncio.shield(taking)
            except asyncio.CancelledError:
                # The messages may already be leased. Requeue them for other workers.
                with contextlib.suppress(DLedgerError):
                    for message in await taking:
                        held = self._holds.add(self._reader.consumer, message)
                        if held is not None:
                            self._holds.end(held, Ending.AGAIN)
                raise
            added = [self._holds.add(self._reader.consumer, message) for message in messages]
            self._deliver([held for held in added if held is not None])
        return bool(messages)
