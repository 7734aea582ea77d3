"""Detection of crashed push consumers, and TRACK_ISOLATED_DELIVERY. Leader only."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from broker.access.permissions import SUB, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.clients.crash_table import CrashTable, QueueKey
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.service import Service
from dledger.codes import RequestCode as Code
from dledger.errors import NotFoundError
from dledger.remoting.bodies.crashes import IsolatedDeliveryHeader
from dledger.remoting.commands import Command
from dledger.remoting.headers import to_ext
from dledger.remoting.server import Connection


class CrashHandlers(Service):
    """Handlers that keep the `CrashTable` of one term."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._table = CrashTable(self._context.teams.name_of_owner)

    @handles(
        Code.TRACK_ISOLATED_DELIVERY, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)]
    )
    def track(self, connection: Connection, command: Command) -> None:
        """Record that a message runs alone in a consumer's process, or that the process survived.

        Raises:
            NotFoundError: The consumer group has no offset in the queue.
        """
        header = command.header(IsolatedDeliveryHeader)
        queue = self._key(GroupQueue(header.consumer_group, header.topic, header.queue_id))
        if queue is None:
            raise NotFoundError(
                f"{header.consumer_group} has no offset in queue {header.queue_id} of "
                f"{header.topic}: commit one first"
            )
        offset = self._context.numbering.without_base(header.offset)
        if header.phase == "running" and not connection.is_closing:
            self._table.running(queue, offset, header.run_id, connection.id)
        elif header.phase == "failed":
            self._table.failed(queue, offset, header.run_id)
        elif header.phase == "survived":
            self._table.survived(queue, offset)
        count = self._table.count(queue, offset, self._now_ms())
        connection.reply(command, 0, to_ext(count))

    def claim(self, connection_id: int, claimed: GroupQueue) -> bytes:
        """Record a member as a queue's owner. Return an encoded `CrashReport`, or no bytes."""
        clients, queue = self._context.clients, self._key(claimed)
        if queue is None or not clients.client_id_of(queue.group, connection_id):
            return b""
        former = self._table.owner(queue)
        if former is not None and not clients.client_id_of(queue.group, former):
            self.on_connection_lost(former)  # its heartbeats have expired
        report = self._table.claim(queue, connection_id, self._backlog(queue), self._now_ms())
        if report is None:
            return b""
        outward = self._context.numbering.outward
        end, suspects = outward(report.end_offset), [*map(outward, report.suspects)]
        return msgspec.json.encode(replace(report, end_offset=end, suspects=suspects))

    def unregistered(self, connection_id: int) -> None:
        """Record that a consumer has closed, so that the end of its connection is no crash."""
        self._table.left(connection_id)

    def on_connection_lost(self, connection_id: int) -> None:
        """Record the crash of a consumer that has not unregistered."""
        backlogs = {queue: self._backlog(queue) for queue in self._table.owned_by(connection_id)}
        self._table.crashed(connection_id, backlogs, self._now_ms())

    def on_stopped_serving(self) -> None:
        """Forget everything, because consumers now report their survival to another leader."""
        self._table = CrashTable(self._context.teams.name_of_owner)

    def close(self) -> None:
        """Forget everything, because the broker itself ends the connections."""
        self._table = CrashTable(self._context.teams.name_of_owner)

    def _key(self, queue: GroupQueue) -> QueueKey | None:
        store = self._context.store
        topic = store.topic(queue.topic)
        if topic is None or not 0 <= queue.queue_id < topic.queue_count:
            return None
        if store.group(queue.group) is None or store.consumer_offset(*queue) is None:
            return None
        return QueueKey(queue.group, topic.name, topic.topic_id, queue.queue_id)

    def _backlog(self, queue: QueueKey) -> range:
        store = self._context.store
        offset = store.consumer_offset(queue.group, queue.topic, queue.queue_id)
        if offset is None:
            return range(0)
        return range(offset, store.queue_bounds(queue.topic_id, queue.queue_id)[1])

    def _now_ms(self) -> int:
        return int(self._context.clock.monotonic() * 1000)
