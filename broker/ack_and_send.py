"""Handler for ACK_AND_SEND: a consumer's outputs and the acknowledgement of its input.

One log entry stores the outputs, acknowledges the input and marks the input as completed. The mark
is a deduplication id in the scope of the consumer group. It stops a second set of outputs where
the acknowledgement alone would not: after a retried request, for a copy of the input in the retry
topic, and for a pulled input whose offset cannot be committed before earlier ones.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.access.permissions import SUB, checks, needs_to_send, on_group, on_topic
from broker.context import BrokerContext
from broker.dedup.admission import Found
from broker.dedup.table import digests_of
from broker.handler_registry import HandledBy, handles, respond
from broker.messages.retention_policy import policy_of
from broker.pop.acks import StaleHandleError
from broker.replicated import pop_table, queue_locks
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.attached_offsets import attached_offset
from broker.replicated.dedup_table import IdRow, attached_ids
from broker.replicated.pop_commands import Ack, attached_ack
from broker.replicated.pop_table import RunKey
from broker.runtime.consumer_activity import GroupQueue
from broker.send.deduplicated import Send
from broker.send.handler import SendHeader, SendProcessor, checked_queue
from broker.task_health import FATAL_ERRORS
from dledger.codes import RequestCode as Code
from dledger.dedup import check_dedup_id
from dledger.errors import DLedgerError, InvalidParameterError, TopicNotFoundError
from dledger.message import decode_receipt, validate_group
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import AckAndSend, AckAndSendResult, Output, StoredSend
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.write_batch import ConsumerOffset


class AckAndSendProcessor:
    """Handler that stores a consumer's outputs atomically with its acknowledgement."""

    def __init__(
        self,
        context: BrokerContext,
        sends: SendProcessor,
        lock_clock: queue_locks.LockClock,
        *,
        on_commit: Callable[[TopicConfig, GroupQueue, int], None],
        on_acknowledged: Callable[[str], None],
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handler.

        `on_commit` receives a push consumer's offset before it is proposed.
        `on_acknowledged` receives a topic that now has fewer unacknowledged popped messages.
        `redirect` receives requests that had no effect because leadership was lost.
        """
        self._context = context
        self._sends = sends
        self._lock_clock = lock_clock
        self._on_commit = on_commit
        self._on_acknowledged = on_acknowledged
        self._redirect = redirect

    @handles(
        Code.ACK_AND_SEND,
        at=HandledBy.LEADER,
        requires=[on_group(SUB), on_topic(SUB), checks("Pub on the topics of the outputs")],
    )
    def ack_and_send(self, connection: Connection, command: Command) -> None:
        """Store the outputs and acknowledge the input, if the consumer still owns the input.

        Raises:
            DLedgerError: The request was rejected and nothing was proposed.

        Durability: committed on a majority before a successful response.
        """
        request = decode_body(command.body, AckAndSend)
        context, writer = self._context, self._sends.deduplicated
        group, name = command.ext.get("consumerGroup", ""), command.ext.get("topic", "")
        validate_group(group)
        for output in request.outputs:
            context.require(command, *needs_to_send(output.topic))
        topic = context.store.topic(name)
        if topic is None:
            raise TopicNotFoundError(f"topic {name} does not exist")
        sends: list[Send] = []
        for output in request.outputs:
            header = _send_header(group, request, output)
            target = context.store.topic(output.topic)
            if target is None:
                self._sends.create_topic(
                    connection, command, header, lambda _: self.ack_and_send(connection, command)
                )
                return
            ids = [check_dedup_id(output.dedup_id).encode()]
            sends.append(
                Send(target, checked_queue(target, output.queue_id), header, output.body, ids)
            )
        marks = digests_of(f"consumer group {group}", [check_dedup_id(request.input_id).encode()])

        def reply(outputs: list[StoredSend | None], *, is_acknowledged: bool = False) -> None:
            connection.reply(command, body=encode_body(AckAndSendResult(outputs, is_acknowledged)))

        def fail(error: DLedgerError) -> None:
            respond(connection, command, error, self._redirect)

        def proceed(found: Found) -> None:
            if sends and marks[0] in found:
                reply([found.get(send.digests[0]) for send in sends])
                return
            acks = self._acknowledgement(group, topic, request)
            mark = IdRow(
                topic.topic_id, request.queue_id, policy_of(topic).dedup_window_ms, marks[0]
            )

            def appended(error: DLedgerError | None) -> None:
                if error is not None:
                    fail(error)
                    return
                reply([*writer.results(sends, found)], is_acknowledged=True)
                if request.receipt:
                    self._on_acknowledged(name)

            host, attached = self._sends.born_host(connection, command), [attached_ids(mark), *acks]
            if not writer.append(sends, found, host, appended, attached=attached, others=marks):
                reply([*writer.results(sends, found)])

        self._sends.fast_path.flush()
        if sends:
            writer.look_up(sends, proceed, fail, marks)
        else:
            context.tasks.spawn(self._confirmed(lambda: proceed({}), fail), "ack-and-send")

    async def _confirmed(
        self, check: Callable[[], None], fail: Callable[[DLedgerError], None]
    ) -> None:
        """Run a check that proposes nothing. A deposed leader would not know the current owner."""
        try:
            await self._context.raft.read_barrier()
            check()
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            fail(error)

    def _acknowledgement(
        self, group: str, topic: TopicConfig, request: AckAndSend
    ) -> list[AttachedCommand]:
        """Return the commands that acknowledge the input.

        Raises:
            StaleHandleError: The consumer no longer owns the input.
        """
        committed = self._context.store.consumer_offset(group, topic.name, request.queue_id)
        if request.receipt:
            return [attached_ack(self._leased(group, topic, request, committed))]
        self._check_assigned(group, topic, request, committed)
        if not request.commit_offset:
            return []
        _, end = self._context.store.queue_bounds(topic.topic_id, request.queue_id)
        if not request.queue_offset < request.commit_offset <= end:
            raise InvalidParameterError(
                f"invalid offset to commit {request.commit_offset}: expected "
                f"{request.queue_offset + 1} to {end}"
            )
        queue = GroupQueue(group, topic.name, request.queue_id)
        self._on_commit(topic, queue, request.commit_offset)
        return [attached_offset(ConsumerOffset(*queue, request.commit_offset))]

    def _leased(
        self, group: str, topic: TopicConfig, request: AckAndSend, committed: int | None
    ) -> Ack:
        """Return the acknowledgement of a popped input whose lease is still running."""
        handle = decode_receipt(request.receipt, request.queue_offset)
        bit, rows = request.queue_offset - handle.start, self._context.store.rows
        if not (0 <= bit < pop_table.SPAN_MAX and handle.start >= 0 <= handle.pop_ms < 1 << 62):
            raise InvalidParameterError("invalid receipt handle: it does not cover the message")
        key = RunKey(handle.start, handle.pop_ms)
        queue = pop_table.queue_key(group, topic.topic_id, request.queue_id)
        run, progress = pop_table.run_row(rows, queue, key), pop_table.queue_row(rows, queue)
        if (
            run is None
            or not pop_table.unpack_bits(run.bits) >> bit & 1
            or run.until_ms <= self._context.group_clock.now_ms()
            or pop_table.valid_cursor(progress, -1 if committed is None else committed) < 0
        ):
            raise StaleHandleError("the message's lease has ended")
        return Ack(group, topic.name, request.queue_id, key, pop_table.pack_bits(1 << bit))

    def _check_assigned(
        self, group: str, topic: TopicConfig, request: AckAndSend, committed: int | None
    ) -> None:
        """Check what the broker knows about the owner of a pulled input; clients assign queues."""
        if committed is not None and request.queue_offset < committed:
            raise StaleHandleError(f"consumer group {group} has already committed the message")
        if request.is_ordered:
            rows, now_ms = self._context.store.rows, self._lock_clock.now_ms()
            owner = queue_locks.holder(rows, group, topic.name, request.queue_id, now_ms)
            if owner != request.client_id:
                raise StaleHandleError("the consumer no longer holds the queue's lock")
        elif request.client_id not in self._context.clients.client_ids(group):
            raise StaleHandleError(f"the consumer is no longer a member of consumer group {group}")


def _send_header(group: str, request: AckAndSend, output: Output) -> SendHeader:
    return SendHeader(
        producer_group=group,
        topic=output.topic,
        queue_id=output.queue_id,
        sys_flag=output.sys_flag,
        born_timestamp_ms=request.born_timestamp_ms,
        flag=output.flag,
        properties=output.properties,
    )
