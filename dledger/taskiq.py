"""A Taskiq broker backed by dledger. Install `dledger-mq[taskiq]`.

    from dledger.taskiq import DLedgerBroker

    broker = DLedgerBroker("127.0.0.1:9876")

    @broker.task(retry_on_error=True)
    async def resize(name: str) -> None: ...

    await resize.kicker().with_labels(delay=3600).kiq("cat.png")  # waits in the broker

A worker renews its lease on a task for as long as the task runs. If the worker dies, the lease
expires and another worker receives the task. Confirmed sends and acknowledgements are on the disks
of a majority of replicas.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from typing import Any, Final

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

from dledger.client.config import SessionConfig, SimpleConsumerConfig
from dledger.client.consumer.lease_renewal import Disposition, Lease, LeaseManager
from dledger.client.consumer.pop_requests import is_permanent
from dledger.client.consumer.simple_consumer import COUNT_MAX, AsyncSimpleConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.client.retry import backoff_s
from dledger.errors import ConfigError, DLedgerError
from dledger.message import Message, ReceivedMessage
from dledger.runtime.lifecycle import start_task
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

_CLOSE_S: Final = 10.0
_PAUSE_MAX_S: Final = 2.0
_HEARTBEAT_S: Final = 10.0


class DLedgerBroker(AsyncBroker):
    """Taskiq broker that sends and receives tasks through one topic.

    Two task labels are supported:

    * `delay`: seconds until a worker receives the task, up to 45 days. Taskiq's
      `SmartRetryMiddleware` sets this label, so retries also wait in the broker.
    * `priority`: 0 or higher, for topics with priorities.
    """

    def __init__(
        self,
        nameserver: str | Sequence[str] | None = None,
        *,
        queue_name: str = "taskiq",
        lease_s: float = 30.0,
        prefetch: int = 1,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            nameserver, tls, access_key, secret_key: As for `AsyncProducer`.
            queue_name: Name of both the topic and the workers' consumer group.
            lease_s: Time after which a dead worker's tasks go to other workers, 1 to 86,400. A
                worker whose event loop is blocked for longer counts as dead.
            prefetch: Number of tasks that a worker receives at once, 1 to 32. Higher values speed
                up short tasks, but a task may then wait behind a long task while other workers are
                idle.

        Raises:
            ConfigError: `lease_s` or `prefetch` is out of range.
        """
        super().__init__()
        if not 1 <= prefetch <= COUNT_MAX:
            raise ConfigError("prefetch", prefetch, f"must be from 1 to {COUNT_MAX}")
        if not 1 <= lease_s <= 86_400:
            raise ConfigError("lease_s", lease_s, "must be from 1 to 86400")
        self.queue_name = queue_name
        self._lease_s = lease_s
        self._prefetch = prefetch
        self._client_arguments: dict[str, Any] = {
            "nameserver": nameserver,
            "tls": tls,
            "access_key": access_key,
            "secret_key": secret_key,
        }
        self._producer: AsyncProducer | None = None
        self._consumer: AsyncSimpleConsumer | None = None
        self._holds = LeaseManager(lease_s)
        self._opening = asyncio.Lock()

    # --- lifecycle ----------------------------------------------------------------------------

    async def startup(self) -> None:
        """Start the broker. It may be started again after `shutdown`."""
        await self._sender()  # first, because startup event handlers may send tasks
        await super().startup()

    async def shutdown(self) -> None:
        """Release unfinished tasks for redelivery, and disconnect."""
        try:
            await super().shutdown()
        finally:
            consumer, self._consumer = self._consumer, None
            if consumer is not None:
                await self._holds.close(_CLOSE_S)
                await consumer.close()
            self._opening = asyncio.Lock()  # a restart may use another event loop
            producer, self._producer = self._producer, None
            if producer is not None:
                await producer.close()

    # --- sending ------------------------------------------------------------------------------

    async def kick(self, message: BrokerMessage) -> None:
        """Send a task and return once a majority of replicas has stored it.

        Raises:
            DLedgerError: As for `AsyncProducer.send`.
        """
        labels = message.labels
        delay, priority = labels.get("delay"), labels.get("priority")
        # The task id becomes a key, so `dledger message` can find the task. Keys cannot contain
        # spaces.
        keys = [message.task_id] if message.task_id and " " not in message.task_id else []
        producer = await self._sender()
        await producer.send(
            Message(self.queue_name, message.message, keys=keys),
            delay=None if delay is None else float(delay),
            priority=None if priority is None else int(priority),
        )

    async def _sender(self) -> AsyncProducer:
        async with self._opening:
            if self._producer is None:
                producer = AsyncProducer(self.queue_name, **self._client_arguments)
                await producer.start()
                self._producer = producer
            return self._producer

    # --- receiving ----------------------------------------------------------------------------

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yield tasks. Concurrent listeners in one process share a consumer."""
        consumer = await self._receiver()
        failures = 0
        while consumer is self._consumer:
            try:
                found = await self._take(consumer)
                failures = 0
            except DLedgerError as error:
                if consumer is not self._consumer:
                    return
                if is_permanent(error):
                    raise
                failures += 1
                logger.info(
                    "receiving tasks failed, retrying: queue=%s error=%s", self.queue_name, error
                )
                await asyncio.sleep(backoff_s(failures, 0.05, _PAUSE_MAX_S))
                continue
            holds = self._holds
            added = [holds.add(consumer, message) for message in found]
            held = deque(task for task in added if task is not None)
            try:
                while held:
                    task = held.popleft()
                    yield AckableMessage(data=task.message.body, ack=_Ack(self, holds, task))
            finally:
                for task in held:  # release the tasks that were never yielded
                    holds.end(task, Disposition.REQUEUE)

    async def _take(self, consumer: AsyncSimpleConsumer) -> list[ReceivedMessage]:
        """Receive available messages. If there are none, wait and return an empty list."""
        taking = start_task(consumer.receive(self._prefetch, invisible_s=self._lease_s, wait_s=0))
        try:
            found = await asyncio.shield(taking)
        except asyncio.CancelledError:
            taking.add_done_callback(partial(self._release, consumer))  # already leased
            raise
        if not found:
            await consumer.wait_messages()
        return found

    def _release(
        self, consumer: AsyncSimpleConsumer, taking: asyncio.Task[list[ReceivedMessage]]
    ) -> None:
        if not taking.cancelled() and taking.exception() is None:
            for message in taking.result():
                held = self._holds.add(consumer, message)
                if held is not None:
                    self._holds.end(held, Disposition.REQUEUE)

    async def _receiver(self) -> AsyncSimpleConsumer:
        async with self._opening:
            if self._consumer is None:
                config = SimpleConsumerConfig(session=SessionConfig(heartbeat_s=_HEARTBEAT_S))
                consumer = AsyncSimpleConsumer(
                    self.queue_name,
                    subscriptions={self.queue_name: "*"},
                    config=config,
                    **self._client_arguments,
                )
                await consumer.start()
                self._consumer, self._holds = consumer, LeaseManager(self._lease_s)
            return self._consumer


class _Ack:
    """Callable that acknowledges one task.

    If this object is garbage-collected without being called (after a middleware failure, for
    example), the task is redelivered. Taskiq drops its reference only when it receives the next
    task.

    Taskiq also acknowledges unparsable and unknown tasks without running them. Such a task goes to
    the dead-letter queue, from which it can be replayed.
    """

    def __init__(self, broker: AsyncBroker, holds: LeaseManager, held: Lease) -> None:
        self._broker = broker
        self._holds = holds
        self._held = held
        self._loop = asyncio.get_running_loop()

    async def __call__(self) -> None:
        """Acknowledge the task and wait for the broker's confirmation."""
        await self._holds.acknowledge(
            self._held, Disposition.ACK if self._is_runnable() else Disposition.DEAD_LETTER
        )

    def _is_runnable(self) -> bool:
        """Repeat the checks that Taskiq's receiver makes before it runs a task."""
        try:
            task = self._broker.formatter.loads(self._held.message.body)
            task.parse_labels()
        except Exception:  # Taskiq has already logged the error
            return False
        return self._broker.find_task(task.task_name) is not None

    def __del__(self) -> None:
        """Stop renewing the lease of an unacknowledged task. Thread-safe."""
        if not self._held.is_ending:
            with contextlib.suppress(RuntimeError):  # the loop has been closed
                self._loop.call_soon_threadsafe(self._holds.forget, self._held)
