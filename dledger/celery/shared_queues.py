"""Queues that workers share through a consumer group: consuming, length and purging."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from dledger.celery import worker
from dledger.celery.bindings import ExchangeBindings
from dledger.celery.cluster_client import ClusterClient
from dledger.celery.payload import is_dropped, is_early, published, to_message, to_payload
from dledger.celery.prefetch import REQUEUES_MAX, BufferedMessage, PrefetchBuffer
from dledger.celery.routing import Binding, Destination, expression_of
from dledger.client.consumer.filters import subscribe
from dledger.client.failed_tasks import FailedTasks, Report
from dledger.client.leasing.leases import Disposition, Lease
from dledger.client.leasing.receiver import Receiver
from dledger.client.quota_wait import read_within_quota
from dledger.errors import DLedgerError
from dledger.message import Property, ReceivedMessage
from dledger.message.binding_rules import BindingRule, address_to_queue
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

REPAIR_S: Final = 30.0
_RESCHEDULE_PAUSE_S: Final = 5.0
_QUOTA_WAIT_S: Final = 10.0

# Called on kombu's thread with a payload and its lease.
Reader = Callable[[dict[str, Any], Lease], None]


class SharedQueue:
    """A channel's view of a shared queue. Call methods on kombu's thread unless noted.

    Args:
        queue: The name by which the application knows the queue.
        name: The name of the queue's topic and consumer group.
        bindings: The bindings that the connection has declared, by the exchange's topic. The
            connection keeps the mapping up to date.
    """

    def __init__(
        self,
        cluster_client: ClusterClient,
        queue: str,
        name: str,
        bindings: Mapping[str, list[Binding]],
        prefetch: PrefetchBuffer,
    ) -> None:
        self._cluster_client = cluster_client
        self._client = cluster_client.queues
        self._queue = queue
        self._name = name
        self._bindings = bindings
        self._prefetch = prefetch
        self._exchanges: dict[str, ExchangeBindings] = {}  # by topic
        self._reader: Reader | None = None
        self._receiver: Receiver | None = None
        self._consuming: tuple[Receiver, list[asyncio.Task[None]]] | None = None

    # --- consuming ------------------------------------------------------------------------------

    def consume(self, reader: Reader, report: Report | None) -> None:
        """Start delivering messages to `reader`, and dead letters to `report`.

        Raises:
            DLedgerError: A broker refuses this consumer. A Celery worker logs that and keeps
                trying, since an error would make it reconnect and give back its other tasks.
        """
        self._reader = reader
        self._cluster_client.run(self._start(report, checks=not worker.is_worker()))

    async def _start(self, report: Report | None, *, checks: bool) -> None:
        await self.stop()
        self._receiver = None
        receiver = await self._open_receiver()
        if checks:
            await receiver.check_access()
        delivery_limit = await self._client.fetch_delivery_limit(self._name)
        prefetch = self._prefetch
        prefetch.reads_ahead &= delivery_limit is not None and delivery_limit > REQUEUES_MAX + 1
        prefetch.prefetcher.start(receiver, self._arrived)
        self._client.join(self._name)
        tasks = [start_task(self._repair_bindings(receiver), f"bindings {self._name}")]
        if report is not None:
            failed = FailedTasks(
                self._client.session, self._name, report, lambda: prefetch.prefetcher.queue_count
            )
            tasks.append(start_task(failed.run(), f"dead letters {self._name}"))
        self._consuming = receiver, tasks

    def cancel(self) -> None:
        """Stop fetching and release the undelivered messages."""
        self._reader = None
        self._cluster_client.run(self.stop())
        self._prefetch.withdraw(self)

    async def stop(self) -> None:
        """Stop fetching and leave the consumer group. Call on the event loop."""
        consuming, self._consuming = self._consuming, None
        if consuming is not None:
            receiver, tasks = consuming
            for task in tasks:
                task.cancel()
            await self._prefetch.prefetcher.stop(receiver)
            await self._client.leave(self._name)

    def get(self) -> tuple[dict[str, Any], Lease] | None:
        """Return the next message and its lease, or `None` if the queue is empty."""
        return self._cluster_client.run(self._get())

    async def _get(self) -> tuple[dict[str, Any], Lease] | None:
        await self._prefetch.settle()  # so that just-requeued messages are visible
        await self._unrouted()
        receiver, leases = await self._open_receiver(), self._prefetch.leases
        sources = await receiver.sources()
        random.shuffle(sources)  # a backlog in one broker group must not starve the others
        for source in sources:
            pop = partial(receiver.pop, source, 1, self._prefetch.leases.lease_s)
            while found := await read_within_quota(pop, _QUOTA_WAIT_S):
                lease = leases.add(receiver.popper, found[0])
                payload = None if lease is None else self._open(lease)
                if lease is not None and payload is not None:
                    return payload, lease
        return None

    async def _open_receiver(self) -> Receiver:
        if self._receiver is None:
            unrouted = {
                topic: expression_of(bindings)
                for topic, bindings in list(self._bindings.items())
                if not await self._exchange(topic).add(_rules(bindings), is_complete=True)
            }
            self._receiver = self._client.receiver(
                self._name, unrouted, may_block=worker.may_block()
            )
        return self._receiver

    def _arrived(self, found: list[Lease]) -> None:
        """Decode fetched messages and add them to the prefetch buffer. Call on the event loop."""
        opened = ((self._open(lease), lease) for lease in found)
        self._prefetch.put(
            [
                BufferedMessage(self, payload, lease)
                for payload, lease in opened
                if payload is not None
            ]
        )

    def _open(self, lease: Lease) -> dict[str, Any] | None:
        """Decode a message, or dispose of it and return `None`. Call on the event loop.

        A malformed message is dead-lettered. A message that matches no binding, or that has expired
        and is no task, is dropped. A task whose ETA is still far away is sent again with a delay.
        """
        message = lease.message
        try:
            payload = to_payload(message)
        except ValueError as error:
            text = "malformed message moved to the dead-letter queue: topic=%s id=%s error=%s"
            logger.error(text, message.topic, message.message_id, error)
            self._prefetch.leases.end(lease, Disposition.DEAD_LETTER)
            return None
        if not self._wants(message, payload) or is_dropped(payload, message):
            self._prefetch.leases.end(lease, Disposition.ACK)
            return None
        if is_early(payload):
            self._cluster_client.spawn(self._reschedule(lease, payload), "reschedule task")
            return None
        return payload

    async def _reschedule(self, lease: Lease, payload: dict[str, Any]) -> None:
        """Resend a task that arrived early because its ETA exceeded the broker's maximum delay."""
        address_to_queue(payload["properties"]["delivery_info"], self._queue)
        message, deliver_at = to_message(payload, Destination(self._name))
        try:
            await self._cluster_client.send(message, deliver_at, is_output=True)
        except DLedgerError as error:
            text = "cannot reschedule a task that arrived before its ETA, retrying: id=%s error=%s"
            logger.warning(text, message.keys, error)
            await asyncio.sleep(_RESCHEDULE_PAUSE_S)
            self._prefetch.leases.end(lease, Disposition.REQUEUE)
        else:
            self._prefetch.leases.end(lease, Disposition.ACK)

    def _wants(self, message: ReceivedMessage, payload: dict[str, Any]) -> bool:
        """Apply the bindings to a message from an exchange that its broker does not route."""
        if Property.RETRY_TOPIC in message.properties:
            return True  # a replayed dead letter belongs to the queue, even if its binding is gone
        bindings = self._bindings.get(message.topic)
        return bindings is None or any(each.matches(*published(payload)) for each in bindings)

    def deliver(self, payload: dict[str, Any], lease: Lease) -> None:
        """Pass a message to the consumer, unless that was cancelled or the lease has expired."""
        if self._reader is None or lease.is_lost:
            self._prefetch.end(lease, Disposition.REQUEUE)
        else:
            self._reader(payload, lease)

    # --- length and purging ---------------------------------------------------------------------

    def length(self) -> int:
        """Return the number of messages that are due and that no consumer holds."""
        return self._cluster_client.run(self._length())

    async def _length(self) -> int:
        await self._prefetch.settle()
        return await self._client.length(self._name, (await self._whole_queue()).topics)

    def purge(self) -> int:
        """Discard the messages that `length` counts, and return their number."""
        return self._cluster_client.run(self._purge())

    async def _purge(self) -> int:
        await self._prefetch.settle()
        return await self._client.purge(await self._whole_queue())

    async def _whole_queue(self) -> Receiver:
        return self._client.receiver(self._name, await self._unrouted())

    # --- bindings -------------------------------------------------------------------------------

    async def read_exchange(self, topic: str) -> None:
        """Apply a new binding that brokers do not store. The former filter would skip its tasks."""
        if (receiver := self._receiver) is None:
            return
        subscription = subscribe(topic, expression_of(self._bindings[topic]), 0)
        receiver.subscriptions = {**receiver.subscriptions, topic: subscription}
        await self._prefetch.prefetcher.renew_sources(receiver)

    def _exchange(self, topic: str) -> ExchangeBindings:
        if topic not in self._exchanges:
            self._exchanges[topic] = ExchangeBindings(self._client, self._name, topic)
        return self._exchanges[topic]

    async def _unrouted(self) -> dict[str, str]:
        """Wait for routing; return the tag expression for each exchange that is not routed."""
        return {
            topic: expression_of(bindings)
            for topic, bindings in list(self._bindings.items())
            if not await self._exchange(topic).is_routed()
        }

    async def _repair_bindings(self, receiver: Receiver) -> None:
        while True:
            await asyncio.sleep(REPAIR_S)
            await asyncio.gather(*(self._repair(topic, receiver) for topic in list(self._bindings)))

    async def _repair(self, topic: str, receiver: Receiver) -> None:
        def rules() -> list[BindingRule]:
            return _rules(self._bindings.get(topic, []))

        try:
            await self._exchange(topic).repair(rules, was_routed=topic not in receiver.topics)
        except DLedgerError as error:
            logger.debug("cannot check bindings: topic=%s error=%s", topic, error)


def _rules(bindings: list[Binding]) -> list[BindingRule]:
    return [binding.rule for binding in bindings]
