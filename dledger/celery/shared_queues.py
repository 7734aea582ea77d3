"""Queues that workers share through a consumer group: consuming, size, purge and delete."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, Final

from dledger.celery.cluster_client import ClusterClient
from dledger.celery.fetcher import Fetcher, QueueReceiver
from dledger.celery.payload import has_expired, is_early, published, to_message, to_payload
from dledger.celery.prefetch import BufferedMessage, PrefetchBuffer
from dledger.celery.routing import Binding, Destination
from dledger.client.admin.client import AsyncAdmin
from dledger.client.consumer.lease_renewal import Disposition, Lease
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, RouteNotFoundError
from dledger.model import ConsumeFrom, GroupConfig, MessageQueue

logger = logging.getLogger(__name__)

CLOSE_S: Final = 10.0

# Called on kombu's thread with a payload and its lease.
Reader = Callable[[dict[str, Any], Lease], None]


class SharedQueue:
    """A channel's view of a shared queue. Call methods on kombu's thread unless noted."""

    def __init__(
        self,
        cluster_client: ClusterClient,
        group: str,
        bindings: Mapping[str, list[Binding]],
        prefetch: PrefetchBuffer,
    ) -> None:
        self._cluster_client = cluster_client
        self._topic = group  # the queue's own topic has the name of its group
        self._bindings = [binding for found in bindings.values() for binding in found]
        self._prefetch = prefetch
        self._reader: Reader | None = None
        self._group_reader = QueueReceiver(cluster_client, group, bindings)
        self._fetcher = Fetcher(
            self._group_reader,
            prefetch.scheduler,
            prefetch.leases,
            lease_s=prefetch.lease_s,
            deliver=self._arrived,
            failed=prefetch.failed,
        )
        cluster_client.run(self._fetcher.open())

    def consume(self, reader: Reader) -> None:
        """Start delivering messages to `reader`."""
        self._reader = reader
        self._cluster_client.call_soon(self._fetcher.begin)

    def cancel(self) -> None:
        """Stop fetching and requeue the undelivered messages."""
        self._reader = None
        self._cluster_client.run(self._fetcher.stop())
        self._prefetch.withdraw(self)

    def get(self) -> tuple[dict[str, Any], Lease] | None:
        """Return the next message and its lease, or `None` if the queue is empty."""
        return self._cluster_client.run(self._get())

    async def _get(self) -> tuple[dict[str, Any], Lease] | None:
        self._prefetch.flush()
        await self._prefetch.leases.flush()  # so that just-requeued messages are visible
        while True:
            found = await self._group_reader.take(1, self._prefetch.lease_s)
            if not found:
                return None
            lease = self._prefetch.leases.add(self._group_reader.consumer, found[0])
            payload = None if lease is None else self._open(lease)
            if lease is not None and payload is not None:
                return payload, lease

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

        A malformed message is dead-lettered. A message that has expired or matches no binding is
        acknowledged and dropped. A task whose ETA is still in the future is sent again with a
        delay.
        """
        message = lease.message
        try:
            payload = to_payload(message)
        except ValueError as error:
            text = "malformed message moved to the dead-letter queue: topic=%s id=%s error=%s"
            logger.error(text, message.topic, message.message_id, error)
            self._prefetch.leases.end(lease, Disposition.DEAD_LETTER)
            return None
        if has_expired(payload, message) or not self._wants(message.topic, payload):
            self._prefetch.leases.end(lease, Disposition.ACK)
            return None
        if is_early(payload):
            self._cluster_client.spawn(self._reschedule(lease, payload), "reschedule task")
            return None
        return payload

    async def _reschedule(self, lease: Lease, payload: dict[str, Any]) -> None:
        """Resend a task that arrived early because its ETA exceeded the broker's maximum delay."""
        topic = lease.message.topic
        message, deliver_at = to_message(payload, Destination(topic, lease.message.tags))
        try:
            await self._cluster_client.send(message, deliver_at)
        except DLedgerError as error:
            logger.warning(
                (
                    "cannot reschedule a task that arrived before its ETA, requeuing it: "
                    "id=%s error=%s"
                ),
                message.keys,
                error,
            )
            self._prefetch.leases.end(lease, Disposition.REQUEUE)
        else:
            self._prefetch.leases.end(lease, Disposition.ACK)

    def _wants(self, topic: str, payload: dict[str, Any]) -> bool:
        if topic == self._topic:
            return True  # no other queue is responsible for it
        how = published(payload)
        return any(
            binding.destination.topic == topic and binding.matches(*how)
            for binding in self._bindings
        )

    def deliver(self, payload: dict[str, Any], lease: Lease) -> None:
        """Pass a message to the consumer, or requeue it if the consumer was cancelled."""
        if self._reader is None:
            self._prefetch.end(lease, Disposition.REQUEUE)
        else:
            self._reader(payload, lease)

    async def close(self) -> None:
        """Leave the consumer group. Call on the event loop."""
        await self._fetcher.close()


async def size(cluster_client: ClusterClient, group: str, topics: list[str]) -> int:
    """Return a consumer group's backlog in `topics`, including unacknowledged messages."""
    return sum([await _size(cluster_client.admin, group, topic) for topic in topics])


async def _size(admin: AsyncAdmin, group: str, topic: str) -> int:
    try:
        bounds = await admin.bounds(topic)
    except RouteNotFoundError:
        return 0
    count = 0
    for found in bounds:
        committed = await _committed(admin, group, found.queue)
        count += max(0, found.offset_max - max(found.offset_min, committed or 0))
    return count


async def _committed(admin: AsyncAdmin, group: str, queue: MessageQueue) -> int | None:
    try:
        return await admin.committed(group, queue)
    except BrokerResponseError as error:
        if error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
            return None
        raise


async def purge(cluster_client: ClusterClient, group: str, topics: list[str]) -> int:
    """Skip a consumer group's backlog in `topics` and return the number of skipped messages."""
    count = await size(cluster_client, group, topics)
    if count:
        await _ensure_group(cluster_client, group)
        for topic in topics:
            await cluster_client.admin.reset_offsets(group, topic, ConsumeFrom.LATEST)
    return count


async def begin(cluster_client: ClusterClient, group: str, topic: str) -> None:
    """Set a consumer group's offsets to the end of a topic, unless it has offsets there."""
    await cluster_client.ensure_topic(topic, is_exchange=True)
    await _ensure_group(cluster_client, group)
    for queue in await cluster_client.admin.queues(topic):
        if await cluster_client.admin.committed(group, queue) is None:
            await cluster_client.admin.set_committed(
                group, queue, await cluster_client.admin.offset_max(queue)
            )


async def delete(cluster_client: ClusterClient, group: str) -> None:
    """Delete a queue's topic, with all its messages, and its consumer group."""
    cluster_client.forget(group)
    await cluster_client.admin.delete_topic(group)
    await cluster_client.admin.delete_group(group)


async def _ensure_group(cluster_client: ClusterClient, group: str) -> None:
    name = f"{group} group"
    if not cluster_client.is_known(name):
        if group not in {config.name for config in await cluster_client.admin.groups()}:
            await cluster_client.admin.create_group(GroupConfig(name=group))
        cluster_client.mark_known(name)
