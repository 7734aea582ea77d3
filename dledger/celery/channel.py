"""The kombu channel: publishing, queue declaration, consuming and acknowledgement."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from functools import cache, lru_cache, partial
from queue import Empty
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4
from weakref import WeakValueDictionary

from amqp.protocol import queue_declare_ok_t
from kombu.transport import virtual

from dledger.celery import failures, follow_ups, prefork, worker
from dledger.celery.bindings import ExchangeBindings
from dledger.celery.cluster_client import CLOSE_S
from dledger.celery.dead_letters import FailureRecorder
from dledger.celery.delayed_tasks import revoke
from dledger.celery.payload import DEDUP_ID_OPTION, REVOKED_HEADER, is_task, task_id_of, to_message
from dledger.celery.prefetch import PrefetchBuffer
from dledger.celery.routing import Destination, expression_of, is_for_control
from dledger.celery.routing_channel import RoutingChannel, priority_max_of
from dledger.celery.shared_queues import SharedQueue
from dledger.client.leasing.leases import Disposition, Lease
from dledger.codes import REPLIES_SUFFIX
from dledger.errors import ClientClosedError, DLedgerError

if TYPE_CHECKING:
    from dledger.celery.mailboxes import Mailbox
    from dledger.celery.transport import Transport

logger = logging.getLogger(__name__)

_Outgoing = tuple[dict[str, Any], Destination]
# RabbitMQ's queue arguments that have no effect here, and what to do instead.
_ALTERNATIVES: Final = {
    "x-dead-letter-exchange": "read dead letters with `dledger dlq show`",
    "x-max-length": "use `dledger topic update --backlog-messages`",
    "x-max-length-bytes": "use `dledger topic update --backlog-bytes`",
    "x-message-ttl": "give the tasks an `expires` time",
}


class PublishBatch:
    """The messages of one `with producer.batch():` block, which are sent concurrently.

    The batch is flushed when the block ends and whenever it reaches `max_size` messages.
    """

    def __init__(self, channel: Channel, max_size: int) -> None:
        self.channel = channel
        self._max_size = max_size
        self._waiting: list[tuple[dict[str, Any], Destination]] = []

    def publish(self, message: dict[str, Any], **kwargs: Any) -> None:
        """Add a message to the batch."""
        self._waiting.append((message, self.channel.route(message, **kwargs)))
        self.channel.revoke_delayed(message, kwargs["exchange"])
        if len(self._waiting) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        """Send the messages collected in this batch and wait until they are committed.

        Raises:
            BatchPublishError: Some sends failed or have an unknown outcome; others may have
                succeeded.
        """
        waiting, self._waiting = self._waiting, []
        if waiting:
            marked = [(each, _is_output(each[0])) for each in waiting]  # on the task's thread
            try:
                self.channel.send_confirmed(
                    waiting, lambda: self.channel.cluster_client.run(self._send(marked))
                )
            except DLedgerError as error:
                from kombu.exceptions import BatchPublishError  # absent in kombu without batches

                text = f"some of {len(waiting)} messages may not have been sent: {error}"
                raise BatchPublishError(text) from error

    async def _send(self, marked: list[tuple[_Outgoing, bool]]) -> None:
        async def send(outgoing: _Outgoing, is_output: bool) -> None:
            # An invalid message fails only this task.
            await self.channel.sending(*outgoing, is_output=is_output)

        sending = [send(outgoing, is_output) for outgoing, is_output in marked]
        results = await asyncio.gather(*sending, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    def discard(self) -> None:
        """Discard the messages in this batch that have not been sent yet."""
        self._waiting.clear()

    def close(self) -> None:
        """Do nothing: a batch holds no resources."""


_TRANSIENT: Final = 1
PutBack = Callable[[], None]  # requeues a mailbox message, which has no lease


class QoS(virtual.QoS):
    """The count of unacknowledged messages. If the process dies, the broker redelivers them."""

    restore_at_shutdown = False


class Message(virtual.Message):
    """A message whose first outcome from a Celery worker counts.

    A thread whose send fails rejects the ended tasks of all threads, which may be acknowledging
    them just then. kombu's error for the second outcome would stop the worker.
    """

    def ack_log_error(self, *arguments: Any, **options: Any) -> None:
        """Acknowledge the message, unless it has an outcome."""
        if not self.acknowledged:
            super().ack_log_error(*arguments, **options)

    def reject_log_error(self, *arguments: Any, **options: Any) -> None:
        """Reject the message, unless it has an outcome."""
        if not self.acknowledged:
            super().reject_log_error(*arguments, **options)


class Channel(RoutingChannel):
    """A kombu channel to a dledger cluster."""

    Message = Message
    QoS = QoS
    connection: Transport
    do_restore = False

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, connection.names, **kwargs)
        self.cluster_client = connection.cluster_client
        self._unacked: OrderedDict[str, Lease | PutBack] = OrderedDict()
        self._task_leases = WeakValueDictionary[str, Lease]()  # by tag; outlasts `_unacked`
        self._requests: dict[str, Any] = {}  # Celery's records of unacknowledged tasks, by tag
        self._queues: dict[str, SharedQueue] = {}
        self._prefetch = PrefetchBuffer(
            self.cluster_client,
            connection.inbox,
            lease_s=connection.options.lease_s,
            allowed=self._allowed,
        )
        self._prefetch.reads_ahead = connection.options.reads_ahead

    def _allowed(self) -> int | None:
        estimate: int | None = self.qos.can_consume_max_estimate()
        return estimate

    # --- publishing -----------------------------------------------------------------------------

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any
    ) -> None:
        """Publish a message and wait until it is committed.

        The call does not wait if the message is an event or `confirm_publish` is off.
        """
        if self.closed:  # kombu keeps the old channel if it reconnects during a declaration
            raise ConnectionError("the channel is closed: publish on a new channel")
        self._send(message, self.route(message, exchange, routing_key))
        self.revoke_delayed(message, exchange)

    def revoke_delayed(self, message: dict[str, Any], exchange: str) -> None:
        """If a message is a Celery revoke command, cancel the delayed tasks that it names."""
        if is_for_control(exchange) and self.typeof(exchange).type == "fanout":
            revoke(self.cluster_client, self._names, message)

    def sending(
        self, payload: dict[str, Any], destination: Destination, *, is_output: bool = False
    ) -> Coroutine[Any, Any, None]:
        """Encode a message and return a coroutine that sends it.

        Raises:
            MessageRejectedError: The message is invalid.
        """
        message, deliver_at = to_message(payload, destination)
        return self.cluster_client.send(
            message, deliver_at, is_exchange=destination.is_shared, is_output=is_output
        )

    def create_publish_batch(self, max_size: int) -> PublishBatch:
        """Return a new batch for `producer.batch()`."""
        return PublishBatch(self, max_size)

    def _put(self, queue: str, message: dict[str, Any], **kwargs: Any) -> None:
        self._send(message, self._names.own(queue).destination)

    def _send(self, payload: dict[str, Any], destination: Destination) -> None:
        if self._is_event(payload):
            self.cluster_client.begin(
                self.sending(payload, destination), f"message to {destination.topic}"
            )
        elif (
            self.connection.options.is_confirmed
            or DEDUP_ID_OPTION in payload["properties"]  # the scheduler repeats a failed send
            or _may_come_from_task(payload)
        ):
            send = partial(self._send_and_wait, payload, destination)
            self.send_confirmed([(payload, destination)], send)
        else:
            _warn_of_unconfirmed_sends()
            sending = self.sending(payload, destination, is_output=_is_output(payload))
            self.cluster_client.send_later(sending, f"message to {destination.topic}")

    def _send_and_wait(self, payload: dict[str, Any], destination: Destination) -> None:
        message, deliver_at = to_message(payload, destination)
        self.cluster_client.send_and_wait(
            message, deliver_at, is_exchange=destination.is_shared, is_output=_is_output(payload)
        )

    def send_confirmed(self, messages: Sequence[_Outgoing], send: Callable[[], None]) -> None:
        """Call a function that sends messages and waits, on behalf of the running task if any."""
        run = follow_ups.current_run()
        if run is None:
            self._send_outside_task(messages, send)
            return
        task_ids = {
            task_id_of(payload)
            for payload, destination in messages
            if not _is_reply(destination) and not self._is_event(payload)
        }
        if not task_ids and _is_reply(messages[0][1]):
            run.reply(send, repr(messages[0][0]["body"]))
        else:
            run.send(send, task_ids)

    def _send_outside_task(self, messages: Sequence[_Outgoing], send: Callable[[], None]) -> None:
        """A worker only logs a state that it cannot send, because the error could end it."""
        try:
            follow_ups.outside_task(send)
        except DLedgerError as error:
            if not worker.is_worker() or not all(_is_reply(each) for _, each in messages):
                raise
            logger.warning("cannot send the state of a task: error=%s", error)

    def _is_event(self, payload: dict[str, Any]) -> bool:
        """Return whether a message is like Celery's events, of which every task causes several.

        Other transient messages, such as results, are waited for: their process may exit at once.
        """
        properties = payload["properties"]
        if properties.get("delivery_mode") != _TRANSIENT or is_task(payload):
            return False
        exchange = properties.get("delivery_info", {}).get("exchange")
        return bool(exchange) and self.typeof(exchange).type == "topic"

    # --- queues ---------------------------------------------------------------------------------

    def queue_declare(self, queue: str = "", passive: bool = False, **kwargs: Any) -> Any:
        """Create a queue or, with `passive`, count the messages and consumers of an existing one.

        They are counted only if `passive` is true, because a publisher may lack the permission.
        """
        if passive:
            size = super().queue_declare(queue, passive=True, **kwargs).message_count
            return queue_declare_ok_t(queue, size, self._consumer_count(queue))
        queue = queue or f"amq.gen-{uuid4()}"
        follow_ups.prepare_send(partial(self._new_queue, queue, **kwargs))
        return queue_declare_ok_t(queue, 0, 0)

    def _new_queue(self, queue: str, **kwargs: Any) -> None:
        connection = self.connection
        if connection.declare_mailbox(queue, kwargs):
            return
        name = self._names.queue(queue)
        arguments = kwargs.get("arguments") or {}
        for argument in _ALTERNATIVES:
            if arguments.get(argument) is not None:
                _warn_of_ignored_argument(argument, queue)
        limit = int(arguments.get("x-delivery-limit") or connection.options.delivery_limit or 0)
        with self.cluster_client.failing_fast(name):
            self.cluster_client.run(self._declare(name, priority_max_of(arguments), limit))

    async def _declare(self, name: str, priority_max: int, delivery_limit: int) -> None:
        client = self.cluster_client.queues
        await client.ensure_topic(name)
        if priority_max:
            await client.prioritize(name, priority_max)
        if delivery_limit:
            await client.limit_deliveries(name, delivery_limit)

    def _has_queue(self, queue: str, **kwargs: Any) -> bool:
        if self.connection.mailbox(queue) is not None:
            return True
        name = self._names.queue(queue)
        return self.cluster_client.run(self.cluster_client.queues.has_topic(name))

    def _size(self, queue: str) -> int:
        return (self.connection.mailbox(queue) or self._shared(queue)).length()

    def _has_messages(self, queue: str) -> bool:
        """Delayed messages are looked for first, because they may become due meanwhile."""
        client, name = self.cluster_client, self._names.queue(queue)
        is_shared = self.connection.mailbox(queue) is None
        return (is_shared and client.run(client.queues.has_pending(name))) or self._size(queue) > 0

    def _consumer_count(self, queue: str) -> int:
        mailbox = self.connection.mailbox(queue)
        if mailbox is not None:
            return int(mailbox.is_read)
        name = self._names.queue(queue)
        return self.cluster_client.run(self.cluster_client.queues.consumer_count(name))

    def _purge(self, queue: str) -> int:
        return (self.connection.mailbox(queue) or self._shared(queue)).purge()

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any
    ) -> None:
        """Delete a queue and its messages. Do nothing if a condition does not hold."""
        if (if_unused and self._consumer_count(queue)) or (if_empty and self._has_messages(queue)):
            return
        client, name = self.cluster_client, self._names.queue(queue)
        if (mailbox := client.mailboxes.pop(name, None)) is not None:
            mailbox.cancel()
            return
        bindings = self.connection.bindings.get(queue, {})
        declared, is_deleted = dict(bindings), False
        bindings.clear()
        try:
            deleting = client.queues.delete(name, if_empty=if_empty, if_unused=if_unused)
            is_deleted = client.run(deleting)
        finally:
            if not is_deleted:
                bindings.update(declared)  # or consumers would skip the tasks of unstored ones

    # --- bindings -------------------------------------------------------------------------------

    def queue_bind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: Any = None,
        **kwargs: Any,
    ) -> None:
        """Bind a queue to an exchange. The binding of a shared queue lasts until `queue_unbind`."""
        binding = self._binding(queue, exchange, routing_key)
        if binding is None:
            return
        if (mailbox := self.connection.mailbox(queue)) is not None:
            mailbox.bind(binding)
            return
        topic = binding.destination.topic
        exchange_bindings, client = self._exchange(queue, topic), self.cluster_client
        is_routed = True

        def bind() -> None:
            nonlocal is_routed
            is_routed = client.run(exchange_bindings.add([binding.rule]))

        with client.failing_fast(topic):
            follow_ups.prepare_send(bind)
        declared = self.connection.bindings.setdefault(queue, {}).setdefault(topic, [])
        if binding not in declared:
            declared.append(binding)
            for channel in () if is_routed else self.connection.channels:
                if queue in channel._queues:
                    client.run(channel._queues[queue].read_exchange(topic))

    def queue_unbind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: Any = None,
        **kwargs: Any,
    ) -> None:
        """Remove a binding, for all consumers of the queue."""
        binding = self._binding(queue, exchange, routing_key)
        if binding is None:
            return
        if (mailbox := self.connection.mailbox(queue)) is not None:
            mailbox.unbind(binding)
            return
        topic = binding.destination.topic
        exchange_bindings = self._exchange(queue, topic)
        if binding in (declared := self.connection.bindings.get(queue, {}).get(topic, [])):
            self.cluster_client.run(self._prefetch.settle())
            self.cluster_client.run(exchange_bindings.check_drained(expression_of(declared)))
        self.cluster_client.run(exchange_bindings.remove([binding.rule]))
        with contextlib.suppress(KeyError, ValueError):  # another process has declared it
            self.connection.bindings[queue][topic].remove(binding)

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        """Delete an exchange, and the bindings to it that this connection has declared.

        With `if_unused`, do nothing if there are any.
        """
        for queue, topics in self.connection.bindings.items():
            for rule in [binding.rule for bindings in topics.values() for binding in bindings]:
                if rule.exchange == exchange:
                    if if_unused:
                        return
                    self.queue_unbind(queue, exchange, rule.routing_key)
        self.state.exchanges.pop(exchange, None)

    def _exchange(self, queue: str, topic: str) -> ExchangeBindings:
        return ExchangeBindings(self.cluster_client.queues, self._names.queue(queue), topic)

    # --- consuming ------------------------------------------------------------------------------

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **kwargs: Any
    ) -> None:
        """Start delivering the messages of a queue to `callback`."""
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        deliver = self.connection._callbacks[queue]
        mailbox = self.connection.mailbox(queue)
        if mailbox is not None:
            reader = partial(self._deliver_from_mailbox, mailbox, deliver, no_ack)
            mailbox.consume(reader, self.connection.inbox)
        else:
            self._prefetch.runs_tasks_inline = worker.runs_tasks_inline()
            report = None
            if (consumer := worker.task_consumer(self, queue)) is not None:
                worker.mark_receiving_thread()
                worker.warn_of_losses(consumer)
                prefork.keep_tasks_in_transit(consumer.pool)
                report = FailureRecorder(self, consumer).report
            self._shared(queue).consume(partial(self._deliver, deliver, no_ack), report)

    def basic_cancel(self, consumer_tag: str) -> None:
        """Cancel a consumer."""
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is None:
            return
        mailbox = self.connection.mailbox(queue)
        if mailbox is not None:
            mailbox.cancel()
        elif queue in self._queues:
            self._queues[queue].cancel()

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        mailbox = self.connection.mailbox(queue)
        if mailbox is not None:
            payload = mailbox.get()
            if payload is None:
                raise Empty
            return self._tagged(payload, partial(mailbox.put_back, payload))
        found = self._shared(queue).get()
        if found is None:
            raise Empty
        return self._tagged(*found)

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        """Return the next message of a queue, or `None` if it is empty."""
        message = super().basic_get(queue, no_ack=no_ack, **kwargs)
        if message is not None and no_ack:
            self._end(message.delivery_tag, Disposition.ACK)
        return message

    def _shared(self, queue: str) -> SharedQueue:
        found = self._queues.get(queue)
        if found is None:
            group = self._names.queue(queue)
            bindings = self.connection.bindings.setdefault(queue, {})
            found = SharedQueue(self.cluster_client, queue, group, bindings, self._prefetch)
            self._queues[queue] = found
        return found

    def _tagged(self, payload: dict[str, Any], lease: Lease | PutBack) -> dict[str, Any]:
        tag = payload["properties"]["delivery_tag"] = self._prefetch.next_tag()
        self._unacked[tag] = lease
        if isinstance(lease, Lease):
            lease.is_started = True  # as far as kombu tells; see `track_request`
        headers = payload.get("headers") or {}
        if headers.get(REVOKED_HEADER) and worker.revoke(str(headers.get("id"))):
            headers["expires"] = None  # so that the worker reports it as revoked, not as expired
        return payload

    def _deliver(self, callback: Any, no_ack: bool, payload: dict[str, Any], lease: Lease) -> None:
        group_id = (payload.get("headers") or {}).get("group")
        if lease.message.reconsume_times and (claim_s := worker.chord_claim_left_s(group_id)):
            # The claim may be that of a dead process, and the task would skip its chord's body.
            lease.requeue_delay_s = claim_s
            self._prefetch.end(lease, Disposition.REQUEUE)
            return
        self._tagged(payload, lease)
        if no_ack:
            self._end(payload["properties"]["delivery_tag"], Disposition.ACK)
        callback(payload)

    def _deliver_from_mailbox(
        self, mailbox: Mailbox, callback: Any, no_ack: bool, payload: dict[str, Any]
    ) -> None:
        self._tagged(payload, partial(mailbox.put_back, payload))
        if no_ack:
            del self._unacked[payload["properties"]["delivery_tag"]]
        callback(payload)

    # --- acknowledging --------------------------------------------------------------------------

    def track_request(self, request: Any) -> None:
        """Remember Celery's `Request` for a delivered task, which knows whether it started."""
        if (lease := self._unacked.get(request.message.delivery_tag)) is not None:
            if isinstance(lease, Lease):
                self._task_leases[request.message.delivery_tag] = lease
                failures.watch(request, lease, self.cluster_client.call_soon)
            self._requests[request.message.delivery_tag] = request
            follow_ups.prepare(request)

    def confirm_early_ack(self, delivery_tag: str) -> None:
        """Wait until the broker has the ack of a task that is about to run in this process.

        The task may keep this process from sending anything for a long time. A worker with quick
        tasks does not wait, and relies on brokers to extend its leases while it is blocked.
        """
        if self._prefetch.has_quick_tasks or not self.cluster_client.is_open:
            return
        self._end(delivery_tag, Disposition.ACK)  # Celery may have left this to its event loop
        if (lease := self._task_leases.get(delivery_tag)) is not None:
            with contextlib.suppress(ClientClosedError, TimeoutError):
                self.cluster_client.run(asyncio.wait_for(self._prefetch.confirm(lease), CLOSE_S))

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Acknowledge a message and, with `multiple`, all earlier ones."""
        for tag in self._up_to(delivery_tag) if multiple else [delivery_tag]:
            self.qos.ack(tag)
            self._end(tag, Disposition.ACK)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Requeue a message, or dead-letter it if `requeue` is false."""
        self.qos.ack(delivery_tag)
        self._end(delivery_tag, Disposition.REQUEUE if requeue else Disposition.DEAD_LETTER)

    def basic_recover(self, requeue: bool = False) -> None:
        """Requeue all unacknowledged messages."""
        for tag in list(self._unacked):
            self.basic_reject(tag, requeue=True)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        """Set the maximum number of unacknowledged messages; 0 means no limit."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._prefetch.changed()

    def _up_to(self, delivery_tag: str) -> list[str]:
        tags = list(self._unacked)
        return tags[: tags.index(delivery_tag) + 1] if delivery_tag in self._unacked else []

    def _take(self, delivery_tag: str) -> tuple[Lease | PutBack | None, Disposition | None]:
        """Stop tracking a delivery. Return its lease, and the end that a failed send requires.

        Of concurrent callers, the one that gets the lease must also get the task's marker.
        """
        lease = self._unacked.pop(delivery_tag, None)
        if lease is None or (request := self._requests.pop(delivery_tag, None)) is None:
            return lease, None
        if isinstance(lease, Lease):
            lease.is_started = request.time_start is not None
        if required := follow_ups.take_marker(request):
            text = "task is %s because it could not send another task or its state: task=%s"
            logger.warning(text, required.value, request.id)
        elif isinstance(lease, Lease) and worker.is_shutting_down():
            lease.give_back()
        return lease, required

    def _end(self, delivery_tag: str, disposition: Disposition) -> None:
        lease, required = self._take(delivery_tag)
        if required and isinstance(lease, Lease):
            lease.back_off()
        self._end_lease(lease, required or disposition)

    def _end_lease(self, lease: Lease | PutBack | None, disposition: Disposition) -> None:
        try:
            if isinstance(lease, Lease):
                self._prefetch.end(lease, disposition)
                return
            if lease is not None and disposition is Disposition.REQUEUE:
                lease()
            self._prefetch.changed()
        except ClientClosedError:
            text = "connection is closed, the message will be redelivered: intended_outcome=%s"
            logger.warning(text, disposition.value)

    def close(self) -> None:
        """Flush buffered acks, requeue unacknowledged messages and close the channel."""
        if self.closed:
            return
        super().close()
        queues, self._queues = list(self._queues.values()), {}
        for tag in list(self._unacked):
            lease, required = self._take(tag)
            if required is Disposition.DEAD_LETTER:
                self._end_lease(lease, required)
        try:
            self.cluster_client.run(self._close(queues))
        except DLedgerError as error:
            logger.debug("kombu channel not closed cleanly: error=%s", error)

    async def _close(self, queues: list[SharedQueue]) -> None:
        for queue in queues:
            await queue.stop()
        await self._prefetch.close(CLOSE_S)


@lru_cache(maxsize=1024)  # applications may create queues without limit
def _warn_of_ignored_argument(argument: str, queue: str) -> None:
    text = "option has no effect: option=%s queue=%s reason=only RabbitMQ has it; %s"
    logger.warning(text, argument, queue, _ALTERNATIVES[argument])


@cache
def _warn_of_unconfirmed_sends() -> None:
    logger.warning(
        "confirm_publish is off, so a task is lost if its send fails or this process is killed "
        "first; to send many tasks quickly and safely, use producer.batch() instead"
    )


def _is_output(payload: dict[str, Any]) -> bool:
    """Control commands count too, because a full team must be able to stop its tasks."""
    exchange = payload["properties"].get("delivery_info", {}).get("exchange") or ""
    return is_for_control(exchange) or _may_come_from_task(payload)


def _may_come_from_task(payload: dict[str, Any]) -> bool:
    """Return whether a task may have caused a send. A helper thread's task is unknown."""
    is_in_task = follow_ups.current_run() is not None
    return is_in_task or follow_ups.has_running_task() or worker.ends_task(payload)


def _is_reply(destination: Destination) -> bool:
    return destination.topic.endswith(REPLIES_SUFFIX)
