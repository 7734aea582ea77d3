"""Telemetry: the stream on which a client says what it is, and the broker speaks by itself.

What the broker wants of clients, as 5.x clients are told it, and what they answer. Pure.

The broker asks as it asks every client: by a request code with a body. For these clients that
becomes a command on their Telemetry stream; what there is no command for, they need not know.

What a client is told to work by, made of what it says about itself. Pure.

A client that gets an incomplete answer may wait for ever, or cease to listen, so everything is set
that any of them looks at.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
from google.protobuf.message import DecodeError

from broker.access.permissions import needs_to_send
from broker.config import parse_levels
from broker.context import BrokerContext
from broker.grpc.authorization import Access, joins, subscribes
from broker.grpc.clients import GrpcClient
from broker.grpc.encoding import encode_message
from broker.grpc.heartbeats import OK, Membership
from broker.grpc.resources import group_name, topic_name
from broker.grpc.statuses import CallRefusedError, status_of
from broker.grpc.transaction_ids import TransactionId
from dledger.access.policies import Need
from dledger.codes import MESSAGE_BODY_BYTES_MAX, RequestCode, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    DLedgerError,
    FlowControlError,
    RequestError,
    RequestTimeoutError,
)
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.calls import Call, GrpcStatus
from dledger.grpc.codes import ClientType, Code
from dledger.message import decode_stored
from dledger.model import GroupConfig
from dledger.remoting.bodies.admin import (
    DirectResult,
    RunningInfo,
    encode_direct_result,
    encode_running_info,
)
from dledger.remoting.commands import Command, Ext
from dledger.remoting.connection import Body
from dledger.remoting.headers import to_ext

logger = logging.getLogger(__name__)


class CannotBeAskedError(RequestError):
    """There is no such question to 5.x clients."""


def notice(code: int, ext: Mapping[str, Any], body: bytes) -> pb.TelemetryCommand | None:
    """Returns what a one-way request becomes; None if these clients need not know."""
    if code != RequestCode.CHECK_TRANSACTION_STATE:
        return None
    message = decode_stored(body)
    transaction = TransactionId(int(ext["tranStateTableOffset"]), int(ext["commitLogOffset"]))
    return pb.TelemetryCommand(
        recover_orphaned_transaction_command=pb.RecoverOrphanedTransactionCommand(
            message=encode_message(message, pb.Resource(name=message.topic)),
            transaction_id=transaction.encode(),
        )
    )


def question(code: int, body: bytes, nonce: str) -> pb.TelemetryCommand:
    """Returns what a request becomes.

    Raises:
        CannotBeAskedError: Nothing.
    """
    if code == RequestCode.GET_CONSUMER_RUNNING_INFO:
        stacks = pb.PrintThreadStackTraceCommand(nonce=nonce)
        return pb.TelemetryCommand(print_thread_stack_trace_command=stacks)
    if code == RequestCode.CONSUME_MESSAGE_DIRECTLY:
        message = decode_stored(body)
        verify = pb.VerifyMessageCommand(
            nonce=nonce, message=encode_message(message, pb.Resource(name=message.topic))
        )
        return pb.TelemetryCommand(verify_message_command=verify)
    raise CannotBeAskedError(f"clients that speak gRPC cannot be asked {RequestCode(code).name}")


def nonce_of(command: pb.TelemetryCommand) -> str:
    """Returns to which question a command is the answer; empty if to none."""
    match command.WhichOneof("command"):
        case "thread_stack_trace":
            return command.thread_stack_trace.nonce
        case "verify_message_result":
            return command.verify_message_result.nonce
    return ""


def to_remoting_response(command: pb.TelemetryCommand, took_ms: int) -> Command:
    """Returns the response that an answer stands for.

    Args:
        command: As the client sent it.
        took_ms: Since it was asked.
    """
    status = command.status
    is_done = status.code in (Code.OK, 0)
    if command.WhichOneof("command") == "thread_stack_trace":
        if not is_done:
            return Command(ResponseCode.SYSTEM_ERROR, 0, remark=status.message)
        info = RunningInfo(
            properties={"PROP_CONSUME_TYPE": "CONSUME_POP"},
            stacks=command.thread_stack_trace.thread_stack_trace,
        )
        return Command(ResponseCode.SUCCESS, 0, body=encode_running_info(info))
    if not is_done and status.code != Code.FAILED_TO_CONSUME_MESSAGE:
        return Command(ResponseCode.SYSTEM_ERROR, 0, remark=status.message)
    result = DirectResult(
        result="CR_SUCCESS" if is_done else "CR_LATER",
        remark=status.message or None,
        took_ms=took_ms,
    )
    return Command(ResponseCode.SUCCESS, 0, body=encode_direct_result(result))


SEND_ATTEMPTS_MAX: Final = 3
RECEIVE_BATCH_SIZE: Final = 32
LONG_POLLING_S: Final = 20
# What stands for "without end" in a group's settings.
_ATTEMPTS_ENDLESS: Final = 2**31 - 1
# Node's client tries again by these alone, and takes the seconds for milliseconds. Either way the
# last attempt comes late enough to be worth it.
_NODE: Final = "HTTP"
_NODE_BACKOFF: Final = pb.ExponentialBackoff(
    initial=pb.Duration(seconds=10), max=pb.Duration(seconds=7200), multiplier=2
)


def complete_publishing(settings: pb.Settings) -> None:
    """Completes the settings of a producer."""
    settings.client_type = ClientType.PRODUCER
    settings.publishing.max_body_size = MESSAGE_BODY_BYTES_MAX
    settings.publishing.validate_message_type = True
    settings.backoff_policy.CopyFrom(
        pb.RetryPolicy(
            max_attempts=SEND_ATTEMPTS_MAX,
            exponential_backoff=pb.ExponentialBackoff(
                initial=pb.Duration(nanos=10_000_000), max=pb.Duration(seconds=1), multiplier=2
            ),
        )
    )
    settings.metric.CopyFrom(pb.Metric(on=False))


def complete_subscription(
    settings: pb.Settings, group: GroupConfig, delays_ms: Sequence[int], language: str
) -> None:
    """Completes the settings of a consumer.

    Args:
        settings: As the client sent them.
        group: Its group, or how a new one would be.
        delays_ms: Before the second attempt, the third, and so on; then the last one again.
        language: As the client calls its own.
    """
    subscription = settings.subscription
    subscription.fifo = group.consume_message_orderly
    subscription.receive_batch_size = RECEIVE_BATCH_SIZE
    subscription.long_polling_timeout.CopyFrom(pb.Duration(seconds=LONG_POLLING_S))
    attempts = group.retry_max + 1 if group.retry_max >= 0 else _ATTEMPTS_ENDLESS
    policy = pb.RetryPolicy(max_attempts=attempts)
    if language == _NODE:
        policy.exponential_backoff.CopyFrom(_NODE_BACKOFF)
    else:
        # Python's client reads whole seconds.
        delays = [pb.Duration(seconds=max(1, delay_ms // 1000)) for delay_ms in delays_ms]
        policy.customized_backoff.next.extend(delays)
    settings.backoff_policy.CopyFrom(policy)
    settings.metric.CopyFrom(pb.Metric(on=False))


QUESTIONS_MAX: Final = 256
# What the settings that a client sends over this stream touch.
NEEDS: Final = "Pub on the topics; or Sub on the group and its topics"
_LITE: Final = (ClientType.LITE_PUSH_CONSUMER, ClientType.LITE_SIMPLE_CONSUMER)
# What a client may say of itself: as much as the clients themselves allow.
_PROPERTIES_MAX, _NAME_MAX, _VALUE_MAX, _PROPERTIES_BYTES_MAX = 32, 64, 256, 4096


class Telemetry:
    """Takes Telemetry calls."""

    def __init__(
        self, context: BrokerContext, membership: Membership, access: Access | None
    ) -> None:
        """Takes its parts; without `access` clients may do what they want."""
        self._context = context
        self._membership = membership
        self._access = access

    def open(self, call: Call, client: GrpcClient, refusal: DLedgerError | None) -> TelemetryStream:
        """Takes a call. A client has one such stream; a newer one takes the place of an older."""
        stream = TelemetryStream(self, call, client)
        if refusal is not None:
            stream.refuse(refusal)
        return stream

    def settle(self, client: GrpcClient, settings: pb.Settings) -> None:
        """Takes in what a client says of itself, and completes it.

        Raises:
            DLedgerError: It cannot be served; the text says why.
        """
        _check_properties(settings.client_properties)
        if settings.client_type in _LITE:
            raise CallRefusedError(Code.NOT_IMPLEMENTED, "this broker has no lite topics")
        match settings.WhichOneof("pub_sub"):
            case "publishing":
                topics = [topic_name(topic) for topic in settings.publishing.topics]
                self._check(client, *(need for topic in topics for need in needs_to_send(topic)))
                self._membership.publishes(client, topics)
                complete_publishing(settings)
            case "subscription":
                name = group_name(settings.subscription.group)
                wanted = [entry.topic.name for entry in settings.subscription.subscriptions]
                self._check(client, joins(name), *map(subscribes, wanted))
                self._membership.subscribes(client, settings.subscription)
                group = self._context.store.group(name) or GroupConfig(name=name)
                levels = parse_levels(self._context.config.timers.delay_levels)
                complete_subscription(settings, group, levels, client.language)
            case _:
                text = "the settings name neither what is published nor what is subscribed to"
                raise CallRefusedError(Code.BAD_REQUEST, text)

    def _check(self, client: GrpcClient, *needs: Need) -> None:
        if self._access is not None:
            self._access.check(client, "Telemetry", *needs)

    def ended(self, client: GrpcClient) -> None:
        """Takes note that a client does not listen any more."""
        self._membership.cannot_be_asked(client)


class TelemetryStream:
    """One client's stream. Satisfies `calls.Stream`, and is the client's `Voice`."""

    def __init__(self, telemetry: Telemetry, call: Call, client: GrpcClient) -> None:
        self._telemetry = telemetry
        self._call = call
        self._client = client
        self._nonces = itertools.count(1)
        self._asked: dict[str, asyncio.Future[pb.TelemetryCommand]] = {}
        self._is_over = False
        if client.voice is not None:
            client.voice.close()
        client.voice = self
        call.on_closed = self._ended

    # --- what the client says ---

    def on_message(self, message: bytes) -> None:
        """Takes what the client says of itself, or an answer."""
        if self._is_over:
            return
        try:
            command = pb.TelemetryCommand.FromString(message)
        except DecodeError as error:
            self.refuse(CallRefusedError(Code.BAD_REQUEST, f"a malformed command: {error}"))
            return
        if command.WhichOneof("command") == "settings":
            settings = command.settings
            try:
                self._telemetry.settle(self._client, settings)
            except DLedgerError as error:
                self.refuse(error)
                return
            self._write(pb.TelemetryCommand(status=OK, settings=settings))
            return
        waiting = self._asked.get(nonce_of(command))
        if waiting is not None and not waiting.done():
            waiting.set_result(command)

    def on_half_closed(self) -> None:
        """Ends the stream of a client that has nothing more to say."""
        self.close()

    # --- what the broker says ---

    def tell(self, code: int, ext: Ext, body: Body) -> None:
        """As `Voice.tell`."""
        command = notice(code, _fields(ext), _joined(body))
        if command is not None:
            self._write(command)

    async def ask(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        """As `Voice.ask`."""
        if len(self._asked) >= QUESTIONS_MAX:
            raise FlowControlError(f"{self._client.client_id} has {QUESTIONS_MAX} questions open")
        loop = asyncio.get_running_loop()
        nonce = str(next(self._nonces))
        command = question(code, _joined(body), nonce)
        waiting: asyncio.Future[pb.TelemetryCommand] = loop.create_future()
        self._asked[nonce] = waiting
        began_s = loop.time()
        try:
            self._write(command)
            async with asyncio.timeout(timeout_s):
                answer = await waiting
        except TimeoutError as error:
            text = f"{self._client.client_id} did not answer within {timeout_s:g} s"
            raise RequestTimeoutError(text) from error
        finally:
            del self._asked[nonce]
        return to_remoting_response(answer, int((loop.time() - began_s) * 1000))

    def leave(self) -> None:
        """Has the client connect elsewhere: this replica is about to stop."""
        again = pb.ReconnectEndpointsCommand(nonce=str(next(self._nonces)))
        self._write(pb.TelemetryCommand(reconnect_endpoints_command=again))
        self.close()

    def close(self) -> None:
        """Ends the stream."""
        self._call.end()
        self._ended()

    # --- inside ---

    def _write(self, command: pb.TelemetryCommand) -> None:
        self._call.write(command.SerializeToString())

    def refuse(self, error: DLedgerError) -> None:
        """Ends the stream of a client that cannot be served, and says why."""
        code, text = status_of(error)
        client = self._client
        logger.warning(
            "client refused: reason=%s client=%s peer=%s:%d",
            text,
            client.client_id,
            client.peer_host,
            client.peer_port,
        )
        # Some clients look at this, the others at how the call ends.
        self._write(pb.TelemetryCommand(status=pb.Status(code=code, message=text)))
        self._call.end(GrpcStatus.INVALID_ARGUMENT, text)
        self._ended()

    def _ended(self) -> None:
        if self._is_over:
            return
        self._is_over = True
        for waiting in self._asked.values():
            if not waiting.done():
                gone = f"the Telemetry stream of {self._client.client_id} has ended"
                waiting.set_exception(ConnectFailedError(gone))
        if self._client.voice is self:
            self._client.voice = None
            self._telemetry.ended(self._client)


def _check_properties(properties: Mapping[str, str]) -> None:
    size = sum(len(name.encode()) + len(value.encode()) for name, value in properties.items())
    if (
        len(properties) > _PROPERTIES_MAX
        or size > _PROPERTIES_BYTES_MAX
        or any(
            len(name) > _NAME_MAX or len(value) > _VALUE_MAX for name, value in properties.items()
        )
    ):
        text = (
            f"client_properties may hold {_PROPERTIES_MAX} pairs of {_NAME_MAX} and {_VALUE_MAX} "
            f"characters at most, and {_PROPERTIES_BYTES_MAX} bytes in all"
        )
        raise CallRefusedError(Code.INVALID_CLIENT_PROPERTIES, text)


def _fields(ext: Ext) -> Mapping[str, Any]:
    return to_ext(ext) if isinstance(ext, msgspec.Struct) else ext or {}


def _joined(body: Body) -> bytes:
    return bytes(body) if isinstance(body, (bytes, bytearray, memoryview)) else b"".join(body)
