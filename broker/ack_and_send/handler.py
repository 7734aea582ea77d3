"""Handlers for ack-and-send, and for the outputs that it leaves to other broker groups."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from functools import partial

from msgspec.structs import replace

from broker.access.permissions import (
    GET,
    SERVERS,
    SUB,
    UPDATE,
    checks,
    needs_to_send,
    on_cluster,
    on_group,
    on_topic,
)
from broker.ack_and_send.forwarder import OutputForwarder
from broker.ack_and_send.ownership import Ownership
from broker.ack_and_send.writer import Locations, OutputWriter
from broker.context import BrokerContext
from broker.dedup.table import digests_of
from broker.handler_registry import HandledBy, handles, respond
from broker.messages.retention_policy import policy_of
from broker.other_groups import OlderVersionError, OtherGroups
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IdRow, attached_ids
from broker.replicated.feature_levels import Level
from broker.replicated.pending_outputs import Destination, attached_outputs
from broker.runtime.message_reader import MessageReader
from broker.task_health import FATAL_ERRORS
from dledger.codes import RETRY_PREFIX, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.dedup import check_dedup_id
from dledger.errors import DLedgerError, RequestError
from dledger.message import (
    Property,
    decode_properties,
    stored_properties,
    validate_group,
    validate_topic,
)
from dledger.message.dead_letter_ids import input_topics
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import (
    AckAndSend,
    AckAndSendResult,
    Action,
    ForwardOutputs,
    ForwardResult,
    Output,
    OutputSet,
)
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection


class CannotForwardError(RequestError):
    """A broker group is too old for forwarded outputs. The client sends them itself."""

    response_code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED


class AckAndSendHandlers:
    """Handlers that store a consumer's outputs atomically with its acknowledgement."""

    def __init__(
        self,
        context: BrokerContext,
        writer: OutputWriter,
        forwarder: OutputForwarder,
        ownership: Ownership,
        reader: MessageReader,
        others: OtherGroups,
        *,
        on_acknowledged: Callable[[str], None],
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handlers.

        `on_acknowledged` receives a topic that now has fewer unacknowledged popped messages.
        `redirect` receives requests that had no effect because leadership was lost.
        """
        self._context = context
        self._writer = writer
        self._forwarder = forwarder
        self._ownership = ownership
        self._reader = reader
        self._others = others
        self._on_acknowledged = on_acknowledged
        self._redirect = redirect

    @handles(
        Code.ACK_AND_SEND,
        Code.ACK_AND_FORWARD,
        at=HandledBy.LEADER,
        requires=[on_group(SUB), on_topic(SUB), checks("Pub on the topics of the outputs")],
    )
    def ack_and_send(self, connection: Connection, command: Command) -> None:
        """Store the outputs and acknowledge the input, if the consumer still owns the input.

        Raises:
            DLedgerError: The request was refused and nothing was proposed.

        Durability: committed on a majority of each broker group before a successful response.
        """
        request = decode_body(command.body, AckAndSend)
        group, name = command.ext.get("consumerGroup", ""), command.ext.get("topic", "")
        validate_group(group)
        for output in request.outputs:
            validate_topic(output.topic)
            self._context.require(command, *needs_to_send(output.topic), named=output.topic)
        topic = self._context.existing_topic(name)
        [mark] = digests_of(f"consumer group {group}", [check_dedup_id(request.input_id).encode()])
        here = [output for output in request.outputs if not output.broker_name]
        origin = self._origin(topic, request)
        local = OutputSet(group, mark, request.born_timestamp_ms, here, origin.name)
        host = self._writer.born_host(connection, command)
        work = partial(self._complete, topic, request, local, host)
        start = partial(self._start, connection, command, work)
        self._writer.with_topics(connection, command, local, start)

    @handles(Code.FORWARD_OUTPUTS, at=HandledBy.LEADER, requires=[SERVERS])
    def forward_outputs(self, connection: Connection, command: Command) -> None:
        """Check, store or find outputs whose inputs are in another broker group.

        Durability: stored outputs are committed on a majority before the response.
        """
        self._others.check_target(command)
        request = decode_body(command.body, ForwardOutputs)
        work = partial(self._receive, request, self._writer.born_host(connection, command))
        start = partial(self._start, connection, command, work)
        if request.action is not Action.CHECK or len(request.sets) != 1:
            start()
            return
        try:
            self._writer.with_topics(connection, command, request.sets[0], start)
        except RequestError as error:
            connection.reply(command, body=encode_body(_refusal(error)))

    @handles(Code.GET_BLOCKED_OUTPUTS, at=HandledBy.LEADER, requires=[on_cluster(GET)])
    async def blocked_outputs(self, connection: Connection, command: Command) -> None:
        """Respond with the pending outputs that other broker groups have not accepted."""
        await self._context.raft.read_barrier()
        connection.reply(command, body=encode_body(self._forwarder.blocked()))

    @handles(Code.DROP_BLOCKED_OUTPUTS, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def drop_blocked_outputs(self, connection: Connection, command: Command) -> None:
        """Delete a set of pending outputs, if it is still blocked; respond with whether it was.

        Durability: committed on a majority before the response.
        """
        number = decode_body(command.body, int)
        await self._context.raft.read_barrier()
        connection.reply(command, body=encode_body(await self._forwarder.drop(number)))

    def _start(
        self, connection: Connection, command: Command, work: Callable[[], Awaitable[object]]
    ) -> None:
        """Respond with the result of `work`, in a task."""

        async def run() -> None:
            try:
                connection.reply(command, body=encode_body(await work()))
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                respond(connection, command, error, self._redirect)

        self._context.tasks.spawn(run(), "ack-and-send")

    async def _receive(self, request: ForwardOutputs, born_host: bytes) -> ForwardResult:
        try:
            return ForwardResult(await self._writer.receive(request, born_host))
        except RequestError as error:
            return _refusal(error)

    async def _complete(
        self, topic: TopicConfig, request: AckAndSend, local: OutputSet, born_host: bytes
    ) -> AckAndSendResult:
        context = self._context
        acknowledgement = partial(self._ownership.acknowledgement, local.group, topic, request)
        can_mark_alone = context.store.level >= Level.DATA_IN_LOG
        if not request.outputs and not (request.is_complete and can_mark_alone):
            await context.raft.read_barrier()  # a deposed leader would not know the owner
            acknowledgement()
            return AckAndSendResult([], is_acknowledged=False)
        remote = _by_destination(local, request.outputs)
        if remote and not await self._writer.is_completed(local.mark):
            if not can_mark_alone:
                raise CannotForwardError(f"forwarding needs feature level {Level.DATA_IN_LOG:d}")
            try:
                await self._forwarder.check(remote)
            except OlderVersionError as error:
                raise CannotForwardError(str(error)) from error

        def commands() -> list[AttachedCommand]:
            origin = self._origin(topic, request)
            window_ms = policy_of(origin).dedup_window_ms
            mark = attached_ids(IdRow(origin.topic_id, request.queue_id, window_ms, local.mark))
            attached = [mark, *acknowledgement()]
            if request.outputs:
                # A pending output is also written to the state. The limit counts each byte twice.
                context.check_room_for_outputs(sum(each.size_bytes for each in request.outputs))
            if remote:
                size_bytes = sum(each.size_bytes for each in request.outputs if each.broker_name)
                in_flight.enter_context(self._forwarder.admit(list(remote), size_bytes))
            for destination, outputs in remote.items():
                attached += attached_outputs(destination, encode_body(outputs))
            in_flight.enter_context(self._ownership.acknowledging(local.group, topic, request))
            return attached

        with ExitStack() as in_flight:
            result = await self._writer.complete(local, born_host, commands)
        if result.is_acknowledged and request.receipt:
            self._on_acknowledged(topic.name)
        if not remote:
            return result
        locate = self._forwarder.forward if result.is_acknowledged else self._forwarder.find
        merged = _in_order(request.outputs, result.outputs, await locate(remote))
        return replace(result, outputs=merged)

    def _origin(self, topic: TopicConfig, request: AckAndSend) -> TopicConfig:
        """Return the topic whose window applies to an input: for a retry, its original topic."""
        if not topic.name.startswith(RETRY_PREFIX):
            return topic
        stored = self._reader.stored(topic.topic_id, request.queue_id, request.queue_offset)
        named = {} if stored is None else decode_properties(stored_properties(stored))
        is_stated = request.input_topic in input_topics(named)
        name = request.input_topic if is_stated else named.get(Property.RETRY_TOPIC)
        return (self._context.store.topic(name) if name else None) or topic


def _refusal(error: RequestError) -> ForwardResult:
    return ForwardResult(code=error.response_code, reason=str(error))


def _by_destination(local: OutputSet, outputs: Iterable[Output]) -> dict[Destination, OutputSet]:
    """Return the outputs for other broker groups, as sets of the same input as `local`."""
    destinations: dict[Destination, list[Output]] = defaultdict(list)
    for output in outputs:
        if output.broker_name:
            destinations[Destination(output.broker_name, output.topic)].append(output)
    return {
        destination: replace(local, outputs=found) for destination, found in destinations.items()
    }


def _in_order(
    outputs: list[Output], local: Locations, remote: dict[Destination, Locations]
) -> Locations:
    """Return the location of each output."""
    here, elsewhere = (
        iter(local),
        {destination: iter(found) for destination, found in remote.items()},
    )
    return [
        next(
            elsewhere[Destination(output.broker_name, output.topic)] if output.broker_name else here
        )
        for output in outputs
    ]
