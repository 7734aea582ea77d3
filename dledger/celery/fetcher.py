"""The fetch loop of a Celery queue that workers share.

A fetcher long-polls until messages are available, without taking any. It then leases messages,
which hides them from other workers for a time. The channel's prefetch credit limits how many it
leases. The queues of a channel share the credit and fetch one at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from dledger.celery.cluster_client import ClusterClient
from dledger.celery.routing import Binding, expression_of
from dledger.client.config import SessionConfig, SimpleConsumerConfig
from dledger.client.consumer.lease_renewal import Disposition, Lease, LeaseManager
from dledger.client.consumer.pop_requests import is_permanent
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.retry import backoff_s
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage

logger = logging.getLogger(__name__)

WAIT_S: Final = 20.0
FETCH_MAX: Final = 256  # messages per fetch
_PAUSE_MAX_S: Final = 2.0
_COMPLAINT_FAILURES: Final = 5


class Credit(Protocol):
    """The number of messages that a channel may still prefetch, shared by all its queues."""

    def left(self) -> int:
        """Return the number of messages that may be fetched now."""
        ...


class FetchScheduler:
    """Scheduler that lets a channel's queues fetch one at a time, within the prefetch limit."""

    def __init__(self, credit: Credit) -> None:
        self.credit = credit
        self.taking = asyncio.Lock()
        self.is_waiting = False
        self._has_credit = asyncio.Event()

    def changed(self) -> None:
        """Wake the fetchers that are blocked by the channel's prefetch limit."""
        self.is_waiting = False
        self._has_credit.set()

    async def wait_for_credit(self) -> None:
        """Wait until the channel's prefetch limit allows another message."""
        while self.credit.left() <= 0:
            self._has_credit.clear()
            self.is_waiting = True  # set before the check, to avoid a lost wake-up
            if self.credit.left() <= 0:
                await self._has_credit.wait()


class QueueReceiver:
    """The `AsyncSimpleConsumer` through which a worker receives from one Celery queue.

    Args:
        group: The queue's consumer group.
        bindings: The queue's bindings by topic. An empty list selects the whole topic.
    """

    def __init__(
        self, cluster_client: ClusterClient, group: str, bindings: Mapping[str, list[Binding]]
    ) -> None:
        self._bindings = bindings
        subscriptions = {topic: expression_of(found) for topic, found in bindings.items()}
        session = SessionConfig(heartbeat_s=10.0)
        self.consumer = AsyncSimpleConsumer(
            group,
            subscriptions=subscriptions,
            config=SimpleConsumerConfig(poll_s=WAIT_S, receive_max=FETCH_MAX, session=session),
            **cluster_client.identity,
        )

    async def start(self) -> None:
        """Join the consumer group."""
        await self.consumer.start()

    async def close(self) -> None:
        """Leave the consumer group."""
        await self.consumer.close()

    async def take(self, count: int, lease_s: float) -> list[ReceivedMessage]:
        """Receive up to `count` messages without waiting, hiding them from others for `lease_s`."""
        return await self.consumer.receive(min(count, FETCH_MAX), invisible_s=lease_s, wait_s=0)


class Fetcher:
    """The task that fetches the messages of one queue. Use on the event loop only.

    Args:
        scheduler: Shared by the queues of the channel.
        leases: Renews the leases of the fetched messages.
        deliver: Called with the leases of each fetch.
        failed: Called with a permanent error, after which the fetcher stops.
    """

    def __init__(
        self,
        reader: QueueReceiver,
        scheduler: FetchScheduler,
        leases: LeaseManager,
        *,
        lease_s: float,
        deliver: Callable[[list[Lease]], None],
        failed: Callable[[DLedgerError], None],
    ) -> None:
        self._reader = reader
        self._scheduler = scheduler
        self._leases = leases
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
        """Stop fetching. Messages that were already fetched can still be acknowledged."""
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
                if not await self._fetch():
                    await self._reader.consumer.wait_messages(WAIT_S)
                if failures >= _COMPLAINT_FAILURES:
                    logger.warning(
                        "the broker is responding again: consumer=%r", self._reader.consumer
                    )
                failures = 0
            except Exception as error:
                if not isinstance(error, DLedgerError):  # a bug here must not stop the worker
                    logger.exception("cannot fetch tasks, retrying")
                elif is_permanent(error):
                    self._failed(error)
                    return
                failures += 1
                if failures == _COMPLAINT_FAILURES:
                    logger.warning(
                        "the broker is not responding, tasks are delayed: error=%s", error
                    )
                await asyncio.sleep(backoff_s(failures, 0.05, _PAUSE_MAX_S))

    async def _fetch(self) -> bool:
        """Fetch messages up to the prefetch limit; return `False` if the queue was empty."""
        scheduler = self._scheduler
        await scheduler.wait_for_credit()
        async with scheduler.taking:
            credit = scheduler.credit.left()
            if credit <= 0:
                return True  # another queue used the credit: wait again
            taking = asyncio.ensure_future(self._reader.take(credit, self._lease_s))
            try:
                messages = await asyncio.shield(taking)
            except asyncio.CancelledError:
                # The messages may already be leased. Requeue them for other workers.
                with contextlib.suppress(DLedgerError):
                    for message in await taking:
                        lease = self._leases.add(self._reader.consumer, message)
                        if lease is not None:
                            self._leases.end(lease, Disposition.REQUEUE)
                raise
            added = [self._leases.add(self._reader.consumer, message) for message in messages]
            self._deliver([lease for lease in added if lease is not None])
        return bool(messages)
