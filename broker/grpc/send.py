"""Messages before anybody gets them: SendMessage, EndTransaction and RecallMessage.

The answer to a send of one ordinary message: all but two fields of it are always the same. Pure.

The bytes are those that the generated classes make, at a fifth of the cost; tests compare them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, cast

from broker.access.permissions import needs_to_send
from broker.context import BrokerContext
from broker.grpc.authorization import as_request
from broker.grpc.decoding import Checked, check_message
from broker.grpc.heartbeats import OK
from broker.grpc.remoting_requests import Answer
from broker.grpc.resources import topic_name
from broker.grpc.service import SEND_MESSAGE, ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError, status_of
from broker.grpc.topic_locations import Groups
from broker.grpc.transaction_ids import TransactionId, decode_transaction_id
from broker.names import FORBIDDEN_SEND_TOPICS
from broker.send.admission import allows_fast_path
from broker.send.grpc_fast_path import LoneSends
from broker.send.remoting_fast_path import peer_host
from dledger.codes import MessageFlag, RequestCode, ResponseCode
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

# Keys of fields: number and kind.
_STATUS, _MESSAGE_ID, _OFFSET, _ENTRIES = b"\x0a", b"\x12", b"\x20", b"\x12"
_OK: Final = pb.Status(code=Code.OK, message="OK").SerializeToString()
_DONE: Final = _STATUS + bytes((len(_OK),)) + _OK


def stored_answer(unique_key: str, queue_offset: int) -> bytes:
    """Returns a `SendMessageResponse` with one entry.

    Args:
        unique_key: The message's id, as its client gave it.
        queue_offset: Its place in its queue.
    """
    key = unique_key.encode()
    entry = _DONE + _MESSAGE_ID + _varint(len(key)) + key
    if queue_offset:
        entry += _OFFSET + _varint(queue_offset)
    return _DONE + _ENTRIES + _varint(len(entry)) + entry


def _varint(value: int) -> bytes:
    """Returns a number as protobuf writes it: seven bits a byte, the lowest first."""
    if value < 0x80:
        return bytes((value,))
    pieces = bytearray()
    while value >= 0x80:
        pieces.append(value & 0x7F | 0x80)
        value >>= 7
    pieces.append(value)
    return bytes(pieces)


_ENDS: Mapping[int, int] = {
    TransactionResolution.UNSPECIFIED: 0,  # not known yet
    TransactionResolution.COMMIT: int(MessageFlag.TRANSACTION_COMMIT),
    TransactionResolution.ROLLBACK: int(MessageFlag.TRANSACTION_ROLLBACK),
}

_ORDINARY = (MessageType.NORMAL, MessageType.FIFO)


class _Outcome:
    """What becomes of the only message of a call."""

    __slots__ = ("_call",)

    def __init__(self, call: ServiceCall) -> None:
        self._call = call

    def stored(self, unique_key: str, queue_offset: int) -> None:
        """Answers that it is stored: as nearly all messages are."""
        self._call.call.reply(stored_answer(unique_key, queue_offset))

    def settled(self, entry: pb.SendResultEntry) -> None:
        """Answers with all that there is to say."""
        self._call.reply(pb.SendMessageResponse(status=entry.status, entries=(entry,)))


class _Outcomes:
    """What becomes of several messages of a call, which is answered with the last."""

    def __init__(self, call: ServiceCall, count: int) -> None:
        self._call = call
        self._entries: list[pb.SendResultEntry | None] = [None] * count

    def of(self, number: int) -> _OneOfThem:
        """Returns what takes the outcome of one."""
        return _OneOfThem(self._call, self, number)

    def settled(self, number: int, entry: pb.SendResultEntry) -> None:
        """Takes the outcome of one."""
        self._entries[number] = entry
        found = [entry for entry in self._entries if entry is not None]
        if len(found) == len(self._entries):
            status = found[0].status
            if len({entry.status.code for entry in found}) > 1:
                text = "the messages have met different fates"
                status = pb.Status(code=Code.MULTIPLE_RESULTS, message=text)
            self._call.reply(pb.SendMessageResponse(status=status, entries=found))


class _OneOfThem(_Outcome):
    """What becomes of one message of several."""

    __slots__ = ("_all", "_number")

    def __init__(self, call: ServiceCall, outcomes: _Outcomes, number: int) -> None:
        super().__init__(call)
        self._all = outcomes
        self._number = number

    def stored(self, unique_key: str, queue_offset: int) -> None:
        """Notes that it is stored."""
        self.settled(pb.SendResultEntry(status=OK, message_id=unique_key, offset=queue_offset))

    def settled(self, entry: pb.SendResultEntry) -> None:
        """Notes what there is to say."""
        self._all.settled(self._number, entry)


class Sending:
    """Takes messages in, and takes them back."""

    def __init__(self, context: BrokerContext, lone: LoneSends, groups: Groups) -> None:
        """Takes its parts.

        Args:
            context: The broker's.
            lone: Takes ordinary messages in while this replica leads.
            groups: The cluster's other broker groups.
        """
        self._context = context
        self._lone = lone
        self._groups = groups

    @rpc(
        SEND_MESSAGE,
        pb.SendMessageRequest,
        pb.SendMessageResponse,
        needs=[as_request(RequestCode.SEND_MESSAGE_V2)],
    )
    def send(self, call: ServiceCall, request: pb.SendMessageRequest) -> None:
        """Answers when all messages of the call are committed, or refused.

        They are sent one by one: some may be refused while others are stored.
        """
        messages = request.messages
        if len(messages) == 1:
            self._send(call, messages[0], _Outcome(call))
            return
        if not messages:
            raise CallRefusedError(Code.MESSAGE_CORRUPTED, "the call holds no message")
        if len({message.topic.name for message in messages}) > 1:
            text = "the messages of one call must be for one topic"
            raise CallRefusedError(Code.MESSAGE_CORRUPTED, text)
        outcomes = _Outcomes(call, len(messages))
        for number, message in enumerate(messages):
            self._send(call, message, outcomes.of(number))

    def _send(self, call: ServiceCall, message: pb.Message, outcome: _Outcome) -> None:
        context = self._context
        name = message.topic.name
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
                and allows_fast_path(topic, context.config.broker_name)
                and context.raft.is_serving
            ):
                call.check(*needs_to_send(name))
                self._take(call, checked, topic, outcome)
            else:
                self._ask(call, checked, name, outcome)
        except InvariantError:
            raise
        except DLedgerError as error:
            outcome.settled(_refused(error))

    def _take(
        self, call: ServiceCall, checked: Checked, topic: TopicConfig, outcome: _Outcome
    ) -> None:
        """Stores an ordinary message, here on the leader."""
        unique_key = checked.message.unique_key

        def stored(first: int, _offsets: list[int], error: DLedgerError | None) -> None:
            if error is None:
                outcome.stored(unique_key, first)
            elif isinstance(error, (NotLeaderError, LeadershipLostError)):
                # Whoever leads now: he knows by the id whether it is stored.
                unknown = None if error.definite else error
                self._ask(call, checked, topic.name, outcome, unknown)
            else:
                outcome.settled(_refused(error))

        host = peer_host(cast("Connection", call.client))
        self._lone.take(topic, checked.message, host, stored, call.call.flush)

    def _ask(
        self,
        call: ServiceCall,
        checked: Checked,
        topic: str,
        outcome: _Outcome,
        unknown: DLedgerError | None = None,
    ) -> None:
        """Has a message stored by who stores those of all clients, here or at the leader.

        If it may be stored already, `unknown` is what is said unless that succeeds.
        """

        def done(answer: Answer) -> None:
            if answer.code != ResponseCode.SUCCESS:
                outcome.settled(_refused(unknown or answer.error))
                return
            ext = answer.ext
            offset = int(ext["queueOffset"])
            entry = pb.SendResultEntry(
                status=OK, message_id=checked.message.unique_key, offset=offset
            )
            if checked.type_ == MessageType.TRANSACTION:
                _, _, physical_offset = parse_offset_message_id(ext["msgId"])
                entry.transaction_id = TransactionId(offset, physical_offset).encode()
            elif "recallHandle" in ext:
                entry.recall_handle = ext["recallHandle"]
            outcome.settled(entry)

        header, body = checked.header(topic), checked.message.body
        call.ask(RequestCode.SEND_MESSAGE_V2, header, body, done=done)

    @rpc(
        "EndTransaction",
        pb.EndTransactionRequest,
        pb.EndTransactionResponse,
        needs=[as_request(RequestCode.END_TRANSACTION)],
    )
    async def end_transaction(self, call: ServiceCall, request: pb.EndTransactionRequest) -> None:
        """Commits or rolls back; a producer that does not know yet leaves all as it is."""
        commit_or_rollback = _ENDS.get(request.resolution)
        if commit_or_rollback is None:
            text = f"transaction resolution {request.resolution} is unknown"
            raise CallRefusedError(Code.BAD_REQUEST, text)
        if commit_or_rollback:
            place = decode_transaction_id(request.transaction_id)
            name = topic_name(request.topic)
            header = EndTransactionHeader(
                producer_group=name,
                queue_offset=place.half_offset,
                physical_offset=place.physical_offset,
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
        needs=[as_request(RequestCode.RECALL_MESSAGE)],
    )
    async def recall(self, call: ServiceCall, request: pb.RecallMessageRequest) -> None:
        """Takes a delayed message back, whichever broker group it waits in."""
        handle = decode_handle(request.recall_handle)
        header = RecallMessageHeader(
            topic=topic_name(request.topic), recall_handle=request.recall_handle
        )
        if handle.broker_name == self._context.config.broker_name:
            await call.request(RequestCode.RECALL_MESSAGE, header)
        else:
            call.check(*needs_to_send(handle.topic))
            await self._groups.request(
                handle.broker_name, handle.topic, RequestCode.RECALL_MESSAGE, header
            )
        call.reply(pb.RecallMessageResponse(status=OK, message_id=handle.unique_key))


def _refused(error: DLedgerError) -> pb.SendResultEntry:
    code, text = status_of(error)
    return pb.SendResultEntry(status=pb.Status(code=code, message=text))
