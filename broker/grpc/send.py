"""Handlers for SendMessage, EndTransaction and RecallMessage.

The response to a single ordinary send has only two variable fields and is encoded by hand. That
yields the same bytes as the generated classes at a fifth of the cost; tests compare the two.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, cast

from broker.access.permissions import PUB, needs_to_send, of_topic
from broker.context import BrokerContext
from broker.grpc.authorization import as_request
from broker.grpc.heartbeats import OK
from broker.grpc.message_validation import ValidatedMessage, check_message, topic_name
from broker.grpc.remoting_requests import RemotingResponse
from broker.grpc.service import SEND_MESSAGE, ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError, status_of
from broker.grpc.topic_locations import TopicLocator
from broker.grpc.transaction_ids import TransactionId, decode_transaction_id
from broker.send.admission import has_rules
from broker.send.grpc_fast_path import GrpcFastPath
from broker.send.remoting_fast_path import peer_host
from broker.system_topics import FORBIDDEN_SEND_TOPICS
from broker.tasks import Steps
from dledger.codes import (
    DEDUP_ID_PROPERTY,
    EXT_DEDUPLICATED,
    TTL_PROPERTY,
    MessageFlag,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    InvariantError,
    LeadershipLostError,
    NotLeaderError,
)
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, MessageType, TransactionResolution, TransactionSource
from dledger.message import decode_handle, parse_offset_message_id
from dledger.model import TopicConfig
from dledger.remoting.headers import EndTransactionHeader, RecallMessageHeader
from dledger.remoting.server import Connection

# Protobuf field tags: field number and wire type.
_STATUS, _MESSAGE_ID, _OFFSET, _ENTRIES = b"\x0a", b"\x12", b"\x20", b"\x12"
_OK: Final = pb.Status(code=Code.OK, message="OK").SerializeToString()
_DONE: Final = _STATUS + bytes((len(_OK),)) + _OK


def encode_send_response(unique_key: str, queue_offset: int) -> bytes:
    """Encode a successful `SendMessageResponse` with one entry.

    Args:
        unique_key: The message id that the client assigned.
        queue_offset: The message's offset in its queue.
    """
    key = unique_key.encode()
    entry = _DONE + _MESSAGE_ID + _varint(len(key)) + key
    if queue_offset:
        entry += _OFFSET + _varint(queue_offset)
    return _DONE + _ENTRIES + _varint(len(entry)) + entry


def _varint(value: int) -> bytes:
    """Encode a protobuf varint: seven bits per byte, least significant first."""
    if value < 0x80:
        return bytes((value,))
    pieces = bytearray()
    while value >= 0x80:
        pieces.append(value & 0x7F | 0x80)
        value >>= 7
    pieces.append(value)
    return bytes(pieces)


_RESOLUTION_FLAGS: Mapping[int, int] = {
    TransactionResolution.UNSPECIFIED: 0,  # the producer has not decided yet
    TransactionResolution.COMMIT: int(MessageFlag.TRANSACTION_COMMIT),
    TransactionResolution.ROLLBACK: int(MessageFlag.TRANSACTION_ROLLBACK),
}

_ORDINARY = (MessageType.NORMAL, MessageType.FIFO)


class _Outcome:
    """Receiver of the send result in a SendMessage call that has a single message."""

    __slots__ = ("_call",)

    def __init__(self, call: ServiceCall) -> None:
        self._call = call

    def stored(self, unique_key: str, queue_offset: int) -> None:
        """Respond that the message was stored, using the fast `encode_send_response`."""
        self._call.call.reply(encode_send_response(unique_key, queue_offset))

    def complete(self, entry: pb.SendResultEntry) -> None:
        """Respond with the given result entry, which may report success or an error."""
        self._call.reply(pb.SendMessageResponse(status=entry.status, entries=(entry,)))


class _Outcomes:
    """Collector of the results of a call with several messages."""

    def __init__(self, call: ServiceCall, count: int) -> None:
        self._call = call
        self._count = count
        self._entries: dict[int, pb.SendResultEntry] = {}

    def of(self, number: int) -> _BatchOutcome:
        """Return the receiver for the result of message `number`."""
        return _BatchOutcome(self._call, self, number)

    def complete(self, number: int, entry: pb.SendResultEntry) -> None:
        """Record the result of one message, and respond once all results are in."""
        self._entries[number] = entry
        if len(self._entries) == self._count:
            found = [self._entries[at] for at in range(self._count)]
            status = found[0].status
            if len({entry.status.code for entry in found}) > 1:
                text = "the messages have different results; see the status of each entry"
                status = pb.Status(code=Code.MULTIPLE_RESULTS, message=text)
            self._call.reply(pb.SendMessageResponse(status=status, entries=found))


class _BatchOutcome(_Outcome):
    """Receiver of the result of one message in a call with several."""

    __slots__ = ("_all", "_number")

    def __init__(self, call: ServiceCall, outcomes: _Outcomes, number: int) -> None:
        super().__init__(call)
        self._all = outcomes
        self._number = number

    def stored(self, unique_key: str, queue_offset: int) -> None:
        """Record that the message was stored."""
        self.complete(pb.SendResultEntry(status=OK, message_id=unique_key, offset=queue_offset))

    def complete(self, entry: pb.SendResultEntry) -> None:
        """Record the given result entry, which may report success or an error."""
        self._all.complete(self._number, entry)


class GrpcSendHandlers:
    """Handlers for the calls of 5.x producers."""

    def __init__(
        self, context: BrokerContext, fast_path: GrpcFastPath, groups: TopicLocator
    ) -> None:
        """Create the handlers.

        Args:
            context: The broker context.
            fast_path: Lets the leader store ordinary messages without building a remoting request.
            groups: Locates the cluster's other broker groups.
        """
        self._context = context
        self._fast_path = fast_path
        self._groups = groups

    @rpc(
        SEND_MESSAGE,
        pb.SendMessageRequest,
        pb.SendMessageResponse,
        requires=[as_request(RequestCode.SEND_MESSAGE_V2)],
    )
    def send(self, call: ServiceCall, request: pb.SendMessageRequest) -> Steps[None] | None:
        """Store messages and respond when each is committed or refused.

        The call is not atomic: some messages may be refused while others are stored.
        """
        messages = request.messages
        if len(messages) == 1:
            self._send(call, messages[0], _Outcome(call))
            return None
        if not messages:
            raise CallRefusedError(Code.MESSAGE_CORRUPTED, "the request contains no messages")
        if len({message.topic.name for message in messages}) > 1:
            text = "all messages of one request must have the same topic"
            raise CallRefusedError(Code.MESSAGE_CORRUPTED, text)
        return self._send_each(call, messages)

    def _send_each(self, call: ServiceCall, messages: Sequence[pb.Message]) -> Steps[None]:
        outcomes = _Outcomes(call, len(messages))
        for number, message in enumerate(messages):
            self._send(call, message, outcomes.of(number))
            yield

    def _send(self, call: ServiceCall, message: pb.Message, outcome: _Outcome) -> None:
        context = self._context
        name = message.topic.name
        context.scheduler.assign(
            cast("Connection", call.client), name, lambda: not call.call.is_over
        )
        context.scheduler.charge(2)
        topic = context.store.topic(name)
        try:
            if topic is None or name in FORBIDDEN_SEND_TOPICS:
                topic_name(message.topic)
            checked = check_message(
                message,
                topic,
                now_ms=context.clock.wall_ms(),
                delay_max_ms=context.config.timers.delay_max_s * 1000,
            )
            if (
                checked.type_ in _ORDINARY
                and topic is not None
                and not has_rules(topic, context)
                and TTL_PROPERTY not in checked.message.properties
                and DEDUP_ID_PROPERTY not in checked.message.properties
                and context.raft.is_serving
            ):
                call.check(*needs_to_send(name))
                self._send_fast(call, checked, topic, outcome)
            else:
                self._send_as_request(call, checked, name, outcome)
        except InvariantError:
            raise
        except DLedgerError as error:
            outcome.complete(_error_entry(error))

    def _send_fast(
        self, call: ServiceCall, checked: ValidatedMessage, topic: TopicConfig, outcome: _Outcome
    ) -> None:
        """Store an ordinary message directly, without building a remoting request. Leader only."""
        unique_key = checked.message.unique_key

        def stored(first: int, _offsets: list[int], error: DLedgerError | None) -> None:
            if error is None:
                outcome.stored(unique_key, self._context.numbering.base + first)
            elif isinstance(error, (NotLeaderError, LeadershipLostError)):
                # Retry at the new leader, which deduplicates by message id.
                unknown = None if error.definite else error
                self._send_as_request(call, checked, topic.name, outcome, unknown)
            else:
                outcome.complete(_error_entry(error))

        host = peer_host(cast("Connection", call.client))
        self._fast_path.take(topic, checked.message, host, stored, call.call.flush)

    def _send_as_request(
        self,
        call: ServiceCall,
        checked: ValidatedMessage,
        topic: str,
        outcome: _Outcome,
        unknown: DLedgerError | None = None,
    ) -> None:
        """Store a message through a SEND_MESSAGE_V2 request, which a follower forwards.

        `unknown` is the error of an earlier attempt that may have stored the message. If this
        attempt fails too, the client gets `unknown` instead of the new error.
        """

        def done(response: RemotingResponse) -> None:
            if response.code != ResponseCode.SUCCESS:
                outcome.complete(_error_entry(unknown or response.error))
                return
            ext = response.ext
            offset = int(ext["queueOffset"])
            message_id = checked.message.unique_key
            if ext.get(EXT_DEDUPLICATED) == "1":  # under a deduplication id, it is the original's
                message_id = ext.get("transactionId", message_id)
            entry = pb.SendResultEntry(status=OK, message_id=message_id, offset=offset)
            if checked.type_ == MessageType.TRANSACTION:
                _, _, physical_offset = parse_offset_message_id(ext["msgId"])
                entry.transaction_id = TransactionId(offset, physical_offset).encode()
            elif "recallHandle" in ext:
                entry.recall_handle = ext["recallHandle"]
            outcome.complete(entry)

        header, body = checked.header(topic), checked.message.body
        call.submit(RequestCode.SEND_MESSAGE_V2, header, body, done=done)

    @rpc(
        "EndTransaction",
        pb.EndTransactionRequest,
        pb.EndTransactionResponse,
        requires=[as_request(RequestCode.END_TRANSACTION)],
    )
    async def end_transaction(self, call: ServiceCall, request: pb.EndTransactionRequest) -> None:
        """Commit or roll back a transaction. An UNSPECIFIED resolution changes nothing."""
        commit_or_rollback = _RESOLUTION_FLAGS.get(request.resolution)
        if commit_or_rollback is None:
            text = (
                f"unknown transaction resolution {request.resolution}: expected COMMIT or ROLLBACK"
            )
            raise CallRefusedError(Code.BAD_REQUEST, text)
        if commit_or_rollback:
            position = decode_transaction_id(request.transaction_id)
            name = topic_name(request.topic)
            header = EndTransactionHeader(
                producer_group=name,
                queue_offset=position.half_offset,
                physical_offset=position.physical_offset,
                commit_or_rollback=commit_or_rollback,
                message_id=request.message_id,
                transaction_id=request.transaction_id,
                from_transaction_check=request.source == TransactionSource.SERVER_CHECK,
                topic=name,
            )
            try:
                await call.request(RequestCode.END_TRANSACTION, header)
            except BrokerResponseError as error:
                if error.definite and error.code == ResponseCode.SYSTEM_ERROR:
                    raise CallRefusedError(Code.INVALID_TRANSACTION_ID, error.remark) from error
                raise
        call.reply(pb.EndTransactionResponse(status=OK))

    @rpc(
        "RecallMessage",
        pb.RecallMessageRequest,
        pb.RecallMessageResponse,
        requires=[as_request(RequestCode.RECALL_MESSAGE)],
    )
    async def recall(self, call: ServiceCall, request: pb.RecallMessageRequest) -> None:
        """Recall a delayed message from the broker group that stores it."""
        handle = decode_handle(request.recall_handle)
        header = RecallMessageHeader(
            topic=topic_name(request.topic), recall_handle=request.recall_handle
        )
        if handle.broker_name == self._context.config.broker_name:
            await call.request(RequestCode.RECALL_MESSAGE, header)
        else:
            call.check(of_topic(handle.topic, PUB))
            await self._groups.request(
                handle.broker_name, handle.topic, RequestCode.RECALL_MESSAGE, header
            )
        call.reply(pb.RecallMessageResponse(status=OK, message_id=handle.unique_key))


def _error_entry(error: DLedgerError) -> pb.SendResultEntry:
    code, text = status_of(error)
    return pb.SendResultEntry(status=pb.Status(code=code, message=text))
