"""A broker for Taskiq: `dledger-mq[taskiq]`.

    from dledger.taskiq import DLedgerBroker

    broker = DLedgerBroker("127.0.0.1:9876")

    @broker.task(retry_on_error=True)
    async def resize(name: str) -> None: ...

    await resize.kicker().with_labels(delay=3600).kiq("cat.png")  # waits in the broker

A task is out to one worker for as long as that lives, however long it takes, and goes to another
one soon after its death. What it has been acknowledged for, the brokers have on a majority's disks.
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
from dledger.client.consumer.lease_renewal import Ending, Held, Holds
from dledger.client.consumer.pop_requests import is_lasting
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
    """Sends tasks to a topic and receives them from there.

    Labels: `delay` (seconds until a worker gets the task, up to 45 days) and `priority` (from 0,
    for topics with priorities). Taskiq's `SmartRetryMiddleware` sets `delay` by itself: what is to
    be tried again waits in the broker as well.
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
        """Connects to nothing.

        Args:
            nameserver, tls, access_key, secret_key: As for `AsyncProducer`.
            queue_name: The topic, and the group of its workers.
            lease_s: How soon the tasks of a worker that died go to others. A worker whose loop is
                blocked for longer counts as dead.
            prefetch: How many tasks a worker takes at once, 1 to 32. With more than one, short
                tasks are quicker, and may wait behind long ones while other workers are idle.

        Raises:
            ConfigError: A number makes no sense.
        """
        super().__init__()
        if not 1 <= prefetch <= COUNT_MAX:
            raise ConfigError("prefetch", prefetch, f"must be in 1..{COUNT_MAX}")
        if not 1 <= lease_s <= 86_400:
            raise ConfigError("lease_s", lease_s, "must be in 1..86400")
        self.queue_name = queue_name
        self._lease_s = lease_s
        self._prefetch = prefetch
        self._place: dict[str, Any] = {
            "nameserver": nameserver,
            "tls": tls,
            "access_key": access_key,
            "secret_key": secret_key,
        }
        self._producer: AsyncProducer | None = None
        self._consumer: AsyncSimpleConsumer | None = None
        self._holds = Holds(lease_s)
        self._opening = asyncio.Lock()

    # --- life ---------------------------------------------------------------------------------

    async def startup(self) -> None:
        """Makes the broker ready; it may be started again after `shutdown`."""
        await self._sender()  # first: handlers of this event may send tasks
        await super().startup()

    async def shutdown(self) -> None:
        """Gives back tasks that have not ended, and disconnects."""
        try:
            await super().shutdown()
        finally:
            consumer, self._consumer = self._consumer, None
            if consumer is not None:
                await self._holds.close(_CLOSE_S)
                await consumer.close()
            self._opening = asyncio.Lock()  # the next start may be on another loop
            producer, self._producer = self._producer, None
            if producer is not None:
                await producer.close()

    # --- sending ------------------------------------------------------------------------------

    async def kick(self, message: BrokerMessage) -> None:
        """Sends a task; on return a majority has it.

        Raises:
            DLedgerError: As `AsyncProducer.send`.
        """
        labels = message.labels
        delay, priority = labels.get("delay"), labels.get("priority")
        # By this key `dledger message` finds it; a key has no spaces.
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
                producer = AsyncProducer(self.queue_name, **self._place)
                await producer.start()
                self._producer = producer
            return self._producer

    # --- receiving ----------------------------------------------------------------------------

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yields tasks. Several receivers of a process share them."""
        consumer = await self._receiver()
        failures = 0
        while consumer is self._consumer:
            try:
                found = await self._take(consumer)
                failures = 0
            except DLedgerError as error:
                if consumer is not self._consumer:
                    return
                if is_lasting(error):
                    raise
                failures += 1
                logger.info("tasks have to wait queue=%s error=%s", self.queue_name, error)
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
                for task in held:  # nobody has asked for these
                    holds.end(task, Ending.AGAIN)

    async def _take(self, consumer: AsyncSimpleConsumer) -> list[ReceivedMessage]:
        """Returns some messages, or none after a while."""
        taking = start_task(consumer.receive(self._prefetch, invisible_s=self._lease_s, wait_s=0))
        try:
            found = await asyncio.shield(taking)
        except asyncio.CancelledError:
            taking.add_done_callback(partial(self._give_back, consumer))  # they are out already
            raise
        if not found:
            await consumer.wait_messages()
        return found

    def _give_back(
        self, consumer: AsyncSimpleConsumer, taking: asyncio.Task[list[ReceivedMessage]]
    ) -> None:
        if not taking.cancelled() and taking.exception() is None:
            for message in taking.result():
                held = self._holds.add(consumer, message)
                if held is not None:
                    self._holds.end(held, Ending.AGAIN)

    async def _receiver(self) -> AsyncSimpleConsumer:
        async with self._opening:
            if self._consumer is None:
                config = SimpleConsumerConfig(session=SessionConfig(heartbeat_s=_HEARTBEAT_S))
                consumer = AsyncSimpleConsumer(
                    self.queue_name,
                    subscriptions={self.queue_name: "*"},
                    config=config,
                    **self._place,
                )
                await consumer.start()
                self._consumer, self._holds = consumer, Holds(self._lease_s)
            return self._consumer


class _Ack:
    """Acknowledges a task when it is called.

    If it never is (a middleware has failed, say) and nobody can any more, the task comes again.
    Taskiq itself lets go of a task only when it has got the next one.

    Taskiq also acknowledges, without running it, a task that it cannot parse or does not know.
    Such a task goes to the dead-letter queue, from where it can be replayed.
    """

    def __init__(self, broker: AsyncBroker, holds: Holds, held: Held) -> None:
        self._broker = broker
        self._holds = holds
        self._held = held
        self._loop = asyncio.get_running_loop()

    async def __call__(self) -> None:
        """Returns when the broker knows."""
        await self._holds.acknowledge(
            self._held, Ending.DONE if self._is_runnable() else Ending.DEAD
        )

    def _is_runnable(self) -> bool:
        """Repeats the checks that Taskiq's receiver makes before it runs a task."""
        try:
            task = self._broker.formatter.loads(self._held.message.body)
            task.parse_labels()
        except Exception:  # Taskiq has logged it
            return False
        return self._broker.find_task(task.task_name) is not None

    def __del__(self) -> None:
        """Notes that nobody has the task any more. Any thread."""
        if not self._held.is_ending:
            with contextlib.suppress(RuntimeError):  # the loop has been closed
                self._loop.call_soon_threadsafe(self._holds.forget, self._held)
