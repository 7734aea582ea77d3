"""Handlers for ack-and-send, and for the outputs that it leaves to other broker groups."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from broker.access.permissions import (
    GET,
    PUB,
    SERVERS,
    SUB,
    UPDATE,
    checks,
    of_topic,
    on_cluster,
    on_group,
    on_topic,
)
from broker.ack_and_send.forwarder import OutputForwarder
from broker.ack_and_send.ownership import Ownership
from broker.ack_and_send.rounds import Completion, CompletionRounds, Ending, Outcome
from broker.ack_and_send.writer import Locations, OutputWriter
from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.dedup.table import digests_of
from broker.handler_registry import HandledBy, handles, respond
from broker.messages.retention_policy import policy_of
from broker.other_groups import OlderVersionError, OtherGroups
from broker.reading.message_reader import MessageReader
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IdRow, attached_ids
from broker.replicated.feature_levels import Level
from broker.replicated.pending_outputs import Destination, attached_outputs
from broker.replicated.pop_commands import Ack
from broker.send.encoding import Origin
from broker.task_health import FATAL_ERRORS
from broker.tasks import await_callback
from broker.topics.consumption import admit_oldest_output
from dledger.access.audit import EXT_OPERATION_MESSAGE
from dledger.codes import RETRY_PREFIX, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.dedup import check_dedup_id
from dledger.errors import DLedgerError, NotLeaderError, RequestError, TopicNotFoundError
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
    CallResponse,
    ForwardOutputs,
    ForwardResult,
    Output,
    OutputSet,
    SharedCalls,
    SharedResponses,
)
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import error_to_response
from dledger.remoting.server import Connection

_REQUIRES = [on_group(SUB), on_topic(SUB), checks("Pub on the topics of the outputs")]


class CannotForwardError(RequestError):
    """A broker group is too old for forwarded outputs. The client sends them itself."""

    response_code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED


class _Call(NamedTuple):
    """A permitted ack-and-send: the input's topic, and the outputs by where they are stored."""

    topic: TopicConfig
    request: AckAndSend
    local: OutputSet
    remote: dict[Destination, OutputSet]
    born_host: bytes


class AckAndSendHandlers:
    """Handlers that store a consumer's outputs atomically with its acknowledgement."""

    def __init__(
        self,
        context: BrokerContext,
        writer: OutputWriter,
        rounds: CompletionRounds,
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
        self._rounds = rounds
        self._forwarder = forwarder
        self._ownership = ownership
        self._reader = reader
        self._others = others
        self._on_acknowledged = on_acknowledged
        self._redirect = redirect

    @handles(Code.ACK_AND_SEND, Code.ACK_AND_FORWARD, at=HandledBy.LEADER, requires=_REQUIRES)
    def ack_and_send(self, connection: Connection, command: Command) -> None:
        """Store the outputs and acknowledge the input, if the consumer still owns the input.

        Raises:
            DLedgerError: The request was refused and nothing was proposed.

        Durability: committed on a majority of each broker group before a successful response.
        """
        call = self._call_reader(connection, command)(command.body)

        def start() -> None:
            if not self._start_if_quick(call, partial(self._respond, connection, command)):
                self._start(connection, command, partial(self._complete, call))

        self._writer.with_topics(connection, command, call.local, start)

    @handles(Code.BATCH_ACK_AND_SEND, at=HandledBy.LEADER, requires=_REQUIRES)
    def batch_ack_and_send(self, connection: Connection, command: Command) -> None:
        """Handle several ack-and-sends, each with its own outcome. Decline any that may be slow.

        Durability: as for `ack_and_send`.
        """
        bodies = decode_body(command.body, SharedCalls).calls
        read = self._call_reader(connection, command)
        responses: dict[int, CallResponse | None] = {}

        def finish(number: int, outcome: Outcome | None) -> None:
            responses[number] = _call_response(outcome)
            if len(responses) == len(bodies):
                connection.reply(command, body=encode_body(_in_call_order(responses)))

        for number, body in enumerate(bodies):
            try:
                if not self._start_if_quick(read(memoryview(body)), partial(finish, number)):
                    finish(number, None)
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                finish(number, error)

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
        number, named = decode_body(command.body, int), command.ext.get(EXT_OPERATION_MESSAGE)
        await self._context.raft.read_barrier()
        is_same = not named or any(  # a forced switch assigns numbers again
            each.number == number and named in each.unique_keys
            for each in self._forwarder.blocked()
        )
        if is_dropped := is_same and await self._forwarder.drop(number):
            self._context.audit(command, f"dropped the blocked outputs with number {number}")
        connection.reply(command, body=encode_body(is_dropped))

    def _start(
        self, connection: Connection, command: Command, work: Callable[[], Awaitable[object]]
    ) -> None:
        """Respond with the result of `work`, in a task."""

        async def run() -> None:
            try:
                self._respond(connection, command, await work())
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                self._respond(connection, command, error)

        self._context.tasks.spawn(run(), "ack-and-send")

    def _respond(self, connection: Connection, command: Command, outcome: object) -> None:
        if isinstance(outcome, DLedgerError):
            respond(connection, command, outcome, self._redirect)
        else:
            connection.reply(command, body=encode_body(outcome))

    async def _receive(self, request: ForwardOutputs, born_host: bytes) -> ForwardResult:
        try:
            return ForwardResult(await self._writer.receive(request, born_host))
        except RequestError as error:
            return _refusal(error)

    def _call_reader(
        self, connection: Connection, command: Command
    ) -> Callable[[bytes | memoryview], _Call]:
        """Return a function that decodes and authorizes a call. Both may raise `DLedgerError`."""
        group, name = command.ext.get("consumerGroup", ""), command.ext.get("topic", "")
        validate_group(group)
        host, scope = self._writer.born_host(connection, command), f"consumer group {group}"
        permitted: set[str] = set()

        def read(body: bytes | memoryview) -> _Call:
            request = decode_body(body, AckAndSend)
            for output in request.outputs:
                if output.topic not in permitted:
                    validate_topic(output.topic)
                    self._context.require(command, of_topic(output.topic, PUB), named=output.topic)
                    permitted.add(output.topic)
            topic = self._context.existing_topic(name)
            if self._context.numbering.base:
                request = self._without_base(request)
            [mark] = digests_of(scope, [check_dedup_id(request.input_id).encode()])
            here = [output for output in request.outputs if not output.broker_name]
            origin = self._origin(topic, request)
            local = OutputSet(group, mark, request.born_timestamp_ms, here, origin.name)
            remote = {} if here == request.outputs else _by_destination(local, request.outputs)
            return _Call(topic, request, local, remote, host)

        return read

    def _without_base(self, request: AckAndSend) -> AckAndSend:
        """Return a request with the store's offsets. A former generation's input commits none."""
        numbering = self._context.numbering
        is_current = min(request.queue_offset, request.commit_offset) >= numbering.base
        return replace(
            request,
            queue_offset=numbering.without_base(request.queue_offset),
            commit_offset=request.commit_offset - numbering.base if is_current else 0,
        )

    def _start_if_quick(self, call: _Call, callback: Callable[[Outcome], None]) -> bool:
        """Start a call if it needs nothing but a round, and return whether it does."""
        if call.remote or self._is_only_check(call.request):
            return False
        try:
            completion = self._completion(call, callback)
        except TopicNotFoundError:  # it may be created
            return False
        if self._rounds.is_contested(completion):
            return False
        self._rounds.add(completion)
        return True

    def _is_only_check(self, request: AckAndSend) -> bool:
        """Return whether a request stores nothing, and only asks who owns the input."""
        return not request.outputs and not (
            request.is_complete and self._context.store.level >= Level.DATA_IN_LOG
        )

    async def _complete(self, call: _Call) -> AckAndSendResult:
        context, (topic, request, local, remote, _) = self._context, call
        if self._is_only_check(request):
            await context.raft.read_barrier()  # a deposed leader would not know the owner
            self._ownership.acknowledgement(local.group, topic, request)
            return AckAndSendResult([], is_acknowledged=False)
        if remote and not await self._writer.is_completed(local.mark):
            if context.store.level < Level.DATA_IN_LOG:
                raise CannotForwardError(f"forwarding needs feature level {Level.DATA_IN_LOG:d}")
            try:
                await self._forwarder.check(remote)
            except OlderVersionError as error:
                raise CannotForwardError(str(error)) from error
        result: Outcome = await await_callback(
            lambda done: self._rounds.add(self._completion(call, done))
        )
        if isinstance(result, DLedgerError):
            raise result
        if not remote:
            return result
        locate = self._forwarder.forward if result.is_acknowledged else self._forwarder.find
        merged = _in_order(request.outputs, result.outputs, await locate(remote))
        return replace(result, outputs=merged)

    def _completion(self, call: _Call, callback: Callable[[Outcome], None]) -> Completion:
        context, (topic, request, local, remote, born_host) = self._context, call

        def commands(endings: list[Ending]) -> list[AttachedCommand | Ack]:
            origin = self._origin(topic, request)
            window_ms = policy_of(origin).dedup_window_ms
            mark = attached_ids(IdRow(origin.topic_id, request.queue_id, window_ms, local.mark))
            attached = [mark, *self._ownership.acknowledgement(local.group, topic, request)]
            if request.outputs:
                # A pending output is also written to the state. The limit counts each byte twice.
                context.check_room_for_outputs(sum([each.size_bytes for each in request.outputs]))
            if remote:
                size_bytes = sum(each.size_bytes for each in request.outputs if each.broker_name)
                admitted = ExitStack()
                admitted.enter_context(self._forwarder.admit(list(remote), size_bytes))
                endings.append(lambda _error: admitted.close())
            for destination, outputs in remote.items():
                attached += attached_outputs(destination, encode_body(outputs))
            endings.append(self._ownership.begin(local.group, topic, request))
            return attached

        def finish(outcome: Outcome) -> None:
            if (
                request.receipt
                and isinstance(outcome, AckAndSendResult)
                and outcome.is_acknowledged
            ):
                self._on_acknowledged(topic.name)
            callback(outcome)

        sends = self._writer.sends_of(local, born_host)
        for send in sends:
            if send.topic.name == topic.name:
                queue = GroupQueue(local.group, topic.name, request.queue_id)
                if admit_oldest_output(context, queue, request.queue_offset, len(send.body)):
                    send.origin = Origin.OLDEST_OUTPUT
        return Completion(local.mark, sends, commands, finish, is_local=not remote)

    def _origin(self, topic: TopicConfig, request: AckAndSend) -> TopicConfig:
        """Return the topic whose window applies to an input: for a retry, its original topic."""
        if not topic.name.startswith(RETRY_PREFIX):
            return topic
        stored = self._reader.stored(topic.topic_id, request.queue_id, request.queue_offset)
        named = {} if stored is None else decode_properties(stored_properties(stored))
        is_stated = request.input_topic in input_topics(named)
        name = request.input_topic if is_stated else named.get(Property.RETRY_TOPIC)
        return (self._context.store.topic(name) if name else None) or topic


def _call_response(outcome: Outcome | None) -> CallResponse | None:
    if isinstance(outcome, AckAndSendResult):
        return CallResponse(ResponseCode.SUCCESS, encode_body(outcome))
    if outcome is None or isinstance(outcome, NotLeaderError):  # alone, it is redirected
        return None
    code, fields, remark = error_to_response(outcome)
    return CallResponse(code, b"", {name: str(value) for name, value in fields.items()}, remark)


def _in_call_order(responses: dict[int, CallResponse | None]) -> SharedResponses:
    return SharedResponses([responses[number] for number in range(len(responses))])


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
