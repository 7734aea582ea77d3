"""Dispatch of gRPC calls: handler lookup, request decoding and error reporting.

Errors are returned in the response's `status` field, because 5.x clients treat a gRPC-level error
as a broken connection.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, cast

import msgspec
from google.protobuf.message import DecodeError, Message

from broker.grpc.authorization import CallAuthorizer, CallRequirement, user_of
from broker.grpc.client_adapters import ClientTable, GrpcClient
from broker.grpc.remoting_requests import RemotingResponse, Request, ResponseCallback, new_request
from broker.grpc.statuses import status_of
from broker.scheduling.scheduler import Scheduler
from broker.task_health import FATAL_ERRORS
from broker.tasks import Steps, Tasks, await_callback
from dledger.access.policies import RequiredPermission
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError, LeadershipLostError, invariant
from dledger.grpc.calls import Call, GrpcStatus, Stream
from dledger.grpc.codes import Code
from dledger.grpc.definitions_pb2 import Status
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

Handle = Callable[[Connection, Command], None]
# A response message class. Every response has a `status` field.
Response = Callable[..., Message]

TELEMETRY = "Telemetry"
SEND_MESSAGE = "SendMessage"
# Requests that are safe to retry after an unknown outcome: the retry is idempotent or is refused.
# Sends are deduplicated by message id.
_RETRYABLE_CODES: Final = frozenset(
    {
        RequestCode.SEND_MESSAGE_V2,
        RequestCode.END_TRANSACTION,
        RequestCode.RECALL_MESSAGE,
        RequestCode.ACK_MESSAGE,
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME,
        RequestCode.RELEASE_POPPED,
        RequestCode.BURY_POPPED,
        RequestCode.LITE_SUBSCRIPTION_CTL,
        RequestCode.GET_TOPIC_CONFIG,
        RequestCode.GET_MIN_OFFSET,
        RequestCode.GET_MAX_OFFSET,
        RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
        RequestCode.QUERY_CONSUMER_OFFSET,
    }
)
_MARK = "_rpc"


def rpc[Method: Callable[..., Any]](
    name: str, request: type[Message], response: Response, *, requires: Sequence[CallRequirement]
) -> Callable[[Method], Method]:
    """Mark a method as the handler of the gRPC method `name`.

    `requires` declares the permissions that the call requires.

    The handler receives the `ServiceCall` and the decoded request, and may be a coroutine function
    or return `Steps`. It responds through the call, immediately or from a callback. If it raises a
    `DLedgerError`, the error becomes the status of the response.
    """

    def mark(method: Method) -> Method:
        setattr(method, _MARK, (name, request, response, tuple(requires)))
        return method

    return mark


class ServiceCall:
    """A gRPC call as passed to its handler.

    Attributes:
        call: The transport-level call: deadline, metadata, `on_closed`, unwritten bytes.
        client: The caller, which stands in for a remoting connection.
    """

    __slots__ = ("_access", "_handle", "_response", "call", "client")

    def __init__(
        self,
        call: Call,
        client: GrpcClient,
        response: Response,
        handle: Handle,
        access: CallAuthorizer | None,
    ) -> None:
        self.call = call
        self.client = client
        self._response = response
        self._handle = handle
        self._access = access

    def check(self, *required: RequiredPermission) -> None:
        """Check the caller's permissions for an action that issues no remoting request.

        Raises:
            PermissionDeniedError: The user lacks a required permission.
        """
        if self._access is not None and required:
            self._access.check(self.client, self.call.method, *required)

    def reply(self, response: Message) -> None:
        """Respond with one message."""
        self.call.reply(response.SerializeToString())

    def refuse(self, code: Code, text: str) -> None:
        """Refuse the call: respond with only a status code and text."""
        self.reply(self._response(status=Status(code=code, message=text)))

    def fail(self, error: BaseException) -> None:
        """Respond with the status that corresponds to an error."""
        self.refuse(*status_of(error))

    def write(self, response: Message) -> None:
        """Send one message of a streaming response. Call `end` after the last."""
        self.call.write(response.SerializeToString())

    def end(self) -> None:
        """End a streaming response."""
        self.call.end()

    def submit(
        self,
        code: RequestCode,
        fields: msgspec.Struct,
        body: bytes = b"",
        *,
        done: ResponseCallback,
    ) -> Request:
        """Dispatch a remoting request, to be handled here or forwarded to the leader.

        After a leader change it may be unknown whether a request took effect. Some clients report
        such a send or ack as failed. Requests that are safe to retry are therefore retried once, at
        the next leader.

        Args:
            code: The request code.
            fields: The request header.
            body: The request body.
            done: Called once with the response or refusal, possibly before this returns.

        Returns:
            The request. Its `has_response` flag is set once it has a response.
        """
        if code in _RETRYABLE_CODES:
            done = self._with_retry(code, fields, body, done)
        return self._dispatch(code, fields, body, done)

    def _with_retry(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes, done: ResponseCallback
    ) -> ResponseCallback:
        """Wrap `done` to retry the request once if it is unknown whether it took effect."""

        def first(response: RemotingResponse) -> None:
            if (
                response.code == ResponseCode.SUCCESS
                or response.error.definite
                or self.call.is_over
            ):
                done(response)
                return

            def second(later: RemotingResponse) -> None:
                # A refused retry does not reveal the outcome of the first attempt.
                done(later if later.code == ResponseCode.SUCCESS else response)

            self._dispatch(code, fields, body, second)

        return first

    def _dispatch(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes, done: ResponseCallback
    ) -> Request:
        request = new_request(code, fields, body, done)
        self._handle(cast("Connection", self.client), request)
        return request

    async def exchange(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes = b""
    ) -> RemotingResponse:
        """Dispatch a remoting request like `submit`, and return the response, whatever its code."""
        return await await_callback(lambda done: self.submit(code, fields, body, done=done))

    async def request(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes = b""
    ) -> RemotingResponse:
        """Return the successful response of `exchange`.

        Raises:
            BrokerResponseError: The response code is not SUCCESS.
        """
        response = await self.exchange(code, fields, body)
        if response.code != ResponseCode.SUCCESS:
            raise response.error
        return response


RpcHandler = Callable[[ServiceCall, Any], Awaitable[None] | Steps[None] | None]


class Telemetry(Protocol):
    """Handler for the long-lived, bidirectional Telemetry calls."""

    def open(self, call: Call, client: GrpcClient, refusal: DLedgerError | None) -> Stream:
        """Open the stream for a new call, or refuse the call with the given error."""
        ...


class _Rpc(NamedTuple):
    """A gRPC method and its bound handler."""

    about: RpcDeclaration
    handler: RpcHandler


class GrpcService:
    """The RocketMQ messaging service. Implements `dledger.grpc.calls.Service`."""

    def __init__(
        self,
        handler_objects: Iterable[object],
        telemetry: Telemetry,
        clients: ClientTable,
        access: CallAuthorizer | None,
        *,
        others: Mapping[str, Callable[[Call], Stream]],
        handle: Handle,
        apply_deferred: Callable[[], None],
        tasks: Tasks,
        scheduler: Scheduler,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """Create the service.

        Args:
            handler_objects: Objects with methods marked by `rpc`.
            telemetry: Handles Telemetry calls.
            clients: The connected clients.
            access: Authorizes calls; None allows all.
            others: Methods of other gRPC services (health, reflection), by path.
            handle: The dispatcher's entry point for remoting requests.
            apply_deferred: Applies to the state machine the committed sends that were acknowledged
                to their producers before being applied.
            tasks: Owner of the coroutine handlers' tasks.
            scheduler: Decides when each call runs.
            on_fatal: Terminates the process.
        """
        self.streams = frozenset({TELEMETRY, *others})
        self._others = others
        self._telemetry = telemetry
        self._clients = clients
        self._access = access
        self._handle = handle
        self._apply_deferred = apply_deferred
        self._tasks = tasks
        self._scheduler = scheduler
        self._on_fatal = on_fatal
        self._rpcs = _rpcs_of(handler_objects)

    def unary(self, call: Call, message: bytes) -> None:
        """Handle a call that has a single request."""
        found = self._rpcs.get(call.method)
        if found is None:
            call.end(GrpcStatus.UNIMPLEMENTED, f"unknown method {call.method[:80]}")
            return
        try:
            client = self._client_of(call)
        except DLedgerError as error:
            status = Status(code=status_of(error)[0], message=str(error))
            call.reply(found.about.response(status=status).SerializeToString())
            return
        serve = partial(self._serve, call, client, found, message)
        self._scheduler.run(cast("Connection", client), serve)

    def _serve(self, call: Call, client: GrpcClient, rpc: _Rpc, message: bytes) -> None:
        if call.is_over:  # this, or the client's end, may have happened while the call waited
            return
        if client.is_closing:
            self.unary(call, message)
            return
        method, handler = rpc
        service_call = ServiceCall(call, client, method.response, self._handle, self._access)
        try:
            request = method.request.FromString(message)
        except DecodeError as error:
            service_call.refuse(Code.BAD_REQUEST, f"the request is malformed: {error}")
            return
        try:
            for requirement in method.requires:
                service_call.check(*requirement.requires(request))
        except DLedgerError as error:
            service_call.fail(error)
            return
        # The same read barrier as in `Dispatcher.handle`: handlers also read the store directly.
        if call.method != SEND_MESSAGE:
            self._apply_deferred()
        if method.is_coroutine:
            name = f"grpc-{call.method}-{client.id}"
            self._tasks.spawn(self._run(handler, service_call, request), name, is_eager=True)
            return
        try:
            if (steps := handler(service_call, request)) is not None:
                fail = partial(self._fail, service_call)
                self._scheduler.run_steps(cast("Connection", client), cast("Any", steps), fail)
        except Exception as error:
            self._fail(service_call, error)

    def open_stream(self, call: Call) -> Stream:
        """Open the stream of a Telemetry, health or reflection call."""
        if call.method != TELEMETRY:
            return self._others[call.method](call)
        try:
            return self._telemetry.open(call, self._client_of(call), None)
        except DLedgerError as refusal:
            return self._telemetry.open(call, GrpcClient(0, "", call), refusal)

    def _client_of(self, call: Call) -> GrpcClient:
        access = self._access
        if access is None:
            return self._clients.of(call)
        client = self._clients.of(call, user_of(call.metadata))
        access.admit(client, call)
        return client

    def connection_lost(self, connection: object) -> None:
        """Remove all clients of a closed connection."""
        self._clients.connection_lost(connection)

    def leave(self) -> None:
        """Tell all clients to connect to another replica before this one stops."""
        for client in self._clients:
            if client.channel is not None:
                client.channel.leave()

    async def _run(self, handler: RpcHandler, call: ServiceCall, request: Message) -> None:
        try:
            await self._scheduler.in_turns(cast("Any", handler(call, request)))
        except asyncio.CancelledError:
            call.fail(LeadershipLostError("the broker is stopping; the outcome is unknown"))
            raise
        except Exception as error:
            self._fail(call, error)

    def _fail(self, call: ServiceCall, error: Exception) -> None:
        if not isinstance(error, DLedgerError):
            logger.error(
                "unexpected error in a gRPC handler: method=%s", call.call.method, exc_info=error
            )
        call.fail(error)
        if isinstance(error, FATAL_ERRORS):
            self._on_fatal(error)


class RpcDeclaration(NamedTuple):
    """The declaration of an `rpc` handler.

    Attributes:
        attribute: The Python method name.
        name, request, response, requires: As passed to `rpc`.
        is_coroutine: Whether the handler is a coroutine function.
        about: The handler's docstring.
    """

    attribute: str
    name: str
    request: type[Message]
    response: Response
    requires: tuple[CallRequirement, ...]
    is_coroutine: bool
    about: str


def rpc_declarations(type_: type) -> list[RpcDeclaration]:
    """Return the declarations of a class's `rpc` handlers."""
    found = []
    for attribute, method in inspect.getmembers_static(type_, inspect.isfunction):
        if hasattr(method, _MARK):
            name, request, response, requires = getattr(method, _MARK)
            is_coroutine = inspect.iscoroutinefunction(method)
            about = method.__doc__ or ""
            found.append(
                RpcDeclaration(attribute, name, request, response, requires, is_coroutine, about)
            )
    return found


def _rpcs_of(handler_objects: Iterable[object]) -> dict[str, _Rpc]:
    rpcs: dict[str, _Rpc] = {}
    for handlers in handler_objects:
        for method in rpc_declarations(type(handlers)):
            invariant(
                method.name not in rpcs, "duplicate handler for a gRPC method", name=method.name
            )
            rpcs[method.name] = _Rpc(method, getattr(handlers, method.attribute))
    return rpcs
