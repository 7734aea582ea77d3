"""The Telemetry stream: client settings and broker-initiated requests.

A client sends a Settings message. The broker fills in the server-side fields and sends it back. A
client that gets incomplete Settings may hang or stop reading the stream, so every field that any
client reads is set.

The broker issues requests to clients as remoting requests. This module translates them into
Telemetry commands and translates the results back. One-way requests without an equivalent command
are dropped.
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
from broker.grpc.authorization import CallAuthorizer, join_permission, subscribes
from broker.grpc.client_adapters import GrpcClient
from broker.grpc.heartbeats import LITE_CONSUMERS, OK, GrpcHeartbeatHandlers
from broker.grpc.message_conversion import encode_message
from broker.grpc.message_validation import group_name, topic_name
from broker.grpc.statuses import CallRefusedError, status_of
from broker.grpc.transaction_ids import TransactionId
from broker.messages.lite_rules import group_rules
from dledger.access.policies import RequiredPermission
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
from dledger.lite import NAME_LENGTH_MAX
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


class UnsupportedClientRequestError(RequestError):
    """The request has no equivalent for 5.x clients."""


def oneway_to_command(code: int, ext: Mapping[str, Any], body: bytes) -> pb.TelemetryCommand | None:
    """Translate a one-way remoting request into a Telemetry command; None if there is none."""
    if code == RequestCode.NOTIFY_UNSUBSCRIBE_LITE:
        notice = pb.NotifyUnsubscribeLiteCommand(lite_topic=ext["liteTopic"])
        return pb.TelemetryCommand(notify_unsubscribe_lite_command=notice)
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


def request_to_command(code: int, body: bytes, nonce: str) -> pb.TelemetryCommand:
    """Translate a remoting request for a client into a Telemetry command.

    Raises:
        UnsupportedClientRequestError: The request has no equivalent command.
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
    raise UnsupportedClientRequestError(f"gRPC clients do not support {RequestCode(code).name}")


def nonce_of(command: pb.TelemetryCommand) -> str:
    """Return the nonce of the request that a command responds to, or "" if there is none."""
    match command.WhichOneof("command"):
        case "thread_stack_trace":
            return command.thread_stack_trace.nonce
        case "verify_message_result":
            return command.verify_message_result.nonce
    return ""


def to_remoting_response(command: pb.TelemetryCommand, took_ms: int) -> Command:
    """Translate a client's result command into a remoting response.

    Args:
        command: The command that the client sent.
        took_ms: Time since the request was sent.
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
# The attempt count sent for a consumer group with unlimited retries.
_ATTEMPTS_ENDLESS: Final = 2**31 - 1
# The Node.js client supports only exponential backoff and reads the seconds as milliseconds. In
# either unit, these values delay the last attempt enough to be useful.
_NODE: Final = "HTTP"
_NODE_BACKOFF: Final = pb.ExponentialBackoff(
    initial=pb.Duration(seconds=10), max=pb.Duration(seconds=7200), multiplier=2
)


def complete_publishing(settings: pb.Settings) -> None:
    """Fill in the broker's part of a producer's settings."""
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
    """Fill in the broker's part of a consumer's settings.

    Args:
        settings: The settings that the client sent; modified in place.
        group: The consumer group's configuration, or the defaults for a new group.
        delays_ms: The delay before each redelivery. The last value repeats.
        language: The language name that the client sent.
    """
    subscription = settings.subscription
    subscription.fifo = group.consume_message_orderly
    subscription.receive_batch_size = RECEIVE_BATCH_SIZE
    subscription.long_polling_timeout.CopyFrom(pb.Duration(seconds=LONG_POLLING_S))
    if settings.client_type in LITE_CONSUMERS:
        subscription.lite_subscription_quota = group_rules(group).client_quota
        subscription.max_lite_topic_size = NAME_LENGTH_MAX
    attempts = group.retry_max + 1 if group.retry_max >= 0 else _ATTEMPTS_ENDLESS
    policy = pb.RetryPolicy(max_attempts=attempts)
    if language == _NODE:
        policy.exponential_backoff.CopyFrom(_NODE_BACKOFF)
    else:
        # The official Python client reads whole seconds only.
        delays = [pb.Duration(seconds=max(1, delay_ms // 1000)) for delay_ms in delays_ms]
        policy.customized_backoff.next.extend(delays)
    settings.backoff_policy.CopyFrom(policy)
    settings.metric.CopyFrom(pb.Metric(on=False))


REQUESTS_IN_FLIGHT_MAX: Final = 256
# The permissions that a client's Settings require, for the documentation.
NEEDS: Final = "Pub on the topics; or Sub on the group and its topics"
# Limits on client properties, the same as the official clients enforce.
_PROPERTIES_MAX, _NAME_MAX, _VALUE_MAX, _PROPERTIES_BYTES_MAX = 32, 64, 256, 4096


class Telemetry:
    """Handler for Telemetry calls."""

    def __init__(
        self,
        context: BrokerContext,
        membership: GrpcHeartbeatHandlers,
        access: CallAuthorizer | None,
    ) -> None:
        """Create the handler. If `access` is None, permissions are not checked."""
        self._context = context
        self._membership = membership
        self._access = access

    def open(self, call: Call, client: GrpcClient, refusal: DLedgerError | None) -> TelemetryStream:
        """Open a client's stream, replacing its previous stream if it has one."""
        stream = TelemetryStream(self, call, client)
        if refusal is not None:
            stream.refuse(refusal)
        return stream

    def apply_settings(self, client: GrpcClient, settings: pb.Settings) -> None:
        """Validate a client's settings, register the client, and fill in the server-side fields.

        Raises:
            DLedgerError: The settings are invalid, unsupported or not permitted.
        """
        _check_properties(settings.client_properties)
        client.is_lite = settings.client_type in LITE_CONSUMERS
        match settings.WhichOneof("pub_sub"):
            case "publishing":
                topics = [topic_name(topic) for topic in settings.publishing.topics]
                self._check(client, *(need for topic in topics for need in needs_to_send(topic)))
                self._membership.publishes(client, topics)
                complete_publishing(settings)
            case "subscription":
                name = group_name(settings.subscription.group)
                wanted = [entry.topic.name for entry in settings.subscription.subscriptions]
                self._check(client, join_permission(name), *map(subscribes, wanted))
                self._membership.subscribes(client, settings.subscription)
                group = self._context.store.group(name) or GroupConfig(name=name)
                levels = parse_levels(self._context.config.timers.delay_levels)
                complete_subscription(settings, group, levels, client.language)
            case _:
                text = "invalid client settings: expected publishing or subscription to be set"
                raise CallRefusedError(Code.BAD_REQUEST, text)

    def _check(self, client: GrpcClient, *required: RequiredPermission) -> None:
        if self._access is not None:
            self._access.check(client, "Telemetry", *required)

    def ended(self, client: GrpcClient) -> None:
        """Record that a client's stream has ended."""
        self._membership.on_stream_closed(client)


class TelemetryStream:
    """One client's Telemetry stream. Implements `calls.Stream` and `ClientChannel`."""

    def __init__(self, telemetry: Telemetry, call: Call, client: GrpcClient) -> None:
        self._telemetry = telemetry
        self._call = call
        self._client = client
        self._nonces = itertools.count(1)
        self._in_flight: dict[str, asyncio.Future[pb.TelemetryCommand]] = {}
        self._is_over = False
        if client.channel is not None:
            client.channel.close()
        client.channel = self
        call.on_closed = self._ended

    # --- from the client ---

    def on_message(self, message: bytes) -> None:
        """Handle the client's settings or its response to a request."""
        if self._is_over:
            return
        try:
            command = pb.TelemetryCommand.FromString(message)
        except DecodeError as error:
            self.refuse(CallRefusedError(Code.BAD_REQUEST, f"the command is malformed: {error}"))
            return
        if command.WhichOneof("command") == "settings":
            settings = command.settings
            try:
                self._telemetry.apply_settings(self._client, settings)
            except DLedgerError as error:
                self.refuse(error)
                return
            self._write(pb.TelemetryCommand(status=OK, settings=settings))
            return
        waiting = self._in_flight.get(nonce_of(command))
        if waiting is not None and not waiting.done():
            waiting.set_result(command)

    def on_half_closed(self) -> None:
        """Close the stream after the client has closed its side."""
        self.close()

    # --- to the client ---

    def send_oneway(self, code: int, ext: Ext, body: Body) -> None:
        """Send a one-way request, or drop it if it has no equivalent command."""
        command = oneway_to_command(code, _fields(ext), _joined(body))
        if command is not None:
            self._write(command)

    async def request(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        """Send a request and wait for the response. See `ClientChannel.request`."""
        if len(self._in_flight) >= REQUESTS_IN_FLIGHT_MAX:
            raise FlowControlError(
                f"client {self._client.client_id} already has "
                f"{REQUESTS_IN_FLIGHT_MAX} requests in flight"
            )
        loop = asyncio.get_running_loop()
        nonce = str(next(self._nonces))
        command = request_to_command(code, _joined(body), nonce)
        waiting: asyncio.Future[pb.TelemetryCommand] = loop.create_future()
        self._in_flight[nonce] = waiting
        began_s = loop.time()
        try:
            self._write(command)
            async with asyncio.timeout(timeout_s):
                response = await waiting
        except TimeoutError as error:
            text = f"client {self._client.client_id} did not respond within {timeout_s:g} s"
            raise RequestTimeoutError(text) from error
        finally:
            del self._in_flight[nonce]
        return to_remoting_response(response, int((loop.time() - began_s) * 1000))

    def leave(self) -> None:
        """Tell the client to connect to another replica, and close the stream."""
        again = pb.ReconnectEndpointsCommand(nonce=str(next(self._nonces)))
        self._write(pb.TelemetryCommand(reconnect_endpoints_command=again))
        self.close()

    def close(self) -> None:
        """Close the stream."""
        self._call.end()
        self._ended()

    # --- internals ---

    def _write(self, command: pb.TelemetryCommand) -> None:
        self._call.write(command.SerializeToString())

    def refuse(self, error: DLedgerError) -> None:
        """Report an error to the client and close the stream."""
        code, text = status_of(error)
        client = self._client
        logger.warning(
            ("gRPC client refused, closing its Telemetry stream: reason=%s client=%s peer=%s:%d"),
            text,
            client.client_id,
            client.peer_host,
            client.peer_port,
        )
        # Some clients read this status; the others read the call's gRPC status.
        self._write(pb.TelemetryCommand(status=pb.Status(code=code, message=text)))
        self._call.end(GrpcStatus.INVALID_ARGUMENT, text)
        self._ended()

    def _ended(self) -> None:
        if self._is_over:
            return
        self._is_over = True
        for waiting in self._in_flight.values():
            if not waiting.done():
                gone = f"the Telemetry stream of {self._client.client_id} has ended"
                waiting.set_exception(ConnectFailedError(gone))
        if self._client.channel is self:
            self._client.channel = None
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
            f"client_properties is too large: the limits are {_PROPERTIES_MAX} "
            f"entries, {_NAME_MAX} characters per name, {_VALUE_MAX} per value and "
            f"{_PROPERTIES_BYTES_MAX} bytes in total"
        )
        raise CallRefusedError(Code.INVALID_CLIENT_PROPERTIES, text)


def _fields(ext: Ext) -> Mapping[str, Any]:
    return to_ext(ext) if isinstance(ext, msgspec.Struct) else ext or {}


def _joined(body: Body) -> bytes:
    return bytes(body) if isinstance(body, (bytes, bytearray, memoryview)) else b"".join(body)
